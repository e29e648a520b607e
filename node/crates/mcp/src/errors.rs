//! JSON-RPC errors that Ringway generates.

use super::object::{may_have_key, value_at};
use super::{Calls, RpcParseError};
use bytes::Bytes;
use hyper::header::{HeaderValue, RETRY_AFTER};
use memchr::memmem::Finder;
use proto::wire::{Limit, Reason, StateFailure};
use ringway_http::response::Response;
use serde_json::json;
use serde_json::value::RawValue;
use std::sync::LazyLock;
use std::time::Duration;

pub(crate) const PARSE_ERROR: i64 = -32700;
pub const INVALID_REQUEST: i64 = -32600;
pub const METHOD_NOT_FOUND: i64 = -32601;
pub const INVALID_PARAMS: i64 = -32602;
pub const INTERNAL_ERROR: i64 = -32603;
/// Defined in 2026-07-28, Streamable HTTP, "Server Validation".
pub const HEADER_MISMATCH: i64 = -32020;
/// Defined in 2026-07-28, "Versioning".
pub const UNSUPPORTED_VERSION: i64 = -32022;
/// The code that the SDKs' servers use.
pub const SESSION_NOT_FOUND: i64 = -32001;
/// LSP's error code for a cancelled request. MCP has none, and this one is outside JSON-RPC's reserved range.
pub const CANCELLED: i64 = -32800;
/// Ringway's own code, outside the reserved range (-32768 to -32000, JSON-RPC 2.0, 5.1).
pub const NOT_SERVED: i64 = -31001;

/// Returns false for the codes with which JSON-RPC and MCP reject a request, and for Ringway's own error.
pub fn is_server_fault(code: i64) -> bool {
    !matches!(code, PARSE_ERROR | INVALID_PARAMS..=INVALID_REQUEST | UNSUPPORTED_VERSION..=HEADER_MISMATCH | NOT_SERVED)
}

/// A server's error is truncated if its copies for a batch would exceed this total size.
const REPEATED_LEN_MAX: usize = 256 * 1024;

impl RpcParseError {
    pub fn code(&self) -> i64 {
        match self {
            Self::NotJson(_) => PARSE_ERROR,
            Self::Invalid(_) | Self::Exceeds(_) => INVALID_REQUEST,
        }
    }
}

/// Builds an error response with one error object per call, or one with a `null` id if no call is known (JSON-RPC 2.0,
/// 5).
pub fn error_body(calls: &Calls, code: i64, message: &str, data: Option<&serde_json::Value>) -> Bytes {
    let mut error = json!({ "code": code, "message": message });
    if let Some(data) = data {
        error["data"] = data.clone();
    }

    respond_to_all(calls, "error", &error)
}

/// Builds the `data` of Ringway's own error (docs/clients.md#error--31001).
pub fn not_served_data(reason: Reason, may_have_run: bool) -> serde_json::Value {
    let mut data = json!({ "reason": reason.word(), "mayHaveRun": may_have_run });
    if let Reason::UpstreamStatus(status) = reason {
        data["status"] = status.into();
    }
    if let Reason::Limited(limit) = reason {
        (data["limit"], data["scope"]) = (limit.setting().into(), limit.scope().into());
        if let Some(time) = limit.retry_after_ms() {
            data["retryAfterMs"] = time.into();
        }
    }
    data
}

/// Returns the reason of an error with which Ringway has answered in place of a stdio server.
pub fn host_reason(response: &[u8]) -> Option<Reason> {
    error_code(response).filter(|code| *code == NOT_SERVED)?;
    read_host_reason(&serde_json::from_slice::<serde_json::Value>(response).ok()?["error"]["data"])
}

/// Like [`host_reason`], for the error's `data`.
pub fn read_host_reason(data: &serde_json::Value) -> Option<Reason> {
    let cause = serde_json::from_value(data["stateFailure"].clone()).unwrap_or(StateFailure::Other);
    let shortage = [Limit::Memory, Limit::Pids].into_iter().find(|limit| data["limit"] == limit.setting());
    let overloaded = shortage.map_or(Reason::Overloaded, Reason::Limited);
    let reasons = [
        overloaded,
        Reason::StateUnavailable(cause),
        Reason::OutOfMemory,
        Reason::OutOfDisk,
        Reason::OutOfPids,
    ];
    reasons.into_iter().find(|reason| data["reason"] == reason.word())
}

/// Adds `Retry-After` to the response of a refused request, if the reason suggests a time.
pub fn with_retry_after(mut response: Response, reason: Option<Reason>) -> Response {
    if let Some(Reason::Limited(limit)) = reason
        && let Some(time_ms) = limit.retry_after_ms()
    {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(time_ms.div_ceil(1_000)));
    }
    response
}

pub(crate) fn respond_to_all(calls: &Calls, key: &str, outcome: &serde_json::Value) -> Bytes {
    let response = |id: &RawValue| crate::message::format_response(id, key, outcome);
    Bytes::from(match calls {
        Calls::None => response(RawValue::NULL),
        Calls::One(id) => response(id),
        Calls::Many(_) => {
            format!("[{}]", calls.ids().iter().map(|id| response(id)).collect::<Vec<_>>().join(","))
        }
    })
}

/// The key in a result's `_meta` that tells programs of a rate limit.
pub const RETRY_AFTER_META: &str = "ringway/retryAfterMs";

/// Builds an `isError` result for each tool call above a rate limit. Models see such results, and can act on them
/// (2025-11-25, tools, "Error Handling").
pub fn rate_limit_results(calls: &Calls, text: &str, wait: Duration, is_modern: bool) -> Bytes {
    let mut result = json!({ "content": [{ "type": "text", "text": text }], "isError": true });
    result["_meta"] = json!({ RETRY_AFTER_META: wait.as_millis() });
    if is_modern {
        result["resultType"] = "complete".into();
    }
    if calls.ids().is_empty() { Bytes::new() } else { respond_to_all(calls, "result", &result) }
}

/// Returns the code of a JSON-RPC error response.
pub fn error_code(message: &[u8]) -> Option<i64> {
    static KEY: LazyLock<[Finder<'static>; 1]> = LazyLock::new(|| [Finder::new("\"error\"")]);
    may_have_key(message, &*KEY).then(|| value_at(message, &["error", "code"]))??.parse().ok()
}

/// Copies a server's error for each rejected call, since servers often omit the id. Returns `None` if the body holds no
/// error.
pub fn copy_error_for_calls(refusal: &[u8], calls: &Calls) -> Option<Bytes> {
    let is_long = refusal.len() * calls.ids().len() > REPEATED_LEN_MAX;
    let refusal: serde_json::Value = serde_json::from_slice(refusal).ok()?;
    let error = refusal.get("error").filter(|_| refusal.get("jsonrpc").is_some())?;
    let code = error.get("code")?.as_i64()?;
    let message = error.get("message")?.as_str()?;
    if is_long {
        return Some(error_body(calls, code, &format!("{message:.200}"), None));
    }
    Some(error_body(calls, code, message, error.get("data")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peek;

    fn body(request: &str) -> String {
        let calls = peek(request.as_bytes(), true).expect("JSON-RPC").calls;
        String::from_utf8(error_body(&calls, -1, "no", None).to_vec()).expect("text")
    }

    #[test]
    fn server_error_is_copied_with_call_id() {
        let calls = peek(br#"{"jsonrpc":"2.0","id":"a","method":"ping"}"#, false).expect("JSON-RPC").calls;
        let refusal = br#"{"jsonrpc":"2.0","id":null,"error":{"code":-32000,"message":"no","data":1}}"#;
        let expected = r#"{"jsonrpc":"2.0","id":"a","error":{"code":-32000,"data":1,"message":"no"}}"#;
        assert_eq!(copy_error_for_calls(refusal, &calls).as_deref(), Some(expected.as_bytes()));
        for other in ["no", "{}", r#"{"error":{"code":1,"message":"x"}}"#, r#"{"jsonrpc":"2.0","error":{}}"#]
        {
            assert_eq!(copy_error_for_calls(other.as_bytes(), &calls), None, "{other}");
        }
    }

    #[test]
    fn error_preserves_id_type() {
        let error = r#""error":{"code":-1,"message":"no"}}"#;
        for id in ["7", "\"7\"", "\"ä\\n\"", "1.5"] {
            let request = format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"ping"}}"#);
            assert_eq!(body(&request), format!(r#"{{"jsonrpc":"2.0","id":{id},{error}"#));
        }
        let batch = r#"[{"jsonrpc":"2.0","id":1,"method":"a"},{"jsonrpc":"2.0","id":"b","method":"c"}]"#;
        let expected = format!(r#"[{{"jsonrpc":"2.0","id":1,{error},{{"jsonrpc":"2.0","id":"b",{error}]"#);
        assert_eq!(body(batch), expected);
    }

    #[test]
    fn modern_tool_error_has_a_result_type() {
        let calls = Calls::One(RawValue::from_string("1".to_owned()).expect("JSON"));
        let error = rate_limit_results(&calls, "Too many calls", Duration::ZERO, true);
        assert_eq!(crate::value_at(&error, &["result", "resultType"]), Some(r#""complete""#));
    }
}
