//! Writes the responses of the fast path.

use super::output::Output;
use super::wait_for_disconnect;
use crate::front::connection::date::with_date;
use crate::front::connection::socket::Socket;
use crate::front::connection::table::RequestGuard;
use bytes::{Buf, Bytes, BytesMut};
use hyper::body::Body;
use hyper::header::HeaderValue;
use hyper::{HeaderMap, StatusCode};
use ringway_http::body::BodyStream;
use ringway_http::client_link::Interim;
use ringway_http::headers::name;
use ringway_http::join::{FIXED_LINES_LEN, split_small_body};
use ringway_http::response::{Response, ResponseHead};
use ringway_http::{headers, trailers};
use ringway_runtime::out_of_line;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;
use tokio::io::AsyncWriteExt;

/// Data that is ready is gathered up to this size before a write.
const OUTPUT_LEN_MAX: usize = 128 * 1024;
/// Room for the first data of a streamed body.
const STREAMED_LEN_HINT: usize = 400;

pub(super) async fn write_interim(socket: &mut Socket, interim: Interim) {
    // The final response notices a broken connection.
    let _ = socket.write_all(&interim.to_http_1()).await;
    let _ = socket.flush().await;
}

/// Writes a response. Returns whether the connection stays open.
pub(super) async fn write_response(
    socket: &mut Socket,
    buffer: &mut BytesMut,
    guard: &RequestGuard,
    mut response: Response,
    is_last: bool,
) -> io::Result<bool> {
    let (head, body) = response.parts_mut();
    if is_last {
        head.headers.insert(name::CONNECTION, HeaderValue::from_static("close"));
    }

    let keep_alive = head.headers.get(name::CONNECTION).is_none_or(|value| value != "close");
    let has_body = !matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    if !has_body {
        *body = BodyStream::Full(Bytes::new());
    }

    let len = body.size_hint().exact();
    let joined_len = body.as_full().map_or(STREAMED_LEN_HINT, |data| split_small_body(data).0.len());
    let mut output = write_head(head, len.filter(|_| has_body), has_body, joined_len);
    let Some(data) = body.as_full() else {
        let body = response.into_body(); // frees the head, since a stream may last for hours
        out_of_line(|| stream_body(socket, buffer, guard, Output::new(output), body, len)).await?;
        return Ok(keep_alive);
    };

    if let (small, []) = split_small_body(data) {
        output.extend_from_slice(small);
        socket.write_all(&output).await?;
    } else {
        socket.write_all_buf(&mut output.as_slice().chain(&data[..])).await?;
    }
    socket.flush().await?; // TLS buffers what the socket did not accept
    Ok(keep_alive)
}

/// Writes a streamed body after `output`, in chunks unless its `len` is known. Flushes `output` whenever the body has no
/// data ready, so that a short response takes one write.
async fn stream_body(
    socket: &mut Socket,
    buffer: &mut BytesMut,
    guard: &RequestGuard,
    mut output: Output,
    mut body: BodyStream,
    mut len: Option<u64>,
) -> io::Result<()> {
    let mut has_data = false;
    while !has_data || len != Some(0) {
        let next = next_frame(socket, buffer, guard, &mut body, output.len() > 0).await;
        if matches!(&next, Some(BodyEvent::Data(data)) if has_data && output.len() + data.len() > OUTPUT_LEN_MAX)
        {
            output.flush(socket).await?;
        }
        match (next.ok_or(io::ErrorKind::BrokenPipe)?, &mut len) {
            (BodyEvent::Data(data), None) => {
                write_chunk_size(data.len(), output.framing());
                output.push(data);
                output.framing().extend_from_slice(b"\r\n");
            }
            // Bytes beyond the announced length would be read as the next response.
            (BodyEvent::Data(data), Some(left)) if data.len() as u64 <= *left => {
                *left -= data.len() as u64;
                output.push(data);
            }
            (BodyEvent::Pending, _) => {
                output.flush(socket).await?;
                continue;
            }
            (BodyEvent::End | BodyEvent::Trailers(_), Some(0)) => break,
            (BodyEvent::Trailers(fields), None) => {
                output.framing().extend_from_slice(b"0\r\n");
                trailers::write(*fields, output.framing());
                break;
            }
            (BodyEvent::End, None) => {
                output.framing().extend_from_slice(b"0\r\n\r\n");
                break;
            }
            (BodyEvent::Data(_) | BodyEvent::Trailers(_) | BodyEvent::End | BodyEvent::Failed, _) => {
                if has_data {
                    output.flush(socket).await?;
                }
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        has_data = true;
    }
    output.flush(socket).await
}

fn write_chunk_size(len: usize, output: &mut Vec<u8>) {
    output.reserve(len.min(STREAMED_LEN_HINT) + FIXED_LINES_LEN);
    io::Write::write_fmt(output, format_args!("{len:x}\r\n")).expect("writing to memory can't fail");
}

enum BodyEvent {
    Data(Bytes),
    Trailers(Box<HeaderMap>),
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
    guard: &RequestGuard,
    body: &mut BodyStream,
    has_output: bool,
) -> Option<BodyEvent> {
    let mut disconnected = pin!(wait_for_disconnect(socket, buffer, guard));
    poll_fn(|cx| {
        loop {
            match Pin::new(&mut *body).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) if data.is_empty() => continue,
                    Ok(data) => return Poll::Ready(Some(BodyEvent::Data(data))),
                    Err(frame) => {
                        let fields = frame.into_trailers().unwrap_or_default();
                        return Poll::Ready(Some(BodyEvent::Trailers(fields.into())));
                    }
                },
                Poll::Ready(Some(Err(_))) => return Poll::Ready(Some(BodyEvent::Failed)),
                Poll::Ready(None) => return Poll::Ready(Some(BodyEvent::End)),
                Poll::Pending if has_output => return Poll::Ready(Some(BodyEvent::Pending)),
                Poll::Pending => return disconnected.as_mut().poll(cx).map(|()| None),
            }
        }
    })
    .await
}

/// Encodes a head, and leaves room for `joined_len` bytes of the body.
fn write_head(head: &mut ResponseHead, len: Option<u64>, has_body: bool, joined_len: usize) -> Vec<u8> {
    let mut written = Vec::with_capacity(2 * FIXED_LINES_LEN + head.headers.written_len_max() + joined_len);
    match head.status {
        StatusCode::OK => written.extend_from_slice(b"HTTP/1.1 200 OK\r\n"),
        status => {
            let reason = status.canonical_reason().unwrap_or_default();
            written.extend_from_slice(format!("HTTP/1.1 {} {reason}\r\n", status.as_str()).as_bytes());
        }
    }

    head.headers.remove(name::CONTENT_LENGTH);
    head.headers.remove(name::TRANSFER_ENCODING);
    match len {
        Some(len) => headers::write_length(usize::try_from(len).unwrap_or(usize::MAX), &mut written),
        None if has_body => written.extend_from_slice(b"transfer-encoding: chunked\r\n"),
        None => {}
    }

    if !head.headers.contains_key(name::DATE) {
        written.extend_from_slice(b"date: ");
        with_date(|date| written.extend_from_slice(date.as_bytes()));
        written.extend_from_slice(b"\r\n");
    }
    head.headers.write(&mut written);
    written
}
