//! Tracks how long a request head has been incomplete on an HTTP/1 connection that hyper serves. hyper has one timer
//! for the pause between requests and for the next head, so it can't apply both `keep_alive_timeout` and
//! `header_timeout`.
//!
//! The result drives only a timer; hyper alone decides what a request is.

use bytes::{Buf, BytesMut};
use ringway_http::headers::parse_length;
use ringway_runtime::awake::Instant;
use ringway_upstream::framing::{Chunked, Framing};
use std::mem::MaybeUninit;
use tokio::sync::watch;

/// hyper's limit on the headers of a request.
const HEADERS_MAX: usize = 100;

/// Follows the boundaries of requests in the bytes that hyper reads.
#[derive(Debug)]
pub(super) struct HeadTracker {
    /// The framing of the last request's body. `None` once the input is not HTTP/1, as after an upgrade.
    body: Option<Framing>,
    /// An incomplete head or chunk header. hyper stops reading before this exceeds its own buffer.
    buffer: BytesMut,
    /// When the first request began, which was before hyper took over.
    first_since: Option<Instant>,
    partial_since: watch::Sender<Option<Instant>>,
}

/// The input is not HTTP/1.
struct NotHttp1;

impl HeadTracker {
    /// The receiver holds the time of the first byte of a head, while that head is incomplete.
    pub(super) fn new(first_since: Instant) -> (Self, watch::Receiver<Option<Instant>>) {
        let (partial_since, receiver) = watch::channel(None);
        let body = Some(Framing::Length(0));
        (Self { body, buffer: BytesMut::new(), first_since: Some(first_since), partial_since }, receiver)
    }

    pub(super) fn observe(&mut self, data: &[u8]) {
        if self.advance(data).is_err() {
            self.body = None;
            self.buffer.clear();
            self.end_head();
        }
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new(); // frees the memory
        }
    }

    /// Returns whether the last request has arrived in full.
    pub(super) fn is_body_complete(&self) -> bool {
        self.body.as_ref().is_some_and(Framing::has_ended)
    }

    fn advance(&mut self, mut data: &[u8]) -> Result<(), NotHttp1> {
        match &mut self.body {
            None => return Ok(()),
            // Skips a large body without copying it.
            Some(Framing::Length(left)) => {
                let len = data.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= len as u64;
                data = &data[len..];
            }
            Some(Framing::Chunked(_) | Framing::UntilClosed) => {}
        }
        self.buffer.extend_from_slice(data);

        while let Some(body) = &mut self.body {
            while body.next_chunk(&mut self.buffer).map_err(|_| NotHttp1)?.is_some() {}
            if !body.has_ended() {
                break;
            }
            // Some clients send an empty line after a body (RFC 9112, 2.2).
            let blank_len = self.buffer.iter().take_while(|byte| b"\r\n".contains(byte)).count();
            self.buffer.advance(blank_len);
            if self.buffer.is_empty() {
                self.first_since = None;
                break;
            }
            let Some(next_body) = take_head(&mut self.buffer)? else {
                self.begin_head();
                break;
            };
            self.body = Some(next_body);
            self.end_head();
        }
        Ok(())
    }

    fn begin_head(&mut self) {
        if self.partial_since.borrow().is_none() {
            self.partial_since.send_replace(Some(self.first_since.unwrap_or_else(Instant::now)));
        }
    }

    fn end_head(&mut self) {
        self.first_since = None;
        self.partial_since.send_if_modified(|since| since.take().is_some());
    }
}

/// Removes a complete head from `buffer`, and returns the framing of its body.
fn take_head(buffer: &mut BytesMut) -> Result<Option<Framing>, NotHttp1> {
    let mut header_slots = [MaybeUninit::uninit(); HEADERS_MAX];
    let mut head = httparse::Request::new(&mut []);
    let status = head.parse_with_uninit_headers(buffer, &mut header_slots).map_err(|_| NotHttp1)?;
    let httparse::Status::Complete(len) = status else { return Ok(None) };

    let find = |name| head.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    // hyper closes the connection if the last coding is not `chunked`, or if lengths differ.
    let framing = match (find("transfer-encoding"), find("content-length")) {
        (Some(_), _) => Framing::Chunked(Chunked::Size),
        (None, Some(length)) => Framing::Length(parse_length(length.value).ok_or(NotHttp1)?),
        (None, None) => Framing::Length(0),
    };
    buffer.advance(len);
    Ok(Some(framing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_partial_request_head_at_any_read_size() {
        let requests = "HEAD / HTTP/1.1\r\n\r\n\
                        PUT / HTTP/1.1\r\nContent-Length: 5\r\n\r\nGET /\r\n\
                        PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nGET\r\n0\r\na: b\r\n\r\n";
        for (last, is_partial) in [
            ("", false),
            ("\r\n", false),
            ("G", true),
            ("GET / HTTP/1.1\r\nhost: a\r\n\r", true),
            ("PUT / HTTP/1.1\r\ncontent-length: 9\r\n\r\nGET", false),
            ("PUT / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n3", false),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nGET", false),
        ] {
            let input = format!("{requests}{last}");
            for read_len in 1..=input.len() {
                let (mut tracker, partial_since) = HeadTracker::new(Instant::now());
                for data in input.as_bytes().chunks(read_len) {
                    tracker.observe(data);
                }
                assert_eq!(partial_since.borrow().is_some(), is_partial, "{last:?} in reads of {read_len}");
            }
        }
    }
}
