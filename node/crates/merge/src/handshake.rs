//! Answers `initialize` from the members' responses.

use crate::capabilities::{self, APPS_EXTENSION};
use crate::context::Context;
use crate::member::{Member, Mount, SessionState};
use crate::reply::ErrorResponse;
use bytes::Bytes;
use futures_util::future::{join_all, select_ok};
use proto::wire::Reason;
use ringway_mcp::{self as mcp, Message, Method, edit};
use ringway_runtime::MutexExt;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout_at;

/// Waits for the members, and returns the merged response to `initialize`. `is_resumed` means that the session has been
/// taken over, so its client is already waiting for another response.
pub(crate) async fn respond(context: &Context, mounts: &[Mount], id: &RawValue, is_resumed: bool) -> Message {
    if !is_resumed {
        join_all(mounts.iter().map(|mount| await_member(&mount.member))).await;
        let admitted = || mounts.iter().filter(|mount| !mount.member.is_excluded);
        while admitted().next().is_some() && admitted().all(|mount| mount.member.capabilities().is_none()) {
            if let Some(error) = error_if_all_members_failed(mounts, id) {
                return error;
            }
            let _ = select_ok(admitted().map(|mount| Box::pin(mount.member.wait_until_open()))).await;
        }
    }

    let offered = joined_capabilities(mounts);
    context.announced.get_or_init(|| offered);
    let mut result = json!({
        "protocolVersion": mcp::accepted_revision(context.initialize.get().map_or(&[], |json| &json[..])),
        "capabilities": capabilities::announce(offered),
        "serverInfo": mcp::own_info(),
    });
    let responses = mounts.iter().map(|mount| (mount, mount.member.initialize_response.locked().take()));
    join_handshake_responses(&mut result, responses);
    Message::result(id, &result)
}

/// Returns the capabilities that any member has or may have.
pub(crate) fn joined_capabilities(mounts: &[Mount]) -> u32 {
    mounts.iter().fold(0, |bits, mount| bits | mount.member.capabilities().unwrap_or(capabilities::ANY))
}

/// Adds the members' instructions, and their support for MCP Apps.
pub(crate) fn join_handshake_responses<'a>(
    result: &mut Value,
    responses: impl Iterator<Item = (&'a Mount, Option<Bytes>)>,
) {
    let mut instructions = Vec::new();
    for (Mount { member, prefix }, response) in responses {
        let Some(response) = response else { continue };
        if let Some(apps) =
            mcp::value_at(&response, &["result", "capabilities", "extensions", APPS_EXTENSION])
            && let Ok(apps @ Value::Object(_)) = serde_json::from_str(apps)
        {
            result["capabilities"]["extensions"][APPS_EXTENSION] = apps;
        }
        if let Some(text) = edit::string_at(&response, &["result", "instructions"]) {
            let note = format!(" (the names of its tools and prompts begin with {prefix})");
            let note = if prefix.is_empty() { "" } else { &note };
            instructions.push(format!("# {}{note}\n\n{text}", member.path));
        }
    }

    if !instructions.is_empty() {
        result["instructions"] = instructions.join("\n\n").into();
    }
}

/// Waits for an unknown member until the deadline, and otherwise uses the member's prepared lists. The member's own
/// lists are better, since lists may depend on the client's capabilities.
async fn await_member(member: &Member) {
    let context = &member.context;
    if member.capabilities().is_some() || member.use_prepared_lists(context.client.list_timeout()) {
        return;
    }
    let deadline = context.began + member.patience(Method::Initialize);
    if timeout_at(deadline, member.wait_until_open()).await.is_err() {
        member.use_prepared_lists(Duration::ZERO);
    }
}

/// Returns the error for `initialize` if all members have failed to open.
fn error_if_all_members_failed(mounts: &[Mount], id: &RawValue) -> Option<ErrorResponse> {
    let mut reason = Reason::Overloaded;
    let mut details = Vec::new();
    for Mount { member, .. } in mounts.iter().filter(|mount| !mount.member.is_excluded) {
        let SessionState::Failed(failure) = &*member.state.borrow() else { return None };
        if !matches!(failure.reason, Reason::Overloaded | Reason::Limited(_)) {
            reason = Reason::UpstreamUnreachable;
        } else if reason == Reason::Overloaded {
            reason = failure.reason;
        }
        details.push(format!("{}: {}", member.path, failure.detail));
    }

    let message = format!("No member is available. {}", details.join("; "));
    Some(Message::not_served(id, &message, reason, false))
}
