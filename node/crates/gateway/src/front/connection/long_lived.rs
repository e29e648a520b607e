//! Writes long-lived event streams without hyper, which would hold two 8 KiB buffers and space for its largest future
//! on a connection that may be idle for hours. Once such a response starts, only the socket and the body remain.
//!
//! HTTP/1.1 only, where a connection carries one response at a time. The connection is closed afterwards.

use super::partial_head::HeadTracker;
use super::plain_exchange::PlainExchange;
use super::socket::Socket;
use super::table::RequestGuard;
use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::header::{self, HeaderValue};
use hyper::{StatusCode, Version};
use hyper_util::rt::TokioIo;
use ringway_http::body::{BodyStream, Stage, StageEffect};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_runtime::MutexExt;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::SystemTime;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::Notify;

/// Response extension that marks a response as possibly long-lived.
#[derive(Clone, Copy, Debug)]
pub(in crate::front) struct LongLived;

/// A client's socket, lent to hyper until a response is long-lived.
#[derive(Debug)]
pub(in crate::front) struct LentSocket {
    socket: Mutex<Socket>,
    exchange: Mutex<Option<PlainExchange>>,
    diverted: Mutex<Option<Response>>,
    found_long_lived: Notify,
}

impl LentSocket {
    pub(in crate::front) fn new(socket: Socket) -> Arc<Self> {
        Arc::new(Self {
            socket: Mutex::new(socket),
            exchange: Mutex::default(),
            diverted: Mutex::default(),
            found_long_lived: Notify::new(),
        })
    }

    pub(super) fn io(self: &Arc<Self>, heads: HeadTracker) -> TokioIo<LentIo> {
        TokioIo::new(LentIo { lent: self.clone(), heads })
    }

    /// Notes the HTTP/1 request that hyper has just passed to its handler.
    pub(super) fn begin_request(&self, guard: &RequestGuard) {
        *self.exchange.locked() = PlainExchange::new(guard);
    }

    /// Waits until the request's interim responses are written.
    pub(super) async fn finish_interims(&self) {
        poll_fn(|cx| {
            self.exchange.locked().as_mut().map_or(Poll::Ready(()), |exchange| exchange.poll_answer(cx))
        })
        .await;
    }

    /// Returns the response for hyper to send, or diverts a long-lived one to the caller of
    /// [`Self::wait_for_long_lived`].
    pub(in crate::front) async fn divert_long_lived(&self, version: Version, response: Response) -> Response {
        if version != Version::HTTP_11 || response.extensions().get::<LongLived>().is_none() {
            return response;
        }
        *self.diverted.locked() = Some(response);
        self.found_long_lived.notify_one();
        std::future::pending().await
    }

    /// Resets the connection if `body` fails. An HTTP/1.0 response may end with its connection, so a normal close would
    /// make a truncated body look complete.
    pub(in crate::front) fn reset_on_error(self: &Arc<Self>, body: BodyStream) -> BodyStream {
        struct ResetOnError(Arc<LentSocket>);
        impl Stage for ResetOnError {
            const EFFECT: StageEffect = StageEffect::Observes;

            fn on_error(&mut self) {
                self.0.socket.locked().reset_on_close();
            }
        }
        body.through(ResetOnError(self.clone()))
    }

    /// Completes when there is a long-lived response. The caller must then drop hyper's connection.
    pub(in crate::front) async fn wait_for_long_lived(&self) {
        self.found_long_lived.notified().await;
    }

    /// Returns the socket and any long-lived response, or `None` while hyper still holds the connection.
    pub(in crate::front) fn reclaim(self: Arc<Self>) -> Option<(Socket, Option<Response>)> {
        let Self { socket, diverted, .. } = Arc::into_inner(self)?;
        let response = diverted.into_inner().unwrap_or_else(PoisonError::into_inner);
        Some((socket.into_inner().unwrap_or_else(PoisonError::into_inner), response))
    }
}

/// Writes the response until it ends or the client disconnects. A body error aborts the connection.
pub(in crate::front) async fn serve(mut socket: Socket, response: Response) -> io::Result<()> {
    let (head, mut body) = response.into_parts();
    socket.write_all(&write_head(head.status, head.headers)).await?;
    socket.flush().await?;
    loop {
        let frame = tokio::select! {
            frame = body.frame() => frame,
            gone = wait_closed(&mut socket) => return gone,
        };
        match frame {
            Some(Ok(frame)) => {
                let Ok(data) = frame.into_data() else { continue };
                if !data.is_empty() {
                    let size = Bytes::from(format!("{:x}\r\n", data.len()));
                    socket.write_all_buf(&mut size.chain(data).chain(&b"\r\n"[..])).await?;
                    socket.flush().await?; // TLS buffers what the socket did not take
                }
            }
            Some(Err(error)) => return Err(io::Error::other(error)),
            None => {
                socket.write_all(b"0\r\n\r\n").await?;
                return socket.shutdown().await;
            }
        }
    }
}

/// Completes when the client closes the connection, discarding its input.
async fn wait_closed(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let mut buffer = [0; 64];
    while reader.read(&mut buffer).await? > 0 {}
    Ok(())
}

fn write_head(status: StatusCode, mut headers: Headers) -> Vec<u8> {
    headers.remove(header::CONTENT_LENGTH);
    headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    if let Ok(date) = HeaderValue::from_str(&httpdate::fmt_http_date(SystemTime::now())) {
        headers.insert_if_absent(header::DATE, date);
    }
    let reason = status.canonical_reason().unwrap_or_default();
    let mut head = format!("HTTP/1.1 {} {reason}\r\n", status.as_str()).into_bytes();
    headers.write(&mut head);
    head
}

/// hyper's handle to the lent socket. The lock is never contended: nothing else uses the socket until this is dropped.
#[derive(Debug)]
pub(super) struct LentIo {
    lent: Arc<LentSocket>,
    heads: HeadTracker,
}

impl LentIo {
    fn intercept_write(&self, data: &[u8]) -> Option<usize> {
        self.lent.exchange.locked().as_mut()?.intercept_write(data)
    }
}

impl AsyncRead for LentIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut *self.lent.socket.locked()).poll_read(cx, buf))?;
        if buf.filled().len() == before
            && self.heads.is_body_complete()
            && let Some(exchange) = &mut *self.lent.exchange.locked()
        {
            ready!(exchange.poll_half_closed(cx));
        }
        self.heads.observe(&buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LentIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(len) = self.intercept_write(buf) {
            return Poll::Ready(Ok(len));
        }
        Pin::new(&mut *self.lent.socket.locked()).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(len) = bufs.first().and_then(|first| self.intercept_write(first)) {
            return Poll::Ready(Ok(len));
        }
        Pin::new(&mut *self.lent.socket.locked()).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.lent.socket.locked().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes at each of its polls, once its own buffer is empty.
        let mut socket = self.lent.socket.locked();
        let mut exchange = self.lent.exchange.locked();
        if let Some(exchange) = &mut *exchange {
            ready!(exchange.poll_write_interims(&mut socket, cx))?;
        }
        ready!(Pin::new(&mut *socket).poll_flush(cx))?;

        let ended = exchange.take_if(|exchange| exchange.has_ended());
        if ended.is_some_and(|exchange| exchange.is_half_closed()) {
            cx.waker().wake_by_ref(); // hyper has yet to read the end of the input
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.lent.socket.locked()).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::front::RequestGuard;
    use crate::front::connection::listener::bind;
    use ringway_http::body::full;
    use ringway_http::request::Request;
    use std::time::Duration;
    use tokio::net::TcpStream;
    use tokio_util::sync::CancellationToken;

    #[tokio::test]
    async fn long_lived_response_closes_its_connection() {
        let limits = crate::front::connection::table::tests::limits(10, None);
        let listener =
            bind(([127, 0, 0, 1], 0).into(), limits, None, Default::default()).await.expect("a free port");
        let addr = listener.addr;
        let response = |_, _: RequestGuard, _: Request| {
            let mut response = Response::new(full("."));
            response.extensions_mut().insert(LongLived);
            std::future::ready(response)
        };
        tokio::spawn(listener.run(response, CancellationToken::new()));

        let mut client = TcpStream::connect(addr).await.expect("a listening port");
        client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("an open connection");
        let mut read = String::new();
        let reading = tokio::time::timeout(Duration::from_secs(20), client.read_to_string(&mut read));
        reading.await.expect("an end in time").expect("a clean close");
        assert!(read.contains("connection: close\r\n"), "{read}");
        assert!(read.ends_with("\r\n\r\n1\r\n.\r\n0\r\n\r\n"), "{read}");
    }
}
