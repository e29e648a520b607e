//! Errors and hints that name the setting a stdio route needs to serve sessionless requests.

use crate::timers::DISCOVER_TIMEOUT;
use hyper::StatusCode;
use ringway_config::Route;
use ringway_host::QUEUE_TIME_MAX;
use ringway_host::stdio::probe::{SessionSupport, lacks_sessions};
use ringway_http::body::{BodyStream, full};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::json_with_status;
use ringway_mcp::{
    self as mcp, Calls, FIRST_MODERN_REVISION, INVALID_REQUEST, Json, METHOD_NOT_FOUND, UNSUPPORTED_VERSION,
};
use ringway_upstream::Replica;
use ringway_upstream::request::UpstreamRequest;
use serde_json::json;
use std::time::Duration;

const NO_SESSIONS: &str = "the server has no sessions (MCP 2026-07-28)";
const SET_AUTH_OR_AFFINITY: &str = "set `auth` or `affinity = { principal = true }` on its Ringway route";
const SET_AFFINITY: &str =
    "to pass MCP 2026-07-28 to the server, set `affinity = { principal = true }` on its Ringway route";

/// Returns how long a request may wait for the probe of its server's session support.
pub(super) fn probe_timeout(request: &UpstreamRequest<'_>, start_timeout: Duration) -> Duration {
    if peek_discover(request).0 { DISCOVER_TIMEOUT } else { start_timeout.saturating_add(QUEUE_TIME_MAX) }
}

/// Rejects a 2026-07-28 request for which no child process is started.
pub(super) fn reject(replica: &Replica, support: SessionSupport, request: &UpstreamRequest<'_>) -> Response {
    let (is_discover, calls) = peek_discover(request);
    // Skip this error for `server/discover`, since that client can fall back to a translated session.
    if support == SessionSupport::Sessionless && !is_discover {
        replica.diagnose(NO_SESSIONS, SET_AUTH_OR_AFFINITY);
        let data = json!({ "supported": [FIRST_MODERN_REVISION] });
        let message = format!("Not served: {NO_SESSIONS}; {SET_AUTH_OR_AFFINITY}");
        return json_with_status(
            StatusCode::BAD_REQUEST,
            mcp::error_body(&calls, UNSUPPORTED_VERSION, &message, Some(&data)),
        );
    }

    replica.log_hint("a client without a session is told to open one", SET_AFFINITY);
    // These two errors make clients fall back to `initialize`.
    let (status, code, message) = if is_discover {
        (StatusCode::NOT_FOUND, METHOD_NOT_FOUND, "Method not found")
    } else {
        (
            StatusCode::BAD_REQUEST,
            INVALID_REQUEST,
            "Bad Request: unsupported protocol version: this server needs a session (send initialize)",
        )
    };
    let data = (support == SessionSupport::Pending).then(|| json!({ mcp::modern::STARTING: true }));
    json_with_status(
        status,
        mcp::error_body(&calls, code, &format!("{message}; {SET_AFFINITY}"), data.as_ref()),
    )
}

/// Returns whether a child rejected `initialize` because it lacks sessions. If the route can't serve such a server,
/// appends the missing setting to the error, which the client gets only if translation fails.
pub(super) fn explain_refusal(route: &Route, response: &mut Response) -> bool {
    let BodyStream::Full(body) = response.body() else { return false };
    let body = body.clone();
    let event = mcp::split_events(&body).next().filter(|_| mcp::is_event_stream(response.headers()));
    let message = event.as_ref().map_or(&body[..], |event| &event.data);
    if !lacks_sessions(message) {
        return false;
    }

    if route.routing_key().is_none() {
        let remedy = if route.keeps_state() { SET_AFFINITY } else { SET_AUTH_OR_AFFINITY };
        let explain = |text: &str| format!("{text}; {NO_SESSIONS}; {remedy}");
        let json =
            mcp::edit::replace_string(bytes::Bytes::copy_from_slice(message), &["error", "message"], explain);
        let body = if event.is_some() { mcp::format_event(&json) } else { json };
        *response.body_mut() = full(body);
    }
    true
}

/// Returns whether the request is `server/discover`, and its id.
fn peek_discover(request: &UpstreamRequest<'_>) -> (bool, Calls) {
    let RequestBody::Buffered(body) = request.body else { return Default::default() };
    let message = mcp::peek(if request.is_valid_json { Json::valid(body) } else { body.into() }, false);
    message.map(|message| (message.method == mcp::Method::Discover, message.calls)).unwrap_or_default()
}
