//! Tells a client that its server has lost state, or has been restarted.
//!
//! A notice is a log message with a mark in its `_meta`. A result repeats the mark, for clients that read no log.

use crate::edit::{self, Document};
use crate::errors::respond_to_all;
use crate::{Calls, Message, Method, value_at};
use bytes::Bytes;
use ringway_http::budget::BUDGET;
use serde_json::{Map, Value, json};

pub use crate::timers::REFUSAL_HOLD;

/// The mark of a loss that follows from the route's settings.
const FLAG: &str = "ringway/stateLost";
/// The mark of any other replacement of a process. Only the server knows whether that has lost something.
const RESTARTED: &str = "ringway/restarted";

/// What a client's new server lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// All that the former server kept for the client.
    Everything,
}

impl Loss {
    /// Builds the tool results with which `calls` are refused. `is_modern` is whether they are of MCP 2026-07-28.
    pub fn refusal(self, calls: &Calls, is_modern: bool) -> Bytes {
        let text = "This call was not run. The server was restarted or replaced, and what it kept from your earlier calls \
                    is lost. Check what is there, then call again.";
        let mut result = json!({ "content": [{ "type": "text", "text": text }], "isError": true });
        result["_meta"] = json!({ FLAG: true });
        if is_modern {
            result["resultType"] = "complete".into();
        }
        respond_to_all(calls, "result", &result)
    }
}

/// Builds the log message. `description` says what the new server lacks.
pub fn notice(description: &str) -> Message {
    warning(&format!(
        "The server of this session was restarted, {description}. Check its state before you continue."
    ))
}

/// Like [`notice`], with any text.
pub fn warning(data: &str) -> Message {
    let params = json!({ "level": "warning", "logger": "ringway", "data": data, "_meta": { FLAG: true } });
    Message::notification(Method::Log, params)
}

/// Builds the log message for a restart without a known loss. Its level is lower, since a warning stands for a loss.
pub fn restart_notice(with_saved_state: bool) -> Message {
    let kept =
        if with_saved_state { "with its saved state and files" } else { "and has no saved state or files" };
    let data = format!(
        "The server of this session was restarted, {kept}. If it had an open transaction or a running job, that has ended."
    );
    let meta = json!({ RESTARTED: { "withSavedState": with_saved_state } });
    let params = json!({ "level": "notice", "logger": "ringway", "data": data, "_meta": meta });
    Message::notification(Method::Log, params)
}

/// Returns whether a log message is a [`notice`].
pub fn is_notice(log: &Message) -> bool {
    log.raw(&["params", "_meta", FLAG]).is_some()
}

/// Returns a response with the flag, or `None` if the response has no place for the flag.
pub fn flagged(response: &Message) -> Option<Message> {
    with_mark(response, FLAG, &true.into())
}

/// Like [`flagged`], with the mark of any `notice`.
pub fn with_mark_of(response: &Message, notice: &Message) -> Option<Message> {
    let meta: Map<String, Value> = notice.get(&["params", "_meta"])?;
    let (key, value) = meta.iter().next()?;
    with_mark(response, key, value)
}

/// Adds the `ringway/stateLost` flag to a result, leaving all other bytes unchanged.
pub fn with_lost_flag(json: &[u8]) -> Option<Vec<u8>> {
    add_to_meta(json, FLAG, &true.into())
}

fn with_mark(response: &Message, key: &str, value: &Value) -> Option<Message> {
    let text = add_to_meta(response, key, value)?;
    Some(response.with_text(BUDGET.count_replay_copy(text.into())))
}

fn add_to_meta(json: &[u8], key: &str, value: &Value) -> Option<Vec<u8>> {
    let (path, field): (&[&str], _) = match value_at(json, &["result", "_meta"]) {
        Some(meta) if value_at(meta.as_bytes(), &[key]).is_some() => {
            return Some(json.to_vec());
        }
        Some(_) => (&["result", "_meta"], format!(r#""{key}":{value}"#)),
        None => (&["result"], format!(r#""_meta":{{"{key}":{value}}}"#)),
    };
    let is_object = value_at(json, path)?.starts_with('{');
    is_object.then(|| edit::add_fields(Bytes::copy_from_slice(json), path, &field).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_lost_flag_merges_into_existing_meta() {
        for (json, expected) in [
            (r#"{"result":{ }}"#, Some(r#"{"result":{"_meta":{MARK} }}"#)),
            (r#"{"result": {"a":1.0}}"#, Some(r#"{"result": {"_meta":{MARK},"a":1.0}}"#)),
            (r#"{"result":{"_meta":{"a":1}}}"#, Some(r#"{"result":{"_meta":{MARK,"a":1}}}"#)),
            (r#"{"result":{"_meta":null}}"#, None),
            (r#"{"result":{"_meta":{"ringway/stateLost":true}}}"#, Some(r#"{"result":{"_meta":{MARK}}}"#)),
            (r#"{"error":{}}"#, None),
        ] {
            let expected =
                expected.map(|text| text.replace("MARK", r#""ringway/stateLost":true"#).into_bytes());
            assert_eq!(with_lost_flag(json.as_bytes()), expected, "{json}");
        }
    }

    #[test]
    fn result_repeats_the_mark_of_each_notice() {
        let restart = restart_notice(true);
        assert!(!is_notice(&restart));

        let response = Message::result(Message::request(1, Method::CallTool, "{}").id(), "{}");
        let response = with_mark_of(&response, &restart).expect("a result");
        let response = with_mark_of(&response, &warning("lost")).expect("a result");
        let marks = json!({ "ringway/restarted": { "withSavedState": true }, "ringway/stateLost": true });
        assert_eq!(response.get(&["result", "_meta"]), Some(marks));
    }
}
