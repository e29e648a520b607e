//! Applies or reports the settings outside a server's entry that may restrict the server.

use super::SERVER_LISTS;
use super::error::SkipReason;
use serde_json::Value;
use std::collections::BTreeSet;

/// Lists of the only servers that are enabled, as JSON pointers.
const ALLOW_LISTS: [&str; 2] = ["/mcp/allowed", "/allowMCPServers"];
const DENY_LISTS: [&str; 4] =
    ["/mcp/excluded", "/excludeMCPServers", "/disabledMcpServers", "/disabledMcpjsonServers"];
/// Keys that are not checked: inputs restrict nothing, and each project is checked separately.
const IGNORED: [&str; 3] = ["/inputs", "/mcp/inputs", "/projects"];
/// Parts of the keys under which clients keep their policies.
const POLICY_WORDS: [&str; 4] = ["tools", "permission", "mcp", "context_servers"];

pub(super) fn check_enabled(scope: &Value, name: &str) -> Result<(), SkipReason> {
    let is_listed =
        |pointer: &str| Some(scope.pointer(pointer)?.as_array()?.iter().any(|listed| listed == name));
    let not_allowed = ALLOW_LISTS.into_iter().find(|list| is_listed(list) == Some(false));
    match not_allowed.or_else(|| DENY_LISTS.into_iter().find(|list| is_listed(list) == Some(true))) {
        Some(list) => Err(SkipReason::DisabledBy(pointer_to_dotted_key(list))),
        None => Ok(()),
    }
}

/// Returns the keys of `scope` that look like a policy, or name one of the imported `servers` (in lower case).
pub(super) fn unconverted_keys(scope: &Value, servers: &BTreeSet<String>) -> Vec<String> {
    let mut keys = Vec::new();
    for (parent, settings) in [("", scope), ("/mcp", &scope["mcp"])] {
        for (key, value) in settings.as_object().into_iter().flatten() {
            let pointer = format!("{parent}/{key}");
            let is_in = |pointers: &[&str]| pointers.contains(&pointer.as_str());
            let is_server = parent == "/mcp" && value.is_object();
            if pointer == "/mcp"
                || is_server
                || is_in(&SERVER_LISTS)
                || is_in(&ALLOW_LISTS)
                || is_in(&IGNORED)
            {
                continue;
            }
            // A deny list was already applied to its own scope, so report it only if it names a server of another
            // scope.
            let key = if is_in(&DENY_LISTS) { "" } else { key.as_str() };
            if may_restrict(key, value, servers) {
                keys.push(pointer_to_dotted_key(&pointer));
            }
        }
    }
    keys
}

fn may_restrict(key: &str, value: &Value, servers: &BTreeSet<String>) -> bool {
    let key = key.to_ascii_lowercase();
    let is_policy = POLICY_WORDS.into_iter().any(|word| key.contains(word)) || mentions_server(&key, servers);
    match value {
        Value::Null => false,
        Value::Bool(_) | Value::Number(_) => is_policy,
        Value::String(text) => is_policy || mentions_server(&text.to_ascii_lowercase(), servers),
        Value::Array(items) => items.iter().any(|item| is_policy || may_restrict("", item, servers)),
        Value::Object(fields) => {
            fields.iter().any(|(name, field)| is_policy || may_restrict(name, field, servers))
        }
    }
}

/// Recognizes a server's name, also in a tool's name such as `mcp__NAME__tool` or `NAME_*`.
fn mentions_server(text: &str, servers: &BTreeSet<String>) -> bool {
    let text = text.strip_prefix("mcp__").unwrap_or(text);
    servers.contains(text)
        || text.match_indices(['_', '/', '*']).any(|(index, _)| servers.contains(&text[..index]))
}

fn pointer_to_dotted_key(pointer: &str) -> String {
    pointer[1..].replace('/', ".")
}
