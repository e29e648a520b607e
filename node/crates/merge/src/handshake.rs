//! Answers `initialize` from the members' responses.

use crate::capabilities;
use crate::context::Context;
use crate::member::{Member, Mount, SessionState};
use crate::reply::ErrorResponse;
use crate::stalls::MEMBERS_WAIT;
use bytes::Bytes;
use proto::wire::Reason;
use ringway_mcp::{self as mcp, Message, Method, edit};
use ringway_runtime::MutexExt;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{sleep, timeout_at};

const POLL_EVERY: Duration = Duration::from_millis(100);
/// How long `initialize` waits for a member whose start is known to be too slow, before it uses the member's prepared
/// lists.
const PREPARED_WAIT: Duration = Duration::from_secs(1);
/// How long `initialize` waits for a stdio member. A silent process is more likely starting than stuck, so it gets most
/// of the 10 s that some clients allow.
const STDIO_WAIT: Duration = Duration::from_secs(8);
/// If `initialize` has timed out on a stdio member, list requests still wait for that member until this long after the
/// session's start.
const STDIO_LIST_WAIT: Duration = Duration::from_secs(10);
/// Claude Code begins its turn after 2 s, even without a server's tools. It adds late tools on `list_changed`.
const CLAUDE_CODE_WAIT: Duration = Duration::from_millis(1_500);
/// The MCP Apps extension, which needs only tools and resources.
const APPS: &str = "io.modelcontextprotocol/ui";

/// Waits for the members, and returns the merged response to `initialize`. `is_resumed` means that the session has been
/// taken over, so its client is already waiting for another response.
pub(crate) async fn respond(context: &Context, mounts: &[Mount], id: &RawValue, is_resumed: bool) -> Message {
    if !is_resumed {
        // Compute all timeouts first, since waiting for a member marks that member as stalled.
        let waits: Vec<_> = mounts.iter().map(|mount| longest_wait(context, &mount.member.path)).collect();
        for (mount, wait) in mounts.iter().zip(waits) {
            if mount.member.capabilities().is_none() {
                await_member(&mount.member, wait).await;
            }
        }

        let admitted = || mounts.iter().filter(|mount| !mount.member.is_excluded);
        while admitted().next().is_some() && admitted().all(|mount| mount.member.capabilities().is_none()) {
            if let Some(error) = error_if_all_members_failed(mounts, id) {
                return error;
            }
            sleep(POLL_EVERY).await;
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
        if let Some(apps) = mcp::value_at(&response, &["result", "capabilities", "extensions", APPS])
            && let Ok(apps @ Value::Object(_)) = serde_json::from_str(apps)
        {
            result["capabilities"]["extensions"][APPS] = apps;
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

/// Waits for a member until `wait` after the session's start, and otherwise uses the member's prepared lists.
async fn await_member(member: &Member, wait: Duration) {
    let began = member.context.began;
    let opening = |wait| timeout_at(began + wait, member.wait_until_open());
    if opening(wait.min(PREPARED_WAIT)).await.is_ok() || member.use_prepared_lists(STDIO_WAIT) {
        return;
    }

    // Prefer the member's own lists to the prepared ones, since lists may depend on the client's capabilities.
    if opening(wait).await.is_ok() || member.use_prepared_lists(Duration::ZERO) {
        return;
    }
    if wait == STDIO_WAIT {
        member.startup.send_modify(|startup| startup.list_deadline = Some(began + STDIO_LIST_WAIT));
    }
}

fn longest_wait(context: &Context, member: &str) -> Duration {
    let client_name =
        context.initialize.get().and_then(|json| edit::string_at(json, &["params", "clientInfo", "name"]));
    let usual = if client_name.as_deref() == Some("claude-code") {
        CLAUDE_CODE_WAIT
    } else if context.client.is_stdio(member) {
        STDIO_WAIT
    } else {
        MEMBERS_WAIT
    };
    context.client.gateway.stalls().wait(member, Method::Initialize, usual)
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
