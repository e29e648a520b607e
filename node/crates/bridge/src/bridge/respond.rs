//! The bridge's own HTTP responses (2025-11-25, transports), with the error codes that the SDKs' servers use.

use super::reader::SessionEventBody;
use super::stream::ResponseFormat;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{self, HeaderName, HeaderValue};
use ringway_http::body::{BodyStream, full, poll_body};
use ringway_http::budget::BUDGET;
use ringway_http::headers::{EVENT_STREAM, JSON, SESSION_ID};
use ringway_http::response::Response;
use ringway_mcp::{
    Calls, HEADER_MISMATCH, INVALID_PARAMS, INVALID_REQUEST, METHOD_NOT_FOUND, RpcParseError,
    SESSION_NOT_FOUND, error_body, format_event, modern,
};

const ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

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
    let (status, code, message) = match reason {
        RejectReason::Method => {
            (StatusCode::METHOD_NOT_ALLOWED, INVALID_REQUEST, "Method not allowed".into())
        }
        RejectReason::MediaType => (
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            INVALID_REQUEST,
            "Unsupported Media Type: Content-Type must be application/json".into(),
        ),
        RejectReason::NotAcceptable => (
            StatusCode::NOT_ACCEPTABLE,
            INVALID_REQUEST,
            "Not Acceptable: Accept must list application/json and text/event-stream".into(),
        ),
        RejectReason::NotRpc(error) => (StatusCode::BAD_REQUEST, error.code(), error.to_string()),
        RejectReason::Version(version) => (
            StatusCode::BAD_REQUEST,
            INVALID_REQUEST,
            format!("Bad Request: unsupported MCP-Protocol-Version {version:?} in this session"),
        ),
        RejectReason::NoSession => (
            StatusCode::BAD_REQUEST,
            INVALID_REQUEST,
            "Bad Request: Mcp-Session-Id header is required".into(),
        ),
        RejectReason::UnknownSession => {
            (StatusCode::NOT_FOUND, SESSION_NOT_FOUND, "Session not found".into())
        }
        RejectReason::UnknownMethod => (StatusCode::NOT_FOUND, METHOD_NOT_FOUND, "Method not found".into()),
        RejectReason::NeedsSession => (
            StatusCode::BAD_REQUEST,
            INVALID_REQUEST,
            "Bad Request: unsupported protocol version: this server needs a session (send initialize)".into(),
        ),
        RejectReason::MissingMeta => (StatusCode::BAD_REQUEST, INVALID_PARAMS, modern::MISSING_META.into()),
        RejectReason::HeaderMismatch(mismatch) => {
            (StatusCode::BAD_REQUEST, HEADER_MISMATCH, format!("Header mismatch: {mismatch}"))
        }
        RejectReason::InitializedAlready => {
            (StatusCode::BAD_REQUEST, INVALID_REQUEST, "Invalid request: initialized already".into())
        }
        RejectReason::DuplicateId => (
            StatusCode::BAD_REQUEST,
            INVALID_REQUEST,
            "Invalid request: a request with this id is in progress".into(),
        ),
    };

    let mut response = json_response(error_body(calls, code, &message, None));
    *response.status_mut() = status;
    if status == StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, POST, DELETE"));
    }
    response
}

/// Responds to a resume after a stream's last event. All clients treat 405 as the end, whereas they retry an empty
/// stream forever.
pub(super) fn nothing_to_resume() -> Response {
    reject(RejectReason::Method, &Calls::None)
}

pub(super) fn initialize_response(message: Bytes, format: ResponseFormat, session: Option<&str>) -> Response {
    let mut response = match format {
        ResponseFormat::Json => json_response(message),
        ResponseFormat::Events => event_stream(full(format_event(&message))),
    };
    if let Some(session) = session {
        let session = HeaderValue::from_str(session).expect("hexadecimal digits");
        response.headers_mut().insert(SESSION_ID, session);
    }
    response
}

/// Builds a JSON response with one message or a batch.
pub(super) fn messages_response(mut responses: Vec<Bytes>, is_batch: bool) -> Response {
    match responses.pop() {
        Some(only) if !is_batch => json_response(only),
        last => {
            responses.extend(last);
            json_response(
                BUDGET.count_copy([b"[".as_slice(), &responses.join(&b","[..]), b"]"].concat().into()),
            )
        }
    }
}

pub(super) fn event_stream_response(mut events: SessionEventBody) -> Response {
    event_stream(poll_body(move |cx| events.poll_chunk(cx)))
}

/// Builds an event stream response from buffered events.
pub(super) fn complete_event_stream(events: Bytes) -> Response {
    event_stream(full(events))
}

pub(super) fn accepted_response() -> Response {
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::ACCEPTED;
    response
}

pub(super) fn session_ended() -> Response {
    Response::new(full(Bytes::new()))
}

pub fn json_with_status(status: StatusCode, message: impl Into<Bytes>) -> Response {
    let mut response = json_response(message);
    *response.status_mut() = status;
    response
}

fn json_response(body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(full(body));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    response
}

pub(super) fn event_stream(body: BodyStream) -> Response {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, EVENT_STREAM);
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, no-transform"));
    // Stops nginx and similar proxies from buffering events.
    headers.insert(ACCEL_BUFFERING, HeaderValue::from_static("no"));
    response
}
