//! The bridge's own HTTP responses (2025-11-25, transports), with the error codes that the SDKs' servers use.

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use ringway_http::budget::BUDGET;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Calls, INVALID_REQUEST, RpcParseError, json_with_status};

/// Why a request is rejected.
#[derive(Debug)]
pub(super) enum RejectReason {
    Method,
    /// The content type is not JSON.
    MediaType,
    /// The client accepts neither JSON nor an event stream.
    NotAcceptable,
    NotRpc(RpcParseError),
    Version(String),
    NoSession,
    UnknownSession,
    InitializedAlready,
    /// The response to `server/discover` for a server that needs sessions, and to `initialize` in 2026-07-28.
    UnknownMethod,
    /// The response to other sessionless requests. Clients would take "method not found" for a modern server's
    /// response, and not fall back to a session.
    NeedsSession,
    /// A sessionless request lacks the required `_meta` fields.
    MissingMeta,
    /// The headers contradict the body.
    HeaderMismatch(String),
    /// A call with the same id is in flight.
    DuplicateId,
}

pub(super) fn reject(reason: RejectReason, calls: &Calls) -> Response {
    let invalid = |status, message: &str| (status, INVALID_REQUEST, message.to_owned());
    let bad_request = |message: &str| invalid(StatusCode::BAD_REQUEST, message);
    let not_found = |code, message: &str| (StatusCode::NOT_FOUND, code, message.to_owned());
    let (status, code, message) = match reason {
        RejectReason::Method => invalid(StatusCode::METHOD_NOT_ALLOWED, "Method not allowed"),
        RejectReason::MediaType => invalid(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "Unsupported Media Type: Content-Type must be application/json",
        ),
        RejectReason::NotAcceptable => invalid(
            StatusCode::NOT_ACCEPTABLE,
            "Not Acceptable: Accept must list application/json and text/event-stream",
        ),
        RejectReason::NotRpc(error) => (StatusCode::BAD_REQUEST, error.code(), error.to_string()),
        RejectReason::Version(version) => {
            bad_request(&format!("Bad Request: unsupported MCP-Protocol-Version {version:?} in this session"))
        }
        RejectReason::NoSession => bad_request("Bad Request: Mcp-Session-Id header is required"),
        RejectReason::UnknownSession => not_found(mcp::SESSION_NOT_FOUND, "Session not found"),
        RejectReason::UnknownMethod => not_found(mcp::METHOD_NOT_FOUND, "Method not found"),
        RejectReason::NeedsSession => bad_request(
            "Bad Request: unsupported protocol version: this server needs a session (send initialize)",
        ),
        RejectReason::MissingMeta => {
            (StatusCode::BAD_REQUEST, mcp::INVALID_PARAMS, mcp::modern::MISSING_META.into())
        }
        RejectReason::HeaderMismatch(mismatch) => {
            (StatusCode::BAD_REQUEST, mcp::HEADER_MISMATCH, format!("Header mismatch: {mismatch}"))
        }
        RejectReason::InitializedAlready => bad_request("Invalid request: initialized already"),
        RejectReason::DuplicateId => bad_request("Invalid request: a request with this id is in progress"),
    };

    let mut response = json_with_status(status, mcp::error_body(calls, code, &message, None));
    if status == StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, POST, DELETE"));
    }
    response
}

/// Builds a JSON response with one message or a batch.
pub(super) fn messages_response(mut responses: Vec<Bytes>, is_batch: bool) -> Response {
    let json = responses.pop_if(|_| !is_batch).unwrap_or_else(|| {
        BUDGET.count_copy([b"[".as_slice(), &responses.join(&b','), b"]"].concat().into())
    });
    json_with_status(StatusCode::OK, json)
}
