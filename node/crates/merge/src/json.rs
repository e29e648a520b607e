//! Reads and edits single values of a JSON-RPC message. All other bytes pass unchanged.
//!
//! All input is [valid](Json::valid): a client's message was validated on arrival, and a member's by
//! [`Messages`](crate::reply::Messages).

use bytes::Bytes;
use ringway_http::budget::BUDGET;
use ringway_mcp::{Json, to_text, value_at};
use serde_json::value::RawValue;
use serde_json::{Value, json};

pub(crate) const ID: &[&str] = &["id"];
pub(crate) const URI: &[&str] = &["params", "uri"];
pub(crate) const CANCELLED_ID: &[&str] = &["params", "requestId"];
pub(crate) const REQUEST_TOKEN: &[&str] = &["params", "_meta", "progressToken"];
pub(crate) const PROGRESS_TOKEN: &[&str] = &["params", "progressToken"];

pub(crate) fn string_at(json: &[u8], path: &[&str]) -> Option<String> {
    serde_json::from_str(value_at(Json::valid(json), path)?).ok()
}

/// Returns the elements of the array at `path`, if there is one.
pub(crate) fn elements<'a>(json: &'a [u8], path: &[&str]) -> Vec<&'a str> {
    let array = value_at(Json::valid(json), path)
        .and_then(|array| serde_json::from_str::<Vec<&RawValue>>(array).ok());
    array.into_iter().flatten().map(RawValue::get).collect()
}

/// Returns the message as text if it contains `needle`. Much faster than parsing.
pub(crate) fn as_text_if_contains<'a>(json: &'a [u8], needle: &str) -> Option<&'a str> {
    memchr::memmem::find(json, needle.as_bytes())?;
    to_text(json).ok()
}

/// Replaces parts of `text`, which must borrow from it and not overlap.
pub(crate) fn splice(text: &str, mut edits: Vec<(&str, String)>) -> String {
    edits.sort_by_key(|(old, _)| old.as_ptr());
    let mut edited = String::with_capacity(text.len());
    let mut copied = 0;
    for (old, new) in edits {
        let start = offset_of(old, text.as_bytes());
        edited.extend([&text[copied..start], &new]);
        copied = start + old.len();
    }
    edited + &text[copied..]
}

/// Returns the offset of `part` in the text that it borrows from.
fn offset_of(part: &str, text: &[u8]) -> usize {
    part.as_ptr().addr() - text.as_ptr().addr()
}

/// Replaces the value at `path`, if there is one.
pub(crate) fn replace(json: Bytes, path: &[&str], new: impl FnOnce(&str) -> String) -> Bytes {
    let Some(old) = value_at(Json::valid(&json), path) else { return json };
    let start = offset_of(old, &json);
    BUDGET.count_copy([&json[..start], new(old).as_bytes(), &json[start + old.len()..]].concat().into())
}

/// Puts `text` before the value at `path`, if that is a string.
pub(crate) fn prepend(json: Bytes, path: &[&str], text: &str) -> Bytes {
    let Some(old) = string_at(&json, path) else { return json };
    replace(json, path, |_| Value::from(format!("{text}{old}")).to_string())
}

/// Makes the value at `path` unique across members, by replacing it with a string of the member's path and the original
/// JSON. Member paths have no spaces.
///
/// Used for request ids, task ids, request states and progress tokens.
pub(crate) fn wrap(json: Bytes, path: &[&str], member: &str) -> Bytes {
    replace(json, path, |original| Value::from(format!("{member} {original}")).to_string())
}

/// Reverses [`wrap`]. Returns the member's path and the restored message.
pub(crate) fn unwrap(json: Bytes, path: &[&str]) -> Option<(String, Bytes)> {
    let wrapped = string_at(&json, path)?;
    let (member, original) = wrapped.split_once(' ')?;
    // Accept only a single string or number. Other text would let the client inject keys into the message.
    serde_json::from_str::<Value>(original).ok().filter(|value| value.is_string() || value.is_number())?;
    Some((member.to_owned(), replace(json, path, |_| original.to_owned())))
}

pub(crate) fn notification(method: &str, params: &Value) -> Bytes {
    json!({ "jsonrpc": "2.0", "method": method, "params": params }).to_string().into()
}
