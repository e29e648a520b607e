//! HTTP/1.1 exchanges for buffered requests without hyper: one write and usually one read, in the caller's task.
//! hyper's task per connection adds two channels and two wakeups per request.
//!
//! A streamed response may idle for hours. hyper would hold two 8 KiB buffers for it; here it holds only its socket,
//! plus a buffer while a chunk header is incomplete.

use super::dial::UpstreamSocket;
use super::framing::{
    Framing, HEAD_LEN_MAX, is_persistent, malformed_error, needs_length, parse_head, sole_chunk,
};
use super::plain::{Relay, relay_interim};
use super::pool::{Pool, Reusable, SendFailure, is_closed};
use bytes::{Buf, Bytes, BytesMut};
use hyper::body::{Body, Frame, SizeHint};
use hyper::{Method, StatusCode};
use proto::wire::Ms;
use ringway_config::HttpVersion;
use ringway_http::body::{BodyError, IntoBodyStream, full};
use ringway_http::client_link::ClientLink;
use ringway_http::headers;
use ringway_http::headers::{FieldValue, Headers, name};
use ringway_http::join::{FIXED_LINES_LEN, split_small_body};
use ringway_http::read_more::{FIRST_READ_LEN, LATE_READ_LEN, READ_LEN, poll_read_more};
use ringway_http::response::{Response, ResponseHead};
use ringway_os::clock::coarse_now;
use ringway_runtime::out_of_line;
use std::io::{self, IoSlice};
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Larger bodies go through hyper. This size fits into the socket buffers, so a server that responds before reading
/// can't cause a deadlock.
pub(super) const BODY_LEN_MAX: usize = 64 * 1024;

/// Up to this idle time, a connection is reused without a system call to check it. That spares a node at full load.
const JUST_USED: Ms = 1;

/// A request whose body is in memory.
pub(super) struct BufferedRequest<'a> {
    pub(super) method: &'a Method,
    /// Must satisfy [`is_valid_target`].
    pub(super) target: &'a str,
    /// Must not include `Content-Length`.
    pub(super) headers: &'a Headers,
    pub(super) body: &'a [u8],
}

/// The bytes of a request. `body` is empty if it was joined to `head`.
#[derive(Clone, Copy)]
struct EncodedRequest<'a> {
    head: &'a [u8],
    body: &'a [u8],
}

impl Reusable for UpstreamSocket {
    fn is_open(&mut self) -> bool {
        Self::is_open(self)
    }

    fn is_ready(&self) -> bool {
        true
    }

    fn move_to_this_core(self) -> Option<Self> {
        // The other core may have been too busy to notice that the server closed the connection.
        if self.is_closed_by_peer() {
            return None;
        }
        match self {
            // Re-register the socket, so that its events wake this core.
            Self::Tcp(stream) => TcpStream::from_std(stream.into_std().ok()?).ok().map(Self::Tcp),
            Self::Tls(_) | Self::Unix(_) => Some(self),
        }
    }
}

/// Sends a request over an idle connection, or a new one.
pub(super) async fn send(
    pool: &Arc<Pool<UpstreamSocket>>,
    request: BufferedRequest<'_>,
    relay: Option<Relay<'_>>,
) -> Result<Response, SendFailure> {
    let (head, body) = request.encode();
    let encoded = EncodedRequest { head: &head, body };
    let link = relay.map(|relay| &**relay.link);
    let needs_new = relay.is_some_and(|relay| relay.needs_new_connection);
    if needs_new {
        pool.make_room();
    }
    while !needs_new && let Some((stream, age)) = pool.take() {
        // A busy core may not have seen the server's close yet. A call that is written after it could not be repeated.
        if age > JUST_USED && stream.is_closed_by_peer() {
            pool.dialer.keep_alive.record_close(age);
            continue;
        }
        match exchange(pool, stream, encoded, request.method, link).await {
            // The server has just closed this idle connection, so try the next.
            Err(SendFailure::Unreachable(..)) => pool.dialer.keep_alive.record_close(age),
            Err(SendFailure::Broken(error)) if relay.is_some() && is_closed(&error) => {
                pool.dialer.keep_alive.record_close(age);
                return Err(SendFailure::IdleClosed);
            }
            Err(failure) => {
                pool.dialer.keep_alive.record_close(age);
                return Err(failure);
            }
            result => return result,
        }
    }

    // Boxed, since connecting is rare and its future is larger than the rest of a call's.
    let connected = out_of_line(|| pool.dialer.connect(HttpVersion::Http1)).await;
    let stream = connected.map_err(|error| SendFailure::Unreachable(error, ()))?;
    stream.limit_retransmissions();
    let response = exchange(pool, stream, encoded, request.method, link).await?;
    pool.dialer.keep_alive.record_header(response.headers().get("keep-alive").map(FieldValue::as_bytes));
    Ok(response)
}

/// Returns whether `target` is an absolute path without spaces or control characters.
pub(super) fn is_valid_target(target: &str) -> bool {
    target.starts_with('/') && target.bytes().all(|byte| byte > b' ' && byte != 0x7f)
}

impl BufferedRequest<'_> {
    /// Returns the head, joined with a small body, and the body if it is large.
    fn encode(&self) -> (Vec<u8>, &[u8]) {
        let (joined, separate) = split_small_body(self.body);
        let len = self.target.len() + self.headers.written_len_max() + joined.len();
        let mut head = Vec::with_capacity(len + FIXED_LINES_LEN);
        head.extend_from_slice(self.method.as_str().as_bytes());
        head.push(b' ');
        head.extend_from_slice(self.target.as_bytes());
        head.extend_from_slice(b" HTTP/1.1\r\n");
        if needs_length(self.method, self.body.len() as u64) {
            headers::write_length(self.body.len(), &mut head);
        }

        self.headers.write(&mut head);
        head.extend_from_slice(joined);
        (head, separate)
    }
}

async fn exchange(
    pool: &Arc<Pool<UpstreamSocket>>,
    mut stream: UpstreamSocket,
    EncodedRequest { head, body }: EncodedRequest<'_>,
    method: &Method,
    link: Option<&ClientLink>,
) -> Result<Response, SendFailure> {
    let sent = match body {
        [] => stream.write(head).await,
        _ => stream.write_vectored(&[IoSlice::new(head), IoSlice::new(body)]).await,
    };
    let mut unsent = head.chain(body);
    unsent.advance(sent.map_err(|error| SendFailure::Unreachable(error, ()))?);
    stream.write_all_buf(&mut unsent).await.map_err(SendFailure::Broken)?;
    stream.flush().await.map_err(SendFailure::Broken)?; // TLS may still buffer some data

    let (mut buffer, mut head) = read_head(&mut stream, link).await.map_err(SendFailure::Broken)?;
    let framing = match *method {
        Method::HEAD => Framing::Length(0),
        _ => Framing::from_head(&head).map_err(SendFailure::Broken)?,
    };
    if matches!(framing, Framing::Chunked(_) | Framing::UntilClosed) {
        // With another framing, the length is invalid and must not be forwarded (RFC 9112, 6.3).
        head.headers.remove(name::CONTENT_LENGTH);
    }

    let is_reusable =
        is_persistent(head.version, head.headers.get_all(name::CONNECTION).map(FieldValue::as_bytes));
    let body = match (&framing, sole_chunk(&buffer)) {
        // The whole body arrived with the head.
        (&Framing::Length(len), _) if len <= buffer.len() as u64 => {
            if is_reusable && len == buffer.len() as u64 {
                pool.put_back(stream);
            }
            buffer.truncate(len as usize);
            full(buffer)
        }
        (Framing::Chunked(_), Some(data)) => {
            if is_reusable {
                pool.put_back(stream);
            }
            buffer.truncate(data.end);
            buffer.advance(data.start);
            full(buffer)
        }
        (Framing::Length(_) | Framing::Chunked(_) | Framing::UntilClosed, _) => {
            let return_pool = is_reusable.then(|| pool.clone());
            Http1Body { stream: Some(stream), buffer, framing, return_pool, keeps_trailers: link.is_some() }
                .into_body_stream()
        }
    };
    Ok(Response::from_parts(head, body))
}

/// After this time, another system call for a response's body is no noticeable cost.
const SLOW_RESPONSE_MS: Ms = 500;

/// Reads the final response head. Also returns the bytes read beyond it.
async fn read_head(
    stream: &mut UpstreamSocket,
    link: Option<&ClientLink>,
) -> io::Result<(BytesMut, ResponseHead)> {
    let mut buffer = BytesMut::new();
    let slow_from = coarse_now() + SLOW_RESPONSE_MS;
    let read_len = || if coarse_now() < slow_from { FIRST_READ_LEN } else { LATE_READ_LEN };
    loop {
        if std::future::poll_fn(|cx| poll_read_more(stream, &mut buffer, read_len(), cx)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        while let Some(head) = parse_head(&mut buffer)? {
            if head.status == StatusCode::SWITCHING_PROTOCOLS {
                return Err(malformed_error("unrequested protocol upgrade"));
            }
            if !head.status.is_informational() {
                return Ok((buffer, head));
            }
            if let Some(link) = link {
                relay_interim(link, head.status, head.headers);
            }
        }
        if buffer.len() > HEAD_LEN_MAX {
            return Err(malformed_error("response head too large"));
        }
    }
}

/// The rest of a response body. Reading it to the end returns the connection to the pool. Dropping it earlier closes
/// the connection, which is how HTTP/1.1 cancels.
struct Http1Body {
    /// `None` once the connection is released.
    stream: Option<UpstreamSocket>,
    /// Bytes read but not yet yielded.
    buffer: BytesMut,
    framing: Framing,
    /// The pool to return the connection to, if it is reusable.
    return_pool: Option<Arc<Pool<UpstreamSocket>>>,
    /// Whether trailers are yielded instead of dropped.
    keeps_trailers: bool,
}

impl Http1Body {
    fn release_connection(&mut self) {
        if let (Some(stream), Some(pool)) = (self.stream.take(), self.return_pool.take())
            && self.buffer.is_empty()
        {
            pool.put_back(stream);
        }
    }
}

impl Body for Http1Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        loop {
            match this.framing.next_chunk(&mut this.buffer) {
                Ok(Some(data)) => {
                    if this.framing.has_ended() {
                        this.release_connection();
                    }
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Ok(None) if this.framing.has_ended() => {
                    this.release_connection();
                    let trailers = if this.keeps_trailers { this.framing.take_trailers() } else { None };
                    return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::debug!(%error, "can't parse an upstream's response");
                    this.stream = None;
                    return Poll::Ready(Some(Err(BodyError::Upstream)));
                }
            }

            if this.buffer.is_empty() {
                drop(mem::take(&mut this.buffer)); // free the allocation while idle
            }

            let Some(stream) = &mut this.stream else { return Poll::Ready(None) };
            match ready!(poll_read_more(stream, &mut this.buffer, READ_LEN, cx)) {
                Ok(1..) => {}
                Ok(0) if this.framing == Framing::UntilClosed => {
                    this.stream = None;
                    return Poll::Ready(None);
                }
                Ok(0) | Err(_) => {
                    this.stream = None;
                    return Poll::Ready(Some(Err(BodyError::Upstream)));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.framing.has_ended()
    }

    fn size_hint(&self) -> SizeHint {
        match self.framing {
            Framing::Length(len) => SizeHint::with_exact(len),
            Framing::Chunked(_) | Framing::UntilClosed => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::credentials::Credentials;
    use crate::http::dial::Dialer;
    use http_body_util::BodyExt;
    use hyper::header;
    use ringway_config::UpstreamUrl;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    /// Sends the response `text` in two writes split at `cut`, and returns the parsed status and body.
    async fn read(text: &str, cut: usize) -> Result<(u16, String), io::ErrorKind> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("a bound socket").to_string();
        let (head, tail) = text.split_at(cut);
        let (head, tail) = (head.to_owned(), tail.to_owned());
        let serving = tokio::spawn(async move {
            let (mut client, _) = listener.accept().await.expect("a client");
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                assert!(client.read_buf(&mut request).await.expect("a request") > 0);
            }
            client.write_all(head.as_bytes()).await.expect("an open connection");
            tokio::task::yield_now().await;
            client.write_all(tail.as_bytes()).await.expect("an open connection");
            String::from_utf8(request).expect("text")
        });

        let mut headers = Headers::new();
        headers.insert(header::HOST, header::HeaderValue::from_static("x"));
        let url = UpstreamUrl::parse(&format!("http://{address}")).expect("a URL");
        let server = url.into();
        let pool = Arc::new(Pool::new(
            Dialer::new(&server, Credentials::without_command(&server), None, Arc::default()).into(),
        ));
        let method = &Method::GET;
        let target = "/mcp?a=1";
        let headers_sent = headers.clone_to_extend();
        let response =
            send(&pool, BufferedRequest { method, target, headers: &headers_sent, body: &[] }, None).await;
        assert_eq!(serving.await.expect("no panic"), "GET /mcp?a=1 HTTP/1.1\r\nhost: x\r\n\r\n");

        match response {
            Ok(response) => {
                let status = response.status().as_u16();
                let declared_len = response.headers().get_owned(header::CONTENT_LENGTH);
                let body = response.into_body().collect().await.map_err(|_| io::ErrorKind::InvalidData)?;
                let body = String::from_utf8(body.to_bytes().to_vec()).expect("text");
                assert!(
                    declared_len.is_none_or(|declared_len| declared_len == body.len().to_string()),
                    "a wrong Content-Length was forwarded"
                );
                Ok((status, body))
            }
            Err(
                SendFailure::Broken(error) | SendFailure::Refused(error) | SendFailure::Unreachable(error, _),
            ) => Err(error.kind()),
            Err(SendFailure::IdleClosed) => unreachable!("the connection is new"),
        }
    }

    #[tokio::test]
    async fn parses_body_framing_split_at_any_byte() {
        for (text, body) in [
            (
                "HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, Chunked\r\n\r\n3;x=y\r\nabc\r\n0a\r\n0123456789\r\n0\r\nt: 1\r\n\r\n",
                "abc0123456789",
            ),
            ("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nabcdxx", "abcd"),
            (
                "HTTP/1.1 200 OK\r\ncontent-length: 1\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
                "abc",
            ),
            ("HTTP/1.1 200 OK\r\ncontent-length: 4\r\nContent-Length: 4\r\n\r\nabcd", "abcd"),
            ("HTTP/1.1 200 OK\r\n\r\nabc", "abc"),
            ("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", ""),
        ] {
            for cut in 0..text.len() {
                assert_eq!(read(text, cut).await, Ok((200, body.to_owned())), "{text:?} cut at {cut}");
            }
        }
        assert_eq!(read("HTTP/1.1 204 No Content\r\n\r\n", 1).await, Ok((204, String::new())));
    }

    #[tokio::test]
    async fn truncated_or_malformed_response_is_an_error() {
        for text in [
            "",
            "SSH-2.0-OpenSSH\r\n\r\n",
            "HTTP/1.1 101 Switching Protocols\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: x\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: +4\r\n\r\nabcd",
            "HTTP/1.1 200 OK\r\ncontent-length: 4\r\ncontent-length: 5\r\n\r\nabcde",
            "HTTP/1.1 200 OK\r\nx: 1\r\n folded: 2\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nabc",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabcd\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n+3\r\nabc\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n11111111111111111\r\n",
        ] {
            assert!(read(text, text.len() / 2).await.is_err(), "{text:?}");
        }

        let endless = format!("HTTP/1.1 200 OK\r\nx: {}", "x".repeat(HEAD_LEN_MAX + 1));
        assert!(read(&endless, 20).await.is_err());
        let trailers = "x: y\r\n".repeat(HEAD_LEN_MAX);
        let endless = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n{trailers}\r\n");
        assert!(read(&endless, 20).await.is_err());
    }
}
