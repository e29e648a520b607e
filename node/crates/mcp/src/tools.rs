//! Parses the tool annotations that make a call safe to repeat, and the parameters of some requests.

use super::object::{Object, parse_at};
use super::result_cache::{ResultCache, ResultKey};
use super::sse;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Deserialize)]
struct AnnotatedTool {
    name: String,
    #[serde(default)]
    annotations: Object<Annotations>,
}

/// MCP's `ToolAnnotations` (2025-03-26 and later).
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Annotations {
    read_only_hint: bool,
    idempotent_hint: bool,
}

/// What a tool's annotations say about its calls. Both known kinds are safe to repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToolEffect {
    ReadOnly,
    Idempotent,
    Unknown,
}

/// The effect of each tool in a list. Equal lists mostly share one.
pub type ToolEffects = Arc<BTreeMap<String, ToolEffect>>;

/// Reads a response to `tools/list`.
pub fn tool_effects(body: &[u8], is_event_stream: bool) -> ToolEffects {
    static LISTS: ResultCache<ResultKey, Option<ToolEffects>, 64> = ResultCache::new();
    let read = |message: &[u8]| LISTS.get_or_derive(ResultKey::of(message), || parse_effects(message));
    let effects = if is_event_stream {
        sse::split_events(body).find_map(|event| read(&event.data))
    } else {
        read(body)
    };
    effects.unwrap_or_default()
}

fn parse_effects(message: &[u8]) -> Option<ToolEffects> {
    let tools = parse_at::<Vec<Object<AnnotatedTool>>>(message, &["result", "tools"])?;
    let effect = |annotations| match annotations {
        Annotations { read_only_hint: true, .. } => ToolEffect::ReadOnly,
        Annotations { idempotent_hint: true, .. } => ToolEffect::Idempotent,
        Annotations { .. } => ToolEffect::Unknown,
    };
    Some(Arc::new(tools.into_iter().map(|Object(tool)| (tool.name, effect(tool.annotations.0))).collect()))
}

/// Returns the tools that a `tools/list` response annotates with `readOnlyHint`.
pub fn read_only_tools(response: &[u8]) -> Vec<String> {
    let tools = parse_at::<Vec<Object<AnnotatedTool>>>(response, &["result", "tools"]).unwrap_or_default();
    tools
        .into_iter()
        .filter_map(|Object(tool)| tool.annotations.0.read_only_hint.then_some(tool.name))
        .collect()
}

/// Returns the level that a `logging/setLevel` request sets.
pub fn requested_log_level(body: &[u8]) -> Option<String> {
    parse_at(body, &["params", "level"])
}

/// Returns the resource URI in a request's parameters.
pub fn resource_uri(body: &[u8]) -> Option<String> {
    parse_at(body, &["params", "uri"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::called_tool;
    use ToolEffect::{Idempotent, ReadOnly, Unknown};

    #[test]
    fn read_only_and_idempotent_tools_are_repeatable() {
        let json = br#"{"jsonrpc":"2.0","id":1,"result":{"tools":[
            {"name":"read","inputSchema":{},"annotations":{"readOnlyHint":true,"title":"x"}},
            {"name":"put","annotations":{"idempotentHint":true,"readOnlyHint":false}},
            {"name":"plain"},{"name":"append","annotations":{}}]}}"#;
        let expected = [("append", Unknown), ("plain", Unknown), ("put", Idempotent), ("read", ReadOnly)]
            .map(|(name, effect)| (name.to_owned(), effect));
        assert_eq!(*tool_effects(json, false), expected.clone().into());
        let line: String = String::from_utf8_lossy(json).replace('\n', "");
        let events = format!("id: 1\ndata: \n\ndata: {line}\n\n");
        assert_eq!(*tool_effects(events.as_bytes(), true), expected.into());
        assert!(tool_effects(b"nonsense", false).is_empty());
    }

    #[test]
    fn extracts_tool_name_level_and_uri() {
        let call = br#"{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"echo","arguments":{"name":"x"}}}"#;
        assert_eq!(called_tool(call).as_deref(), Some("echo"));
        let get_prompt = br#"{"jsonrpc":"2.0","method":"prompts/get","params":{"name":"echo"}}"#;
        assert_eq!(called_tool(get_prompt), None);
        let set_level = br#"{"method":"logging/setLevel","params":{"level":"debug"}}"#;
        assert_eq!(requested_log_level(set_level).as_deref(), Some("debug"));
        let subscribe = br#"{"method":"resources/subscribe","params":{"uri":"a:b"}}"#;
        assert_eq!(resource_uri(subscribe).as_deref(), Some("a:b"));
    }
}
