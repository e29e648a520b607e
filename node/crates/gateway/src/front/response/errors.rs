//! The status codes and JSON-RPC errors that Ringway itself generates (docs/clients.md#errors). Details for operators
//! go to the log only. A transparent route has the same messages as text.

use crate::failures::{Failure, FailureReason};
use crate::front::connection::early_reject::EarlyReject;
use crate::front::request::rejection::Rejection;
use crate::router::RouteError;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use proto::wire::{GoneReason, Limit, NotHere, Reason, Refusal};
use ringway_auth::caller::Denied;
use ringway_config::Route;
use ringway_http::body::full;
use ringway_http::response::Response;
use ringway_mcp::json_with_status;
use ringway_mcp::{
    Calls, INVALID_REQUEST, METHOD_NOT_FOUND, NOT_SERVED, SESSION_NOT_FOUND, budget_exceeded_error,
    error_body, not_served_data,
};
use ringway_metrics::{Metrics, WhyLabels};
use std::sync::Arc;

const LACKS_SCOPE: &str = "Forbidden: the token lacks a scope";

/// The form of Ringway's own errors on a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::front) enum ErrorFormat {
    JsonRpc,
    /// For people at a browser.
    Text,
}

impl ErrorFormat {
    pub(in crate::front) fn of(route: Option<&Arc<Route>>) -> Self {
        if route.is_some_and(|route| !route.speaks_mcp()) { Self::Text } else { Self::JsonRpc }
    }

    /// Builds the response to a request that was rejected before routing.
    pub(in crate::front) fn rejection(self, rejection: Rejection) -> Response {
        explained(rejection.failure(), rejection_response(rejection, self))
    }

    /// Builds the response to a routed request that failed, and returns it with its outcome label for the metrics.
    pub(in crate::front) fn failure(
        self,
        failure: &RouteError,
        calls: &Calls,
        metrics: &Metrics,
    ) -> (Response, &'static str) {
        match failure {
            RouteError::Refused(Refusal::Gone(why)) => {
                record_gone(*why, metrics);
                (explained(Some((*why).into()), session_not_found(calls)), "gone")
            }
            RouteError::Refused(Refusal::Undelivered { reason, may_have_run }) => {
                tracing::info!(%reason, may_have_run, "request not served");
                (self.undelivered(calls, *reason, *may_have_run), "undelivered")
            }
            // Only exchanged between nodes; reaching a client would be a bug.
            RouteError::NotHere(NotHere { .. }) => {
                (self.undelivered(calls, Reason::OwnerUnreachable, false), "undelivered")
            }
        }
    }

    fn invalid(self, status: StatusCode, message: &str) -> Response {
        match self {
            Self::JsonRpc => json_rpc(status, &Calls::None, INVALID_REQUEST, message),
            Self::Text => error_page(status, message),
        }
    }

    fn undelivered(self, calls: &Calls, reason: Reason, may_have_run: bool) -> Response {
        match self {
            Self::JsonRpc => undelivered_response(calls, reason, may_have_run),
            Self::Text => undelivered_page(reason, may_have_run),
        }
    }
}

/// [`ErrorFormat::rejection`] for MCP clients.
pub(in crate::front) fn rejection(rejection: Rejection) -> Response {
    ErrorFormat::JsonRpc.rejection(rejection)
}

/// Attaches the reason that the last stage records.
fn explained(failure: Option<Failure>, mut response: Response) -> Response {
    if let Some(failure) = failure {
        response.extensions_mut().insert(failure);
    }
    response
}

fn rejection_response(rejection: Rejection, format: ErrorFormat) -> Response {
    let invalid = |status, message: &str| format.invalid(status, message);
    match rejection {
        Rejection::NoRoute => text_response(
            StatusCode::NOT_FOUND,
            "no route has this path; the node's log and `ringway check` list the paths\n",
        ),
        Rejection::BadHostCount => {
            text_response(StatusCode::BAD_REQUEST, "HTTP/1.1 requires one Host header\n")
        }
        Rejection::Loop => {
            tracing::warn!("request loop detected: an upstream's URL points at a node of this cluster");
            let message = "Loop detected: an upstream of this gateway is the gateway itself";
            invalid(StatusCode::LOOP_DETECTED, message)
        }
        Rejection::DotSegment => {
            text_response(StatusCode::BAD_REQUEST, "the path has a \".\" or \"..\" in it\n")
        }
        Rejection::ForeignOrigin => {
            invalid(StatusCode::FORBIDDEN, "Forbidden: this Origin is not in allowed_origins")
        }
        Rejection::ForeignHost => invalid(
            StatusCode::FORBIDDEN,
            "Forbidden: this Host is not allowed; call the node by its IP address, or add the name to allowed_hosts",
        ),
        Rejection::Method(allowed) => {
            let mut response = invalid(StatusCode::METHOD_NOT_ALLOWED, "Method not allowed");
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
            response
        }
        Rejection::Preflight(response) | Rejection::Tool(response) => response,
        Rejection::TooLarge { len_max } => {
            let message = format!("Request body is larger than {len_max} bytes");
            invalid(StatusCode::PAYLOAD_TOO_LARGE, &message)
        }
        Rejection::TooManyChunks { chunks_max } => {
            let message = format!("Request body has more than {chunks_max} chunks");
            invalid(StatusCode::PAYLOAD_TOO_LARGE, &message)
        }
        Rejection::SlowBody(time) => {
            let message = format!("The request body was not complete within {time:?} (body_timeout)");
            invalid(StatusCode::REQUEST_TIMEOUT, &message)
        }
        Rejection::LongTarget => {
            let message = "The request target (path and query) is longer than 16 KiB";
            invalid(StatusCode::URI_TOO_LONG, message)
        }
        Rejection::LongPath => invalid(StatusCode::URI_TOO_LONG, "The path is longer than 512 bytes"),
        Rejection::LongHead => {
            let message = "The request headers are larger than 64 KiB in total";
            invalid(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, message)
        }
        Rejection::IncompleteBody => {
            text_response(StatusCode::BAD_REQUEST, "the request body is incomplete\n")
        }
        Rejection::NotRpc(error) => {
            json_rpc(StatusCode::BAD_REQUEST, &Calls::None, error.code(), &error.to_string())
        }
        Rejection::Ambiguous(what, calls) => {
            tracing::info!("refused on a route with tool rules: {what}");
            json_rpc(StatusCode::BAD_REQUEST, &calls, what.code(), &format!("Invalid request: {what}"))
        }
        Rejection::BuffersFull(calls) => {
            tracing::warn!("refused a request: max_buffered_bytes is reached");
            not_served(&calls, budget_exceeded_error(&calls, false))
        }
        Rejection::NoSession(calls) => no_session(&calls),
        Rejection::NoSessionId(calls) => {
            let message = "Bad Request: the parameter sessionId is missing (the endpoint event names it)";
            json_rpc(StatusCode::BAD_REQUEST, &calls, INVALID_REQUEST, message)
        }
        Rejection::Gone(_, calls) => session_not_found(&calls),
        Rejection::Denied(why, challenge) => {
            let mut response = invalid(StatusCode::UNAUTHORIZED, &format!("Unauthorized: {why}"));
            response.headers_mut().insert(header::WWW_AUTHENTICATE, *challenge);
            response
        }
        Rejection::Forbidden { why, .. } => invalid(StatusCode::FORBIDDEN, &format!("Forbidden: {why}")),
        Rejection::Blocked => invalid(StatusCode::FORBIDDEN, &format!("Forbidden: {}", Denied::BLOCKED)),
        Rejection::InsufficientScope(challenge) => {
            let mut response = invalid(StatusCode::FORBIDDEN, LACKS_SCOPE);
            response.headers_mut().insert(header::WWW_AUTHENTICATE, *challenge);
            response
        }
        Rejection::ConnectionLimit(limit) => EarlyReject::Full(limit).to_response(),
        Rejection::Undelivered(reason, calls) => format.undelivered(&calls, reason, false),
    }
}

/// [`ErrorFormat::failure`] for MCP clients.
pub(in crate::front) fn failure(
    failure: &RouteError,
    calls: &Calls,
    metrics: &Metrics,
) -> (Response, &'static str) {
    ErrorFormat::JsonRpc.failure(failure, calls, metrics)
}

/// Logs and counts why a session was not found; the client gets only a 404.
pub(in crate::front) fn record_gone(why: GoneReason, metrics: &Metrics) {
    tracing::info!(%why, "session not found");
    metrics.sessions_not_found.get_or_create(&WhyLabels { why: why.word() }).inc();
}

/// Builds the 403 for a token that lacks a scope named in `challenge` (RFC 6750, 3.1).
pub(in crate::front) fn insufficient_scope(challenge: HeaderValue, calls: &Calls) -> Response {
    let mut response = json_rpc(StatusCode::FORBIDDEN, calls, INVALID_REQUEST, LACKS_SCOPE);
    response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    response
}

/// Builds a 200 response for a call that never reaches a server.
pub(in crate::front) fn local_reply(message: Bytes) -> Response {
    json_with_status(StatusCode::OK, message)
}

/// Builds the 400 for a missing session id.
pub(in crate::front) fn no_session(calls: &Calls) -> Response {
    let message = "Bad Request: Mcp-Session-Id header is required (send initialize first)";
    json_rpc(StatusCode::BAD_REQUEST, calls, INVALID_REQUEST, message)
}

/// Rejects `server/discover` for an upstream that supports only sessions, which makes clients fall back to
/// `initialize`.
pub(in crate::front) fn method_not_found(calls: &Calls) -> Response {
    json_rpc(StatusCode::NOT_FOUND, calls, METHOD_NOT_FOUND, "Method not found")
}

/// Builds a cacheable JSON response.
pub(in crate::front) fn document(document: &serde_json::Value) -> Response {
    let mut response = json_with_status(StatusCode::OK, Bytes::from(document.to_string()));
    // Keep the cache time short, so that clients notice a changed configuration within minutes.
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("max-age=300"));
    response
}

/// Builds the 202 for an HTTP+SSE client's message, with the same text as the SDKs' servers.
pub(in crate::front) fn accepted() -> Response {
    let mut response = text_response(StatusCode::ACCEPTED, "Accepted");
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Builds the JSON-RPC error for calls that got no response.
pub(in crate::front) fn undelivered_body(calls: &Calls, reason: Reason, may_have_run: bool) -> Bytes {
    let message = undelivered_message(reason, may_have_run);
    error_body(calls, NOT_SERVED, &message, Some(&not_served_data(reason, may_have_run)))
}

/// Builds the JSON-RPC error for calls whose responses a node has received and dropped.
pub(in crate::front) fn dropped_result_body(calls: &Calls) -> Bytes {
    let message = "The request has run, but its result is no longer kept";
    error_body(calls, NOT_SERVED, message, Some(&not_served_data(Reason::AnswerLost, true)))
}

fn undelivered_message(reason: Reason, may_have_run: bool) -> String {
    let message = match (reason, may_have_run) {
        (Reason::KeysUnknown, _) => "The token issuer's keys can't be fetched; try again",
        (Reason::OwnerLost, true) => "The node that served this session died; the request may have run",
        (Reason::OwnerLost, false) => "The node that served this session is gone, and so is the session",
        (Reason::Limited(Limit::NewSessions { .. }), _) => {
            "Too many new sessions; this one was not opened. Try again later"
        }
        (Reason::Limited(Limit::ClientSessions), _) => "Session limit reached for this client",
        (Reason::Limited(Limit::Memory), _) => {
            "No memory is free for another server or session; try again later"
        }
        (Reason::Limited(Limit::Pids), _) => {
            "No threads or processes are free for another server; try again later"
        }
        (Reason::Limited(_), _) => "Session limit reached",
        (_, true) => "The request got no usable answer; it may have run",
        (_, false) => "The request could not be delivered and has not run",
    };
    match describe_server_failure(reason) {
        Some(cause) => format!("{message}: {cause}"),
        None => message.to_owned(),
    }
}

/// Builds the JSON-RPC error for a list of tools that is too large to apply tool rules to.
pub(in crate::front) fn large_list_body(calls: &Calls) -> Bytes {
    let limit_mib = ringway_mcp::EVENT_LEN_MAX >> 20;
    let message =
        format!("The server's list of tools exceeds {limit_mib} MiB, the limit on a route with tool rules");
    error_body(calls, NOT_SERVED, &message, Some(&not_served_data(Reason::UpstreamInvalid, true)))
}

/// Like [`failure`], for [`large_list_body`].
pub(in crate::front) fn large_list(calls: &Calls) -> (Response, &'static str) {
    (not_served(calls, large_list_body(calls)), "undelivered")
}

/// Describes how the server has failed, without its address, command or output.
fn describe_server_failure(reason: Reason) -> Option<String> {
    match reason {
        Reason::NotStarted { cause, .. } => Some(format!("the server did not start; it {cause}")),
        Reason::CallerUnknown => {
            Some("the caller's name or a claim can't be passed to the server".to_owned())
        }
        Reason::CallTimeout => Some("the server did not answer within call_timeout".to_owned()),
        Reason::StateUnavailable(cause) => Some(format!("the server's state is unavailable: {cause}")),
        Reason::OutOfMemory => Some("the server needs more memory than it can get".to_owned()),
        Reason::OutOfDisk => Some("the server needs more disk space than it can get; ask the operator to delete its files or give it more".to_owned()),
        Reason::OutOfPids => Some("the server needs more threads or processes than it can get".to_owned()),
Reason::LongSessionId(len_max) => Some(format!("the server's session id is longer than {len_max} bytes")),
        Reason::NoHeaders(cause) => Some(cause.to_string()),
        Reason::UpstreamUnreachable => Some("the server is unavailable".to_owned()),
        Reason::ServerLost => Some("the node that ran the server was lost".to_owned()),
        Reason::UpstreamBroke | Reason::IdleClosed => Some("the connection to the server broke".to_owned()),
        Reason::UpstreamStatus(status) => Some(format!("the server answered with HTTP status {status}")),
        Reason::UpstreamInvalid
        | Reason::OwnerLost
        | Reason::OwnerUnreachable
        | Reason::OwnerBroke
        | Reason::Overloaded
        | Reason::Moved
| Reason::AccessWithdrawn
        | Reason::AnswerLost
        | Reason::NoUpstream
        | Reason::Limited(_)
        | Reason::KeysUnknown => None,
    }
}

fn undelivered_response(calls: &Calls, reason: Reason, may_have_run: bool) -> Response {
    ringway_mcp::with_retry_after(
        not_served(calls, undelivered_body(calls, reason, may_have_run)),
        Some(reason),
    )
}

fn undelivered_page(reason: Reason, may_have_run: bool) -> Response {
    let status = match (reason, may_have_run) {
        (Reason::CallTimeout, _) => StatusCode::GATEWAY_TIMEOUT,
        (_, true) => StatusCode::BAD_GATEWAY,
        (_, false) => StatusCode::SERVICE_UNAVAILABLE,
    };
    let message = undelivered_message(reason, may_have_run);
    let mut response = error_page(status, &format!("{message} ({reason})"));
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    let reason = FailureReason::from_word(reason.word()).unwrap_or(FailureReason::NotServed);
    explained(Some(Failure::new(reason, message)), response)
}

fn error_page(status: StatusCode, message: &str) -> Response {
    text_response(status, format!("{status}\n\n{message}\n"))
}

fn not_served(calls: &Calls, error: Bytes) -> Response {
    // Clients handle a 200 with an error, but fail permanently on a 5xx to a POST that awaits a response.
    let status = if matches!(calls, Calls::None) { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    let mut response = json_with_status(status, error);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

fn session_not_found(calls: &Calls) -> Response {
    json_rpc(StatusCode::NOT_FOUND, calls, SESSION_NOT_FOUND, "Session not found")
}

fn json_rpc(status: StatusCode, calls: &Calls, code: i64, message: &str) -> Response {
    json_with_status(status, error_body(calls, code, message, None))
}

fn text_response(status: StatusCode, text: impl Into<Bytes>) -> Response {
    let mut response = Response::new(full(text));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}
