//! The header list type, common header names and values, and header serialization without hyper.

mod known;
mod overlay;

pub use known::parse_name;
pub use overlay::HeaderOverlay;

use bytes::BytesMut;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use std::fmt;

pub const JSON: HeaderValue = HeaderValue::from_static("application/json");
pub const EVENT_STREAM: HeaderValue = HeaderValue::from_static("text/event-stream");
/// The `Accept` value of a Streamable HTTP client (2025-03-26, transports, "Sending Messages").
pub const JSON_OR_EVENTS: HeaderValue = HeaderValue::from_static("application/json, text/event-stream");

/// Headers of MCP over HTTP.
pub const SESSION_ID: HeaderName = HeaderName::from_static("mcp-session-id");
pub const PROTOCOL_VERSION: HeaderName = HeaderName::from_static("mcp-protocol-version");
/// The id of the event after which a stream resumes.
pub const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// The host and scheme that the client called. The upstream gets a different `Host`.
pub(crate) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// Sent by a session's owner to the entry node: the client accepts priming events even though the session's revision
/// has none.
pub const ACCEPTS_PRIMING: HeaderName = HeaderName::from_static("ringway-accepts-priming");
/// The node that served the request, and the hop count. Set on every response to a client.
pub const NODE: HeaderName = HeaderName::from_static("ringway-node");
pub const HOPS: HeaderName = HeaderName::from_static("ringway-hops");
/// Internal header with the tag of the replica that a subscription is for.
pub const REPLICA: HeaderName = HeaderName::from_static("ringway-replica");

const ADDED_HEADERS_MAX: usize = 6;

/// The headers of a message, in order. A list, because a linear search of a dozen headers is cheaper than hashing one
/// name. The parsers bound their number (`front::connection::fast_path`, `front::connection::listener`,
/// `upstream::http::framing`).
#[derive(Clone, Default)]
pub struct Headers(Vec<(HeaderName, HeaderValue)>);

/// Lookups are case-insensitive, and accept any type that [`HeaderName`] compares with.
impl Headers {
    pub fn new() -> Self {
        Self::default()
    }

    pub(crate) fn with_capacity(count: usize) -> Self {
        Self(Vec::with_capacity(count))
    }

    /// Allocates for `read` headers plus the few that a node adds.
    pub fn with_spare_capacity(read: usize) -> Self {
        Self::with_capacity(read + ADDED_HEADERS_MAX)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the first value for `name`.
    #[inline]
    pub fn get<N>(&self, name: N) -> Option<&HeaderValue>
    where
        HeaderName: PartialEq<N>,
    {
        self.0.iter().find(|(one, _)| *one == name).map(|(_, value)| value)
    }

    #[inline]
    pub fn get_mut<N>(&mut self, name: N) -> Option<&mut HeaderValue>
    where
        HeaderName: PartialEq<N>,
    {
        self.0.iter_mut().find(|(one, _)| *one == name).map(|(_, value)| value)
    }

    #[inline]
    pub fn get_all<N>(&self, name: N) -> impl DoubleEndedIterator<Item = &HeaderValue>
    where
        HeaderName: PartialEq<N>,
    {
        self.0.iter().filter(move |(one, _)| *one == name).map(|(_, value)| value)
    }

    #[inline]
    pub fn contains_key<N>(&self, name: N) -> bool
    where
        HeaderName: PartialEq<N>,
    {
        self.get(name).is_some()
    }

    /// Replaces all values for `name` and returns the first old one.
    #[inline]
    pub fn insert(&mut self, name: HeaderName, value: HeaderValue) -> Option<HeaderValue> {
        match self.position(&name) {
            Some(at) => self.replace(at, &name, value),
            None => {
                self.append(name, value);
                None
            }
        }
    }

    fn replace(&mut self, at: usize, name: &HeaderName, value: HeaderValue) -> Option<HeaderValue> {
        let (_, first) = self.0.get_mut(at)?;
        let replaced = std::mem::replace(first, value);
        self.remove_from(at + 1, name);
        Some(replaced)
    }

    pub fn insert_if_absent(&mut self, name: HeaderName, value: HeaderValue) {
        if !self.contains_key(&name) {
            self.append(name, value);
        }
    }

    /// Adds a header, keeping existing values for `name`.
    #[inline]
    pub fn append(&mut self, name: HeaderName, value: HeaderValue) {
        self.0.push((name, value));
    }

    /// Removes all values for `name` and returns the first.
    #[inline]
    pub fn remove<N>(&mut self, name: N) -> Option<HeaderValue>
    where
        HeaderName: PartialEq<N>,
    {
        let at = self.position(&name)?;
        Some(self.remove_at(at))
    }

    fn remove_at(&mut self, at: usize) -> HeaderValue {
        let (name, first) = self.0.remove(at);
        self.remove_from(at, &name);
        first
    }

    /// Removes all `name` headers from index `at` on. Checks first, since duplicates are rare.
    fn remove_from(&mut self, at: usize, name: &HeaderName) {
        if self.0.iter().skip(at).any(|(one, _)| one == name) {
            let mut place = 0;
            self.0.retain(|(one, _)| {
                place += 1;
                place <= at || one != name
            });
        }
    }

    #[inline]
    fn position<N>(&self, name: &N) -> Option<usize>
    where
        HeaderName: PartialEq<N>,
    {
        self.0.iter().position(|(one, _)| one == name)
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&HeaderName) -> bool) {
        self.0.retain(|(name, _)| keep(name));
    }

    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&HeaderName, &HeaderValue)> {
        self.0.iter().map(|(name, value)| (name, value))
    }

    pub fn names(&self) -> impl Iterator<Item = &HeaderName> {
        self.0.iter().map(|(name, _)| name)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &HeaderValue> {
        self.0.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut HeaderValue> {
        self.0.iter_mut().map(|(_, value)| value)
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl Headers {
    /// Joins all values for `name` into one line.
    pub(crate) fn join(&mut self, name: &HeaderName, separator: &[u8]) {
        if self.get_all(name).nth(1).is_some() {
            let lines: Vec<_> = self.get_all(name).map(HeaderValue::as_bytes).collect();
            let joined =
                HeaderValue::from_bytes(&lines.join(separator)).expect("joined header values are valid");
            self.insert(name.clone(), joined);
        }
    }
}

impl From<HeaderMap> for Headers {
    fn from(map: HeaderMap) -> Self {
        let mut headers = Self::with_capacity(map.len());
        for (name, value) in map {
            // hyper yields the name only with the first of several values.
            let name = name.or_else(|| headers.0.last().map(|(name, _)| name.clone()));
            headers.0.extend(name.map(|name| (name, value)));
        }
        headers
    }
}

impl From<Headers> for HeaderMap {
    fn from(headers: Headers) -> Self {
        let mut map = Self::try_with_capacity(headers.len()).unwrap_or_default();
        for (name, value) in headers.0 {
            // The map holds 24,576 names, more than fit into a 64 KiB head.
            if map.try_append(name, value).is_err() {
                break;
            }
        }
        map
    }
}

impl FromIterator<(HeaderName, HeaderValue)> for Headers {
    fn from_iter<I: IntoIterator<Item = (HeaderName, HeaderValue)>>(headers: I) -> Self {
        Self(headers.into_iter().collect())
    }
}

/// Copies a value so that it does not keep the 8 KiB read buffer alive.
pub fn detached_copy(value: &HeaderValue) -> HeaderValue {
    HeaderValue::from_bytes(value.as_bytes()).expect("copy of a valid header value")
}

/// Copies all values out of the read buffer, into one allocation.
pub fn detach(headers: &mut Headers) {
    let mut buffer = BytesMut::with_capacity(headers.values().map(HeaderValue::len).sum());
    for value in headers.values() {
        buffer.extend_from_slice(value.as_bytes());
    }
    let mut buffer = buffer.freeze();
    for value in headers.values_mut() {
        let copy = buffer.split_to(value.len());
        *value = HeaderValue::from_maybe_shared(copy).expect("copy of a valid header value");
    }
}

/// Appends a `content-length` line.
pub fn write_length(len: usize, head: &mut Vec<u8>) {
    head.extend_from_slice(b"content-length: ");
    head.extend_from_slice(itoa::Buffer::new().format(len).as_bytes());
    head.extend_from_slice(b"\r\n");
}

/// Appends the header lines and the empty line that ends a head.
pub fn write<'a>(headers: impl Iterator<Item = (&'a HeaderName, &'a HeaderValue)>, head: &mut Vec<u8>) {
    for (name, value) in headers {
        head.extend_from_slice(wire_name(name));
        // Byte by byte, since copying a slice would be a function call.
        head.push(b':');
        head.push(b' ');
        head.extend_from_slice(value.as_bytes());
        head.push(b'\r');
        head.push(b'\n');
    }
    head.extend_from_slice(b"\r\n");
}

/// Returns the name to write. MCP headers keep the specification's case, since some clients compare case-sensitively.
#[inline]
fn wire_name(name: &HeaderName) -> &[u8] {
    match name.as_str() {
        "mcp-session-id" => b"Mcp-Session-Id",
        "mcp-protocol-version" => b"MCP-Protocol-Version",
        other => other.as_bytes(),
    }
}

#[cfg(any(test, feature = "test-util"))]
impl PartialEq for Headers {
    /// Ignores the order, except among values of one name.
    fn eq(&self, other: &Self) -> bool {
        HeaderMap::from(self.clone()) == HeaderMap::from(other.clone())
    }
}

#[cfg(any(test, feature = "test-util"))]
impl<N> std::ops::Index<N> for Headers
where
    HeaderName: PartialEq<N>,
{
    type Output = HeaderValue;

    fn index(&self, name: N) -> &HeaderValue {
        self.get(name).expect("a header of that name")
    }
}

#[cfg(test)]
mod tests;
