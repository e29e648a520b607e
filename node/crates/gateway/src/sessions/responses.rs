//! Adapts an upstream's response for the client of a session.

use super::recovery::observe::SendResult;
use super::table::live::LiveSession;
use crate::backends::results::read_ahead;
use crate::routed_request::RoutedRequest;
use bytes::Bytes;
use hyper::{Method, StatusCode, header};
use proto::wire::{Reason, Refusal};
use ringway_http::body::{full, with_prefix};
use ringway_http::headers::SESSION_ID;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Calls};
use std::sync::atomic::Ordering;

/// Larger JSON responses are not buffered to carry the notice; the next response gets it.
const NOTICE_CARRIER_LEN_MAX: usize = 64 * 1024;

/// Replaces the upstream's session id, which clients must never see, with the sealed one.
pub(super) fn with_client_session_id(request: &RoutedRequest, mut response: Response) -> Response {
    if response.headers().contains_key(SESSION_ID)
        && let Some(sealed_id) = request.headers.get(SESSION_ID)
    {
        response.headers_mut().insert(SESSION_ID, sealed_id);
    }
    response
}

/// Forwards an error of a session that is still alive, rewriting a 404, which a client would take as the session's end.
pub(super) async fn mask_not_found(request: &RoutedRequest, mut response: Response) -> SendResult {
    if response.status() != StatusCode::NOT_FOUND {
        return Ok(response);
    }
    if request.method != Method::GET {
        let unknown_outcome = Refusal::maybe_run(Reason::UpstreamStatus(StatusCode::NOT_FOUND.as_u16()));
        let (mut head, error) = response.into_parts();
        let error = mcp::collect_response(error).await.map_err(|_| unknown_outcome)?;
        let id = mcp::value_at(buffered_body(request), &["id"]);
        let ends_session = mcp::error_code(&error) == Some(mcp::SESSION_NOT_FOUND);
        if ends_session || id.is_none() || mcp::value_at(&error, &["id"]) != id {
            return Err(unknown_outcome);
        }
        head.status = StatusCode::OK;
        return Ok(Response::from_parts(head, full(error)));
    }
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED; // the server has no standalone stream
    Ok(response)
}

/// Builds the event with the log message that tells the client of lost state.
pub(super) fn loss_notice(description: &str) -> Bytes {
    mcp::format_event(&mcp::loss::notice(description))
}

/// Notifies the client of lost state: by a log message before a streamed response, or in the `_meta` of a JSON result.
pub(super) async fn with_notice(
    request: &RoutedRequest,
    live: &LiveSession,
    mut response: Response,
) -> SendResult {
    if response.status() != StatusCode::OK || !is_call(request) || mcp::is_compressed(response.headers()) {
        return Ok(response); // a GET stream takes the notice when it is read
    }
    let is_ping = mcp::value_at(buffered_body(request), &["method"]) == Some(r#""ping""#);
    if is_ping && !mcp::is_event_stream(response.headers()) {
        return Ok(response); // clients discard the result of a ping
    }

    let recovery = live.recovery();
    response.headers_mut().remove(header::CONTENT_LENGTH);
    if mcp::is_event_stream(response.headers()) {
        recovery.is_notice_pending.store(false, Ordering::Relaxed);
        return Ok(response.map(|body| with_prefix(recovery.take_notice().unwrap_or_default(), body)));
    }

    let (response, json) = read_ahead(response, NOTICE_CARRIER_LEN_MAX, |_| false).await?;
    if json.len() > NOTICE_CARRIER_LEN_MAX {
        return Ok(response);
    }
    let marked = mcp::loss::with_lost_flag(&json)
        .filter(|_| recovery.is_notice_pending.swap(false, Ordering::Relaxed));
    Ok(response.map(|body| marked.map_or(body, full)))
}

pub(super) fn buffered_body(request: &RoutedRequest) -> &[u8] {
    match &request.body {
        RequestBody::Buffered(body) => body,
        RequestBody::Streaming(_) => &[], // never on an MCP route
    }
}

/// Returns whether the request expects a JSON-RPC response.
pub(super) fn is_call(request: &RoutedRequest) -> bool {
    let RequestBody::Buffered(body) = &request.body else { return false };
    request.method == Method::POST
        && mcp::peek(body, true).is_ok_and(|message| !matches!(message.calls, Calls::None))
}
