//! Makes request ids, task ids, request states and progress tokens unique across members.

use ringway_mcp::edit::{Document, replace, string_at};
use serde_json::Value;

/// Replaces the value at `path` with a string of the member's path and the original JSON. Member paths have no spaces.
pub(crate) fn wrap<D: Document>(json: D, path: &[&str], member: &str) -> D {
    replace(json, path, |original| Value::from(format!("{member} {original}")).to_string())
}

/// Reverses [`wrap`]. Returns the member's path and the restored message.
pub(crate) fn unwrap<D: Document>(json: D, path: &[&str]) -> Option<(String, D)> {
    let wrapped = string_at(json.text(), path)?;
    let (member, original) = wrapped.split_once(' ')?;
    // Accept only a single string or number. Other text would let the client inject keys into the message.
    serde_json::from_str::<Value>(original).ok().filter(|value| value.is_string() || value.is_number())?;
    Some((member.to_owned(), replace(json, path, |_| original.to_owned())))
}
