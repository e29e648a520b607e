//! Parses a single JSON-RPC message: its kind, and the request that it belongs to.

use super::json::{Json, Raw, to_text};
use super::limits::LIST_LEN_MAX;
use super::object::{BorrowedText, BoundedVec, Object, may_have_key, parse_object, value_at};
use super::peek::{Envelope, RpcParseError, parse};
use bytes::Bytes;
use memchr::memmem::Finder;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use std::borrow::Cow;

/// A request id or progress token. Strings are compared unescaped, and never equal a number.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Id {
    Text(Box<str>),
    /// The number's raw text.
    Number(Box<str>),
}

impl Id {
    pub fn from_raw(raw: &RawValue) -> Self {
        // Check the quote first, because serde formats a message for each error.
        let text = raw.get().starts_with('"').then(|| serde_json::from_str(raw.get()).ok()).flatten();
        text.map_or_else(|| Self::Number(raw.get().into()), Self::Text)
    }
}

#[derive(Debug)]
pub enum Rpc<'a> {
    Request {
        id: &'a RawValue,
        method: Cow<'a, str>,
        /// The request's progress token.
        token: Option<Id>,
    },
    Notification {
        method: Cow<'a, str>,
        target: NotificationTarget,
    },
    Response {
        id: &'a RawValue,
    },
}

/// The request that a notification refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotificationTarget {
    /// No request in particular.
    Nothing,
    /// The progress of the request with this token.
    Progress(Id),
    /// The cancellation of this request.
    Cancelled(Id),
}

#[derive(Default, Deserialize)]
struct RequestMetaParams<'a> {
    #[serde(borrow, rename = "_meta")]
    meta: Option<Object<ProgressTokenField<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProgressTokenField<'a> {
    #[serde(borrow)]
    progress_token: Option<&'a RawValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CancelledParams<'a> {
    #[serde(borrow)]
    request_id: Option<&'a RawValue>,
}

impl<'a> Rpc<'a> {
    /// Parses one message.
    pub fn read(json: impl Into<Json<'a>>) -> Result<Self, RpcParseError> {
        Self::parse(json.into())
    }

    fn parse(json: Json<'a>) -> Result<Self, RpcParseError> {
        let Envelope { jsonrpc, id, method, params, .. } = parse::<Envelope<'_>>(json)?;
        if jsonrpc.as_deref() != Some("2.0") {
            return Err(RpcParseError::Invalid("not a JSON-RPC 2.0 message: \"jsonrpc\" is not \"2.0\""));
        }

        match (id, method.map(|BorrowedText(method)| method)) {
            (Some(id), Some(method)) => {
                let meta = params.and_then(read_params::<RequestMetaParams<'_>>).unwrap_or_default().meta;
                let token = meta.and_then(|Object(meta)| meta.progress_token).map(Id::from_raw);
                Ok(Self::Request { id, method, token })
            }
            (None, Some(method)) => {
                let about =
                    params.map_or(NotificationTarget::Nothing, |params| notification_target(&method, params));
                Ok(Self::Notification { method, target: about })
            }
            (Some(id), None) => Ok(Self::Response { id }),
            (None, None) => Err(RpcParseError::Invalid("neither a request, a notification nor a response")),
        }
    }
}

fn notification_target(method: &str, params: Raw<'_>) -> NotificationTarget {
    let found = match method {
        "notifications/progress" => read_params::<ProgressTokenField<'_>>(params)
            .and_then(|params| params.progress_token)
            .map(Id::from_raw)
            .map(NotificationTarget::Progress),
        "notifications/cancelled" => read_params::<CancelledParams<'_>>(params)
            .and_then(|params| params.request_id)
            .map(Id::from_raw)
            .map(NotificationTarget::Cancelled),
        _ => None,
    };
    found.unwrap_or(NotificationTarget::Nothing)
}

/// Parses parameters, or returns `None` and leaves it to the receiver to reject them.
fn read_params<'a, T: Deserialize<'a>>(params: Raw<'a>) -> Option<T> {
    parse_object(params).ok()
}

/// Returns whether `json` is a response with an id.
pub fn is_response(json: &[u8]) -> bool {
    parse::<Envelope<'_>>(json.into())
        .is_ok_and(|envelope| envelope.check().is_ok() && envelope.method.is_none())
}

/// Splits a body into its messages, without copying.
pub fn split_batch(body: &Bytes) -> Result<Vec<Bytes>, RpcParseError> {
    let first = body.iter().find(|byte| !byte.is_ascii_whitespace());
    if first != Some(&b'[') {
        return Ok(vec![body.clone()]);
    }
    let BoundedVec::<&RawValue, LIST_LEN_MAX>(batch) = parse(body.into())?;
    let batch = batch.ok_or(RpcParseError::Invalid("the batch is too long"))?;
    Ok(batch.into_iter().map(|message| body.slice_ref(message.get().as_bytes())).collect())
}

/// Replaces line breaks with spaces. This is safe in JSON, whose strings escape them.
pub fn to_single_line(json: Bytes) -> Bytes {
    let is_line_break = |byte: &u8| matches!(byte, b'\n' | b'\r');
    if memchr::memchr2(b'\n', b'\r', &json).is_none() {
        return json;
    }
    json.iter().map(|byte| if is_line_break(byte) { b' ' } else { *byte }).collect::<Vec<_>>().into()
}

/// Replaces invalid UTF-8 with U+FFFD, as clients do.
pub fn to_utf8_lossy(text: Bytes) -> Bytes {
    // Validate first, because the lossy conversion reads one byte at a time.
    if to_text(&text).is_ok() { text } else { String::from_utf8_lossy(&text).into_owned().into() }
}

/// Returns whether the response says that the call continues as a task (2025-11-25, tasks).
pub fn creates_task(response: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Response {
        #[serde(rename = "result")]
        _result: Object<CreatedTask>,
    }
    #[derive(Deserialize)]
    struct CreatedTask {
        #[serde(rename = "task")]
        _task: IgnoredAny,
    }
    may_have_key(response, &[Finder::new("\"task\"")]) && parse_object::<Response>(response).is_ok()
}

pub fn result_body(id: &RawValue, result: &serde_json::Value) -> Bytes {
    format!(r#"{{"jsonrpc":"2.0","id":{id},"result":{result}}}"#).into()
}

/// The capability by which a server offers to save its state.
pub const SESSION_STATE: &str = "ringway/session-state";

/// Returns the revision in an `initialize` response, or `None` for an error.
pub fn negotiated_revision(response: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Response {
        result: Initialized,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Initialized {
        protocol_version: String,
    }
    parse_object::<Response>(response).ok().map(|response| response.result.protocol_version)
}

/// Returns whether an `initialize` response advertises saving and restoring state (docs/session-state.md).
pub fn supports_session_state(response: &[u8]) -> bool {
    let capability = value_at(response, &["result", "capabilities", "experimental", SESSION_STATE]);
    capability.is_some_and(|json| json.starts_with('{'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_compare_by_type_and_unescaped_value() {
        let id = |json| Id::from_raw(serde_json::from_str::<&RawValue>(json).expect("JSON"));
        assert_eq!(id(r#""a/b""#), id(r#""a\/b""#));
        assert_ne!(id("1"), id("\"1\""));
        assert_ne!(id("1"), id("2"));
    }

    #[test]
    fn splits_batch_without_copying() {
        let body = Bytes::from_static(b" [{\"a\": 1} , {\"b\":[2]}]\n");
        let parts = split_batch(&body).expect("a batch");
        assert_eq!(parts, [&b"{\"a\": 1}"[..], b"{\"b\":[2]}"]);
        assert!(body.as_ptr_range().contains(&parts[1].as_ptr()));
        assert_eq!(split_batch(&Bytes::from_static(b"{}")).expect("a message"), [&b"{}"[..]]);
        assert!(split_batch(&Bytes::from_static(b"[{]")).is_err());
    }

    #[test]
    fn to_single_line_replaces_only_line_breaks() {
        let text = Bytes::from_static(br#"{"b":"a\nb","a":1.0}"#);
        assert_eq!(to_single_line(text.clone()).as_ptr(), text.as_ptr());
        assert_eq!(to_single_line(Bytes::from_static(b"{\r\n\"b\":\n1}")), &b"{  \"b\": 1}"[..]);
    }

    #[test]
    fn detects_task_creation_in_response() {
        for (response, creates) in [
            (r#"{"jsonrpc":"2.0","id":1,"result":{"task":{"taskId":"a","status":"working"}}}"#, true),
            (r#"{"jsonrpc":"2.0","id":1,"result":{"content":[{"task":1}]}}"#, false),
            (r#"{"jsonrpc":"2.0","id":1,"error":{"task":1}}"#, false),
        ] {
            assert_eq!(creates_task(response.as_bytes()), creates, "{response}");
        }
    }

    #[test]
    fn reads_revision_from_initialize_response() {
        let response =
            br#"{"jsonrpc":"2.0","id":0,"result":{"protocolVersion":"2025-06-18","capabilities":{}}}"#;
        assert_eq!(negotiated_revision(response).as_deref(), Some("2025-06-18"));
        assert_eq!(negotiated_revision(br#"{"jsonrpc":"2.0","id":0,"error":{}}"#), None);
    }
}
