//! Refuses the tool calls of a session whose HTTP server was replaced, until its client has been told.
//!
//! The session's record keeps the loss, and whether the client has used the server, so both outlast the session's owner.
//! The [host](ringway_host) does the same for stdio servers, which can be replaced without the owner's knowledge.
//!
//! A call can be overtaken by the refusal of a later one, while it waits for a takeover or a new server. The owner
//! refuses such a call for every kind of server.

use super::deps::SessionDeps;
use super::record_updates::RecordUpdater;
use super::recovery_state::SessionLoss;
use super::responses::is_call;
use super::table::live::LiveSession;
use crate::routed_request::RoutedRequest;
use bytes::Bytes;
use hyper::StatusCode;
use proto::wire::RequestKind;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::loss::Loss;
use ringway_mcp::{self as mcp, Kind, Message, Method};
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// Returns the loss of which the client could not know when it sent `request`.
#[inline]
pub(super) fn unknown_loss(live: &LiveSession, request: &RoutedRequest) -> Option<Arc<SessionLoss>> {
    let loss = live.recovery.get()?.loss.locked();
    let is_unknown =
        |loss: &&Arc<SessionLoss>| loss.told_at.get().is_none_or(|told_at| request.received_at < *told_at);
    loss.as_ref().filter(is_unknown).cloned()
}

/// Returns the refusal of a request with a tool call.
pub(super) async fn refuse(
    deps: &SessionDeps,
    request: &RoutedRequest,
    live: &LiveSession,
    pending: &SessionLoss,
) -> Option<Response> {
    let refusal = refusal(request, pending.loss)?;
    if let Err(withdrawn) = deps.waiting.unless_withdrawn(request, live.nonce, pending.hold.join()).await {
        return Some(withdrawn);
    }

    if pending.told_at.set(Instant::now()).is_ok() {
        deps.table.change(live.nonce, |record| {
            if record.renewals == live.renewals {
                record.set_unreported_loss(None);
            }
        });
    }
    Some(mcp::json_with_status(StatusCode::OK, refusal))
}

/// Returns `None` unless the request has a tool call. A batch is refused as a whole.
fn refusal(request: &RoutedRequest, loss: Loss) -> Option<Bytes> {
    let RequestBody::Buffered(body) = &request.body else { return None };
    let messages = mcp::split_batch(body).ok()?.into_iter().filter_map(|json| Message::parse(json).ok());
    let calls = Vec::from_iter(messages.filter(|message| matches!(message.kind(), Kind::Request { .. })));
    if calls.iter().all(|call| call.method() != Method::CallTool) {
        return None;
    }

    let responses = Vec::from_iter(calls.iter().map(|call| loss.refuse(call, false).into_bytes()));
    let responses = responses.join(&b","[..]);
    let is_batch = body.trim_ascii_start().starts_with(b"[");
    Some(if is_batch { [b"[", &responses[..], b"]"].concat() } else { responses }.into())
}

/// Returns whether a request that the server has accepted is the first that may have left something there.
#[inline]
pub(super) fn is_first_use(updater: &RecordUpdater, request: &RoutedRequest, live: &LiveSession) -> bool {
    live.is_unused.load(Relaxed)
        && request.kind == RequestKind::NotRepeatable
        && !updater.only_reads(request, live.nonce)
        && is_call(request)
}

/// Records the [first use](is_first_use). The standbys must know of it before the client gets its result.
pub(super) async fn record_use(deps: &SessionDeps, live: &LiveSession) {
    if deps.table.mark_used(live) && deps.has_authority() {
        deps.replicator.replicate(live.nonce).await;
    }
}
