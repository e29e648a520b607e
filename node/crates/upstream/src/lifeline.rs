//! Notices when a replica's process ends, even if another one soon takes its port.
//!
//! A request without a session can't tell a restarted server from the former one. A node therefore holds an idle
//! connection, which ends with the process, and then connects again at once.

use super::http::HttpClient;
use super::http::dial::is_proxied;
use super::{ProbeResult, Replica};
use crate::timers::{LIFELINE_PAUSE, LIFELINE_TEST_TIMEOUT};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::time::{Instant, sleep_until, timeout};

/// A dying process may still accept the next connection, so the first attempts after a close have no pause.
const ATTEMPTS_PER_PAUSE: usize = 3;
/// More than the workers of a server that gives each connection a whole worker.
const TEST_CONNECTIONS: usize = 32;

impl Replica {
    /// Resolves when the replica stops accepting this node's connections, with the kind of the failure.
    pub async fn wait_for_outage(&self) -> ProbeResult {
        if is_proxied(&self.upstream) {
            return std::future::pending().await; // only the proxy would be watched
        }
        let Some(http) = self.http() else { return ProbeResult::Untested };
        let test = timeout(LIFELINE_TEST_TIMEOUT, http.serve_beside_idle_connections()).await;
        drop(http);

        let may_hold = matches!(test, Ok(Ok(())));
        loop {
            let Some(http) = self.http() else { return ProbeResult::Untested };
            let next_round = Instant::now() + LIFELINE_PAUSE;
            let round = if may_hold { http.hold_lifelines().await } else { http.knock().await };
            if let Err(error) = round {
                return self.record_failed_probe(&error);
            }
            sleep_until(next_round).await;
        }
    }
}

impl HttpClient {
    /// Succeeds if idle connections cost the server no workers, so that it can bear a lifeline from each node.
    async fn serve_beside_idle_connections(&self) -> io::Result<()> {
        let mut idle = Vec::new();
        for _ in 0..TEST_CONNECTIONS {
            idle.push(self.connect_idle().await?);
        }
        let request = format!("OPTIONS / HTTP/1.1\r\nHost: {}\r\n\r\n", self.host_name());
        let mut connection = self.connect_idle().await?;
        connection.write_all(request.as_bytes()).await?;
        connection.read_u8().await.map(drop)
    }

    async fn hold_lifelines(&self) -> io::Result<()> {
        for _ in 0..ATTEMPTS_PER_PAUSE {
            closed(self.connect_idle().await?).await;
        }
        Ok(())
    }

    /// Opens a connection that the server closes at once. Waits for that, or these would fill a busy server's backlog.
    async fn knock(&self) -> io::Result<()> {
        match self.connect_idle().await {
            Ok(mut connection) => {
                let _ = connection.shutdown().await;
                closed(connection).await;
                Ok(())
            }
            // Clients may have filled the backlog.
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Ok(()),
            Err(error) => Err(error),
        }
    }
}

async fn closed(mut connection: impl AsyncRead + Unpin) {
    let _ = copy(&mut connection, &mut sink()).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::{Upstream, UpstreamUrl};
    use tokio::net::{TcpListener, TcpStream};

    async fn server() -> (TcpListener, Replica) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}/mcp", listener.local_addr().expect("an address"));
        (listener, Replica::new(&Upstream::Http(UpstreamUrl::parse(&url).expect("a URL").into())))
    }

    async fn accept(listener: &TcpListener) -> TcpStream {
        listener.accept().await.expect("a connection").0
    }

    #[tokio::test]
    async fn idle_timeout_of_the_server_is_no_outage_but_its_exit_is() {
        let (listener, replica) = server().await;
        let serve = async move {
            let mut tested = Vec::new();
            for _ in 0..=TEST_CONNECTIONS {
                tested.push(accept(&listener).await);
            }
            tested[TEST_CONNECTIONS].write_all(b"HTTP/1.1 404 \r\n\r\n").await.expect("a response");
            drop(accept(&listener).await);
            let lifeline = accept(&listener).await;
            drop(listener);
            drop(lifeline);
        };
        assert_eq!(tokio::join!(replica.wait_for_outage(), serve).0, ProbeResult::Refuses);
    }

    #[tokio::test]
    async fn server_with_one_worker_is_neither_blocked_nor_flooded() {
        let (listener, replica) = server().await;
        let serve = async move {
            // This would never end if the node held a lifeline.
            for _ in 0..TEST_CONNECTIONS + 2 {
                closed(accept(&listener).await).await;
            }
            let _unanswered = accept(&listener).await;
            assert!(timeout(3 * LIFELINE_PAUSE, listener.accept()).await.is_err(), "a second one waits");
            drop(listener);
        };
        assert_eq!(tokio::join!(replica.wait_for_outage(), serve).0, ProbeResult::Refuses);
    }
}
