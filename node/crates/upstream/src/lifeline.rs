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

impl Replica {
    /// Resolves when the replica stops accepting this node's connections, with the kind of the failure.
    pub async fn wait_for_outage(&self) -> ProbeResult {
        if is_proxied(&self.upstream) {
            return std::future::pending().await; // only the proxy would be watched
        }
        let Some(http) = self.http() else { return ProbeResult::Untested };
        let may_hold = timeout(LIFELINE_TEST_TIMEOUT, http.serves_beside_idle_connection()).await;
        let may_hold = matches!(may_hold, Ok(Ok(true)));
        drop(http);

        loop {
            let next_round = Instant::now() + LIFELINE_PAUSE;
            for _ in 0..if may_hold { ATTEMPTS_PER_PAUSE } else { 1 } {
                let Some(http) = self.http() else { return ProbeResult::Untested };
                match http.connect_idle().await {
                    Ok(connection) if may_hold => closed(connection).await,
                    Ok(_) => {}
                    Err(error) => return self.record_failed_probe(&error),
                }
            }
            sleep_until(next_round).await;
        }
    }
}

impl HttpClient {
    /// Tests whether the server can bear a lifeline. One that gives each connection a whole worker can't: it closes the
    /// first connection, or does not answer the second.
    async fn serves_beside_idle_connection(&self) -> io::Result<bool> {
        let request = format!("OPTIONS / HTTP/1.1\r\nHost: {}\r\n\r\n", self.host_name());
        let exchange = async || {
            let mut connection = self.connect_idle().await?;
            connection.write_all(request.as_bytes()).await?;
            connection.read_u8().await?;
            io::Result::Ok(connection)
        };
        let first = exchange().await?;
        exchange().await?;
        Ok(timeout(LIFELINE_TEST_TIMEOUT / 10, closed(first)).await.is_err())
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

    async fn answer(listener: &TcpListener) -> TcpStream {
        let mut connection = accept(listener).await;
        connection.read_u8().await.expect("a request");
        connection.write_all(b"HTTP/1.1 404 \r\ncontent-length: 0\r\n\r\n").await.expect("a response");
        connection
    }

    #[tokio::test]
    async fn idle_timeout_of_the_server_is_no_outage_but_its_exit_is() {
        let (listener, replica) = server().await;
        let serve = async move {
            let _tested = [answer(&listener).await, answer(&listener).await];
            drop(accept(&listener).await);
            let lifeline = accept(&listener).await;
            drop(listener);
            drop(lifeline);
        };
        assert_eq!(tokio::join!(replica.wait_for_outage(), serve).0, ProbeResult::Refuses);
    }

    #[tokio::test]
    async fn server_with_one_worker_is_not_blocked() {
        for keeps_alive in [false, true] {
            let (listener, replica) = server().await;
            let serve = async move {
                for _ in 0..2 {
                    let connection = answer(&listener).await;
                    if keeps_alive {
                        closed(connection).await;
                    }
                }
                closed(accept(&listener).await).await; // would never return for a lifeline
            };
            assert_eq!(tokio::join!(replica.wait_for_outage(), serve).0, ProbeResult::Refuses);
        }
    }
}
