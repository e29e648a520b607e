//! Serves the common case of HTTP/1.1 without hyper, in the connection's task: small requests of known length. On a
//! request that is larger, chunked, an upgrade or malformed, hyper takes over the connection with the bytes read so
//! far.
//!
//! A request costs one read and usually one write.

mod output;
mod writer;

use super::CloseUnanswered;
use super::long_lived::LongLived;
use super::socket::Socket;
use super::table::{ConnectionHandle, RequestGuard};
use crate::timers::{CANCEL_TIMEOUT, CLOSE_CROSSING_TIME, HALF_CLOSE_TIMEOUT};
use bytes::{Bytes, BytesMut};
use hyper::http::Extensions;
use hyper::{Method, Uri, Version};
use ringway_http::body::with_guard;
use ringway_http::headers;
use ringway_http::headers::{FieldValue, Headers, NameSet, name};
use ringway_http::read_more::poll_read_more;
use ringway_http::request::{IncomingBody, Request};
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Calls};
use ringway_runtime::awake::{self, Instant};
use ringway_runtime::out_of_line;
use std::future::{Future, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use writer::{write_interim, write_response};

/// Size limit of a request including its body, and of the read-ahead while a request is in flight.
const LEN_MAX: usize = 64 * 1024;
/// Bytes per read, by which the read-ahead can exceed [`LEN_MAX`].
const READ_LEN: usize = 16 * 1024;
/// Requests with more headers go to hyper.
const HEADERS_MAX: usize = 64;

/// Why the fast path stopped serving a connection.
pub(in crate::front) enum FastPathExit {
    Closed,
    /// hyper must take over, starting with the bytes `read` of a request that began at `since`.
    Hyper {
        read: BytesMut,
        since: Instant,
    },
    /// The response may last for hours, and is the last on its connection.
    LongLived(Response),
}

/// Serves requests in sequence until `shutdown` completes and the request in flight is finished. Waits at most
/// `read_timeout` for the rest of a partial request.
pub(in crate::front) async fn serve<Fut: Future<Output = Response>>(
    socket: &mut Socket,
    connection: &ConnectionHandle,
    handler: impl Fn(RequestGuard, Request) -> Fut,
    read_timeout: Duration,
    mut shutdown: impl Future<Output = ()> + Unpin,
) -> FastPathExit {
    let mut buffer = BytesMut::new();
    loop {
        let mut partial_since = None;
        let request = loop {
            if buffer.is_empty() {
                buffer = BytesMut::new(); // frees the previous request's buffer
            }
            match take_request(&mut buffer) {
                Ok(Some(request)) => break request,
                Ok(None) if buffer.len() > LEN_MAX => return hand_over(buffer, partial_since),
                // An empty line after a body does not begin a request (RFC 9112, 2.2).
                Ok(None) if !buffer.is_empty() && buffer.iter().all(|byte| b"\r\n".contains(byte)) => {
                    buffer = BytesMut::new();
                }
                Ok(None) => {}
                Err(NeedsHyper) => return hand_over(buffer, partial_since),
            }
            let read = if buffer.is_empty() {
                tokio::select! {
                    biased;
                    read = read_more(socket, &mut buffer) => read,
                    () = &mut shutdown => {
                        out_of_line(|| close_and_deliver(socket, connection, &handler)).await;
                        return FastPathExit::Closed;
                    }
                }
            } else {
                let deadline = *partial_since.get_or_insert_with(Instant::now) + read_timeout;
                match awake::timeout_at(deadline, read_more(socket, &mut buffer)).await {
                    Ok(read) => read,
                    Err(_) => return hand_over(buffer, partial_since),
                }
            };
            match read {
                Ok(1..) => {}
                // Let hyper handle a truncated request.
                Ok(0) if !buffer.is_empty() => return hand_over(buffer, partial_since),
                Ok(0) => return close(socket).await,
                Err(_) => return FastPathExit::Closed,
            }
        };
        let guard = connection.begin_request();
        let answered = {
            let mut handling = pin!(handler(guard.clone(), request));
            loop {
                let interim = tokio::select! {
                    biased;
                    response = &mut handling => break response,
                    interim = poll_fn(|cx| guard.poll_interim(cx)) => interim,
                    () = wait_for_disconnect(socket, &mut buffer, &guard) => return FastPathExit::Closed,
                };
                out_of_line(|| write_interim(socket, interim)).await;
            }
        };
        guard.mark_answered();

        if let Some(link) = guard.link() {
            while let Some(interim) = link.take_interim() {
                out_of_line(|| write_interim(socket, interim)).await;
            }
            if answered.extensions().get::<CloseUnanswered>().is_some() {
                return close(socket).await;
            }
        }
        if answered.extensions().get::<LongLived>().is_some() {
            return FastPathExit::LongLived(answered.map(|body| with_guard(body, guard)));
        }
        let is_shutting_down = poll_fn(|cx| Poll::Ready(Pin::new(&mut shutdown).poll(cx).is_ready())).await;
        let written = write_response(socket, &mut buffer, &guard, answered, is_shutting_down).await;
        drop(guard);
        match written {
            Ok(true) => {}
            Ok(false) => return close(socket).await,
            Err(_) => return FastPathExit::Closed,
        }
    }
}

fn hand_over(read: BytesMut, partial_since: Option<Instant>) -> FastPathExit {
    FastPathExit::Hyper { read, since: partial_since.unwrap_or_else(Instant::now) }
}

async fn close(socket: &mut Socket) -> FastPathExit {
    let _ = socket.shutdown().await; // the client may be gone already
    FastPathExit::Closed
}

/// Closes an idle connection, and still delivers an answer or a notification that crosses the close. Clients don't
/// resend those, and a running call may wait for one. A call is dropped, since its result could not be returned.
async fn close_and_deliver<Fut: Future>(
    socket: &mut Socket,
    connection: &ConnectionHandle,
    handler: &impl Fn(RequestGuard, Request) -> Fut,
) {
    close(socket).await;
    let Ok(Some(request)) = tokio::time::timeout(CLOSE_CROSSING_TIME, read_request(socket)).await else {
        return;
    };
    if let IncomingBody::Buffered(body) = &request.body
        && mcp::peek(body, true).is_ok_and(|message| matches!(message.calls, Calls::None))
    {
        let _ = tokio::time::timeout(CANCEL_TIMEOUT, handler(connection.begin_request(), request)).await;
    }
}

async fn read_request(socket: &mut Socket) -> Option<Request> {
    let mut buffer = BytesMut::new();
    while buffer.len() <= LEN_MAX && read_more(socket, &mut buffer).await.ok()? > 0 {
        if let Some(request) = take_request(&mut buffer).ok()? {
            return Some(request);
        }
    }
    None
}

/// The request must be handled by hyper.
pub struct NeedsHyper;

/// Removes the first request from `buffer` if it is complete.
pub fn take_request(buffer: &mut BytesMut) -> Result<Option<Request>, NeedsHyper> {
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
    if headers.contains_any(&NEED_HYPER) || !headers.get_all(name::CONNECTION).all(is_keep_alive) {
        return None;
    }
    let mut lengths = headers.get_all(name::CONTENT_LENGTH);
    let Some(len) = lengths.next() else { return Some(0) };
    headers::parse_length(len.as_bytes()).filter(|_| lengths.next().is_none())?.try_into().ok()
}

async fn read_more(socket: &mut Socket, buffer: &mut BytesMut) -> io::Result<usize> {
    poll_fn(|cx| poll_read_more(socket, buffer, READ_LEN, cx)).await
}

/// Completes when the client disconnects. Data that arrives meanwhile belongs to the next request and is buffered, up
/// to [`LEN_MAX`].
async fn wait_for_disconnect(socket: &mut Socket, buffer: &mut BytesMut, guard: &RequestGuard) {
    while buffer.len() <= LEN_MAX {
        match read_more(socket, buffer).await {
            Ok(1..) => {}
            // A client that half-closes after pipelining still reads the response.
            Ok(0) if !buffer.is_empty() => break,
            // Only a write tells a half-closed client from one that has left.
            Ok(0) if guard.link().is_some_and(|link| link.may_half_close) => {
                return out_of_line(|| tokio::time::sleep(HALF_CLOSE_TIMEOUT)).await;
            }
            Ok(0) | Err(_) => return,
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests;
