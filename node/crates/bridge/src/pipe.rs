//! A transport-independent channel of JSON-RPC messages to and from one MCP server.

use proto::wire::{Refusal, StateContent, StateId};
use ringway_http::response::Response;
use ringway_mcp::channel::{CallGate, Channel, ReadOnlyFlag};
pub(super) use ringway_mcp::channel::{ClientRequestInfo, ServerBoundMessage};
use ringway_mcp::memory::MemoryLink;
use ringway_mcp::{self as mcp, Message};
use ringway_merge::Ledger;
use serde_json::json;
use serde_json::value::RawValue;
use std::sync::Arc;
use tokio::sync::mpsc;

/// A bidirectional message channel to an MCP server. Dropping `to` stops the server.
#[derive(Debug)]
pub struct Pipe {
    pub to: mpsc::Sender<ServerBoundMessage>,
    /// The server's messages. Closed when the server has ended.
    pub from: mpsc::Receiver<Message>,
    /// Whether the transport needs each message's [`ServerBoundMessage::origin`].
    pub needs_client_info: bool,
    pub state: PipeState,
    /// Whether the pipe leads to a stub, so that another holder stops and moves the process.
    pub has_stub: bool,
    pub gate: Option<CallGate>,
    pub has_only_read: Option<ReadOnlyFlag>,
    /// Set for a stdio server.
    pub memory: Option<Arc<MemoryLink>>,
}

impl Pipe {
    pub fn new(to: mpsc::Sender<ServerBoundMessage>, from: mpsc::Receiver<Message>) -> Self {
        Self {
            to,
            from,
            needs_client_info: false,
            state: PipeState::None,
            has_stub: false,
            has_only_read: None,
            gate: None,
            memory: None,
        }
    }
}

impl From<Channel> for Pipe {
    fn from(Channel { to, from }: Channel) -> Self {
        Self::new(to, from)
    }
}

/// Whether and how the server's state is saved.
pub enum PipeState {
    None,
    Durable(StateId, StateContent),
    /// Starts saving, if the server's `initialize` response advertises state.
    IfOffered(Box<dyn FnOnce() -> StateId + Send + Sync>),
    /// The server is a merger, whose state is the sessions of its members.
    Merged(Arc<Ledger>),
}

impl std::fmt::Debug for PipeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::mem::discriminant(self).fmt(f)
    }
}

/// Why a pipe to a server could not be opened.
#[derive(Debug)]
pub enum OpenPipeError {
    Refused(Refusal),
    /// The server's own response, to be forwarded to the client.
    Response(Response),
}

impl From<Refusal> for OpenPipeError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Builds the response that a pipe emits in place of the server's. `what` says what the server did.
pub(super) fn undelivered_error(id: &RawValue, what: &str, refusal: Refusal) -> Message {
    let data = match refusal {
        Refusal::Undelivered { reason, may_have_run } => mcp::not_served_data(reason, may_have_run),
        Refusal::Gone(why) => json!({"reason": why.word(), "mayHaveRun": false}),
    };

    let cause =
        data.get("status").map_or_else(|| refusal.to_string(), |status| format!("HTTP status {status}"));
    Message::error(id, mcp::NOT_SERVED, &format!("The MCP server {what} ({cause})"), Some(&data))
}
