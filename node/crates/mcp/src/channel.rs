//! A channel of JSON-RPC messages to and from one MCP server.
//!
//! Senders validate the messages that come from outside, so receivers read them as [valid JSON](crate::Json::valid).

use bytes::Bytes;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// The client's end of a channel. Dropping `to` stops the server.
#[derive(Debug)]
pub struct Channel {
    pub to: mpsc::Sender<ServerBoundMessage>,
    /// The server's messages, each one line of JSON. Closed when the server has ended.
    pub from: mpsc::Receiver<Bytes>,
}

#[derive(Debug)]
pub struct ServerBoundMessage {
    /// One line of JSON.
    pub json: Bytes,
    /// `None` if this node originated the message, or the transport does not need it.
    pub origin: Option<ClientRequestInfo>,
}

/// The client's HTTP request that carried a message.
#[derive(Debug)]
pub struct ClientRequestInfo {
    pub headers: Arc<Headers>,
    /// Receives the server's response if it rejects the credentials. Dropped once it accepts the message.
    pub auth_failure: Option<oneshot::Sender<Response>>,
}

impl From<Bytes> for ServerBoundMessage {
    fn from(json: Bytes) -> Self {
        Self { json, origin: None }
    }
}
