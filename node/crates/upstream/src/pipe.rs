//! A transport-independent channel of JSON-RPC messages to and from one MCP server.

use bytes::Bytes;
use proto::wire::{Refusal, StateContent, StateId};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_merge::Ledger;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// A bidirectional message channel to an MCP server. Dropping `to` stops the server.
#[derive(Debug)]
pub(super) struct Pipe {
    pub(super) to: mpsc::Sender<ServerBoundMessage>,
    /// The server's messages, each one line of JSON. Closed when the server has ended.
    pub(super) from: mpsc::Receiver<Bytes>,
    /// Whether the transport needs each message's [`ServerBoundMessage::origin`].
    pub(super) needs_client_info: bool,
    pub(super) state: PipeState,
}

impl Pipe {
    pub(super) fn new(to: mpsc::Sender<ServerBoundMessage>, from: mpsc::Receiver<Bytes>) -> Self {
        Self { to, from, needs_client_info: false, state: PipeState::None }
    }
}

/// Whether and how the server's state is saved.
pub(super) enum PipeState {
    None,
    Durable(StateId, StateContent),
    /// Wraps the pipe in a gate, if the server's `initialize` response advertises state.
    IfOffered(Box<dyn FnOnce(Pipe) -> Pipe + Send + Sync>),
    /// The server is a merger, whose state is the sessions of its members.
    Merged(Arc<Ledger>),
}

impl std::fmt::Debug for PipeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::mem::discriminant(self).fmt(f)
    }
}

#[derive(Debug)]
pub(super) struct ServerBoundMessage {
    /// One line of JSON.
    pub(super) json: Bytes,
    /// `None` if this node originated the message, or the transport does not need it.
    pub(super) origin: Option<ClientRequestInfo>,
}

/// The client's HTTP request that carried a message.
#[derive(Debug)]
pub(super) struct ClientRequestInfo {
    pub(super) headers: Arc<Headers>,
    /// Receives the server's response if it rejects the credentials. Dropped once it accepts the message.
    pub(super) auth_failure: Option<oneshot::Sender<Response>>,
}

/// Why a pipe to a server could not be opened.
#[derive(Debug)]
pub(super) enum OpenPipeError {
    Refused(Refusal),
    /// The server's own response, to be forwarded to the client.
    Response(Response),
}

impl From<Bytes> for ServerBoundMessage {
    fn from(json: Bytes) -> Self {
        Self { json, origin: None }
    }
}

impl From<Refusal> for OpenPipeError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}
