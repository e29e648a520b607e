//! Converts results into the form that clients with sessions accept.

use ringway_mcp::{Method, RawObject};
use serde_json::value::RawValue;

pub(super) fn downgrade_result(method: Method, result: RawObject<'_>) -> String {
    let mut result = result.without(|key| matches!(key, "resultType" | "ttlMs" | "cacheScope"));
    // Before 2026-07-28 structured output is always an object, and the SDKs reject a whole list or result otherwise.
    if method == Method::ListTools
        && let Some(tools) =
            result.raw("tools").and_then(|json| serde_json::from_str::<Vec<&RawValue>>(json).ok())
    {
        let tools: Vec<_> = tools.into_iter().map(|tool| without_unusable_schema(tool.get())).collect();
        result = result.with("tools", format_args!("[{}]", tools.join(",")));
    }
    if method == Method::CallTool {
        result = match result.raw("structuredContent") {
            Some(content) if content.starts_with('{') => result,
            Some(content) => {
                let wrapped = RawObject::of("result", content);
                result.with("structuredContent", wrapped)
            }
            None => result.without(|key| key == "structuredContent"),
        };
    }
    result.to_string()
}

fn without_unusable_schema(json: &str) -> String {
    match RawObject::parse(json) {
        Some(tool) if tool.object("outputSchema").raw("type") != Some(r#""object""#) => {
            tool.without(|key| key == "outputSchema").to_string()
        }
        Some(_) | None => json.to_owned(),
    }
}
