//! Serves HTTP/1.1 and HTTP/2 on an accepted connection, with TLS (by ALPN) or without (by prior knowledge).

use super::early_reject::{CHECK_SCHEME, EarlyReject, discard_input};
use super::fast_path::FastPathExit;
use super::handshakes::HandshakeQueue;
use super::long_lived::LentSocket;
use super::partial_head::HeadTracker;
use super::plain_clients::PlainClients;
use super::socket::{SendTimeoutStream, Socket};
use super::table::{ConnectionHandle, ConnectionPermit, ConnectionTable, RequestGuard, TlsEnd};
use super::{CloseUnanswered, fast_path, http_2, long_lived, proxy_protocol};
use crate::failures::{Failure, FailureReason, Failures};
use crate::timers::{PARTIAL_REQUEST_TIMEOUT, PORT_CLOSE_GRACE};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{StatusCode, Version};
use ringway_http::body::with_guard;
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_http::tls::server;
use ringway_http::tls::server::ServerTls;
use ringway_runtime::awake::{self, Instant};
use ringway_runtime::cores::PerCore;
use ringway_runtime::{PollOnWake, out_of_line};
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Head size at which hyper or h2 itself responds 431, without a body. Twice [`ringway_http::request::HEAD_LEN_MAX`], so that
/// moderately oversized heads get a response that states the reason.
pub(super) const HEADERS_LEN_MAX: usize = 2 * ringway_http::request::HEAD_LEN_MAX;

/// Returns hyper's settings for all connections of a listener.
fn http_builder() -> http1::Builder {
    let mut http_builder = http1::Builder::new();
    http_builder.header_read_timeout(None).max_buf_size(HEADERS_LEN_MAX);
    http_builder
}

/// Serves the connections of one listener.
pub(super) struct Server<F> {
    http_builder: http1::Builder,
    handler: F,
    pub(super) table: Arc<ConnectionTable>,
    tls: Option<ServerTls>,
    plain_clients: Option<Arc<PlainClients>>,
    pub(super) failures: Arc<Failures>,
    handshakes: HandshakeQueue,
    stop: CancellationToken,
    /// Tells connections to close after their requests in flight.
    closing: PerCore<CancellationToken>,
    /// When `closing` was cancelled.
    closing_since: Arc<OnceLock<tokio::time::Instant>>,
    tasks: TaskTracker,
}

impl<F, Fut> Server<F>
where
    F: Fn(IpAddr, RequestGuard, Request) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Response> + Send + 'static,
{
    /// Long-lived responses continue on `tasks`.
    pub(super) fn new(
        handler: F,
        table: Arc<ConnectionTable>,
        tls: Option<ServerTls>,
        plain_clients: Option<Arc<PlainClients>>,
        failures: Arc<Failures>,
        tasks: TaskTracker,
    ) -> Self {
        let (handshakes, stop, closing, closing_since) = Default::default();
        Self {
            http_builder: http_builder(),
            handler,
            table,
            tls,
            plain_clients,
            failures,
            handshakes,
            stop,
            closing,
            closing_since,
            tasks,
        }
    }

    /// Aborts the TLS handshakes that don't finish within [`PORT_CLOSE_GRACE`].
    pub(super) fn limit_handshakes(&self) {
        self.stop.cancel();
    }

    /// Closes each connection after its requests in flight.
    pub(super) fn close_when_idle(&self) {
        self.closing_since.get_or_init(tokio::time::Instant::now);
        for token in self.closing.iter() {
            token.cancel();
        }
    }

    /// Completes when a connection must close because the port has closed.
    ///
    /// A request that crosses the close fails, so a connection that was just used gets [`PORT_CLOSE_GRACE`] for one more. A
    /// connection that is busy gets none, or a long call could be followed by another. Its client sees the close
    /// together with the end of the response; see [`Socket::cork_once_set`].
    async fn wait_for_port_close(&self, handle: &ConnectionHandle) {
        self.closing.local().cancelled().await;
        let closing_for = self.closing_since.get().map_or(Duration::ZERO, tokio::time::Instant::elapsed);
        if let Some(idle) = handle.idle_time().filter(|idle| (closing_for..PORT_CLOSE_GRACE).contains(idle)) {
            out_of_line(|| tokio::time::sleep(PORT_CLOSE_GRACE - idle)).await;
        }
    }

    /// Serves one connection until it ends, is evicted, or is handed to [`long_lived`].
    pub(super) async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        client: proxy_protocol::Client,
        permit: ConnectionPermit,
    ) {
        let from = client.address;
        let evicted = permit.must_close();
        let limits = self.table.limits();
        // A request that arrives while this node is paused is not late.
        let header_timer = awake::sleep_until(Instant::now() + limits.header_time_max);
        tokio::pin!(evicted, header_timer);

        let mut evicted = PollOnWake::new(evicted);
        let timed_stream = SendTimeoutStream::new(stream, limits.send_time_max);
        let mut plain_token = None;
        if let Some(plain_clients) = &self.plain_clients {
            let first_byte = tokio::select! {
                biased;
                first_byte = out_of_line(|| timed_stream.first_byte()) => first_byte,
                () = &mut evicted => return,
                () = &mut header_timer => return,
                () = self.handshake_grace_over() => return,
            };
            let Ok(first_byte) = first_byte else { return };
            plain_token = (first_byte != server::HANDSHAKE_FIRST_BYTE).then(|| plain_clients.add(from));
        }
        let tls = if plain_token.is_some() { None } else { self.tls.as_ref() };
        let handle = permit.handle(match (tls, client.uses_https) {
            (Some(_), _) => Some(TlsEnd::Node),
            (None, true) => Some(TlsEnd::Balancer),
            (None, false) => None,
        });
        let mut socket = match tls {
            None => Socket::plain(timed_stream, permit).counted_by(plain_token),
            Some(tls) => {
                let handshake = tokio::select! {
                    biased;
                    handshake = out_of_line(|| tls_handshake(tls, &self.handshakes, timed_stream, from, &self.failures)) => handshake,
                    () = &mut evicted => return,
                    () = &mut header_timer => return,
                    () = self.handshake_grace_over() => return,
                };
                match handshake {
                    Ok(tls) => Socket::tls(tls, permit),
                    Err(error) => return tracing::debug!(%from, %error, "TLS handshake with a client failed"),
                }
            }
        };
        socket.cork_once_set(self.closing_since.clone());

        let header_timeout = async {
            header_timer.await;
            if handle.has_been_used() {
                std::future::pending().await
            }
        };
        tokio::pin!(header_timeout);

        let mut header_timeout = PollOnWake::new(header_timeout);
        let exit = tokio::select! {
            // Read data that arrived in time first, however late this task runs.
            biased;
            exit = self.serve_fast_path(&mut socket, from, &handle) => Some(exit),
            () = &mut evicted => return,
            () = &mut header_timeout => None,
        };
        let (read, since) = match exit {
            Some(FastPathExit::Hyper { read, .. }) if proxy_protocol::has_signature(&read) => {
                return out_of_line(|| self.reject(socket, EarlyReject::ProxyHeader(from), &handle)).await;
            }
            Some(FastPathExit::Hyper { read, .. }) if read.first() == Some(&server::HANDSHAKE_FIRST_BYTE) => {
                return out_of_line(|| self.reject(socket, EarlyReject::UnexpectedTls(from), &handle)).await;
            }
            Some(FastPathExit::Hyper { read, since }) => (read, since),
            Some(FastPathExit::Closed) => return,
            // Continue in a separate task, which needs less memory than this one.
            Some(FastPathExit::LongLived(response)) => {
                return drop(self.tasks.spawn(long_lived::serve(socket, response)));
            }
            None if socket.speaks_http_1() => {
                return out_of_line(|| self.reject(socket, EarlyReject::SlowHead, &handle)).await;
            }
            None => return,
        };

        let is_http_2 = read.starts_with(http_2::PREFACE_START);
        socket.unread(read);
        if is_http_2 {
            tokio::select! {
                biased;
                () = out_of_line(|| self.serve_http_2(&mut socket, from, &handle)) => {}
                () = &mut evicted => return,
                () = &mut header_timeout => return,
            }
            return self.finish(socket, None, None, &handle).await;
        }

        let lent = LentSocket::new(socket);
        let rejection = {
            let mut serving =
                out_of_line(|| self.clone().serve_hyper(lent.clone(), from, handle.clone(), since));
            tokio::select! {
                biased;
                rejection = &mut serving => rejection,
                () = &mut evicted => match handle.limit_to_report() {
                    Some(limit) => Some(EarlyReject::Full(limit)),
                    None => return,
                },
                // The first head is timed from the accept, whatever the HTTP version.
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
            (None, Some(rejection)) if socket.speaks_http_1() && !socket.is_write_blocked() => {
                out_of_line(|| self.reject(socket, rejection, handle)).await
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

    /// Sends a rejection, and closes the connection.
    async fn reject(&self, socket: Socket, rejection: EarlyReject, handle: &ConnectionHandle) {
        handle.close_after(rejection.send(socket, &self.failures)).await;
    }

    /// Protects a request's connection from eviction. Fails if the connection has lost its slot already.
    fn mark_complete(&self, guard: &RequestGuard) -> Result<(), EarlyReject> {
        if let Err(limit) = guard.mark_complete() {
            let rejection = EarlyReject::Full(limit);
            rejection.record(&self.failures);
            return Err(rejection);
        }
        Ok(())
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
        let shutdown = pin!(async {
            tokio::select! {
                () = self.wait_for_port_close(handle) => {}
                () = handle.idle_for(|limits| limits.idle_time_max) => {}
            }
        });

        let handler = |guard: RequestGuard, request| async move {
            match self.mark_complete(&guard) {
                Ok(()) => (self.handler)(from, guard, request).await,
                Err(rejection) => rejection.to_response(),
            }
        };
        fast_path::serve(socket, handle, handler, read_timeout, PollOnWake::new(shutdown)).await
    }

    pub(super) async fn handshake_grace_over(&self) {
        self.stop.cancelled().await;
        tokio::time::sleep(PORT_CLOSE_GRACE).await;
    }

    async fn serve_http_2(&self, socket: &mut Socket, from: IpAddr, handle: &ConnectionHandle) {
        let must_close = pin!(async {
            tokio::select! {
                () = self.wait_for_port_close(handle) => {}
                () = handle.idle_for(|limits| limits.idle_time_max) => {}
            }
        });
        let handler = |request: Request| {
            let guard = handle.begin_request();
            let handling = self.admit(from, &guard, request);
            (guard.link().cloned(), async move { attach_guard(handling.await, guard) })
        };
        if let Err(error) = http_2::serve(socket, handler, PollOnWake::new(must_close)).await {
            tracing::debug!(%error, "a client's connection ended in an error");
        }
    }

    /// Passes a request whose body may still be arriving to the handler, unless its connection has lost its slot.
    fn admit(
        &self,
        from: IpAddr,
        guard: &RequestGuard,
        request: Request,
    ) -> impl Future<Output = Response> + use<F, Fut> {
        // If a body follows, the code that reads it calls `mark_complete`.
        let admitted = if request.body.is_end_stream() { self.mark_complete(guard) } else { Ok(()) };
        let handling = admitted.map(|()| (self.handler)(from, guard.clone(), request));
        async move {
            match handling {
                Ok(handling) => handling.await,
                Err(rejection) => rejection.to_response(),
            }
        }
    }

    /// Serves one HTTP/1 connection with hyper, starting with a request that began at `since`. Returns the rejection to send
    /// if a head is too slow.
    async fn serve_hyper(
        self: Arc<Self>,
        lent: Arc<LentSocket>,
        from: IpAddr,
        handle: ConnectionHandle,
        since: Instant,
    ) -> Option<EarlyReject> {
        let (heads, partial_since) = HeadTracker::new(since);
        let io = lent.io(heads);
        let server = self.clone();
        let requests = handle.clone();
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let version = request.version();
            let socket = lent.clone();
            let guard = requests.begin_request();
            let handling = server.admit(from, &guard, request.into());
            socket.begin_request(&guard);
            async move {
                let response = handling.await;
                socket.finish_interims().await;
                let mut response = attach_guard(response, guard);
                if response.extensions().get::<CloseUnanswered>().is_some() {
                    return Err(io::Error::from(io::ErrorKind::ConnectionAborted));
                }
                if version == Version::HTTP_10 {
                    response = response.map(|body| socket.reset_on_error(body));
                }
                Ok(hyper::Response::from(socket.divert_long_lived(version, response).await))
            }
        });
        let mut connection = pin!(self.http_builder.serve_connection(io, service).with_upgrades());
        let must_close = pin!(async {
            tokio::select! {
                () = self.wait_for_port_close(&handle) => {}
                () = wait_for_idle_timeout(&handle, partial_since.clone()) => {}
            }
        });

        let serving = async {
            tokio::select! {
                biased;
                served = &mut connection => return served,
                () = PollOnWake::new(must_close) => {}
            }
            connection.as_mut().graceful_shutdown();
            connection.await
        };

        let slow_head = pin!(wait_for_header_timeout(&self.table, &handle, partial_since.clone()));
        let served = tokio::select! {
            biased;
            served = serving => served,
            () = PollOnWake::new(slow_head) => return Some(EarlyReject::SlowHead),
        };
        if let Err(error) = served {
            tracing::debug!(%error, "a client's connection ended in an error");
            if error.is_parse() {
                let failure =
                    Failure::new(FailureReason::InvalidRequest, format!("The request is not HTTP: {error}"));
                self.failures.record_connection(&failure.with_remedy(CHECK_SCHEME), from);
            }
        }
        None
    }
}

/// Completes when the connection has been idle for `keep_alive_timeout`, and no request head is arriving.
async fn wait_for_idle_timeout(
    handle: &ConnectionHandle,
    mut partial_since: watch::Receiver<Option<Instant>>,
) {
    loop {
        handle.idle_for(|limits| limits.idle_time_max).await;
        if partial_since.borrow_and_update().is_none() || partial_since.changed().await.is_err() {
            return;
        }
    }
}

/// Completes when a request head has been incomplete for `header_timeout`.
async fn wait_for_header_timeout(
    table: &ConnectionTable,
    handle: &ConnectionHandle,
    mut partial_since: watch::Receiver<Option<Instant>>,
) {
    loop {
        let since = *partial_since.borrow_and_update();
        let timeout = async {
            let Some(since) = since else { return std::future::pending().await };
            awake::sleep_until(since + table.limits().header_time_max).await;
            // hyper reads the rest of a pipelined head only after the previous response.
            handle.idle_for(|limits| limits.header_time_max).await;
        };
        tokio::select! {
            biased;
            changed = partial_since.changed() => {
                if changed.is_err() {
                    return std::future::pending().await; // hyper has released the connection
                }
            }
            () = timeout => return,
        }
    }
}

/// Attaches `guard` to the response, so that the connection counts as busy until the body or the upgraded protocol
/// ends.
fn attach_guard(response: Response, guard: RequestGuard) -> Response {
    let _ = guard.mark_complete(); // a request rejected before its body was read still gets its response
    guard.mark_answered();
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        guard.mark_upgraded();
    }
    response.map(|body| with_guard(body, guard))
}

/// Performs the TLS handshake, or sends a 400 to a client that doesn't speak TLS.
async fn tls_handshake(
    tls: &ServerTls,
    queue: &HandshakeQueue,
    mut timed_stream: SendTimeoutStream,
    from: IpAddr,
    failures: &Failures,
) -> io::Result<server::TlsStream<SendTimeoutStream>> {
    if timed_stream.first_byte().await? != server::HANDSHAKE_FIRST_BYTE {
        let rejection = EarlyReject::not_tls(&mut timed_stream, from).await;
        rejection.send(&mut timed_stream, failures).await;
        return Err(io::Error::other("it does not speak TLS"));
    }
    queue.wait_for_turn().await;
    let accepted = tls.accept(timed_stream).await;
    if let Err(error) = &accepted
        && server::is_rejection(error)
    {
        let mut failure =
            Failure::new(FailureReason::TlsRefused, format!("The client ended the TLS handshake: {error}"));
        failure.attribute_to_user();
        failures.record_connection(&failure, from);
    }
    accepted
}

#[cfg(test)]
mod tests;
