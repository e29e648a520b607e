//! Types shared by the HTTP and stdio transports: a request's context, its errors, and the channel to the client.

use crate::pipe::{ClientRequestInfo, undelivered_error};
use proto::wire::{Reason, Refusal};
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::{self as mcp, Kind, Message, Method, NotificationTarget, RawObject};
use ringway_upstream::Replica;
use serde_json::json;
use serde_json::value::RawValue;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

pub(super) const BROKEN: Refusal = Refusal::Undelivered { reason: Reason::UpstreamBroke, may_have_run: true };
pub(super) const INVALID: Refusal =
    Refusal::Undelivered { reason: Reason::UpstreamInvalid, may_have_run: true };
pub(super) const UNREACHABLE: Refusal = Refusal::not_run(Reason::UpstreamUnreachable);

/// The context of consecutive requests that belong together, such as a call and the polls of its task.
#[derive(Default)]
pub(super) struct CallContext {
    /// The client's HTTP request, until the server has answered the first request.
    pub(super) origin: Option<ClientRequestInfo>,
    /// The replica that answered the first request, and so holds the task or request state.
    pub(super) replica: Option<Arc<Replica>>,
    /// Fires when the server acknowledges a subscription.
    pub(super) acknowledged: CancellationToken,
    /// The latest signal about the client's call.
    pub(super) signal: watch::Sender<Option<CallSignal>>,
    /// Whether an earlier request of the call has run.
    pub(super) is_follow_up: bool,
}

/// Why a request has no result.
#[derive(Debug)]
pub(super) enum CallError {
    /// A JSON-RPC error object.
    Rpc(String),
    Undelivered(Refusal),
}

impl CallError {
    pub(super) fn new(code: i64, message: &str) -> Self {
        Self::Rpc(json!({ "code": code, "message": message }).to_string())
    }

    pub(super) fn code(&self) -> Option<i64> {
        match self {
            Self::Rpc(error) => RawObject::parse(error)?.get("code"),
            Self::Undelivered(_) => None,
        }
    }

    /// Marks the error of a follow-up request as "may have run", since the call's first request has run.
    pub(super) fn mark_may_have_run(self) -> Self {
        match self {
            Self::Undelivered(Refusal::Undelivered { reason, .. }) => Refusal::maybe_run(reason).into(),
            Self::Undelivered(Refusal::Gone(_)) | Self::Rpc(_) => self,
        }
    }

    pub(super) fn into_response(self, id: &RawValue) -> Message {
        match self {
            Self::Rpc(error) => Message::response(id, "error", error),
            Self::Undelivered(refusal) => undelivered_error(id, "gave no response", refusal),
        }
    }
}

impl From<Refusal> for CallError {
    fn from(refusal: Refusal) -> Self {
        Self::Undelivered(refusal)
    }
}

/// Returns the result in a response, or its error.
pub(super) fn result_of(response: &[u8]) -> Result<RawObject<'_>, CallError> {
    RawObject::index(response, "result").ok_or_else(|| match mcp::value_at(response, &["error"]) {
        Some(error) if error.starts_with('{') => CallError::Rpc(error.to_owned()),
        Some(_) | None => INVALID.into(),
    })
}

/// The channel that carries the translator's messages to the client.
#[derive(Clone)]
pub(super) struct Output(pub(super) mpsc::Sender<Message>);

impl Output {
    pub(super) async fn send(&self, message: Message) {
        let _ = self.0.send(message).await; // the session may have ended
    }

    /// Forwards a server's notification, unless it concerns only the translator.
    pub(super) async fn forward(&self, message: Message, on_acknowledgement: impl FnOnce()) {
        match message.kind() {
            Kind::Notification(_) if message.method() == Method::Acknowledged => on_acknowledgement(),
            Kind::Notification(NotificationTarget::Cancelled(_))
            | Kind::Request { .. }
            | Kind::Response { .. } => {}
            Kind::Notification(_) => self.send(message).await,
        }
    }
}
