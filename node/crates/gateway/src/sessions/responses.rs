//! Adapts an upstream's response for the client of a session.

use super::recovery::observe::SendResult;
use crate::routed_request::RoutedRequest;
use hyper::{Method, StatusCode};
use proto::wire::{Reason, Refusal};
use ringway_http::body::full;
use ringway_http::headers::SESSION_ID;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Calls};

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
