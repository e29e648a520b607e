//! Parses HTTP/1.1 response heads and body framing for [`super::fast_path`]. Does no IO.

use bytes::{Buf, Bytes, BytesMut};
use hyper::{HeaderMap, Method, StatusCode, Version};
use ringway_http::headers;
use ringway_http::headers::{Headers, name};
use ringway_http::response::ResponseHead;
use ringway_http::trailers;
use std::io;
use std::mem::{self, MaybeUninit};
use std::ops::Range;

/// Size limit of a response head, the same as hyper's (`front::connection::listener`).
pub(super) const HEAD_LEN_MAX: usize = 64 * 1024;
const HEADERS_MAX: usize = 100;
/// Length limit of a chunk size line, including extensions.
const LINE_LEN_MAX: usize = 4 * 1024;

/// Splits a complete head off the buffer, if there is one.
pub fn parse_head(buffer: &mut BytesMut) -> io::Result<Option<ResponseHead>> {
    let mut header_slots = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut parsed = httparse::Response::new(&mut []);
    let config = httparse::ParserConfig::default();
    let parsing = config.parse_response_with_uninit_headers(&mut parsed, buffer, &mut header_slots);
    let httparse::Status::Complete(len) = parsing.map_err(malformed_error)? else { return Ok(None) };
    if len > HEAD_LEN_MAX {
        return Err(malformed_error("response head too large"));
    }
    let status = StatusCode::from_u16(parsed.code.unwrap_or_default()).map_err(malformed_error)?;
    let version = if parsed.version == Some(1) { Version::HTTP_11 } else { Version::HTTP_10 };
    let headers = Headers::from_parsed(&buffer[..len], parsed.headers)
        .ok_or_else(|| malformed_error("header name too long"))?;
    buffer.advance(len);
    Ok(Some(ResponseHead { status, version, headers, ..ResponseHead::default() }))
}

/// Returns whether a request needs `Content-Length`. Some servers require it even for an empty POST (411).
pub(super) fn needs_length(method: &Method, body_len: u64) -> bool {
    body_len > 0 || !matches!(*method, Method::GET | Method::HEAD | Method::DELETE)
}

/// Returns whether the server keeps the connection open after a response with this version and these `Connection` lines.
pub(super) fn is_persistent<'a>(version: Version, connection: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut options = connection.flat_map(|line| line.split(|byte| *byte == b','));
    version == Version::HTTP_11 && !options.any(|option| option.trim_ascii().eq_ignore_ascii_case(b"close"))
}

/// How the end of a body is delimited (RFC 9112, 6.3).
#[derive(Debug, PartialEq, Eq)]
pub enum Framing {
    Chunked(Chunked),
    Length(u64),
    UntilClosed,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Chunked {
    /// Expects a chunk size line.
    Size,
    Data(u64),
    /// Expects the line break after a chunk's data.
    AfterData,
    /// Reading trailers, with their lines so far.
    Trailers(Vec<u8>),
    /// Holds the lines of the trailers, until they are taken.
    Ended(Vec<u8>),
}

impl Framing {
    pub fn from_head(head: &ResponseHead) -> io::Result<Self> {
        let headers = &head.headers;
        if matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
            return Ok(Self::Length(0));
        }
        if let Some(coding) = headers.get_all(name::TRANSFER_ENCODING).last() {
            let last = coding.as_bytes().rsplit(|byte| *byte == b',').next().unwrap_or_default();
            let is_chunked = last.trim_ascii().eq_ignore_ascii_case(b"chunked");
            return Ok(if is_chunked { Self::Chunked(Chunked::Size) } else { Self::UntilClosed });
        }
        content_length(headers).map(|len| len.map_or(Self::UntilClosed, Self::Length))
    }

    pub fn has_ended(&self) -> bool {
        matches!(self, Self::Chunked(Chunked::Ended(_)) | Self::Length(0))
    }

    /// Takes the trailers of a body that has ended, unless they are malformed.
    pub fn take_trailers(&mut self) -> Option<HeaderMap> {
        let Self::Chunked(Chunked::Ended(lines)) = self else { return None };
        if lines.is_empty() {
            return None;
        }
        let mut lines = mem::take(lines);
        lines.extend_from_slice(b"\r\n");
        trailers::parse(&lines)
    }

    /// Takes the next body data from the buffer.
    pub fn next_chunk(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
        let remaining = match self {
            Self::UntilClosed => return Ok((!buffer.is_empty()).then(|| buffer.split().freeze())),
            Self::Length(remaining) => remaining,
            Self::Chunked(chunked) => match chunked.advance_to_data(buffer)? {
                Some(remaining) => remaining,
                None => return Ok(None),
            },
        };
        let len = buffer.len().min(usize::try_from(*remaining).unwrap_or(usize::MAX));
        *remaining -= len as u64;
        Ok((len > 0).then(|| buffer.split_to(len).freeze()))
    }
}

impl Chunked {
    /// Consumes framing up to the next chunk's data, and returns the count of its remaining bytes.
    fn advance_to_data(&mut self, buffer: &mut BytesMut) -> io::Result<Option<&mut u64>> {
        loop {
            *self = match self {
                Self::Data(1..) | Self::Ended(_) => break,
                Self::Data(0) => Self::AfterData,
                Self::Size | Self::AfterData | Self::Trailers(_) => {
                    let Some(line) = take_line(buffer)? else { return Ok(None) };
                    match self {
                        Self::Size => match chunk_size(&line)? {
                            0 => Self::Trailers(Vec::new()),
                            len => Self::Data(len),
                        },
                        Self::AfterData if line.is_empty() => Self::Size,
                        Self::AfterData => return Err(malformed_error("chunk exceeds its declared size")),
                        Self::Trailers(lines) if line.is_empty() => Self::Ended(mem::take(lines)),
                        Self::Trailers(lines) if lines.len() >= HEAD_LEN_MAX => {
                            return Err(malformed_error("trailers too large"));
                        }
                        Self::Trailers(lines) => {
                            lines.extend_from_slice(&line);
                            lines.extend_from_slice(b"\r\n");
                            continue;
                        }
                        Self::Data(_) | Self::Ended(_) => break,
                    }
                }
            };
        }

        match self {
            Self::Data(remaining) => Ok(Some(remaining)),
            Self::Size | Self::AfterData | Self::Trailers(_) | Self::Ended(_) => Ok(None),
        }
    }
}

/// Returns the position of the data if `buffer` is exactly a chunked body with one chunk.
pub(super) fn sole_chunk(buffer: &[u8]) -> Option<Range<usize>> {
    let chunk = buffer.strip_suffix(b"\r\n0\r\n\r\n")?;
    let start = chunk.iter().take(LINE_LEN_MAX).position(|byte| *byte == b'\n')? + 1;
    let len = chunk_size(&chunk[..start]).ok()?;
    (len > 0 && len == (chunk.len() - start) as u64).then_some(start..chunk.len())
}

/// Splits a complete line off the buffer, and returns it without its line break.
fn take_line(buffer: &mut BytesMut) -> io::Result<Option<BytesMut>> {
    let Some(end) = buffer.iter().position(|byte| *byte == b'\n') else {
        return if buffer.len() > LINE_LEN_MAX {
            Err(malformed_error("chunk line too long"))
        } else {
            Ok(None)
        };
    };

    let mut line = buffer.split_to(end + 1);
    line.truncate(end);
    if line.last() == Some(&b'\r') {
        line.truncate(end - 1);
    }
    Ok(Some(line))
}

fn chunk_size(line: &[u8]) -> io::Result<u64> {
    let digits = line.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    let digits = std::str::from_utf8(digits).map_err(malformed_error)?;
    if digits.starts_with('+') {
        return Err(malformed_error("chunk size has a sign"));
    }
    u64::from_str_radix(digits, 16).map_err(malformed_error)
}

/// Parses `Content-Length`. Repeated equal values are allowed, differing ones are invalid (RFC 9110, 8.6).
fn content_length(headers: &Headers) -> io::Result<Option<u64>> {
    let lines = headers.get_all(name::CONTENT_LENGTH);
    let mut values =
        lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    let Some(len) = values.next() else { return Ok(None) };
    if values.any(|other| other != len) {
        return Err(malformed_error("conflicting Content-Length values"));
    }
    headers::parse_length(len).map(Some).ok_or_else(|| malformed_error("Content-Length is not a number"))
}

pub(super) fn malformed_error(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framing(line: &str) -> io::Result<Framing> {
        let mut buffer = BytesMut::from(format!("HTTP/1.1 200 OK\r\n{line}\r\n\r\n").as_str());
        Framing::from_head(&parse_head(&mut buffer)?.expect("a whole head"))
    }

    #[test]
    fn sole_chunk_needs_exactly_one_complete_chunk() {
        for (body, data) in [
            ("3\r\nabc\r\n0\r\n\r\n", Some("abc")),
            ("A;x=y\r\nabc\r\n0\r\n\r\n\r\n0\r\n\r\n", Some("abc\r\n0\r\n\r\n")),
            ("A\r\nabc\r\n0\r\n\r\n", None),
            ("1\r\na\r\n1\r\nb\r\n0\r\n\r\n", None),
            ("3\r\nabc\r\n0\r\n\r\n0\r\n\r\n", None),
            ("3\r\nabc\r\n", None),
            ("0\r\n\r\n0\r\n\r\n", None),
        ] {
            assert_eq!(sole_chunk(body.as_bytes()).map(|range| &body[range]), data, "{body:?}");
        }
    }

    #[test]
    fn validates_content_length_and_transfer_encoding() {
        let framing_of = |line| framing(line).expect("a framing");
        assert_eq!(framing_of("content-length: 4, 4"), Framing::Length(4));
        assert_eq!(framing_of("transfer-encoding: gzip, chunked"), Framing::Chunked(Chunked::Size));
        assert_eq!(framing_of("transfer-encoding: notchunked"), Framing::UntilClosed);
        for wrong in ["content-length: 4, 5", "content-length: ", "content-length: -4", "content-length: 4,"]
        {
            assert!(framing(wrong).is_err(), "{wrong}");
        }
    }
}
