//! Trailer fields in the form of HTTP/1.1 (RFC 9112, 7.1.2), which nodes also use among themselves.

use crate::headers::{Headers, name};
use hyper::HeaderMap;

/// As for the headers of a message.
const FIELDS_MAX: usize = 100;

/// Parses field lines up to an empty line. Returns `None` if they are malformed or incomplete.
pub fn parse(lines: &[u8]) -> Option<HeaderMap> {
    let mut slots = [httparse::EMPTY_HEADER; FIELDS_MAX];
    let httparse::Status::Complete((_, fields)) = httparse::parse_headers(lines, &mut slots).ok()? else {
        return None;
    };
    Some(HeaderMap::from(&Headers::from_parsed(lines, fields)?))
}

/// Appends the field lines, and the empty line that ends them.
pub fn write(trailers: HeaderMap, output: &mut Vec<u8>) {
    Headers::from(trailers).write(output);
}

/// Returns whether a request's `TE` says that its client reads trailers (RFC 9110, 10.1.4). gRPC servers require that.
pub fn are_accepted(headers: &Headers) -> bool {
    let mut codings = headers.get_all(name::TE).flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    codings.any(|coding| coding.trim_ascii().eq_ignore_ascii_case(b"trailers"))
}
