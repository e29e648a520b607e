//! The header list type, and common header names and values.

mod field;
mod known;
mod list;
pub mod name;
mod store;

pub use field::{AsFieldName, AsFieldValue, FieldName, FieldValue, NotAscii, ValidName};
pub use known::{KnownName, NameSet};
pub use list::Headers;

use hyper::header::HeaderValue;

pub const JSON: HeaderValue = HeaderValue::from_static("application/json");
pub const EVENT_STREAM: HeaderValue = HeaderValue::from_static("text/event-stream");
/// The `Accept` value of a Streamable HTTP client (2025-03-26, transports, "Sending Messages").
pub const JSON_OR_EVENTS: HeaderValue = HeaderValue::from_static("application/json, text/event-stream");

/// Headers of MCP over HTTP.
pub const SESSION_ID: KnownName = KnownName::new("mcp-session-id");
pub const PROTOCOL_VERSION: KnownName = KnownName::new("mcp-protocol-version");
/// The id of the event after which a stream resumes.
pub const LAST_EVENT_ID: KnownName = KnownName::new("last-event-id");

/// The host and scheme that the client called.
pub(crate) const FORWARDED_HOST: KnownName = KnownName::new("x-forwarded-host");
pub const FORWARDED_PROTO: KnownName = KnownName::new("x-forwarded-proto");
/// The node that served the request, and the hop count. Set on every response to a client.
pub const NODE: KnownName = KnownName::new("ringway-node");
/// Marks a response that Ringway gives for lack of the caller's account: `unconnected` or `unavailable`.
pub const ACCOUNT: KnownName = KnownName::new("ringway-account");
pub const HOPS: KnownName = KnownName::new("ringway-hops");
/// Holds the values that a route's `headers` and `env` take from a request, and never leaves the cluster. The name is
/// hop-by-hop, so the entry node removes a client's own.
pub const CALLER_VALUES: KnownName = KnownName::new("proxy-authorization");

/// Parses a `Content-Length`, which has only digits.
pub fn parse_length(digits: &[u8]) -> Option<u64> {
    let append =
        |len: u64, digit: &u8| len.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into());
    digits.iter().try_fold(0, append).filter(|_| !digits.is_empty())
}

/// Appends a `content-length` line.
pub fn write_length(len: usize, head: &mut Vec<u8>) {
    head.extend_from_slice(b"content-length: ");
    head.extend_from_slice(itoa::Buffer::new().format(len).as_bytes());
    head.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests;
