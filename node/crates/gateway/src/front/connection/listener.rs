//! Listens on one address, and hands each connection to a core. [`table`](super::table) decides which connections are
//! admitted or evicted.

use super::accept_queue::{AcceptQueue, BACKLOG};
use super::plain_clients::PlainClients;
use super::proxy_protocol::{self, Client, ProxySenders};
use super::server::Server;
use super::table::{ConnectionPermit, ConnectionTable, RequestGuard};
use crate::failures::{Attempt, Failure, FailureReason, Failures};
use crate::timers::{ACCEPT_GRACE, ACCEPT_RETRY, TCP_PROBE_AFTER, TCP_PROBE_EVERY};
use ringway_config::Limits;
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_http::tls::server::ServerTls;
use ringway_metrics::{Counter, Gauge};
use ringway_os::sys;
use ringway_runtime::cores::{CoreBalancer, Prefer};
use ringway_runtime::{awake, boxed, out_of_line};
use socket2::{SockRef, TcpKeepalive};
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Debug)]
pub struct Listener {
    port: Port,
    table: Arc<ConnectionTable>,
    tls: Option<ServerTls>,
    failures: Arc<Failures>,
    pub addr: SocketAddr,
    pub proxy_senders: Arc<ProxySenders>,
    /// If this is set, a port with TLS also serves clients without it.
    pub plain_clients: Option<Arc<PlainClients>>,
    /// Counts accepted connections.
    pub accepted: Counter,
    /// 1 while the listener is overloaded.
    pub overloaded: Gauge,
}

#[derive(Debug)]
enum Port {
    Open(TcpListener),
    /// Refuses connections. The socket keeps other programs from listening on the port.
    Reserved(TcpSocket),
    Closed,
}

pub async fn bind(
    address: SocketAddr,
    limits: Limits,
    tls: Option<ServerTls>,
    failures: Arc<Failures>,
) -> io::Result<Listener> {
    let listener = bound_socket(address)?.listen(BACKLOG)?;
    let addr = listener.local_addr()?;
    let table = ConnectionTable::new(limits);
    Ok(Listener {
        port: Port::Open(listener),
        table,
        tls,
        failures,
        addr,
        proxy_senders: Arc::default(),
        plain_clients: None,
        accepted: Counter::default(),
        overloaded: Gauge::default(),
    })
}

fn bound_socket(addr: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?; // after a restart, closed connections still occupy the port
    socket.bind(addr)?;
    Ok(socket)
}

impl Listener {
    /// Returns the connection table, through which the limits can be changed.
    pub fn table(&self) -> Arc<ConnectionTable> {
        self.table.clone()
    }

    /// Keeps the port open, without accepting, from the end of this listener until the process exits.
    pub fn hold_port_until_exit(&self) -> io::Result<()> {
        if let Port::Open(listener) = &self.port {
            std::mem::forget(SockRef::from(listener).try_clone()?);
        }
        Ok(())
    }

    /// Holds a closed port for [`reopen`](Self::reopen), on systems where such a port still refuses connections.
    pub(crate) fn reserve_port(&mut self) {
        if sys::current().refuses_before_listen() {
            let reserved =
                bound_socket(self.addr).and_then(|socket| socket.set_reuseaddr(false).map(|()| socket));
            self.port = reserved.map_or(Port::Closed, Port::Reserved);
        }
    }

    /// Listens again after [`accept_until`](Self::accept_until).
    pub(crate) fn reopen(&mut self) -> io::Result<()> {
        self.port = Port::Open(match std::mem::replace(&mut self.port, Port::Closed) {
            Port::Open(listener) => listener,
            Port::Reserved(socket) => socket.set_reuseaddr(true).and_then(|()| socket.listen(BACKLOG))?,
            Port::Closed => bound_socket(self.addr)?.listen(BACKLOG)?,
        });
        Ok(())
    }

    /// Accepts until `stop`, then finishes the requests in progress, however long that takes.
    pub async fn run<F, Fut>(mut self, handler: F, stop: CancellationToken)
    where
        F: Fn(IpAddr, RequestGuard, Request) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Response> + Send + 'static,
    {
        // Boxed, because the HTTP server is compiled once for each type of handler.
        let handler: Box<dyn Fn(_, _, _) -> _ + Send + Sync> =
            Box::new(move |ip, guard, request| boxed(handler(ip, guard, request)));
        self.accept_until(handler, stop.cancelled()).await.await;
    }

    /// Accepts until `stop`, then closes the port. The returned future closes each connection once it is idle.
    ///
    /// `Fut` must be small or boxed, since the task of an idle connection has room for it.
    pub(crate) async fn accept_until<F, Fut>(
        &mut self,
        handler: F,
        stop: impl Future,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>
    where
        F: Fn(IpAddr, RequestGuard, Request) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Response> + Send + 'static,
    {
        let Port::Open(listener) = std::mem::replace(&mut self.port, Port::Closed) else {
            return Box::pin(async {});
        };
        let mut queue = AcceptQueue::new(
            listener,
            self.tls.is_some(),
            self.table.vacancies.clone(),
            self.overloaded.clone(),
        );

        let mut stop = pin!(stop);
        let tasks = TaskTracker::new();
        let table = &self.table;
        let least_loaded = CoreBalancer::new(Prefer::Last);
        let server = Arc::new(Server::new(
            handler,
            table.clone(),
            self.tls.clone(),
            self.plain_clients.clone(),
            self.failures.clone(),
            tasks.clone(),
        ));
        let keepalive =
            TcpKeepalive::new().with_time(TCP_PROBE_AFTER).with_interval(TCP_PROBE_EVERY).with_retries(3);
        let mut has_stopped = false;
        loop {
            let accepted = if has_stopped {
                // Accept queued connections first: closing the listener would reset them.
                let Some(accepted) = queue.try_accept().await else { break };
                accepted
            } else {
                tokio::select! {
                    biased;
                    accepted = queue.accept() => accepted,
                    _ = &mut stop => {
                        has_stopped = true;
                        continue;
                    }
                }
            };
            let (stream, from) = match accepted {
                Ok((stream, from)) => (stream, from.ip()),
                Err(error) => {
                    // Probably out of file descriptors, which may be freed shortly.
                    tracing::warn!(%error, "can't accept a connection");
                    let cause = format!("Can't accept a connection: {error}");
                    self.failures.record(&Failure::new(FailureReason::Overloaded, cause), Attempt::default());
                    table.shed_connection();
                    tokio::time::sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };

            self.accepted.inc();
            let _ = stream.set_nodelay(true);
            let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
            let is_proxy = self.proxy_senders.contains(from);
            let admitted = if is_proxy { table.admit_proxy() } else { table.admit(from) };
            let permit = admitted.unwrap_or_else(|limit| table.reject(from, limit));
            let client = self.proxy_senders.assumed_client(from);
            let server = server.clone();
            let token = tasks.token();
            // A socket is tied to the runtime that registered it.
            match stream.into_std() {
                Ok(stream) => least_loaded.spawn(move || async move {
                    let _token = token;
                    match TcpStream::from_std(stream) {
                        Ok(stream) if is_proxy => serve_proxy(server, stream, client, permit).await,
                        Ok(stream) => server.serve_connection(stream, client, permit).await,
                        Err(error) => tracing::warn!(%error, "can't serve a connection"),
                    }
                }),
                Err(error) => tracing::warn!(%error, "can't serve a connection"),
            }
            table.wait_reject_capacity().await;
        }

        drop(queue); // new clients are refused at once and try another node
        server.limit_handshakes();
        Box::pin(async move {
            tokio::time::sleep(ACCEPT_GRACE).await;
            server.close_when_idle();
            tasks.close();
            tasks.wait().await;
        })
    }
}

/// Serves a connection as that of the client whom `proxy` names in the PROXY protocol.
async fn serve_proxy<F, Fut>(
    server: Arc<Server<F>>,
    mut stream: TcpStream,
    proxy: Client,
    proxy_permit: ConnectionPermit,
) where
    F: Fn(IpAddr, RequestGuard, Request) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Response> + Send + 'static,
{
    let table = &server.table;
    let named = out_of_line(|| async {
        let deadline = awake::Instant::now() + table.limits().header_time_max;
        tokio::select! {
            biased;
            client = proxy_protocol::read_client(&mut stream, proxy, &server.failures) => client.ok(),
            () = proxy_permit.must_close() => None,
            () = awake::sleep_until(deadline) => None,
            () = server.handshake_grace_over() => None,
        }
    });
    let Some(client) = named.await else { return };

    drop(proxy_permit); // or the connection would need two slots
    let permit = table.admit(client.address).unwrap_or_else(|limit| table.reject(client.address, limit));
    server.serve_connection(stream, client, permit).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::front::connection::table::tests::limits;
    use ringway_http::body::{BodyError, full, poll_body, with_prefix};
    use std::task::Poll;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Reads an HTTP/1.0 response of unknown length, whose body ends with `error` or else cleanly.
    async fn read_http_1_0(error: Option<BodyError>) -> io::Result<String> {
        let listener = bind(([127, 0, 0, 1], 0).into(), limits(10, None), None, Arc::default()).await?;
        let mut client = TcpStream::connect(listener.addr).await?;
        let respond = move |_, _, _| async move {
            Response::new(with_prefix("start".into(), poll_body(move |_| Poll::Ready(error.map(Err)))))
        };
        tokio::spawn(listener.run(respond, CancellationToken::new()));
        client.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        client.read_to_string(&mut response).await?;
        Ok(response)
    }

    #[tokio::test]
    async fn http_1_0_upstream_does_not_change_version_or_framing() {
        for (error, is_complete) in [(None, true), (Some(BodyError::Upstream), false)] {
            let listener = bind(([127, 0, 0, 1], 0).into(), limits(10, None), None, Arc::default())
                .await
                .expect("a port");
            let mut client = TcpStream::connect(listener.addr).await.expect("a listening port");
            let respond = move |_, _, _| async move {
                let mut has_paused = false;
                let rest = poll_body(move |cx| {
                    if std::mem::replace(&mut has_paused, true) {
                        return Poll::Ready(error.map(Err));
                    }
                    cx.waker().wake_by_ref();
                    Poll::Pending // lets hyper send the head
                });
                let mut response = Response::new(with_prefix("start".into(), rest));
                response.parts_mut().0.version = hyper::Version::HTTP_10;
                response
            };
            tokio::spawn(listener.run(respond, CancellationToken::new()));
            client
                .write_all(b"PUT / HTTP/1.1\r\nconnection: close\r\n\r\n")
                .await
                .expect("an open connection");

            let mut response = String::new();
            client.read_to_string(&mut response).await.expect("text");
            assert!(response.starts_with("HTTP/1.1 200 ") && response.contains("chunked"), "{response}");
            assert_eq!(response.ends_with("start\r\n0\r\n\r\n"), is_complete, "{response}");
        }
    }

    #[tokio::test]
    async fn stop_between_batches_still_accepts_queued_connections() {
        let mut listener =
            bind(([127, 0, 0, 1], 0).into(), limits(200, None), None, Arc::default()).await.expect("a port");
        let connect = |_| std::net::TcpStream::connect(listener.addr).expect("a listening port");
        let _clients: Vec<_> = (0..100).map(connect).collect();
        let accepted = listener.accepted.clone();
        let stop = std::future::poll_fn(|_| if accepted.get() > 0 { Poll::Ready(()) } else { Poll::Pending });
        drop(listener.accept_until(|_, _, _| std::future::pending(), stop).await);
        assert_eq!(accepted.get(), 100);
    }

    #[tokio::test]
    async fn served_client_frees_an_accept_slot() {
        let listener =
            bind(([127, 0, 0, 1], 0).into(), limits(10, None), None, Arc::default()).await.expect("a port");
        let (addr, table) = (listener.addr, listener.table());
        tokio::spawn(listener.run(|_, _, _| async { Response::new(full("")) }, CancellationToken::new()));
        // The fast path, and hyper.
        for request in ["GET / HTTP/1.1\r\n\r\n", "GET / HTTP/1.0\r\n\r\n"] {
            let mut client = TcpStream::connect(addr).await.expect("a listening port");
            client.write_all(request.as_bytes()).await.expect("an open connection");
            client.read_u8().await.expect("a response");
            drop(client);
            let vacancy = async {
                while !table.vacancies.take() {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), vacancy).await.expect(request);
        }
    }

    #[tokio::test]
    async fn truncated_http_1_0_response_resets_the_connection() {
        assert!(read_http_1_0(None).await.expect("a whole response").ends_with("\r\n\r\nstart"));
        let truncated = read_http_1_0(Some(BodyError::Upstream)).await;
        assert_eq!(truncated.expect_err("a reset").kind(), io::ErrorKind::ConnectionReset);
    }
}
