//! Classifies an upstream's responses as [`Observation`]s.
//!
//! Servers report an unknown session with 400, 404 or 410, each in its own words. Some use the same statuses for a
//! single request, and balancers use them for a missing route.

use crate::backends::faults::is_server_error;
use crate::backends::results::{read_error, reply_to};
use crate::backends::upstream_session::UpstreamSession;
use bytes::Bytes;
use hyper::StatusCode;
use proto::wire::{Reason, Refusal};
use ringway_decisions::link::Observation;
use ringway_http::response::Response;
use ringway_os::clock;
use ringway_upstream::Replica;
use serde_json::Value;

/// JSON-RPC error codes that concern a request rather than its session.
const REQUEST_ERROR_CODES: [i64; 4] = [-32_700, -32_601, -32_602, -32_603];

pub(in crate::sessions) type SendResult = Result<Response, Refusal>;

/// Classifies what a request's result reveals about its session. `request` is the request's body.
pub(in crate::sessions) async fn observe(
    upstream: &UpstreamSession,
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

    let (mut response, text) = if is_rejection(status) || status.is_server_error() {
        match read_error(response).await {
            Ok(read) => read,
            Err(refusal) => return (Observation::Failed, Err(refusal)),
        }
    } else {
        (response, Bytes::new())
    };
    record_status(replica, request, status, &text);

    let observation = classify(status, &text, request);
    if observation == Observation::Answered && is_rejection(status) {
        *response.status_mut() = StatusCode::OK; // clients take a 404 as the end of their session
    }
    (observation, Ok(response))
}

/// Updates the replica's reported health. Only messages show a server's health, since a server need not support GET and DELETE.
fn record_status(replica: &Replica, request: &[u8], status: StatusCode, text: &[u8]) {
    let is_fault = is_server_error(request, status, text);
    if is_fault {
        replica.record_error(format!("a request in a session got {status}"));
    }
    if !request.is_empty() && (status == StatusCode::OK || is_fault) {
        replica.set_faulty(is_fault);
    }
}

fn is_rejection(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 404 | 410)
}

fn classify(status: StatusCode, text: &[u8], request: &[u8]) -> Observation {
    match status.as_u16() {
        _ if is_rejection(status) => classify_rejection(status, text, request),
        200..300 => Observation::Answered,
        401 | 403 => Observation::Unauthorized,
        502..=504 => Observation::GatewayError,
        // The session is busy or has reached a limit, which a new session must not evade.
        402 | 408 | 409 | 423 | 425 | 429 => Observation::Inconclusive,
        _ if request.is_empty() => Observation::Inconclusive, // a server need not support GET and DELETE
        _ => Observation::Failed,
    }
}

fn classify_rejection(status: StatusCode, text: &[u8], request: &[u8]) -> Observation {
    let is_about_request = |reply: Value| {
        reply.get("result").is_some()
            || reply["error"]["code"].as_i64().is_some_and(|code| REQUEST_ERROR_CODES.contains(&code))
    };
    if reply_to(request, text).is_some_and(is_about_request) {
        return Observation::Answered;
    }

    let text = String::from_utf8_lossy(text).to_ascii_lowercase();
    let names_session = text.contains("session") || text.contains("initiali");
    // Ignore the text of an HTML page, since a balancer's error page may contain any word.
    let is_page = text.trim_start().starts_with('<');
    let is_bad_request = status == StatusCode::BAD_REQUEST;
    if names_session && !is_page {
        Observation::SessionUnknown
    } else if names_session || !is_bad_request || request.is_empty() {
        Observation::NotFound // a 400 to a GET may have any cause
    } else {
        Observation::Failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Observation::{Answered, Failed, Inconclusive, NotFound, SessionUnknown};

    #[test]
    fn classifies_upstream_rejections() {
        for (status, text, expected) in [
            (404, r#"{"jsonrpc":"2.0","id":7,"error":{"code":-32601,"message":"invalid method"}}"#, Answered),
            (400, r#"{"jsonrpc":"2.0","id":7,"result":{}}"#, Answered),
            (
                404,
                r#"{"jsonrpc":"2.0","id":7,"error":{"code":-32001,"message":"Session gone"}}"#,
                SessionUnknown,
            ),
            (404, r#"{"jsonrpc":"2.0","id":8,"error":{"code":-32601,"message":"invalid"}}"#, NotFound),
            (400, "Bad Request: Unknown Mcp-Session-Id header", SessionUnknown),
            (400, "Server not initialized", SessionUnknown),
            (410, "session expired", SessionUnknown),
            (410, "", NotFound),
            (404, "404 page not found", NotFound),
            (404, r#"{"message":"no Route matched with those values"}"#, NotFound),
            (404, "<html><script>sessionStorage.clear()</script></html>", NotFound),
            (400, "Bad Request: Unsupported protocol version", Failed),
            (500, "", Failed),
            (409, "", Inconclusive),
            (429, "", Inconclusive),
        ] {
            let status = StatusCode::from_u16(status).expect("a status");
            assert_eq!(classify(status, text.as_bytes(), br#"{"id":7}"#), expected, "{status} {text}");
        }
    }
}
