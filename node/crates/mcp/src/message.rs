//! One JSON-RPC message: its bytes, and the fields that route it. The payload stays raw.

use crate::channel::Checkpoint;
use crate::modern::{OriginalIds, renumber_request, restore_ids};
use crate::{Calls, Id, Json, Method, NOT_SERVED, NotificationTarget, RawObject, Rpc, RpcParseError};
use bytes::Bytes;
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

#[derive(Debug)]
struct Head {
    kind: Kind,
    method: Method,
    checkpoint: Option<Checkpoint>,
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
    ) -> smallvec::SmallVec<[Self; 1]> {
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
        let (kind, method) = match Rpc::read(input)? {
            Rpc::Request { id, method, token } => {
                (Kind::Request { id: id.to_owned(), token }, Method::from_name(&method))
            }
            Rpc::Notification { method, target } => (Kind::Notification(target), Method::from_name(&method)),
            Rpc::Response { id } => (Kind::Response { id: id.to_owned() }, Method::Other),
        };
        Ok(Self::new(json.clone(), kind, method))
    }

    fn new(json: Bytes, kind: Kind, method: Method) -> Self {
        Self { json: crate::to_single_line(json), head: Arc::new(Head { kind, method, checkpoint: None }) }
    }

    /// Builds a request. In all builders, ids and payloads must display as JSON.
    pub fn request(id: impl Display, method: impl Display, params: impl Display) -> Self {
        let method = json!(method.to_string());
        Self::built(format!(r#"{{"jsonrpc":"2.0","id":{id},"method":{method},"params":{params}}}"#))
    }

    pub fn notification(method: Method, params: impl Display) -> Self {
        Self::built(format!(r#"{{"jsonrpc":"2.0","method":"{method}","params":{params}}}"#))
    }

    /// Builds a notification without parameters.
    pub fn signal(method: Method) -> Self {
        Self::built(format!(r#"{{"jsonrpc":"2.0","method":"{method}"}}"#))
    }

    pub fn cancellation(id: impl Display) -> Self {
        Self::notification(Method::Cancelled, format_args!(r#"{{"requestId":{id}}}"#))
    }

    pub fn result(id: &RawValue, result: impl Display) -> Self {
        Self::response(id, "result", result)
    }

    /// Builds a response whose `key` is `result` or `error`.
    pub fn response(id: &RawValue, key: &'static str, outcome: impl Display) -> Self {
        let json = format!(r#"{{"jsonrpc":"2.0","id":{id},"{key}":{outcome}}}"#);
        Self::new(BUDGET.count_copy(json.into()), Kind::Response { id: id.to_owned() }, Method::Other)
    }

    pub fn error(id: &RawValue, code: i64, text: &str, data: Option<&serde_json::Value>) -> Self {
        Self::new(
            crate::error_body(&Calls::One(id.to_owned()), code, text, data),
            Kind::Response { id: id.to_owned() },
            Method::Other,
        )
    }

    /// Builds Ringway's own error (docs/clients.md#error--31001).
    pub fn not_served(id: &RawValue, text: &str, reason: Reason, may_have_run: bool) -> Self {
        Self::error(
            id,
            NOT_SERVED,
            text,
            Some(&json!({ "reason": reason.word(), "mayHaveRun": may_have_run })),
        )
    }

    fn built(json: impl Into<Bytes>) -> Self {
        Self::parse(BUDGET.count_copy(json.into())).expect("a builder writes JSON-RPC")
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

    /// Returns the checkpoint that this message stands for. No text parses to one, so no server can forge it.
    pub fn checkpoint(&self) -> Option<&Checkpoint> {
        self.head.checkpoint.as_ref()
    }

    pub fn is_error(&self) -> bool {
        self.raw(&["error"]).is_some_and(|error| error != "null")
    }

    /// Returns the JSON at `path`.
    pub fn raw(&self, path: &[&str]) -> Option<&str> {
        crate::value_at(Json::valid(&self.json), path)
    }

    pub fn get<T: DeserializeOwned>(&self, path: &[&str]) -> Option<T> {
        serde_json::from_str(self.raw(path)?).ok()
    }

    /// Edits the object `params` or `result`, if the message has it. The edit must leave ids and tokens unchanged.
    pub fn edit<'a>(&'a self, key: &str, edit: impl FnOnce(RawObject<'a>) -> RawObject<'a>) -> Self {
        match (str::from_utf8(self).ok().and_then(RawObject::parse), RawObject::index(self, key)) {
            (Some(envelope), Some(object)) => {
                Self { json: envelope.with(key, edit(object)).into_message(), ..self.clone() }
            }
            _ => self.clone(),
        }
    }

    /// Replaces a request's id and progress token with `number`, and also returns the originals.
    pub fn renumber(&self, number: u64) -> Option<(Self, OriginalIds)> {
        let (chunks, original_ids) = renumber_request(self, number)?;
        Some((Self::built(chunks.concat()), original_ids))
    }

    /// Puts a request's original id and progress token into a server's message.
    pub fn restore_ids(&self, original_ids: &OriginalIds) -> Self {
        Self::built(restore_ids(self, original_ids).concat())
    }

    pub fn into_bytes(self) -> Bytes {
        self.json
    }

    /// Returns a copy that does not hold the original's buffer, nor its share of the memory budget.
    pub fn detached(&self) -> Self {
        Self { json: Bytes::copy_from_slice(self), ..self.clone() }
    }
}

impl From<Checkpoint> for Message {
    fn from(checkpoint: Checkpoint) -> Self {
        let kind = Kind::Notification(NotificationTarget::Nothing);
        let head = Head { kind, method: Method::Other, checkpoint: Some(checkpoint) };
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
