//! Bodies that can end with trailers on their way between nodes. Other bodies cross a stream as raw bytes.
//!
//! Each frame is `kind (1) | length (4, big endian) | payload`. Trailers are in the form of HTTP/1.1.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hyper::body::{Body, Frame};
use ringway_http::body::{BodyError, BodyStream, IntoBodyStream, poll_body};
use ringway_http::request::HEAD_LEN_MAX;
use ringway_http::trailers;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

const DATA: u8 = 0;
const TRAILERS: u8 = 1;
const PREFIX_LEN: usize = 5;

/// Returns the bytes that stand for `body` on a stream.
pub fn encode(mut body: BodyStream) -> BodyStream {
    let mut payload: Option<Bytes> = None;
    poll_body(move |cx| {
        if let Some(payload) = payload.take() {
            return Poll::Ready(Some(Ok(payload)));
        }
        let Some(frame) = ready!(Pin::new(&mut body).poll_frame(cx)?) else { return Poll::Ready(None) };
        let (kind, bytes) = match frame.into_data() {
            Ok(data) => (DATA, data),
            Err(frame) => {
                let mut lines = Vec::new();
                trailers::write(frame.into_trailers().unwrap_or_default(), &mut lines);
                (TRAILERS, lines.into())
            }
        };

        let mut prefix = BytesMut::with_capacity(PREFIX_LEN);
        prefix.put_u8(kind);
        prefix.put_u32(u32::try_from(bytes.len()).map_err(|_| BodyError::Hop)?);
        payload = Some(bytes);
        Poll::Ready(Some(Ok(prefix.freeze())))
    })
}

/// Reverses [`encode`]. Data passes as it arrives, without a copy.
pub fn decode(stream: BodyStream) -> BodyStream {
    Decoder { stream, unread: Bytes::new(), gathered: Vec::new(), next: Part::Prefix }.into_body_stream()
}

struct Decoder {
    stream: BodyStream,
    unread: Bytes,
    /// The start of a prefix or of the trailers.
    gathered: Vec<u8>,
    next: Part,
}

/// What the next bytes are, with the remaining length of data, or the whole length of trailers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Prefix,
    Data(usize),
    Trailers(usize),
}

impl Decoder {
    /// Consumes some of the unread bytes, and returns the frame that they complete.
    fn advance(&mut self) -> Result<Option<Frame<Bytes>>, BodyError> {
        match self.next {
            Part::Prefix => {
                if self.gather(PREFIX_LEN) {
                    self.next = parse_prefix(&self.gathered)?;
                    self.gathered.clear();
                }
                Ok(None)
            }
            Part::Data(len) => {
                let data = self.unread.split_to(len.min(self.unread.len()));
                self.next = if data.len() == len { Part::Prefix } else { Part::Data(len - data.len()) };
                Ok(Some(Frame::data(data)))
            }
            Part::Trailers(len) => {
                if !self.gather(len) {
                    return Ok(None);
                }
                let fields = trailers::parse(&self.gathered).ok_or(BodyError::Hop)?;
                self.gathered.clear();
                self.next = Part::Prefix;
                Ok(Some(Frame::trailers(fields)))
            }
        }
    }

    /// Moves unread bytes to `gathered`, and returns whether that has `len` of them.
    fn gather(&mut self, len: usize) -> bool {
        let missing = len - self.gathered.len();
        let piece = self.unread.split_to(missing.min(self.unread.len()));
        self.gathered.extend_from_slice(&piece);
        self.gathered.len() == len
    }
}

fn parse_prefix(mut prefix: &[u8]) -> Result<Part, BodyError> {
    let kind = prefix.get_u8();
    let len = prefix.get_u32() as usize;
    match (kind, len) {
        (DATA, 0) => Ok(Part::Prefix),
        (DATA, _) => Ok(Part::Data(len)),
        (TRAILERS, 1..=HEAD_LEN_MAX) => Ok(Part::Trailers(len)),
        _ => Err(BodyError::Hop),
    }
}

impl Body for Decoder {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        loop {
            while !self.unread.is_empty() {
                if let Some(frame) = self.advance()? {
                    return Poll::Ready(Some(Ok(frame)));
                }
            }
            match ready!(self.stream.poll_chunk(cx)?) {
                Some(chunk) => self.unread = chunk,
                None if self.next == Part::Prefix && self.gathered.is_empty() => return Poll::Ready(None),
                None => return Poll::Ready(Some(Err(BodyError::Hop))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use ringway_http::body::{full, with_prefix};

    const ENCODED: &[u8] = b"\0\0\0\0\x03abc\x01\0\0\0\x08a: b\r\n\r\n";

    #[tokio::test]
    async fn round_trip_survives_any_cut() {
        for cut in 0..ENCODED.len() {
            let stream = with_prefix(ENCODED[..cut].into(), full(&ENCODED[cut..]));
            let body = decode(stream).collect().await.expect("a valid body");
            assert_eq!(body.trailers().expect("trailers")["a"], "b");
            assert_eq!(body.to_bytes(), "abc");
        }
        let encoded = encode(decode(full(ENCODED))).collect().await.expect("a valid body");
        assert_eq!(encoded.to_bytes(), ENCODED);
    }

    #[tokio::test]
    async fn truncated_frame_fails() {
        for len in [1, 5, 7, 9, ENCODED.len() - 1] {
            assert_eq!(decode(full(&ENCODED[..len])).collect().await.err(), Some(BodyError::Hop), "{len}");
        }
    }
}
