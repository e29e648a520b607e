//! Reads the method, kind and ids of a POST body, and skips the rest.

use super::id_hash::IdHash;
use super::json::{Json, JsonError, Raw};
use super::limits::{BATCH_LEN_MAX, ExceededLimit};
use super::method::Method;
use super::object::{BorrowedText, BoundedVec, is_lookalike};
use super::params::CallParams;
use super::summary::summarize;
use proto::wire::RequestKind;
use serde::de::{self, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::fmt;

/// The ids of a body's requests, each of which needs a response.
#[derive(Clone, Debug, Default)]
pub enum Calls {
    /// Notifications and responses only.
    #[default]
    None,
    One(Box<RawValue>),
    Many(Box<BatchIds>),
}

/// The ids of a batch, and their hashes in the same order.
#[derive(Clone, Debug)]
pub struct BatchIds {
    ids: Vec<Box<RawValue>>,
    hashes: Vec<IdHash>,
}

#[derive(Debug)]
pub struct MessageInfo {
    pub method: Method,
    pub kind: RequestKind,
    pub calls: Calls,
}

/// Classifies a request or notification by its method (schemas of 2025-11-25 and 2026-07-28). Unknown methods are not
/// repeatable.
pub(super) fn classify_method(method: &str) -> RequestKind {
    match method {
        "tools/list" => RequestKind::ListsTools,
        "logging/setLevel" => RequestKind::SetsLevel,
        "resources/subscribe" => RequestKind::Subscribes,
        "resources/unsubscribe" => RequestKind::Unsubscribes,
        "subscriptions/listen" | "events/stream" => RequestKind::Listens,
        "ping"
        | "server/discover"
        | "prompts/list"
        | "prompts/get"
        | "resources/list"
        | "resources/templates/list"
        | "resources/read"
        | "completion/complete"
        | "events/list"
        | "skills/list"
        | "skills/get"
        | "tasks/list"
        | "tasks/get"
        | "tasks/result"
        | "tasks/cancel"
        // Idempotent: the server deduplicates inputs by key (SEP-2663).
        | "tasks/update"
        | "notifications/initialized"
        | "notifications/cancelled" => RequestKind::Repeatable,
        _ => RequestKind::NotRepeatable,
    }
}

/// Why a POST body is invalid.
#[derive(Debug, derive_more::Display)]
pub enum RpcParseError {
    #[display("Parse error: {_0}")]
    NotJson(String),
    /// Valid JSON, but not JSON-RPC 2.0 as the request's revision defines it.
    #[display("Invalid request: {_0}")]
    Invalid(&'static str),
    #[display("Invalid request: {_0}")]
    Exceeds(ExceededLimit),
}

pub(super) struct Envelope<'a, P = Raw<'a>> {
    pub(super) jsonrpc: Option<BorrowedText<'a>>,
    pub(super) id: Option<&'a RawValue>,
    pub(super) method: Option<BorrowedText<'a>>,
    pub(super) params: Option<P>,
    /// Whether the message has a key that some servers would treat as `method` or `params`.
    pub(super) has_lookalike_key: bool,
    pub(super) has_error: bool,
}

impl<P> Envelope<'_, P> {
    pub(super) fn check(&self) -> Result<(), RpcParseError> {
        if self.jsonrpc.as_deref() != Some("2.0") {
            return Err(RpcParseError::Invalid("not a JSON-RPC 2.0 message: \"jsonrpc\" is not \"2.0\""));
        }
        if self.id.is_none() && self.method.is_none() {
            return Err(RpcParseError::Invalid("neither a request, a notification nor a response"));
        }
        Ok(())
    }
}

impl<'de, P: Deserialize<'de>> Deserialize<'de> for Envelope<'de, P> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self {
            jsonrpc: None,
            id: None,
            method: None,
            params: None,
            has_lookalike_key: false,
            has_error: false,
        })
    }
}

impl<'de, P: Deserialize<'de>> Visitor<'de> for Envelope<'de, P> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON-RPC message")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        const KEYS: [&str; 4] = ["jsonrpc", "id", "method", "params"];
        let mut seen = [false; KEYS.len()];
        while let Some(BorrowedText(key)) = map.next_key()? {
            if let Some(index) = KEYS.iter().position(|known| *known == key)
                && std::mem::replace(&mut seen[index], true)
            {
                return Err(de::Error::duplicate_field(KEYS[index]));
            }
            match &*key {
                "jsonrpc" => self.jsonrpc = map.next_value()?,
                "id" => self.id = map.next_value()?,
                "method" => self.method = map.next_value()?,
                "params" => self.params = map.next_value()?,
                "error" => self.has_error = map.next_value::<Option<IgnoredAny>>()?.is_some(),
                other => {
                    let other = other.as_bytes();
                    self.has_lookalike_key |= is_lookalike(other, "method") || is_lookalike(other, "params");
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(self)
    }
}

/// Parses a body's envelope. `allows_batches` is whether the request's revision allows batches.
pub fn peek<'a>(body: impl Into<Json<'a>>, allows_batches: bool) -> Result<MessageInfo, RpcParseError> {
    peek_body(body.into(), allows_batches)
}

fn peek_body(body: Json<'_>, allows_batches: bool) -> Result<MessageInfo, RpcParseError> {
    peek_with(body, allows_batches, |_| Ok(()))
}

/// Like [`peek`], and passes every message to `on_message`.
pub(super) fn peek_with(
    body: Json<'_>,
    allows_batches: bool,
    mut on_message: impl FnMut(&Envelope<'_, CallParams<'_>>) -> Result<(), ExceededLimit>,
) -> Result<MessageInfo, RpcParseError> {
    let first = body.bytes().iter().find(|byte| !byte.is_ascii_whitespace());
    if first != Some(&b'[') {
        let envelope = parse(body)?;
        let message = parse_message(&envelope)?;
        on_message(&envelope).map_err(RpcParseError::Exceeds)?;
        return Ok(message);
    }

    let BoundedVec::<Envelope<'_, CallParams<'_>>, BATCH_LEN_MAX>(envelopes) = parse(body)?;
    if !allows_batches {
        return Err(RpcParseError::Invalid(
            "this protocol version has no batches: send one message per request",
        ));
    }

    let envelopes = envelopes.ok_or(RpcParseError::Exceeds(ExceededLimit::Batch))?;
    let mut calls = Vec::new();
    let mut is_repeatable = true;
    for envelope in &envelopes {
        let message = parse_message(envelope)?;
        on_message(envelope).map_err(RpcParseError::Exceeds)?;
        if message.method == Method::Initialize {
            return Err(RpcParseError::Invalid("initialize must not be part of a batch"));
        }
        is_repeatable &= message.kind != RequestKind::NotRepeatable;
        if let Calls::One(id) = message.calls {
            calls.push(id);
        }
    }

    if envelopes.is_empty() {
        return Err(RpcParseError::Invalid("an empty batch"));
    }

    let calls = Calls::new(calls, true);
    // Lists and settings inside a batch are not tracked, since only one old revision has batches.
    let kind = if is_repeatable { RequestKind::Repeatable } else { RequestKind::NotRepeatable };
    Ok(MessageInfo { method: Method::Other, kind, calls })
}

impl Calls {
    pub(super) fn new(ids: Vec<Box<RawValue>>, is_batch: bool) -> Self {
        if ids.is_empty() || !is_batch {
            return ids.into_iter().next().map_or(Self::None, Self::One);
        }
        let hashes = ids.iter().map(|id| IdHash::from_json(id.get().as_bytes())).collect();
        Self::Many(Box::new(BatchIds { ids, hashes }))
    }

    pub fn ids(&self) -> &[Box<RawValue>] {
        match self {
            Self::None => &[],
            Self::One(id) => std::slice::from_ref(id),
            Self::Many(batch) => &batch.ids,
        }
    }

    pub(super) fn has_duplicate(&self, id: IdHash) -> bool {
        matches!(self, Self::Many(batch) if batch.hashes.iter().filter(|hash| **hash == id).count() > 1)
    }

    /// Removes the calls with this id, and returns whether there were any.
    pub fn remove(&mut self, id: IdHash) -> bool {
        let before = self.ids().len();
        match self {
            Self::One(own_id) if IdHash::from_json(own_id.get().as_bytes()) == id => *self = Self::None,
            Self::None | Self::One(_) => {}
            Self::Many(batch) => {
                while let Some(index) = batch.hashes.iter().position(|hash| *hash == id) {
                    batch.hashes.remove(index);
                    batch.ids.remove(index);
                }
                if batch.ids.is_empty() {
                    *self = Self::None;
                }
            }
        }
        self.ids().len() < before
    }

    /// Removes the calls that `json`, a response or a batch of responses, completes.
    pub fn without_answered(mut self, json: &[u8]) -> Self {
        summarize(json, |summary| {
            if let Some(id) = summary.response_id() {
                self.remove(id);
            }
        });
        self
    }
}

pub(super) fn parse<'a, T: Deserialize<'a>>(body: Json<'a>) -> Result<T, RpcParseError> {
    body.parse().map_err(|error| match error {
        // Invalid UTF-8 could crash a child process that reads text lines.
        JsonError::NotUtf8(error) => RpcParseError::NotJson(format!("not UTF-8: {error}")),
        JsonError::Serde(error) if error.is_data() => RpcParseError::Invalid("not a JSON-RPC 2.0 message"),
        JsonError::Serde(error) => RpcParseError::NotJson(error.to_string()),
    })
}

fn parse_message(envelope: &Envelope<'_, CallParams<'_>>) -> Result<MessageInfo, RpcParseError> {
    envelope.check()?;

    let method = envelope.method.as_deref().map_or(Method::Other, Method::from_name);
    let calls = match envelope.id {
        Some(id) if envelope.method.is_some() => Calls::One(id.to_owned()),
        Some(_) | None => Calls::None,
    };
    let kind = envelope.method.as_deref().map_or(RequestKind::NotRepeatable, classify_method);
    Ok(MessageInfo { method, kind, calls })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify_method(body: &str, allows_batches: bool) -> String {
        match peek(body.as_bytes(), allows_batches) {
            Ok(MessageInfo { method, calls: Calls::None, .. }) => format!("{method:?}"),
            Ok(MessageInfo { method, calls: Calls::One(id), .. }) => format!("{method:?} {id}"),
            Ok(MessageInfo { calls: Calls::Many(batch), .. }) => format!("{:?}", batch.ids),
            Err(RpcParseError::NotJson(_)) => "not json".into(),
            Err(RpcParseError::Invalid(_) | RpcParseError::Exceeds(_)) => "invalid".into(),
        }
    }

    #[test]
    fn classifies_bodies() {
        for (body, expected) in [
            (r#"{"jsonrpc":"2.0","id":0,"method":"initialize","params":{"a":[1,{}]}}"#, "Initialize 0"),
            (r#"{"jsonrpc":"2.0","id":"x","method":"server/discover"}"#, "Discover \"x\""),
            (r#"{"jsonrpc":"2.0","method":"notifications/initialized"}"#, "Initialized"),
            (r#"{"jsonrpc":"2.0","id":1,"method":"tools/list"}"#, "ListTools 1"),
            (r#"{"jsonrpc":"2.0","id":1,"method":"vendor/own"}"#, "Other 1"),
            (r#"{"jsonrpc":"2.0","id":1,"result":{"method":"initialize"}}"#, "Other"),
            (r#" {"method":"ping","params":{"id":9},"id":2,"jsonrpc":"2.0"}"#, "Ping 2"),
            (r#"{"jsonrpc":"2.0","id":1,"id":2,"method":"ping"}"#, "invalid"),
            (r#"{"jsonrpc":"1.0","id":1,"method":"ping"}"#, "invalid"),
            (r#"{"jsonrpc":"2.0"}"#, "invalid"),
            (r#""text""#, "invalid"),
            (r#"["2.0",1,"ping",null]"#, "invalid"),
            ("", "not json"),
            ("{", "not json"),
            (r#"{"jsonrpc":"2.0","id":1,"method":"ping"} x"#, "not json"),
        ] {
            assert_eq!(classify_method(body, false), expected, "{body}");
        }
    }

    #[test]
    fn rejects_invalid_utf_8_in_skipped_fields() {
        let mut body = br#"{"jsonrpc":"2.0","id":1,"method":"ping","other":"x"}"#.to_vec();
        assert!(peek(&body, false).is_ok());
        let index = body.iter().position(|byte| *byte == b'x').expect("the placeholder");
        body[index] = 0xff;
        assert!(matches!(peek(&body, false), Err(RpcParseError::NotJson(_))));
    }

    #[test]
    fn batches_require_a_revision_that_allows_them() {
        let batch = r#"[{"jsonrpc":"2.0","id":1,"method":"a"},{"jsonrpc":"2.0","method":"b"}]"#;
        assert_eq!(classify_method(batch, false), "invalid");
        assert_eq!(classify_method(batch, true), "[RawValue(1)]");
        assert_eq!(classify_method(r#"[{"jsonrpc":"2.0","method":"b"}]"#, true), "Other");
        assert_eq!(classify_method("[]", true), "invalid");
        assert_eq!(classify_method(r#"[["2.0",1,"ping",null]]"#, true), "invalid");
        assert_eq!(classify_method(r#"[{"jsonrpc":"2.0","id":1,"method":"initialize"}]"#, true), "invalid");
    }

    #[test]
    fn only_matching_response_completes_call() {
        let calls = || peek(br#"{"jsonrpc":"2.0","id":1,"method":"a"}"#, false).expect("a request").calls;
        let left = |json: &str| !matches!(calls().without_answered(json.as_bytes()), Calls::None);
        assert!(!left(r#"{"jsonrpc":"2.0","id":1,"result":{}}"#));
        assert!(left(r#"{"jsonrpc":"2.0","id":"1","result":{}}"#));
        let calls = peek(br#"{"jsonrpc":"2.0","id":"a/b","method":"a"}"#, false).expect("a request").calls;
        assert!(matches!(
            calls.without_answered(br#"{"jsonrpc":"2.0","id":"a\/b","result":{}}"#),
            Calls::None
        ));
        assert!(left(r#"{"jsonrpc":"2.0","id":1,"method":"sampling/createMessage"}"#));
        assert!(left(""));
    }

    #[test]
    fn batch_calls_complete_individually() {
        let batch = br#"[{"jsonrpc":"2.0","id":1,"method":"a"},{"jsonrpc":"2.0","id":2,"method":"b"}]"#;
        let calls = peek(batch, true).expect("a batch").calls;
        let Calls::Many(left) = calls.clone().without_answered(br#"{"jsonrpc":"2.0","id":2,"result":{}}"#)
        else {
            panic!("one call must remain")
        };
        assert_eq!(left.ids.iter().map(|id| id.get()).collect::<Vec<_>>(), ["1"]);
        let both = br#"[{"jsonrpc":"2.0","id":1,"result":{}},{"jsonrpc":"2.0","id":2,"error":{}}]"#;
        assert!(matches!(calls.without_answered(both), Calls::None));
    }
}
