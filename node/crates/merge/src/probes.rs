//! The two synthetic clients with which a [prefetch](crate::prefetch) fetches a member's lists.
//!
//! The probes differ in name and capabilities, so their lists show whether the member's lists depend on the client.

use crate::list_cache::CachedMemberLists;
use crate::list_items::ListItems;
use ringway_mcp::{Message, Method, value_at};
use serde_json::{Value, json};
use std::collections::HashSet;

#[derive(Clone, Copy)]
pub(crate) enum Probe {
    /// A client without capabilities.
    Minimal,
    /// A client with all standard capabilities, and MCP Apps.
    Full,
}

impl Probe {
    pub(crate) const ALL: [Self; 2] = [Self::Minimal, Self::Full];

    pub(crate) fn initialize(self) -> Message {
        let client = match self {
            Self::Minimal => json!({ "name": "ringway-lists", "version": "1" }),
            Self::Full => json!({ "name": "ringway-lists-full", "version": "2" }),
        };
        let params = json!({ "protocolVersion": "2025-11-25", "capabilities": self.capabilities(), "clientInfo": client });
        Message::request(0, Method::Initialize, params)
    }

    fn capabilities(self) -> Value {
        match self {
            Self::Minimal => json!({}),
            Self::Full => json!({
                "roots": { "listChanged": true },
                "sampling": { "context": {}, "tools": {} },
                "elicitation": { "form": {}, "url": {} },
                "tasks": {
                    "list": {},
                    "cancel": {},
                    "requests": { "sampling": { "createMessage": {} }, "elicitation": { "create": {} } },
                },
                "experimental": {},
                "extensions": { "io.modelcontextprotocol/ui": { "mimeTypes": ["text/html;profile=mcp-app"] } },
            }),
        }
    }
}

/// Returns whether the probes' results show that the client that sent `initialize` would get the same lists as the
/// `minimal` probe.
pub(crate) fn would_get_minimal_lists(
    initialize: &[u8],
    minimal: &CachedMemberLists,
    full: &CachedMemberLists,
) -> bool {
    let capabilities = value_at(initialize, &["params", "capabilities"]).unwrap_or("{}");
    let Ok(capabilities) = serde_json::from_str(capabilities) else { return false };
    let responses_agree =
        |path| value_at(&minimal.initialize_response, path) == value_at(&full.initialize_response, path);

    if includes(&Probe::Minimal.capabilities(), &capabilities) {
        // Capabilities may add items. Any other difference may be due to the client's name.
        let mut lists = minimal.lists.iter().zip(&full.lists);
        return responses_agree(&["result", "instructions"])
            && lists.all(|(few, all)| is_subset(few.as_ref(), all.as_ref()));
    }
    includes(&Probe::Full.capabilities(), &capabilities)
        && responses_agree(&["result"])
        && minimal.lists == full.lists
}

/// Returns whether `probed` has all of the `announced` capabilities.
fn includes(probed: &Value, announced: &Value) -> bool {
    match announced {
        Value::Null | Value::Bool(false) => true,
        Value::Object(fields) => {
            probed.is_object() && fields.iter().all(|(key, value)| includes(&probed[key], value))
        }
        Value::Bool(true) | Value::Number(_) | Value::String(_) | Value::Array(_) => probed == announced,
    }
}

fn is_subset(few: Option<&ListItems>, all: Option<&ListItems>) -> bool {
    let (Some(few), Some(all)) = (few, all) else { return few.is_none() };
    let all: HashSet<_> = all.iter().map(|item| item.json.as_deref()).collect();
    few.iter().all(|item| all.contains(&item.json.as_deref()))
}
