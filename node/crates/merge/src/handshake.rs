//! Answers `initialize` from the members' responses.

use crate::context::Context;
use crate::json;
use crate::member::{Link, Seat};
use bytes::Bytes;
use proto::wire::{MemberSession, Reason};
use ringway_mcp::{self as mcp, Calls, NOT_SERVED};
use ringway_runtime::MutexExt;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long `initialize` waits for all members. Some clients list tools only once, and most give up after 30 s.
const MEMBERS_WAIT: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(100);
const LATEST_REVISION: &str = "2025-11-25";
/// The MCP Apps extension, which needs only tools and resources.
const APPS: &str = "io.modelcontextprotocol/ui";

/// Returns the revision of the merged session. It does not depend on the members, which may change.
pub(crate) fn revision(initialize: &[u8]) -> &'static str {
    let requested = json::string_at(initialize, &["params", "protocolVersion"]);
    requested.and_then(|name| mcp::Revision::from_name(&name)).map_or(LATEST_REVISION, mcp::Revision::name)
}

/// Reads the capabilities in a member's response to `initialize`.
pub(crate) fn capabilities(greeting: &[u8]) -> u32 {
    let announced = mcp::value_at(greeting, &["result", "capabilities"]).unwrap_or_default().as_bytes();
    let paths: [(&[&str], u32); 6] = [
        (&["tools"], MemberSession::TOOLS),
        (&["prompts"], MemberSession::PROMPTS),
        (&["resources"], MemberSession::RESOURCES),
        (&["resources", "subscribe"], MemberSession::SUBSCRIPTIONS),
        (&["completions"], MemberSession::COMPLETIONS),
        (&["logging"], MemberSession::LOGGING),
    ];
    let is_set =
        |path: &[&str]| mcp::value_at(announced, path).is_some_and(|json| !matches!(json, "null" | "false"));
    paths.into_iter().filter(|(path, _)| is_set(path)).map(|(_, bit)| bit).sum()
}

/// Waits for the members, and returns the response. A resumed session's client is already waiting with a request.
pub(crate) async fn respond(context: &Context, seats: &[Seat], id: &RawValue, is_resumed: bool) -> Bytes {
    if !is_resumed {
        let all = async {
            for seat in seats {
                let _ = seat.member.opened().await;
            }
        };
        let _ = timeout(MEMBERS_WAIT, all).await;
        while seats.iter().all(|seat| seat.member.session().is_none()) {
            if let Some(failures) = seats.iter().map(failure).collect::<Option<Vec<_>>>() {
                let is_full = failures.iter().all(|(reason, _)| *reason == Reason::Overloaded);
                let reason = if is_full { Reason::Overloaded } else { Reason::UpstreamUnreachable };
                let details: Vec<_> = failures.into_iter().map(|(_, detail)| detail).collect();
                let message = format!("No member is available. {}", details.join("; "));
                let data = json!({ "reason": reason.word(), "mayHaveRun": false });
                return mcp::error_body(&Calls::One(id.to_owned()), NOT_SERVED, &message, Some(&data));
            }
            sleep(POLL_EVERY).await;
        }
    }
    context.is_initialized.store(true, Ordering::SeqCst);
    let mut result = json!({
        "protocolVersion": revision(context.initialize.get().map_or(&[], |json| &json[..])),
        "capabilities": joined_capabilities(seats),
        "serverInfo": { "name": "ringway", "version": env!("CARGO_PKG_VERSION") },
    });
    let mut instructions = Vec::new();
    for Seat { member, prefix } in seats {
        let Some(greeting) = member.greeting.locked().take() else { continue };
        if let Some(apps) = mcp::value_at(&greeting, &["result", "capabilities", "extensions", APPS]) {
            result["capabilities"]["extensions"][APPS] = serde_json::from_str(apps).unwrap_or_default();
        }
        if let Some(text) = json::string_at(&greeting, &["result", "instructions"]) {
            let note = format!(" (the names of its tools and prompts begin with {prefix})");
            instructions.push(format!(
                "# {}{}\n\n{text}",
                member.path,
                if prefix.is_empty() { "" } else { &note }
            ));
        }
    }
    if !instructions.is_empty() {
        result["instructions"] = instructions.join("\n\n").into();
    }
    mcp::result_body(id, &result)
}

fn failure(Seat { member, .. }: &Seat) -> Option<(Reason, String)> {
    match &*member.link.borrow() {
        Link::Failed(failure) => Some((failure.reason, format!("{}: {}", member.path, failure.detail))),
        Link::Opening | Link::Open(_) => None,
    }
}

/// Returns the union of the members' capabilities. A member that is not open yet may have any.
fn joined_capabilities(seats: &[Seat]) -> Value {
    let offers =
        |bit| seats.iter().any(|seat| seat.member.session().is_none_or(|session| session.offers(bit)));
    let mut joined = json!({ "logging": {} }); // for the merger's own warnings
    for (name, bit, value) in [
        ("tools", MemberSession::TOOLS, json!({ "listChanged": true })),
        ("prompts", MemberSession::PROMPTS, json!({ "listChanged": true })),
        (
            "resources",
            MemberSession::RESOURCES,
            json!({ "listChanged": true, "subscribe": offers(MemberSession::SUBSCRIPTIONS) }),
        ),
        ("completions", MemberSession::COMPLETIONS, json!({})),
    ] {
        if offers(bit) {
            joined[name] = value;
        }
    }
    joined
}
