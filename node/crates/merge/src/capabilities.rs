//! Converts between the capabilities in a response to `initialize` and the bits of [`MemberSession::capabilities`].

use proto::wire::MemberSession;
use ringway_mcp::value_at;
use serde_json::{Value, json};

pub(crate) const ANY: u32 = u32::MAX;
// Stored in records, beside the bits that `MemberSession` defines.
pub(crate) const TASKS: u32 = 1 << 6;
pub(crate) const TASK_LIST: u32 = 1 << 7;
const TASK_CANCEL: u32 = 1 << 8;
pub(crate) const APPS: u32 = 1 << 9;
/// Not a capability: the client has called one of the member's tools, so one of its apps may be open.
pub(crate) const CALLED: u32 = 1 << 10;
/// Not a capability: the member has lost state, and the client has not been told.
pub(crate) const UNREPORTED_LOSS: u32 = 1 << 11;

/// The MCP Apps extension, which needs only tools and resources.
pub(crate) const APPS_EXTENSION: &str = "io.modelcontextprotocol/ui";

const PATHS: [(&[&str], u32); 9] = [
    (&["tools"], MemberSession::TOOLS),
    (&["prompts"], MemberSession::PROMPTS),
    (&["resources"], MemberSession::RESOURCES),
    (&["resources", "subscribe"], MemberSession::SUBSCRIPTIONS),
    (&["completions"], MemberSession::COMPLETIONS),
    (&["logging"], MemberSession::LOGGING),
    (&["tasks", "requests", "tools", "call"], TASKS),
    (&["tasks", "list"], TASK_LIST),
    (&["tasks", "cancel"], TASK_CANCEL),
];

pub(crate) fn read(response: &[u8]) -> u32 {
    let announced = value_at(response, &["result", "capabilities"]).unwrap_or_default().as_bytes();
    let is_set =
        |path: &[&str]| value_at(announced, path).is_some_and(|json| !matches!(json, "null" | "false"));
    let apps = (&["extensions", APPS_EXTENSION][..], APPS);
    PATHS.into_iter().chain([apps]).filter(|(path, _)| is_set(path)).map(|(_, bit)| bit).sum()
}

/// Returns the capabilities of a merged session whose members have `bits`.
pub(crate) fn announce(bits: u32) -> Value {
    let mut joined = json!({ "logging": {} }); // for the merger's own warnings
    for (path, bit) in PATHS.into_iter().filter(|(_, bit)| bits & bit != 0) {
        let mut capability = &mut joined;
        for key in path {
            capability = &mut capability[*key];
        }
        *capability = match bit {
            MemberSession::TOOLS | MemberSession::PROMPTS => json!({ "listChanged": true }),
            MemberSession::RESOURCES => json!({ "listChanged": true, "subscribe": false }),
            MemberSession::SUBSCRIPTIONS => json!(true),
            _ => json!({}),
        };
    }
    joined
}
