//! Fuzz target that compares the streaming response parsers with `serde_json`, for any chunk boundaries.

use super::cuts::split_into_chunks;
use super::reference::{self, FullParse, parse_fully};
use ringway_mcp::{self as mcp, BodyFormat, ListFilter, ResponseOutcome, Summarizer};
use serde_json::Value;

pub(super) const TOKENS: &[&str] = &[
    "{\"id\":1,\"result\":",
    "\"error\":{\"code\":1},",
    "\"method\":\"m\",",
    "\"isError\":true,",
    "\"content\":[],",
    "\"task\":{},",
    "\"tools\":[",
    "{\"name\":\"a\"},",
    "{\"name\":\"b\"},",
    "\"cacheScope\":\"public\",",
    "data: ",
    "\n\n",
    "\r\n",
    "\u{feff}",
    "[",
    "]",
    "{",
    "}",
    "\\",
    "\\u0062",
    "\"",
    "null",
    "NaN",
];

pub fn responses(input: &[u8]) {
    let (text, chunks) = split_into_chunks(input);
    assert_eq!(summaries(BodyFormat::Json, &chunks), summaries(BodyFormat::Json, &[text]));
    let streamed = summaries(BodyFormat::Events, &chunks);
    assert_eq!(streamed, summaries(BodyFormat::Events, &[text]));
    check_long_values(text, &chunks);
    let event = [b"data: ", text, b"\n\n"].concat();
    for (format, body) in [(BodyFormat::Json, text), (BodyFormat::Events, text), (BodyFormat::Events, &event)]
    {
        if let Some(sole) = mcp::summarize_sole_message(format, body) {
            assert_eq!([format!("{sole:?}")], *summaries(format, &[body]));
        }
    }
    let events = reference::events(text);
    if events.iter().all(|event| matches!(parse_fully(&event.data), FullParse::Json(Value::Object(_)))) {
        let each = events.iter().flat_map(|event| summaries(BodyFormat::Json, &[&event.data]));
        assert_eq!(streamed, each.collect::<Vec<_>>());
    }

    if let Some(error) = mcp::error_for_malformed(text) {
        assert_eq!(mcp::error_code(&error), Some(mcp::NOT_SERVED));
    }

    mcp::tool_effects(text, true);
    let filter = ListFilter { is_visible: |name: &str| name != "b", is_private: false, may_be_call: false };
    let filtered = |json: &[u8]| Some(filter.apply(json).ok()?.unwrap_or_else(|| json.to_vec()));
    let passed = filtered(text);
    let FullParse::Json(mut message @ Value::Object(_)) = parse_fully(text) else { return };
    let read = |json: Vec<u8>| serde_json::from_slice::<Value>(&json).expect("filtered JSON stays JSON");
    let is_visible = |tool: &Value| tool["name"].as_str().is_some_and(filter.is_visible);
    if let Some(passed) = passed.map(read) {
        assert!(passed["result"]["tools"].as_array().is_none_or(|tools| tools.iter().all(is_visible)));
    }

    // Re-serializing removes duplicate keys, so that the text is unambiguous.
    let canonical = message.to_string();
    check_outcome(&canonical, &message);
    message = read(canonical.clone().into());
    if canonical.len() < 4_096
        && let Some(Value::Array(tools)) = message.pointer_mut("/result/tools")
    {
        tools.retain(is_visible);
        assert_eq!(filtered(canonical.as_bytes()).map(read), Some(message));
    }
}

/// Compares the scanner's two methods: it skips through long chunks with vector instructions, and walks short ones.
fn check_long_values(text: &[u8], cuts: &[&[u8]]) {
    let value = text.repeat(1 + 600 / (1 + text.len()));
    let json = [br#"{"id":1,"result":{"content":[["#, &value[..], br#"]],"isError":true}}"#].concat();
    let walked = summaries(BodyFormat::Json, &json.chunks(100).collect::<Vec<_>>());
    let (first, rest) = json.split_at(cuts.iter().step_by(2).map(|cut| cut.len()).sum());
    assert_eq!(summaries(BodyFormat::Json, &[first, rest]), walked);
}

fn summaries(format: BodyFormat, chunks: &[&[u8]]) -> Vec<String> {
    let mut summarizer = Summarizer::new(format);
    let mut found = Vec::new();
    for chunk in chunks {
        summarizer.feed(chunk, |summary| found.push(format!("{summary:?}")));
    }
    found
}

fn check_outcome(json: &str, message: &Value) {
    let is_set = |value: &Value| !matches!(value, Value::Null | Value::Bool(false));
    let mut outcomes = Vec::new();
    mcp::summarize(json.as_bytes(), |summary| outcomes.push(summary.outcome()));
    let [outcome] = outcomes[..] else { panic!("one message has {outcomes:?}") };
    let is_response = !is_set(&message["method"]);
    let has_error = is_response && is_set(&message["error"]);
    let has_result = is_response && !has_error && message["result"].is_object();
    assert_eq!(outcome.is_some(), has_error || has_result);
    assert_eq!(matches!(outcome, Some(ResponseOutcome::Error(_))), has_error);
    let is_tool_error = has_result && is_set(&message["result"]["isError"]);
    assert_eq!(outcome == Some(ResponseOutcome::ToolError), is_tool_error);
}
