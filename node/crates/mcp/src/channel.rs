//! A channel of JSON-RPC messages to and from one MCP server.

use crate::{Id, Message};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use tokio::sync::{mpsc, oneshot};

/// The client's end of a channel. Dropping `to` stops the server.
#[derive(Debug)]
pub struct Channel {
    pub to: mpsc::Sender<ServerBoundMessage>,
    /// The server's messages. Closed when the server has ended.
    pub from: mpsc::Receiver<Message>,
}

/// Holds calls back while the node of their server is silent. A held call has not run if the channel closes meanwhile.
pub struct CallGate(Box<dyn Fn() -> GateWait + Send + Sync>);

type GateWait = Pin<Box<dyn Future<Output = ()> + Send>>;

impl CallGate {
    pub fn new(wait: impl Fn() -> GateWait + Send + Sync + 'static) -> Self {
        Self(Box::new(wait))
    }

    /// Resolves when a call may be sent, which is never if the server's node is lost.
    pub async fn pass(&self) {
        self.0().await;
    }
}

impl std::fmt::Debug for CallGate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallGate").finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub struct ServerBoundMessage {
    pub message: Message,
    /// `None` if this node originated the message, or the transport does not need it.
    pub origin: Option<ClientRequestInfo>,
}

/// What a server's calls may have done to its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// No tool has been called.
    Unused,
    /// All called tools have a trusted `readOnlyHint`.
    OnlyRead,
    Changed,
}

/// Lets the host of a process tell the channel's holder that all calls so far have only read.
#[derive(Clone, Debug, Default)]
pub struct ReadOnlyFlag(Arc<AtomicBool>);

impl ReadOnlyFlag {
    pub fn set(&self, has_only_read: bool) {
        self.0.store(has_only_read, Relaxed);
    }

    pub fn get(&self) -> bool {
        self.0.load(Relaxed)
    }
}

/// Set while the host asks a channel's holder to stop the process, because its sandbox has a stale rule. Each response
/// clears the flag, since the call may have started a job.
#[derive(Clone, Debug, Default)]
pub struct RenewableFlag(Arc<AtomicBool>);

impl RenewableFlag {
    pub fn set(&self, is_renewable: bool) {
        self.0.store(is_renewable, SeqCst);
    }

    pub fn get(&self) -> bool {
        self.0.load(SeqCst)
    }
}

impl Usage {
    pub fn of(has_calls: bool, flag: Option<&ReadOnlyFlag>) -> Self {
        match has_calls {
            false => Self::Unused,
            true if flag.is_some_and(ReadOnlyFlag::get) => Self::OnlyRead,
            true => Self::Changed,
        }
    }
}

/// The client's HTTP request that carried a message.
#[derive(Debug)]
pub struct ClientRequestInfo {
    pub headers: Arc<Headers>,
    /// Receives the response to a message that was not accepted, as for its credentials. Dropped once it is accepted.
    pub auth_failure: Option<oneshot::Sender<Response>>,
}

/// Tells the bridge how the next owner of a merged session can continue a call.
#[derive(Debug)]
pub struct Checkpoint {
    pub call: Id,
    /// The ticket for the call's next events. Consists of base64url.
    pub ticket: String,
    /// Whether no message follows for now, so that the ticket needs an event of its own.
    pub is_silent: bool,
}

impl From<Message> for ServerBoundMessage {
    fn from(message: Message) -> Self {
        Self { message, origin: None }
    }
}
