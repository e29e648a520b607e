//! Tool definitions and results.

use crate::transport::Header;
use ringway_mcp::loss::{RESTARTED, STATE_LOST};
use ringway_mcp::modern::encode_value;
use serde_json::Value;

/// An entry of `tools/list`.
#[derive(Clone, Debug)]
pub struct Tool(pub Value);

impl Tool {
    pub fn name(&self) -> &str {
        self.0["name"].as_str().unwrap_or_default()
    }

    pub fn schema(&self) -> &Value {
        &self.0["inputSchema"]
    }
}

/// Returns a tool result as text. Binary content appears as its type, such as `[image]`.
pub fn result_text(result: &Value) -> String {
    let mut parts = Vec::new();
    for part in result["content"].as_array().into_iter().flatten() {
        let text = part["text"].as_str().or(part["resource"]["text"].as_str()).or(part["uri"].as_str());
        parts.push(text.map_or_else(|| format!("[{}]", part["type"].as_str().unwrap_or("?")), str::to_owned));
    }
    match result.get("structuredContent") {
        Some(structured) if parts.is_empty() => structured.to_string(),
        _ => parts.join("\n"),
    }
}

/// Returns whether a tool result is Ringway's report that the server was replaced, in place of the call.
///
/// The mark alone is not enough, because the result of a call that has run can have it too, as at a node of 0.8.0.
pub fn is_refusal(result: &Value) -> bool {
    let has_mark = [STATE_LOST, RESTARTED].iter().any(|mark| !result["_meta"][mark].is_null());
    has_mark && result["isError"] == true && result_text(result).starts_with("This call was not run.")
}

/// Adds a header for each argument that the schema marks with `x-mcp-header` (SEP-2243).
pub(crate) fn mirror_arguments(schema: &Value, arguments: &Value, headers: &mut Vec<Header>) {
    for (key, property) in schema["properties"].as_object().into_iter().flatten() {
        let value = &arguments[key];
        if value.is_object() {
            mirror_arguments(property, value, headers);
        } else if let Some(name) = property["x-mcp-header"].as_str().filter(|_| !value.is_null()) {
            headers.push((format!("mcp-param-{name}").into(), header_text(value)));
        }
    }
}

pub(crate) fn header_text(value: &Value) -> String {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    String::from_utf8_lossy(encode_value(&text).as_bytes()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn mark_on_a_call_that_has_run_is_no_refusal() {
        for (is_error, text, mark, expected) in [
            (true, "This call was not run. The server was replaced.", "ringway/stateLost", true),
            (true, "This call was not run. The server was replaced.", "ringway/restarted", true),
            (true, "This call was not run. Try later.", "vendor/mark", false),
            (false, "1", "ringway/stateLost", false),
            (true, "no such cart", "ringway/stateLost", false),
        ] {
            let result =
                json!({ "isError": is_error, "content": [{ "text": text }], "_meta": { mark: true } });
            assert_eq!(is_refusal(&result), expected, "{result}");
        }
    }
}
