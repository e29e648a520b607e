//! The interface between the protocol and HTTP.

use bytes::Bytes;
use hyper::HeaderMap;
use ringway_mcp::format_message;
use std::borrow::Cow;

/// An MCP header's name and value.
pub type Header = (Cow<'static, str>, String);

/// The kind of an MCP HTTP request.
#[derive(Debug, Clone, Copy)]
pub enum RequestKind<'a> {
    /// Sends a message.
    Post(&'a str),
    /// Opens the GET stream, optionally resuming after an event id.
    Listen { after: Option<&'a str> },
    /// Ends the session.
    Delete,
}

impl<'a> RequestKind<'a> {
    pub fn method_and_body(self) -> (&'static str, &'a str) {
        match self {
            Self::Post(message) => ("POST", message),
            Self::Listen { .. } => ("GET", ""),
            Self::Delete => ("DELETE", ""),
        }
    }
}

pub struct Response<B> {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: B,
}

/// The body of a response.
pub trait Body: Send {
    /// Returns the next chunk, or `None` at the end.
    fn next_chunk(&mut self) -> impl Future<Output = anyhow::Result<Option<Bytes>>> + Send;
}

/// Chooses a node and a connection for each request, and adds credentials.
pub trait Transport: Send {
    type Body: Body;

    fn send(
        &mut self,
        headers: &[Header],
        kind: RequestKind<'_>,
    ) -> impl Future<Output = anyhow::Result<Response<Self::Body>>> + Send;

    /// Takes back a body that has been read to its end, so that its connection can be reused.
    fn recycle(&mut self, _body: Self::Body) {}

    /// Like [`format_message`]. A transport that imitates an SDK can change the order of the JSON keys.
    fn format(&self, _is_modern: bool, id: Option<u64>, method: &str, params: &str) -> String {
        format_message(id, method, params)
    }
}
