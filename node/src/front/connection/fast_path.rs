//! Serves the common case of HTTP/1.1 without hyper, in the connection's task: small requests of known length. On a
//! request that is larger, chunked, an upgrade or malformed, hyper takes over the connection with the bytes read so
//! far.
//!
//! A request costs one read and usually one write. hyper accounted for a fifth of the cost of a call
//! (docs/performance.md).

use super::long_lived::LongLived;
use super::socket::Socket;
use bytes::{Buf, Bytes, BytesMut};
use hyper::body::Body;
use hyper::header::{self, HeaderValue};
use hyper::http::Extensions;
use hyper::{Method, StatusCode, Uri, Version};
use ringway_http::body::{BodyStream, with_guard};
use ringway_http::headers;
use ringway_http::headers::{FieldValue, Headers, NameSet};
use ringway_http::join::{FIXED_LINES_LEN, split_small_body};
use ringway_http::read_more::poll_read_more;
use ringway_http::request::{IncomingBody, Request};
use ringway_http::response::{Response, ResponseHead};
use ringway_runtime::clock;
use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::{Duration, SystemTime};
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

/// Size limit of a request including its body, and of the read-ahead while a request is in flight.
const LEN_MAX: usize = 64 * 1024;
/// Requests with more headers go to hyper.
const HEADERS_MAX: usize = 64;
/// Longest wait from a request's first byte to its last. Slower requests go to hyper, where the regular timeouts apply.
pub(in crate::front) const PARTIAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Data that is ready is gathered up to this size before a write.
const OUTPUT_LEN_MAX: usize = 16 * 1024;
/// Room for the first data of a streamed body.
const STREAMED_LEN_HINT: usize = 400;

/// Why the fast path stopped serving a connection.
pub(in crate::front) enum FastPathExit {
    Closed,
    /// hyper must take over, starting with these bytes.
    Hyper(BytesMut),
    /// The response may last for hours, and is the last on its connection.
    LongLived(Response),
}

/// Serves requests in sequence until `shutdown` completes and the request in flight is finished. Waits at most
/// `read_timeout` for the rest of a partial request. The handler returns a response, and a guard that is held until the
/// response has been sent.
pub(in crate::front) async fn serve<Fut, Guard>(
    socket: &mut Socket,
    handler: impl Fn(Request) -> Fut,
    read_timeout: Duration,
    mut shutdown: impl Future<Output = ()> + Unpin,
) -> FastPathExit
where
    Fut: Future<Output = (Response, Guard)>,
    Guard: Send + Unpin + 'static,
{
    let mut buffer = BytesMut::new();
    loop {
        let mut deadline = None;
        let request = loop {
            if buffer.is_empty() {
                buffer = BytesMut::new(); // frees the previous request's buffer
            }
            match take_request(&mut buffer) {
                Ok(Some(request)) => break request,
                Ok(None) if buffer.len() > LEN_MAX => return FastPathExit::Hyper(buffer),
                Ok(None) => {}
                Err(NeedsHyper) => return FastPathExit::Hyper(buffer),
            }
            let read = if buffer.is_empty() {
                tokio::select! {
                    biased;
                    read = read_more(socket, &mut buffer) => read,
                    () = &mut shutdown => return close(socket).await,
                }
            } else {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + read_timeout);
                match tokio::time::timeout_at(deadline, read_more(socket, &mut buffer)).await {
                    Ok(read) => read,
                    Err(_) => return FastPathExit::Hyper(buffer),
                }
            };
            match read {
                Ok(1..) => {}
                // Let hyper handle a truncated request.
                Ok(0) if !buffer.is_empty() => return FastPathExit::Hyper(buffer),
                Ok(0) => return close(socket).await,
                Err(_) => return FastPathExit::Closed,
            }
        };
        let (answered, guard) = {
            let mut answering = pin!(handler(request));
            tokio::select! {
                biased;
                response = &mut answering => response,
                () = wait_for_disconnect(socket, &mut buffer) => return FastPathExit::Closed,
            }
        };
        if answered.extensions().get::<LongLived>().is_some() {
            return FastPathExit::LongLived(answered.map(|body| with_guard(body, guard)));
        }
        let is_over = poll_fn(|cx| Poll::Ready(Pin::new(&mut shutdown).poll(cx).is_ready())).await;
        let written = write_response(socket, &mut buffer, answered, is_over).await;
        drop(guard);
        match written {
            Ok(true) => {}
            Ok(false) => return close(socket).await,
            Err(_) => return FastPathExit::Closed,
        }
    }
}

async fn close(socket: &mut Socket) -> FastPathExit {
    let _ = socket.shutdown().await; // the client may be gone already
    FastPathExit::Closed
}

/// The request must be handled by hyper.
pub(crate) struct NeedsHyper;

/// Removes the first request from `buffer` if it is complete.
pub(crate) fn take_request(buffer: &mut BytesMut) -> Result<Option<Request>, NeedsHyper> {
    if buffer.is_empty() {
        return Ok(None);
    }
    let read = std::mem::take(buffer).freeze();
    let parsed = parse(&read);
    match &parsed {
        Ok(Some((_, len))) if *len == read.len() => {}
        // The start of a pipelined request. Few clients pipeline, and copying at most `LEN_MAX` bytes costs less than
        // the response.
        Ok(Some((_, len))) => buffer.extend_from_slice(&read[*len..]),
        Ok(None) | Err(NeedsHyper) => *buffer = BytesMut::from(read), // restores the buffer
    }
    parsed.map(|parsed| parsed.map(|(request, _)| request))
}

/// Parses the request at the start of `read`, and returns it with its length. The body is a slice of `read`.
fn parse(read: &Bytes) -> Result<Option<(Request, usize)>, NeedsHyper> {
    let mut header_slots = [MaybeUninit::uninit(); HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut []);
    let head_len = match parsed.parse_with_uninit_headers(read, &mut header_slots) {
        Ok(httparse::Status::Complete(len)) => len,
        Ok(httparse::Status::Partial) => return Ok(None),
        Err(_) => return Err(NeedsHyper),
    };
    let (Some(method), Some(target), Some(1)) = (parsed.method, parsed.path, parsed.version) else {
        return Err(NeedsHyper);
    };
    let method = match method {
        "POST" => Method::POST,
        "GET" => Method::GET,
        "DELETE" => Method::DELETE,
        _ => return Err(NeedsHyper),
    };
    let headers = Headers::from_parsed(&read[..head_len], parsed.headers).ok_or(NeedsHyper)?;
    let body_len = body_len(&headers).ok_or(NeedsHyper)?;
    // The client controls the length, so it may overflow.
    let Some(len) = head_len.checked_add(body_len).filter(|len| *len <= LEN_MAX) else {
        return Err(NeedsHyper);
    };
    if read.len() < len {
        return Ok(None);
    }
    let uri = Uri::from_maybe_shared(read.slice_ref(target.as_bytes())).map_err(|_| NeedsHyper)?;
    let body = IncomingBody::Buffered(read.slice(head_len..len));
    let version = Version::HTTP_11;
    let extensions = Extensions::new();
    Ok(Some((Request { method, uri, version, headers, extensions, body }, len)))
}

/// Returns the `Content-Length`, unless other headers affect framing or the connection (RFC 9112, 6.3).
fn body_len(headers: &Headers) -> Option<usize> {
    const NEED_HYPER: NameSet = NameSet::new(&["transfer-encoding", "upgrade", "expect"]);
    let is_keep_alive = |value: &FieldValue| value.as_bytes().eq_ignore_ascii_case(b"keep-alive");
    if headers.contains_any(&NEED_HYPER) || !headers.get_all(header::CONNECTION).all(is_keep_alive) {
        return None;
    }
    let mut lengths = headers.get_all(header::CONTENT_LENGTH);
    let Some(len) = lengths.next() else { return Some(0) };
    headers::parse_length(len.as_bytes()).filter(|_| lengths.next().is_none())?.try_into().ok()
}

async fn read_more(socket: &mut Socket, buffer: &mut BytesMut) -> io::Result<usize> {
    poll_fn(|cx| poll_read_more(socket, buffer, cx)).await
}

/// Completes when the client disconnects. Data that arrives meanwhile belongs to the next request and is buffered, up
/// to [`LEN_MAX`].
async fn wait_for_disconnect(socket: &mut Socket, buffer: &mut BytesMut) {
    while buffer.len() <= LEN_MAX {
        match read_more(socket, buffer).await {
            Ok(1..) => {}
            // A client that half-closes after pipelining still reads the response.
            Ok(0) if !buffer.is_empty() => break,
            Ok(0) | Err(_) => return,
        }
    }
    std::future::pending().await
}

/// Writes a response. Returns whether the connection stays open.
async fn write_response(
    socket: &mut Socket,
    buffer: &mut BytesMut,
    response: Response,
    is_last: bool,
) -> io::Result<bool> {
    let (mut head, mut body) = response.into_parts();
    if is_last {
        head.headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    let keep_alive = head.headers.get(header::CONNECTION).is_none_or(|value| value != "close");
    let has_body = !matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    if !has_body {
        body = BodyStream::Full(Bytes::new());
    }
    let len = body.size_hint().exact();
    let joined_len = body.as_full().map_or(STREAMED_LEN_HINT, |data| split_small_body(data).0.len());
    let mut output = write_head(head, len.filter(|_| has_body), has_body, joined_len);
    match body.as_full() {
        Some(data) => append_data(socket, &mut output, data).await?,
        None => stream_body(socket, buffer, &mut output, body, len).await?,
    }
    flush(socket, &mut output).await?;
    Ok(keep_alive)
}

/// Appends a streamed body to `output`, in chunks unless its `len` is known. Flushes `output` whenever the body has no
/// data ready, so that a short response takes one write.
async fn stream_body(
    socket: &mut Socket,
    buffer: &mut BytesMut,
    output: &mut Vec<u8>,
    mut body: BodyStream,
    mut len: Option<u64>,
) -> io::Result<()> {
    let mut has_data = false;
    while len != Some(0) {
        let next = next_frame(socket, buffer, &mut body, !output.is_empty()).await;
        match (next.ok_or(io::ErrorKind::BrokenPipe)?, &mut len) {
            (BodyEvent::Data(data), None) => {
                write_chunk_size(data.len(), output);
                append_data(socket, output, &data).await?;
                output.extend_from_slice(b"\r\n");
            }
            // Bytes beyond the announced length would be read as the next response.
            (BodyEvent::Data(data), Some(left)) if data.len() as u64 <= *left => {
                *left -= data.len() as u64;
                append_data(socket, output, &data).await?;
            }
            (BodyEvent::Pending, _) => {
                flush(socket, output).await?;
                continue;
            }
            (BodyEvent::End, None) => {
                output.extend_from_slice(b"0\r\n\r\n");
                break;
            }
            (BodyEvent::Data(_) | BodyEvent::End | BodyEvent::Failed, _) => {
                if has_data {
                    flush(socket, output).await?;
                }
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        has_data = true;
    }
    Ok(())
}

/// Appends small `data` to `output`. Writes both if `data` is large or `output` is full.
async fn append_data(socket: &mut Socket, output: &mut Vec<u8>, data: &[u8]) -> io::Result<()> {
    let (joined, separate) = split_small_body(data);
    output.extend_from_slice(joined);
    if !separate.is_empty() || output.len() > OUTPUT_LEN_MAX {
        socket.write_all_buf(&mut output.as_slice().chain(separate)).await?;
        socket.flush().await?;
        output.clear();
    }
    Ok(())
}

/// Writes `output` and frees it, since a stream may be idle for long.
async fn flush(socket: &mut Socket, output: &mut Vec<u8>) -> io::Result<()> {
    socket.write_all(&std::mem::take(output)).await?;
    socket.flush().await // TLS buffers what the socket did not accept
}

fn write_chunk_size(len: usize, output: &mut Vec<u8>) {
    output.reserve(len.min(STREAMED_LEN_HINT) + FIXED_LINES_LEN);
    io::Write::write_fmt(output, format_args!("{len:x}\r\n")).expect("writing to memory can't fail");
}

enum BodyEvent {
    Data(Bytes),
    End,
    /// The body failed, so the connection must be closed.
    Failed,
    /// No data is ready, so the pending output should be sent now.
    Pending,
}

/// Returns the body's next event, or `None` if the client has disconnected.
async fn next_frame(
    socket: &mut Socket,
    buffer: &mut BytesMut,
    body: &mut BodyStream,
    has_output: bool,
) -> Option<BodyEvent> {
    let mut hangs_up = pin!(wait_for_disconnect(socket, buffer));
    poll_fn(|cx| {
        loop {
            match Pin::new(&mut *body).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) if data.is_empty() => continue,
                    Ok(data) => return Poll::Ready(Some(BodyEvent::Data(data))),
                    Err(_) => continue, // trailers are dropped
                },
                Poll::Ready(Some(Err(_))) => return Poll::Ready(Some(BodyEvent::Failed)),
                Poll::Ready(None) => return Poll::Ready(Some(BodyEvent::End)),
                Poll::Pending if has_output => return Poll::Ready(Some(BodyEvent::Pending)),
                Poll::Pending => return hangs_up.as_mut().poll(cx).map(|()| None),
            }
        }
    })
    .await
}

/// Encodes a head, and leaves room for `joined_len` bytes of the body.
fn write_head(mut head: ResponseHead, len: Option<u64>, has_body: bool, joined_len: usize) -> Vec<u8> {
    let mut written = Vec::with_capacity(2 * FIXED_LINES_LEN + head.headers.written_len_max() + joined_len);
    match head.status {
        StatusCode::OK => written.extend_from_slice(b"HTTP/1.1 200 OK\r\n"),
        status => {
            let reason = status.canonical_reason().unwrap_or_default();
            written.extend_from_slice(format!("HTTP/1.1 {} {reason}\r\n", status.as_str()).as_bytes());
        }
    }
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::TRANSFER_ENCODING);
    match len {
        Some(len) => headers::write_length(usize::try_from(len).unwrap_or(usize::MAX), &mut written),
        None if has_body => written.extend_from_slice(b"transfer-encoding: chunked\r\n"),
        None => {}
    }
    if !head.headers.contains_key(header::DATE) {
        write_date(&mut written);
    }
    head.headers.write(&mut written);
    written
}

/// Writes the `Date` header, which is formatted once per second.
fn write_date(head: &mut Vec<u8>) {
    thread_local! {
        static MADE: RefCell<(u64, String)> = const { RefCell::new((0, String::new())) };
    }
    let second = clock::unix_second();
    MADE.with_borrow_mut(|(made, text)| {
        if *made != second || text.is_empty() {
            *made = second;
            let now = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            *text = format!("date: {}\r\n", httpdate::fmt_http_date(now));
        }
        head.extend_from_slice(text.as_bytes());
    });
}

#[cfg(test)]
mod tests;
