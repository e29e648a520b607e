//! Adapts an upstream's response for the client of a session.

use super::recovery::observe::Sent;
use super::table::live::Live;
use crate::http::body::{full, resumed};
use crate::http::headers::{EVENT_STREAM, SESSION_ID};
use crate::http::response::Response;
use crate::mcp::{self, Calls};
use crate::routed_request::{Payload, RoutedRequest};
use http_body_util::BodyExt;
use hyper::{Method, StatusCode, header};
use proto::core::link::Observation;
use proto::wire::{Reason, Refusal};

/// A larger JSON response is not turned into an event, because clients limit the size of events.
const NOTICE_CARRIER_LEN_MAX: usize = 64 * 1024;

/// Replaces the upstream's session id, which clients never see.
pub(super) fn with_own_id(request: &RoutedRequest, mut response: Response) -> Response {
    if response.headers().contains_key(SESSION_ID)
        && let Some(own) = request.headers.get(SESSION_ID)
    {
        response.headers_mut().insert(SESSION_ID, own.clone());
    }
    response
}

/// Passes on an error of a session that is alive. A client would take a 404 for the end of the session.
pub(super) async fn in_living_session(
    request: &RoutedRequest,
    cause: Observation,
    mut response: Response,
) -> Sent {
    if response.status() != StatusCode::NOT_FOUND {
        return Ok(response);
    }
    if request.method != Method::GET {
        let unclear = Refusal::perhaps_run(Reason::UpstreamStatus(StatusCode::NOT_FOUND.as_u16()));
        let (mut head, error) = response.into_parts();
        let error = mcp::collect_response(error).await.map_err(|_| unclear)?;
        let id = mcp::value_at(body(request), &["id"]);
        if cause == Observation::SessionUnknown || id.is_none() || mcp::value_at(&error, &["id"]) != id {
            return Err(unclear);
        }
        head.status = StatusCode::OK;
        return Ok(Response::from_parts(head, full(error)));
    }
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED; // the server has no such stream
    Ok(response)
}

/// Puts the notice of lost state before a response. A JSON response becomes an event stream if the client accepts one.
pub(super) async fn with_notice(request: &RoutedRequest, live: &Live, response: Response) -> Sent {
    let notice = || live.renewal().take_notice().unwrap_or_default();
    if response.status() != StatusCode::OK
        || request.method != Method::POST
        || mcp::is_compressed(response.headers())
    {
        return Ok(response); // a GET stream takes the notice when it is read
    }
    let accepts_events =
        |accept: &header::HeaderValue| accept.to_str().is_ok_and(|list| list.contains("text/event-stream"));
    let (mut head, mut body) = response.into_parts();
    if mcp::is_event_stream(&head.headers) {
        head.headers.remove(header::CONTENT_LENGTH);
        return Ok(Response::from_parts(head, resumed(notice(), body)));
    }
    if !request.headers.get_all(header::ACCEPT).any(accepts_events) || !is_call(request) {
        return Ok(Response::from_parts(head, body));
    }
    let mut json = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| Refusal::perhaps_run(Reason::UpstreamBroke))?;
        json.extend_from_slice(&frame.into_data().unwrap_or_default());
        if json.len() > NOTICE_CARRIER_LEN_MAX {
            return Ok(Response::from_parts(head, resumed(json.into(), body)));
        }
    }
    if !json.trim_ascii_start().starts_with(b"{") {
        return Ok(Response::from_parts(head, full(json)));
    }
    json.retain(|byte| !matches!(byte, b'\r' | b'\n')); // only whitespace: JSON strings escape them
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.insert(header::CONTENT_TYPE, EVENT_STREAM);
    Ok(Response::from_parts(head, full([notice(), mcp::event(&json)].concat())))
}

pub(super) fn body(request: &RoutedRequest) -> &[u8] {
    match &request.body {
        Payload::Buffered(body) => body,
        Payload::Streaming(_) => &[], // never on an MCP route
    }
}

/// Whether somebody waits for the answer.
pub(super) fn is_call(request: &RoutedRequest) -> bool {
    let Payload::Buffered(body) = &request.body else { return false };
    request.method == Method::POST
        && mcp::peek(body, true).is_ok_and(|message| !matches!(message.calls, Calls::None))
}
