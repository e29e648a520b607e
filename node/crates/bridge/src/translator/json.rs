//! Builds JSON-RPC messages from raw JSON.

use bytes::Bytes;
pub(super) use ringway_mcp::RawObject;
use serde_json::Value;
use std::fmt::Display;

/// Builds an object with one field.
pub(super) fn object(key: &str, json: impl Display) -> RawObject<'static> {
    RawObject::default().with(key, json)
}

pub(super) fn request(id: impl Display, method: &str, params: impl Display) -> Bytes {
    object("id", id).with("method", Value::from(method)).with("params", params).into_message()
}

pub(super) fn notification(method: &str, params: impl Display) -> Bytes {
    object("method", Value::from(method)).with("params", params).into_message()
}

pub(super) fn cancellation(id: impl Display) -> Bytes {
    notification("notifications/cancelled", object("requestId", id))
}
