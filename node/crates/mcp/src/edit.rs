//! Reads and edits single values of [valid JSON](Json::valid). All other bytes pass unchanged.

use crate::object::{parse_at, range_of};
use crate::{Json, possible_values_at, to_text, value_at};
use bytes::Bytes;
use ringway_http::budget::BUDGET;
use serde_json::Value;
use serde_json::value::RawValue;

pub const SUBSCRIPTION_ID: &str = "io.modelcontextprotocol/subscriptionId";
pub const ID: &[&str] = &["id"];
pub const URI: &[&str] = &["params", "uri"];
pub const CANCELLED_ID: &[&str] = &["params", "requestId"];
pub const REQUEST_TOKEN: &[&str] = &["params", "_meta", "progressToken"];
pub const PROGRESS_TOKEN: &[&str] = &["params", "progressToken"];

/// JSON that can be edited: a [`Message`](crate::Message), or a part of one.
pub trait Document {
    fn text(&self) -> &[u8];
    fn with_text(&self, text: Bytes) -> Self;
}

impl Document for Bytes {
    fn text(&self) -> &[u8] {
        self
    }

    fn with_text(&self, text: Bytes) -> Self {
        text
    }
}

pub fn string_at(json: &[u8], path: &[&str]) -> Option<String> {
    parse_at(Json::valid(json), path)
}

/// Returns the elements of the array at `path`, if there is one.
pub fn elements<'a>(json: &'a [u8], path: &[&str]) -> Vec<&'a str> {
    let array: Option<Vec<&RawValue>> = parse_at(Json::valid(json), path);
    array.into_iter().flatten().map(RawValue::get).collect()
}

/// Returns the message as text if it contains `needle`. Much faster than parsing.
pub fn as_text_if_contains<'a>(json: &'a [u8], needle: &str) -> Option<&'a str> {
    memchr::memmem::find(json, needle.as_bytes())?;
    to_text(json).ok()
}

/// Replaces parts of `text`, which must borrow from it and not overlap.
pub fn splice(text: &str, mut edits: Vec<(&str, String)>) -> String {
    edits.sort_by_key(|(old, _)| old.as_ptr());
    let mut edited = String::with_capacity(text.len());
    let mut copied = 0;
    for (old, new) in edits {
        let start = range_of(old, text.as_bytes()).start;
        edited.extend([&text[copied..start], &new]);
        copied = start + old.len();
    }
    edited + &text[copied..]
}

/// Replaces the value at `path`, if there is one.
pub fn replace<D: Document>(json: D, path: &[&str], new: impl FnOnce(&str) -> String) -> D {
    let text = json.text();
    let Some(old) = value_at(Json::valid(text), path) else { return json };
    let range = range_of(old, text);
    let edited = [&text[..range.start], new(old).as_bytes(), &text[range.end..]].concat();
    json.with_text(BUDGET.count_copy(edited.into()))
}

/// Like [`replace`], and also replaces the repetitions of that value under a duplicate key.
pub fn replace_repeated<D: Document>(json: D, path: &[&str], new: &str) -> D {
    let text = json.text();
    let mut values = possible_values_at(Json::valid(text), path);
    if values.len() > 1 {
        let old = value_at(Json::valid(text), path);
        values.retain(|value| Some(*value) == old);
    }
    let mut edited = Vec::with_capacity(text.len());
    let mut copied = 0;
    for range in values.into_iter().map(|value| range_of(value, text)) {
        edited.extend_from_slice(&text[copied..range.start]);
        edited.extend_from_slice(new.as_bytes());
        copied = range.end;
    }
    edited.extend_from_slice(&text[copied..]);
    json.with_text(BUDGET.count_copy(edited.into()))
}

/// Replaces the value at `path`, if that is a string.
pub fn replace_string<D: Document>(json: D, path: &[&str], new: impl FnOnce(&str) -> String) -> D {
    let Some(old) = string_at(json.text(), path) else { return json };
    replace(json, path, |_| Value::from(new(&old)).to_string())
}

/// Puts `text` before the value at `path`, if that is a string.
pub fn prepend<D: Document>(json: D, path: &[&str], text: &str) -> D {
    replace_string(json, path, |old| format!("{text}{old}"))
}

/// Adds `fields`, such as `"a":1`, to the value at `path`, if that is an object.
pub fn add_fields<D: Document>(json: D, path: &[&str], fields: &str) -> D {
    replace(json, path, |value| match value.strip_prefix('{') {
        Some(rest) if rest.trim_start() == "}" => format!("{{{fields}{rest}"),
        Some(rest) => format!("{{{fields},{rest}"),
        None => value.to_owned(),
    })
}
