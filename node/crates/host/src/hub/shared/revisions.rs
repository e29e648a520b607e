//! The messages with which one process serves clients with and without sessions.
//!
//! Many servers accept only the protocol style of their first message. The hub therefore opens a session if the server
//! supports that, and converts the requests of sessionless clients. Otherwise clients get the server's refusal of
//! `initialize`, and the bridge translates their sessions.

use bytes::Bytes;
use ringway_mcp::{FIRST_MODERN_REVISION, RawObject, UNSUPPORTED_VERSION};
use serde_json::{Value, json};

pub(super) const INITIALIZED: &str = r#"{"jsonrpc":"2.0","method":"notifications/initialized"}"#;
pub(super) const NEEDS_SESSION: &str = "Method not found; send initialize, or set `sessionless = true` on the Ringway \
    route if the shared server speaks MCP 2026-07-28";

/// Declares no `roots`, because servers cache them and would apply one caller's roots to all callers.
pub(super) fn initialize_request() -> Bytes {
    let params = json!({
        "protocolVersion": "2025-11-25",
        "capabilities": { "sampling": {}, "elicitation": { "form": {}, "url": {} } },
        "clientInfo": { "name": "ringway", "version": env!("CARGO_PKG_VERSION") },
    });
    json!({ "jsonrpc": "2.0", "id": 0, "method": "initialize", "params": params }).to_string().into()
}

/// Returns the response of a server without sessions to `initialize`.
pub(super) fn initialize_refusal() -> Bytes {
    let error = json!({
        "code": UNSUPPORTED_VERSION,
        "message": "The Ringway route has `sessionless = true`, so its server must speak MCP 2026-07-28",
        "data": { "supported": [FIRST_MODERN_REVISION] },
    });
    json!({ "jsonrpc": "2.0", "id": 0, "error": error }).to_string().into()
}

/// Returns the `_meta` of the hub's own requests to a server without sessions.
pub(super) fn sessionless_meta() -> Value {
    json!({
        "io.modelcontextprotocol/protocolVersion": FIRST_MODERN_REVISION,
        "io.modelcontextprotocol/clientCapabilities": { "extensions": { "io.modelcontextprotocol/tasks": {} } },
        "io.modelcontextprotocol/clientInfo": { "name": "ringway", "version": env!("CARGO_PKG_VERSION") },
    })
}

/// Removes the fields that mark a request as sessionless.
pub(super) fn to_session_request(request: &Bytes) -> Bytes {
    edit_object(request, "params", |params| {
        let meta = params.object("_meta").without(|key| {
            let name = key.strip_prefix("io.modelcontextprotocol/");
            matches!(name, Some("protocolVersion" | "clientCapabilities" | "clientInfo" | "logLevel"))
        });
        params.clone().with("_meta", meta)
    })
}

/// Adds the fields that sessionless clients require in a result.
pub(super) fn to_sessionless_response(method: &str, response: &Bytes) -> Bytes {
    edit_object(response, "result", |mut result| {
        if method.ends_with("/list") || method == "resources/read" {
            result = result.with("ttlMs", 0).with("cacheScope", r#""private""#);
        }
        if result.raw("resultType").is_some() { result } else { result.with("resultType", r#""complete""#) }
    })
}

/// Edits the object at `key` of a message, if there is one.
pub(super) fn edit_object<'a>(
    message: &'a Bytes,
    key: &str,
    edit: impl FnOnce(RawObject<'a>) -> RawObject<'a>,
) -> Bytes {
    match (str::from_utf8(message).ok().and_then(RawObject::parse), RawObject::index(message, key)) {
        (Some(envelope), Some(object)) => envelope.with(key, edit(object)).into_message(),
        _ => message.clone(),
    }
}
