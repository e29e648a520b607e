//! Accepts connections and serves HTTP/1.1 and HTTP/2 on one address, with TLS (by ALPN) or without (by prior
//! knowledge). [`table`](super::table) decides which connections are admitted or evicted.

use super::accept_queue::{AcceptQueue, BACKLOG};
use super::early_reject::{EarlyReject, discard_input};
use super::fast_path::{FastPathExit, PARTIAL_REQUEST_TIMEOUT};
use super::long_lived::LentSocket;
use super::socket::{SendTimeoutStream, Socket};
use super::table::{ConnectionHandle, ConnectionPermit, ConnectionTable, RequestGuard};
use super::{fast_path, long_lived};
use hyper::body::{Body, Incoming};
use hyper::service::service_fn;
use hyper::{StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use ringway_config::Limits;
use ringway_http::body::with_guard;
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_http::tls::server;
use ringway_http::tls::server::ServerTls;
use ringway_runtime::cores::{CoreBalancer, PerCore};
use ringway_runtime::{PollOnWake, out_of_line, sys};
use ringway_telemetry::{Counter, Gauge};
use socket2::{SockRef, TcpKeepalive};
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Head size at which hyper itself responds 431, without a body. Twice [`ringway_http::request::HEAD_LEN_MAX`], so that
/// moderately oversized heads get a response that states the reason.
const HEADERS_LEN_MAX: usize = 2 * ringway_http::request::HEAD_LEN_MAX;
/// Idle timeout of a connection. It exceeds the 60 s of balancers, which must close first: a request sent into a
/// closing connection is reset.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// HTTP/2 pings detect clients that vanish without closing.
const PING_EVERY: Duration = Duration::from_secs(20);
const PONG_TIME_MAX: Duration = Duration::from_secs(20);
/// TCP keepalive detects a dead client after 30 s, so that a sleeping laptop does not hold its session.
const PROBE_AFTER: Duration = Duration::from_secs(15);
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// Time for a client that connected just before the port closed to send its request.
const ACCEPT_GRACE: Duration = Duration::from_millis(100);
/// Concurrent requests per HTTP/2 connection.
const STREAMS_MAX: u32 = 1_024;
/// Limit on streams that an HTTP/2 client resets before they are accepted ("rapid reset", CVE-2023-44487). Leaving a
/// web page resets a few dozen.
const RESETS_MAX: usize = 64;
/// Limit on protocol errors per HTTP/2 connection (CVE-2025-8671).
const ERRORS_MAX: usize = 64;
/// Send buffer per HTTP/2 response.
const SEND_BUFFER_LEN: usize = 64 * 1024;

#[derive(Debug)]
pub(crate) struct Listener {
    port: Port,
    table: Arc<ConnectionTable>,
    tls: Option<ServerTls>,
    pub(crate) addr: SocketAddr,
    /// Counts accepted connections.
    pub(crate) accepted: Counter,
    /// 1 while the listener is overloaded.
    pub(crate) overloaded: Gauge,
}

#[derive(Debug)]
enum Port {
    Open(TcpListener),
    /// Refuses connections. The socket keeps other programs from listening on the port.
    Reserved(TcpSocket),
    Closed,
}

pub(crate) async fn bind(at: SocketAddr, limits: Limits, tls: Option<ServerTls>) -> io::Result<Listener> {
    let listener = bound_socket(at)?.listen(BACKLOG)?;
    let addr = listener.local_addr()?;
    let table = ConnectionTable::new(limits);
    Ok(Listener {
        port: Port::Open(listener),
        table,
        tls,
        addr,
        accepted: Counter::default(),
        overloaded: Gauge::default(),
    })
}

fn bound_socket(at: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if at.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?; // after a restart, closed connections still occupy the port
    socket.bind(at)?;
    Ok(socket)
}

impl Listener {
    /// Returns the connection table, through which the limits can be changed.
    pub(crate) fn table(&self) -> Arc<ConnectionTable> {
        self.table.clone()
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
    pub(crate) async fn run<F, Fut>(mut self, handler: F, stop: CancellationToken)
    where
        F: Fn(IpAddr, RequestGuard, Request) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Response> + Send + 'static,
    {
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
        let mut queue = AcceptQueue::new(listener, self.tls.is_some(), self.overloaded.clone());
        let mut stop = pin!(stop);
        let connections = GracefulShutdown::new();
        let tasks = TaskTracker::new();
        let table = &self.table;
        let least_loaded = CoreBalancer::default();
        let shared = Arc::new(ListenerShared {
            http_builder: http_builder(),
            handler,
            table: table.clone(),
            tls: self.tls.clone(),
            stop: CancellationToken::new(),
            closing: PerCore::default(),
            tasks: tasks.clone(),
        });
        let keepalive = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_EVERY).with_retries(3);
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
                    table.shed_connection();
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            self.accepted.inc();
            let _ = stream.set_nodelay(true);
            let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
            let permit = table.admit(from).unwrap_or_else(|full| table.reject(from, full));
            let shared = shared.clone();
            let watcher = connections.watcher();
            let token = tasks.token();
            // A socket is tied to the runtime that registered it.
            match stream.into_std() {
                Ok(stream) => least_loaded.spawn(move || async move {
                    let _token = token;
                    match TcpStream::from_std(stream) {
                        Ok(stream) => shared.serve_connection(stream, from, permit, watcher).await,
                        Err(error) => tracing::warn!(%error, "can't serve a connection"),
                    }
                }),
                Err(error) => tracing::warn!(%error, "can't serve a connection"),
            }
            table.wait_reject_capacity().await;
        }
        drop(queue); // new clients are refused at once and try another node
        shared.stop.cancel();
        Box::pin(async move {
            tokio::time::sleep(ACCEPT_GRACE).await;
            shared.closing.iter().for_each(CancellationToken::cancel);
            connections.shutdown().await;
            tasks.close();
            tasks.wait().await;
        })
    }
}

/// Returns hyper's settings for all connections of a listener.
fn http_builder() -> auto::Builder<TokioExecutor> {
    let mut http_builder = auto::Builder::new(TokioExecutor::new());
    http_builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(HEADERS_LEN_MAX);
    http_builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(HEADERS_LEN_MAX as u32)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_local_error_reset_streams(ERRORS_MAX)
        .max_send_buf_size(SEND_BUFFER_LEN)
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PONG_TIME_MAX);
    http_builder
}

/// State shared by all connections of a listener.
struct ListenerShared<F> {
    http_builder: auto::Builder<TokioExecutor>,
    handler: F,
    table: Arc<ConnectionTable>,
    tls: Option<ServerTls>,
    stop: CancellationToken,
    /// Tells connections to close after their requests in flight.
    closing: PerCore<CancellationToken>,
    tasks: TaskTracker,
}

impl<F, Fut> ListenerShared<F>
where
    F: Fn(IpAddr, RequestGuard, Request) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Response> + Send + 'static,
{
    /// Serves one connection until it ends, is evicted, or is handed to [`long_lived`].
    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        from: IpAddr,
        permit: ConnectionPermit,
        watcher: Watcher,
    ) {
        let handle = permit.handle(self.tls.is_some());
        let closes = permit.must_close();
        let limits = self.table.limits();
        let too_long = tokio::time::sleep(limits.header_time_max);
        tokio::pin!(closes, too_long);
        let mut closes = PollOnWake::new(closes);
        let paced = SendTimeoutStream::new(stream, limits.send_time_max);
        let mut socket = match &self.tls {
            None => Socket::plain(paced, permit),
            Some(tls) => {
                let shaken = tokio::select! {
                    biased;
                    shaken = out_of_line(|| tls_handshake(tls, paced)) => shaken,
                    () = &mut closes => return,
                    () = &mut too_long => return,
                    () = self.handshake_grace_over() => return,
                };
                match shaken {
                    Ok(tls) => Socket::tls(tls, permit),
                    Err(error) => return tracing::debug!(%from, %error, "TLS handshake with a client failed"),
                }
            }
        };
        let header_timeout = async {
            too_long.await;
            if handle.has_been_used() {
                std::future::pending().await
            }
        };
        tokio::pin!(header_timeout);
        let mut header_timeout = PollOnWake::new(header_timeout);
        let left = tokio::select! {
            // Read data that arrived in time first, however late this task runs.
            biased;
            left = self.serve_fast_path(&mut socket, from, &handle) => Some(left),
            () = &mut closes => return,
            () = &mut header_timeout => None,
        };
        let read = match left {
            Some(FastPathExit::Hyper(read)) => read,
            Some(FastPathExit::Closed) => return,
            // A separate task needs less memory.
            Some(FastPathExit::LongLived(response)) => {
                return drop(self.tasks.spawn(long_lived::serve(socket, response)));
            }
            None if socket.speaks_http_1() => {
                return out_of_line(|| handle.close_after(EarlyReject::SlowHead.send(socket))).await;
            }
            None => return,
        };
        socket.unread(read);
        let lent = LentSocket::new(socket);
        let rejection = {
            let mut serving =
                out_of_line(|| self.clone().serve_hyper(lent.clone(), from, handle.clone(), watcher));
            tokio::select! {
                biased;
                () = &mut serving => None,
                () = &mut closes => match handle.limit_to_report() {
                    Some(full) => Some(EarlyReject::Full(full)),
                    None => return,
                },
                // hyper's own timeout starts only once it has detected the HTTP version.
                () = &mut header_timeout => Some(EarlyReject::SlowHead),
                () = lent.wait_for_long_lived() => None,
            }
        };
        if let Some((socket, response)) = lent.reclaim() {
            self.finish(socket, response, rejection, &handle).await;
        }
    }

    /// Finishes a connection that hyper has released.
    async fn finish(
        &self,
        socket: Socket,
        response: Option<Response>,
        rejection: Option<EarlyReject>,
        handle: &ConnectionHandle,
    ) {
        match (response, rejection) {
            (Some(response), _) => drop(self.tasks.spawn(long_lived::serve(socket, response))),
            (None, Some(rejection)) if socket.speaks_http_1() => {
                out_of_line(|| handle.close_after(rejection.send(socket))).await
            }
            (None, Some(_)) => {}
            // The last response may have been sent before its request was fully read.
            (None, None) => {
                tokio::select! {
                    () = out_of_line(|| handle.close_after(discard_input(socket))) => {}
                    () = self.closing.local().cancelled() => {}
                }
            }
        }
    }

    /// Serves requests on the fast path until one needs hyper.
    async fn serve_fast_path(
        &self,
        socket: &mut Socket,
        from: IpAddr,
        handle: &ConnectionHandle,
    ) -> FastPathExit {
        // If only the body is slow, hyper must take over before the header timeout, to record that the head has
        // arrived.
        let read_timeout = PARTIAL_REQUEST_TIMEOUT.min(self.table.limits().header_time_max / 2);
        let over = pin!(async {
            tokio::select! {
                () = self.closing.local().cancelled() => {}
                () = handle.idle_for(IDLE_TIMEOUT) => {}
            }
        });
        let handler = |request| {
            let guard = handle.begin_request();
            let answering = guard.mark_complete().map(|()| (self.handler)(from, guard.clone(), request));
            async move {
                match answering {
                    Ok(answering) => (answering.await, guard),
                    Err(full) => (EarlyReject::Full(full).to_response(), guard),
                }
            }
        };
        fast_path::serve(socket, handler, read_timeout, PollOnWake::new(over)).await
    }

    /// Completes 1 s after the listener stops; handshakes still unfinished then are aborted.
    async fn handshake_grace_over(&self) {
        self.stop.cancelled().await;
        tokio::time::sleep(10 * ACCEPT_GRACE).await;
    }

    /// Serves one connection with hyper.
    async fn serve_hyper(
        self: Arc<Self>,
        lent: Arc<LentSocket>,
        from: IpAddr,
        handle: ConnectionHandle,
        watcher: Watcher,
    ) {
        let io = lent.io();
        let shared = self.clone();
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let version = request.version();
            let lender = lent.clone();
            let guard = handle.begin_request();
            // If a body follows, the code that reads it calls `mark_complete`.
            let admitted = if request.body().is_end_stream() { guard.mark_complete() } else { Ok(()) };
            let answering = admitted.map(|()| (shared.handler)(from, guard.clone(), request.into()));
            async move {
                let response = match answering {
                    Ok(answering) => answering.await,
                    Err(full) => EarlyReject::Full(full).to_response(),
                };
                let mut response = attach_guard(response, guard);
                if version == Version::HTTP_10 {
                    response = response.map(|body| lender.reset_on_error(body));
                }
                Ok::<hyper::Response<_>, Infallible>(lender.divert_long_lived(version, response).await.into())
            }
        });
        let connection = self.http_builder.serve_connection_with_upgrades(io, service).into_owned();
        if let Err(error) = watcher.watch(connection).await {
            tracing::debug!(%error, "a client's connection ended in an error");
        }
    }
}

/// Attaches `guard` to the response, so that the connection counts as busy until the body or the upgraded protocol
/// ends.
fn attach_guard(response: Response, guard: RequestGuard) -> Response {
    let _ = guard.mark_complete(); // a request rejected before its body was read still gets its response
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        guard.mark_upgraded();
    }
    response.map(|body| with_guard(body, guard))
}

/// Performs the TLS handshake, or sends a 400 to a client that doesn't speak TLS.
async fn tls_handshake(
    tls: &ServerTls,
    mut paced: SendTimeoutStream,
) -> io::Result<server::TlsStream<SendTimeoutStream>> {
    if paced.first_byte().await? != server::HANDSHAKE_FIRST_BYTE {
        EarlyReject::NotTls.send(&mut paced).await;
        return Err(io::Error::other("it does not speak TLS"));
    }
    tls.accept(paced).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::front::connection::table::tests::limits;
    use ringway_http::body::{BodyError, poll_body, with_prefix};
    use std::task::Poll;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Reads an HTTP/1.0 response of unknown length, whose body ends with `error` or else cleanly.
    async fn read_http_1_0(error: Option<BodyError>) -> io::Result<String> {
        let listener = bind(([127, 0, 0, 1], 0).into(), limits(10, None), None).await?;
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
    async fn stop_between_batches_still_accepts_queued_connections() {
        let mut listener = bind(([127, 0, 0, 1], 0).into(), limits(200, None), None).await.expect("a port");
        let connect = |_| std::net::TcpStream::connect(listener.addr).expect("a listening port");
        let _clients: Vec<_> = (0..100).map(connect).collect();
        let accepted = listener.accepted.clone();
        let stop = std::future::poll_fn(|_| if accepted.get() > 0 { Poll::Ready(()) } else { Poll::Pending });
        drop(listener.accept_until(|_, _, _| std::future::pending(), stop).await);
        assert_eq!(accepted.get(), 100);
    }

    #[tokio::test]
    async fn truncated_http_1_0_response_resets_the_connection() {
        assert!(read_http_1_0(None).await.expect("a whole response").ends_with("\r\n\r\nstart"));
        let truncated = read_http_1_0(Some(BodyError::Upstream)).await;
        assert_eq!(truncated.expect_err("a reset").kind(), io::ErrorKind::ConnectionReset);
    }
}
