//! Tells a client that its server has lost state.

use crate::edit::{self, Document};
use crate::{Message, Method, value_at};
use bytes::Bytes;
use ringway_http::budget::BUDGET;
use serde_json::json;

const FLAG: &str = "ringway/stateLost";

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

/// Returns whether a log message is a [`notice`].
pub fn is_notice(log: &Message) -> bool {
    log.raw(&["params", "_meta", FLAG]).is_some()
}

/// Returns a response with the flag, or `None` if the response has no place for the flag.
pub fn flagged(response: &Message) -> Option<Message> {
    Some(response.with_text(BUDGET.count_replay_copy(with_lost_flag(response)?.into())))
}

/// Adds the `ringway/stateLost` flag to a result, leaving all other bytes unchanged.
pub fn with_lost_flag(json: &[u8]) -> Option<Vec<u8>> {
    let (path, field): (&[&str], _) = match value_at(json, &["result", "_meta"]) {
        Some(meta) if value_at(meta.as_bytes(), &[FLAG]).is_some() => {
            return Some(json.to_vec());
        }
        Some(_) => (&["result", "_meta"], r#""ringway/stateLost":true"#),
        None => (&["result"], r#""_meta":{"ringway/stateLost":true}"#),
    };
    let is_object = value_at(json, path)?.starts_with('{');
    is_object.then(|| edit::add_fields(Bytes::copy_from_slice(json), path, field).into())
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
}
