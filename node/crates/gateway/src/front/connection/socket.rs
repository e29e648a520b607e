//! A client's socket, plain or TLS, with its connection permit and a send timeout.

use super::table::ConnectionPermit;
use bytes::BytesMut;
use ringway_http::tls::server::TlsStream;
use socket2::SockRef;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tokio_util::either::Either;

/// Limit of the kernel's buffer for unsent data (`TCP_NOTSENT_LOWAT`). It bounds the memory held for a slow reader, and
/// is how much a client must read for the node to notice progress: 64 KiB in 60 s is 1 KB/s.
const UNSENT_LEN_MAX: u32 = 64 * 1024;

/// The start of HTTP/2's preface ("PRI * HTTP/2.0"), which no HTTP/1.1 method shares.
const HTTP_2: [u8; 3] = *b"PRI";

type PlainOrTls = Either<SendTimeoutStream, Box<TlsStream<SendTimeoutStream>>>;

#[derive(Debug)]
pub(in crate::front) struct Socket {
    stream: PlainOrTls,
    /// Bytes pushed back by [`Self::unread`].
    pushed_back: BytesMut,
    /// The first bytes that the client sent.
    prefix: [u8; 3],
    prefix_len: usize,
    cork_trigger: Option<Arc<OnceLock<Instant>>>,
    _permit: ConnectionPermit,
    /// See [`PlainClients::add`](super::plain_clients::PlainClients::add).
    _plain_token: Option<Arc<()>>,
}

impl Socket {
    pub(in crate::front) fn plain(tcp: SendTimeoutStream, permit: ConnectionPermit) -> Self {
        Self::new(Either::Left(tcp), permit)
    }

    pub(in crate::front) fn tls(tls: TlsStream<SendTimeoutStream>, permit: ConnectionPermit) -> Self {
        Self::new(Either::Right(Box::new(tls)), permit)
    }

    fn new(stream: PlainOrTls, permit: ConnectionPermit) -> Self {
        Self {
            stream,
            pushed_back: BytesMut::new(),
            prefix: [0; 3],
            prefix_len: 0,
            cork_trigger: None,
            _permit: permit,
            _plain_token: None,
        }
    }

    pub(super) fn counted_by(self, plain_token: Option<Arc<()>>) -> Self {
        Self { _plain_token: plain_token, ..self }
    }

    pub(in crate::front) fn speaks_http_1(&self) -> bool {
        self.prefix_len > 0 && self.prefix != HTTP_2
    }

    /// Returns whether the last write had to wait for the client, so that a response may be partly sent.
    pub(in crate::front) fn is_write_blocked(&self) -> bool {
        self.transport().stall_timer.is_some()
    }

    /// Pushes back bytes so that they are read again.
    pub(in crate::front) fn unread(&mut self, read: BytesMut) {
        self.pushed_back = read;
    }

    /// Makes dropping the socket reset the connection.
    pub(in crate::front) fn reset_on_close(&self) {
        self.transport().reset_on_close();
    }

    /// Delays HTTP/1 writes briefly once `trigger` is set, so that the last one and the close arrive together.
    /// Otherwise a client that was promised keep-alive would send its next request between the two.
    pub(in crate::front) fn cork_once_set(&mut self, trigger: Arc<OnceLock<Instant>>) {
        self.cork_trigger = Some(trigger);
    }

    fn transport(&self) -> &SendTimeoutStream {
        match &self.stream {
            Either::Left(plain) => plain,
            Either::Right(tls) => tls.get_ref().0,
        }
    }

    fn cork_if_due(&mut self) {
        if self.cork_trigger.take_if(|trigger| trigger.get().is_some()).is_some() && self.speaks_http_1() {
            ringway_os::sys::current().cork(&self.transport().tcp);
        }
    }

    fn record_prefix(&mut self, data: &[u8]) {
        for byte in data.iter().take(self.prefix.len() - self.prefix_len) {
            self.prefix[self.prefix_len] = *byte;
            self.prefix_len += 1;
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.pushed_back.is_empty() {
            let len = self.pushed_back.len().min(buf.remaining());
            buf.put_slice(&self.pushed_back.split_to(len));
            if self.pushed_back.is_empty() {
                self.pushed_back = BytesMut::new(); // also frees its memory
            }
            return Poll::Ready(Ok(()));
        }

        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if self.prefix_len < self.prefix.len() {
            self.record_prefix(&buf.filled()[before..]);
        }
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.cork_if_due();
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.cork_if_due();
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// A TCP stream whose writes time out if the client stops reading. `TCP_USER_TIMEOUT` is not used because it would also
/// override the keepalive probes of idle clients.
#[derive(Debug)]
pub(in crate::front) struct SendTimeoutStream {
    tcp: TcpStream,
    send_time_max: Duration,
    /// Runs while writes are blocked.
    stall_timer: Option<Pin<Box<Sleep>>>,
}

impl SendTimeoutStream {
    pub(in crate::front) fn new(tcp: TcpStream, send_time_max: Duration) -> Self {
        ringway_os::sys::current().limit_unsent(&tcp, UNSENT_LEN_MAX);
        Self { tcp, send_time_max, stall_timer: None }
    }

    /// Peeks at the client's first byte. Fails if the connection ends first.
    pub(in crate::front) async fn first_byte(&self) -> io::Result<u8> {
        let mut first = [0];
        match self.tcp.peek(&mut first).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(first[0]),
        }
    }

    fn reset_on_close(&self) {
        let _ = SockRef::from(&self.tcp).set_linger(Some(Duration::ZERO));
    }

    /// Starts, stops or checks the send timeout after a write attempt.
    fn check_stall<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.stall_timer = None;
            return polled;
        }
        let time = self.send_time_max;
        let stall_timer = self.stall_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(time)));
        if stall_timer.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        self.reset_on_close(); // so that the kernel drops the unsent data, too
        tracing::debug!(?time, "send_timeout exceeded: the client stopped reading; connection closed");
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for SendTimeoutStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_read(cx, buf)
    }
}

impl AsyncWrite for SendTimeoutStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.tcp).poll_write(cx, buf);
        self.check_stall(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.tcp).poll_write_vectored(cx, bufs);
        self.check_stall(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
