//! One JSON-RPC message: its bytes, and the fields that route it. The payload stays raw.

mod head;
mod renumber;
#[cfg(test)]
mod tests;

pub use renumber::OriginalIds;

use crate::channel::Checkpoint;
use crate::edit::{self, Document};
use crate::memory::MemoryMessage;
use crate::{Calls, Id, Json, Method, NOT_SERVED, NotificationTarget, RawObject, RpcParseError};
use bytes::Bytes;
use head::{Head, Internal};
use proto::wire::Reason;
use ringway_http::budget::BUDGET;
use serde::de::DeserializeOwned;
use serde_json::json;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt::Display;
use std::ops::Deref;
use std::sync::Arc;

/// A message that is parsed once, where it enters the node. Dereferences to one line of valid JSON.
#[derive(Clone, Debug)]
pub struct Message {
    json: Bytes,
    /// Behind a pointer, since each channel of an idle session reserves room for 32 messages.
    head: Arc<Head>,
}

#[derive(Clone, Debug)]
pub enum Kind {
    Request { id: Box<RawValue>, token: Option<Id> },
    Notification(NotificationTarget),
    Response { id: Box<RawValue> },
}

impl Message {
    /// Parses text that is known to be [valid JSON](Json::valid).
    pub fn parse(json: Bytes) -> Result<Self, RpcParseError> {
        Self::read(&json, Json::valid(&json))
    }

    /// Parses text from outside the node.
    pub fn validate(json: &Bytes) -> Result<Self, RpcParseError> {
        Self::read(json, json.into())
    }

    /// Parses a line or an event from a server, which may be a batch (2025-03-26). Calls `on_invalid` with each part that
    /// is not JSON-RPC. Such a part is dropped, or replaced with an error if it is meant as a response.
    pub fn from_server(
        text: &Bytes,
        mut on_invalid: impl FnMut(&RpcParseError),
    ) -> smallvec::SmallVec<Self, 1> {
        let mut read = |part: &Bytes| {
            Self::validate(part).inspect_err(&mut on_invalid).ok().or_else(|| {
                let repaired = crate::to_utf8_lossy(part.clone());
                Self::validate(&repaired).ok().or_else(|| crate::malformed::error_for_malformed(part))
            })
        };
        if text.trim_ascii_start().starts_with(b"[")
            && let Ok(parts) = crate::split_batch(&crate::to_utf8_lossy(text.clone()))
        {
            return parts.iter().filter_map(read).collect();
        }
        read(text).into_iter().collect()
    }

    fn read(json: &Bytes, input: Json<'_>) -> Result<Self, RpcParseError> {
        let head = Arc::new(Head::read(input)?);
        let line = crate::to_single_line(json.clone());
        // Parse a changed text again, since an id may have had line breaks too.
        if line.as_ptr() == json.as_ptr() {
            Ok(Self { json: line, head })
        } else {
            Self::parse(counted(line))
        }
    }

    fn built_response(id: &RawValue, json: Bytes, is_error: bool) -> Self {
        let head = Head { is_error, ..Head::new(Kind::Response { id: id.to_owned() }, Method::Other) };
        Self { json: crate::to_single_line(json), head: Arc::new(head) }
    }

    /// Builds a request. In all builders, ids and payloads must display as JSON.
    pub fn request(id: impl Display, method: impl Display, params: impl Display) -> Self {
        Self::built(format_message(Some(id), method, params))
    }

    pub fn notification(method: Method, params: impl Display) -> Self {
        Self::built(format_message(None::<u64>, method, params))
    }

    /// Builds a notification without parameters.
    pub fn signal(method: Method) -> Self {
        Self::notification(method, "")
    }

    pub fn cancellation(id: impl Display) -> Self {
        Self::notification(Method::Cancelled, format_args!(r#"{{"requestId":{id}}}"#))
    }

    pub fn result(id: &RawValue, result: impl Display) -> Self {
        Self::response(id, "result", result)
    }

    /// Builds a response whose `key` is `result` or `error`.
    pub fn response(id: &RawValue, key: &'static str, outcome: impl Display) -> Self {
        Self::built_response(id, counted(format_response(id, key, outcome)), key == "error")
    }

    pub fn error(id: &RawValue, code: i64, text: &str, data: Option<&serde_json::Value>) -> Self {
        Self::built_response(id, crate::error_body(&Calls::One(id.to_owned()), code, text, data), true)
    }

    pub fn method_not_found(id: &RawValue) -> Self {
        Self::error(id, crate::METHOD_NOT_FOUND, "Method not found", None)
    }

    /// Builds Ringway's own error (docs/clients.md#error--31001).
    pub fn not_served(id: &RawValue, text: &str, reason: Reason, may_have_run: bool) -> Self {
        Self::error(id, NOT_SERVED, text, Some(&crate::not_served_data(reason, may_have_run)))
    }

    fn built(json: String) -> Self {
        Self::parse(counted(json)).expect("a builder writes JSON-RPC")
    }

    pub fn kind(&self) -> &Kind {
        &self.head.kind
    }

    pub fn method(&self) -> Method {
        self.head.method
    }

    pub fn method_name(&self) -> Cow<'static, str> {
        if self.head.method == Method::Other {
            return self.get::<String>(&["method"]).unwrap_or_default().into();
        }
        self.head.method.name().into()
    }

    /// Returns the id of a request or a response, and `null` for a notification.
    pub fn id(&self) -> &RawValue {
        match &self.head.kind {
            Kind::Request { id, .. } | Kind::Response { id } => id,
            Kind::Notification(_) => RawValue::NULL,
        }
    }

    /// Returns the checkpoint that this message stands for.
    pub fn checkpoint(&self) -> Option<&Checkpoint> {
        if let Some(Internal::Checkpoint(checkpoint)) = &self.head.internal { Some(checkpoint) } else { None }
    }

    /// Returns the host's own message that this one stands for.
    pub fn memory(&self) -> Option<MemoryMessage> {
        if let Some(Internal::Memory(message)) = self.head.internal { Some(message) } else { None }
    }

    pub fn is_response(&self) -> bool {
        matches!(self.kind(), Kind::Response { .. })
    }

    pub fn responds_to(&self, request: &Self) -> bool {
        self.is_response() && Id::from_raw(self.id()) == Id::from_raw(request.id())
    }

    pub fn is_error(&self) -> bool {
        self.head.is_error
    }

    /// Returns the JSON at `path`.
    pub fn raw(&self, path: &[&str]) -> Option<&str> {
        crate::value_at(Json::valid(&self.json), path)
    }

    pub fn get<T: DeserializeOwned>(&self, path: &[&str]) -> Option<T> {
        crate::object::parse_at(self, path)
    }

    /// Edits the object `params` or `result`, if the message has it.
    pub fn edit<'a>(&'a self, key: &str, edit: impl FnOnce(RawObject<'a>) -> RawObject<'a>) -> Self {
        let Some(object) = self.raw(&[key]).and_then(RawObject::parse) else { return self.clone() };
        edit::replace(self.clone(), &[key], |_| edit(object).to_string())
    }

    pub fn into_bytes(self) -> Bytes {
        self.json
    }

    /// Returns a copy that does not hold the original's buffer, nor its share of the memory budget.
    pub fn detached(&self) -> Self {
        Self { json: Bytes::copy_from_slice(self), ..self.clone() }
    }
}

/// Formats a request, or a notification if `id` is `None`. `params` displays as JSON, or is empty.
pub fn format_message(id: Option<impl Display>, method: impl Display, params: impl Display) -> String {
    let id = id.map(|id| format!(r#","id":{id}"#)).unwrap_or_default();
    let json = format!(r#"{{"jsonrpc":"2.0"{id},"method":{},"params":{params}}}"#, json!(method.to_string()));
    match json.strip_suffix(r#","params":}"#) {
        Some(start) => format!("{start}}}"),
        None => json,
    }
}

pub(crate) fn format_response(id: &RawValue, key: &str, outcome: impl Display) -> String {
    format!(r#"{{"jsonrpc":"2.0","id":{id},"{key}":{outcome}}}"#)
}

/// Counts a new message toward the memory budget, unless it may stay in a replay buffer.
fn counted(json: impl Into<Bytes>) -> Bytes {
    BUDGET.count_replay_copy(json.into())
}

impl Document for Message {
    fn text(&self) -> &[u8] {
        self
    }

    /// Discards an edit whose result is not JSON-RPC.
    fn with_text(&self, text: Bytes) -> Self {
        Self::parse(text).unwrap_or_else(|_| self.clone())
    }
}

impl From<Checkpoint> for Message {
    fn from(checkpoint: Checkpoint) -> Self {
        Internal::Checkpoint(checkpoint).into()
    }
}

impl From<MemoryMessage> for Message {
    fn from(message: MemoryMessage) -> Self {
        Internal::Memory(message).into()
    }
}

impl From<Internal> for Message {
    fn from(internal: Internal) -> Self {
        let kind = Kind::Notification(NotificationTarget::Nothing);
        let head = Head { internal: Some(internal), ..Head::new(kind, Method::Other) };
        Self { json: Bytes::from_static(b"{}"), head: Arc::new(head) }
    }
}

impl PartialEq for Message {
    fn eq(&self, other: &Self) -> bool {
        self.json == other.json
    }
}

impl<'a> From<&'a Message> for Json<'a> {
    fn from(message: &'a Message) -> Self {
        Self::valid(message)
    }
}

impl Deref for Message {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.json
    }
}
