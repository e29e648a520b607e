//! Classifies an upstream's responses as [`Observation`]s.
//!
//! No response of an HTTP server proves that a session is lost, so none is searched for words. A repair tests that.

use crate::backends::faults::{is_server_error, record_server_error};
use crate::backends::results::{read_error, reply_to};
use crate::backends::upstream_session::UpstreamSession;
use bytes::Bytes;
use hyper::{Method, StatusCode, header};
use proto::wire::{Reason, Refusal};
use ringway_decisions::link::{Observation, Rejection};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_os::clock;
use ringway_upstream::Replica;
use serde_json::Value;

/// JSON-RPC error codes that concern a request rather than its session.
const REQUEST_ERROR_CODES: [i64; 4] = [-32_700, -32_601, -32_602, -32_603];

pub(in crate::sessions) type SendResult = Result<Response, Refusal>;

/// Classifies what a request's result reveals about its session. `request` is the request's body.
pub(in crate::sessions) async fn observe(
    upstream: &UpstreamSession,
    method: &Method,
    headers: &Headers,
    request: &[u8],
    sent: SendResult,
) -> (Observation, SendResult) {
    let (replica, is_bridged) = (upstream.replica(), upstream.is_bridged());
    let response = match sent {
        Ok(response) => response,
        Err(Refusal::Undelivered { reason: Reason::UpstreamUnreachable, may_have_run: false }) => {
            if is_bridged {
                return (Observation::Exited, sent);
            }
            replica.record_unreachable(clock::now());
            return (replica.classify_failure(), sent);
        }
        // A TCP proxy without a backend accepts connections and closes them.
        Err(Refusal::Undelivered { reason: Reason::UpstreamBroke, .. }) if !is_bridged => {
            return (Observation::GatewayError, sent);
        }
        Err(_) => return (Observation::Inconclusive, sent),
    };

    upstream.record_response();
    let status = response.status();
    if is_bridged {
        let has_exited = status == StatusCode::NOT_FOUND;
        return (if has_exited { Observation::Exited } else { Observation::Answered }, Ok(response));
    }

    let (mut response, text) = if status.is_client_error() || status.is_server_error() {
        match read_error(response).await {
            Ok(read) => read,
            Err(refusal) => return (Observation::Failed, Err(refusal)),
        }
    } else {
        (response, Bytes::new())
    };
    record_status(replica, headers, request, status, &text);

    if ends_session_for_clients(status) && reply_to(request, &text).is_some_and(is_about_request) {
        *response.status_mut() = StatusCode::OK;
    }
    (classify(method, &response, &text), Ok(response))
}

/// Updates the replica's reported health. Only messages show a server's health, since a server need not support GET and DELETE.
fn record_status(replica: &Replica, headers: &Headers, request: &[u8], status: StatusCode, text: &[u8]) {
    let is_message = !request.is_empty();
    if is_server_error(request, status, text) {
        let what = format!("a request in a session got {status}");
        if is_message {
            record_server_error(replica, headers, status, what);
        } else {
            replica.record_error(what);
        }
    } else if is_message && status == StatusCode::OK {
        replica.set_faulty(false);
    }
}

/// Returns whether clients may take a status as the end of their session.
fn ends_session_for_clients(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 404 | 410)
}

fn is_about_request(reply: Value) -> bool {
    reply.get("result").is_some()
        || reply["error"]["code"].as_i64().is_some_and(|code| REQUEST_ERROR_CODES.contains(&code))
}

fn classify(method: &Method, response: &Response, text: &[u8]) -> Observation {
    let status = response.status();
    if status.is_success() {
        return Observation::Answered;
    }

    let observation = Observation::of_failure(Rejection {
        status: status.as_u16(),
        code: mcp::error_code(text),
        has_retry_after: response.headers().contains_key(header::RETRY_AFTER),
    });
    // A server need not support GET and DELETE.
    let may_be_unsupported = observation == Observation::Failed || status == StatusCode::METHOD_NOT_ALLOWED;
    // Any other rejection of a DELETE stands, since the node would end the session without a test.
    let is_refused_delete =
        method == Method::DELETE && status.is_client_error() && !ends_session_for_clients(status);
    if (method != Method::POST && may_be_unsupported) || is_refused_delete {
        return Observation::Inconclusive;
    }
    observation
}

#[cfg(test)]
mod tests {
    use super::*;
    use Observation::{Failed, GatewayError, Inconclusive, NotFound, Rejected};

    #[test]
    fn classifies_errors_without_reading_their_words() {
        let with_code = Rejection { code: Some(-32_000), ..Rejection::bare(401) };
        for (method, status, text, expected) in [
            (Method::POST, 404, "Session not found", NotFound),
            (Method::POST, 410, "", NotFound),
            (Method::POST, 400, "Unknown Mcp-Session-Id", Rejected(Rejection::bare(400))),
            (Method::POST, 401, r#"{"id":7,"error":{"code":-32000}}"#, Rejected(with_code)),
            (Method::POST, 500, "", Failed),
            (Method::GET, 401, "", Rejected(Rejection::bare(401))),
            (Method::GET, 405, "", Inconclusive),
            (Method::GET, 500, "", Inconclusive),
            (Method::GET, 503, "", GatewayError),
            (Method::DELETE, 400, "", Rejected(Rejection::bare(400))),
            (Method::DELETE, 401, "", Inconclusive),
            (Method::DELETE, 404, "", NotFound),
        ] {
            let response = mcp::empty_response(StatusCode::from_u16(status).expect("a status"));
            assert_eq!(classify(&method, &response, text.as_bytes()), expected, "{method} {status}");
        }
    }
}
