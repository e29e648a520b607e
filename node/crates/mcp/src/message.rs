//! One JSON-RPC message: its bytes, and the fields that route it. The payload stays raw.

use crate::modern::{OriginalIds, renumber_request, restore_ids};
use crate::{Calls, Id, Json, Method, NOT_SERVED, NotificationTarget, RawObject, Rpc, RpcParseError};
use bytes::Bytes;
use proto::wire::Reason;
use serde::de::DeserializeOwned;
use serde_json::json;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt::Display;
use std::ops::Deref;

/// A message that is parsed once, where it enters the node. Dereferences to one line of valid JSON.
#[derive(Clone, Debug)]
pub struct Message {
    json: Bytes,
    kind: Kind,
    method: Method,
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
        let (kind, method) = match Rpc::read(Json::valid(&json))? {
            Rpc::Request { id, method, token } => {
                (Kind::Request { id: id.to_owned(), token }, Method::from_name(&method))
            }
            Rpc::Notification { method, target } => (Kind::Notification(target), Method::from_name(&method)),
            Rpc::Response { id } => (Kind::Response { id: id.to_owned() }, Method::Other),
        };
        Ok(Self { json: crate::to_single_line(json), kind, method })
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
        Self::built(format!(r#"{{"jsonrpc":"2.0","id":{id},"result":{result}}}"#))
    }

    pub fn error(id: &RawValue, code: i64, text: &str, data: Option<&serde_json::Value>) -> Self {
        Self::built(crate::error_body(&Calls::One(id.to_owned()), code, text, data))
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
        Self::parse(json.into()).expect("a builder writes JSON-RPC")
    }

    pub fn kind(&self) -> &Kind {
        &self.kind
    }

    pub fn method(&self) -> Method {
        self.method
    }

    pub fn method_name(&self) -> Cow<'static, str> {
        if self.method == Method::Other {
            return self.get::<String>(&["method"]).unwrap_or_default().into();
        }
        self.method.name().into()
    }

    /// Returns the id of a request or a response, and `null` for a notification.
    pub fn id(&self) -> &RawValue {
        match &self.kind {
            Kind::Request { id, .. } | Kind::Response { id } => id,
            Kind::Notification(_) => RawValue::NULL,
        }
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

impl Deref for Message {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.json
    }
}
