//! Ids, batches, and the facts that Ringway reads from single JSON-RPC messages.

use super::json::to_text;
use super::limits::LIST_LEN_MAX;
use super::object::{BoundedVec, may_have_key, parse_at, value_at};
use super::peek::{Envelope, RpcParseError, parse};
use bytes::Bytes;
use memchr::memmem::Finder;
use serde_json::value::RawValue;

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

/// Returns whether `json` is a response with an id.
pub fn is_response(json: &[u8]) -> bool {
    parse::<Envelope<'_>>(json.into())
        .is_ok_and(|envelope| envelope.check().is_ok() && envelope.method.is_none())
}

/// Splits a body into its messages, without copying.
pub fn split_batch(body: &Bytes) -> Result<Vec<Bytes>, RpcParseError> {
    if !body.trim_ascii_start().starts_with(b"[") {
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
    may_have_key(response, &[Finder::new("\"task\"")]) && value_at(response, &["result", "task"]).is_some()
}

/// The capability by which a server offers to save its state.
pub const SESSION_STATE: &str = "ringway/session-state";

/// Returns the revision in an `initialize` response, or `None` for an error.
pub fn negotiated_revision(response: &[u8]) -> Option<String> {
    parse_at(response, &["result", "protocolVersion"])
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
