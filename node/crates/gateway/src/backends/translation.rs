//! Decides from a server's response to `initialize` whether Ringway provides the session, by translation.

use super::faults::is_valid_initialize;
use hyper::StatusCode;
use ringway_host::stdio::probe::lacks_sessions;
use ringway_http::headers::SESSION_ID;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, HEADER_MISMATCH, INVALID_PARAMS};

/// When a new session is translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Translation {
    Never,
    /// If the server refuses `initialize` because it has no sessions.
    IfRefused,
    /// Also if the server accepts `initialize` without opening a session, and so can't ask or notify the client. This is
    /// not the default, because a session can expire and counts against limits, and few clients then open another.
    IfStateless,
    /// The session was translated before, so that is tried first.
    Again,
}

/// How a server has responded to `initialize`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InitializeOutcome {
    RefusesSessions,
    Stateless,
    /// The server has opened a session, or failed for another reason.
    Other,
}

impl InitializeOutcome {
    /// `first_data` is the start of the response's body.
    pub(super) fn classify(initialize: &[u8], response: &Response, first_data: &[u8]) -> Self {
        if response.status().is_success() && response.headers().contains_key(SESSION_ID) {
            return Self::Other;
        }
        let event = mcp::split_events(first_data).find(|event| !event.data.trim_ascii().is_empty());
        let event = event.filter(|_| mcp::is_event_stream(response.headers()));
        let message = event.as_ref().map_or(first_data, |event| &event.data);
        // A server may check the headers and the `_meta` of 2026-07-28 before the method.
        let misses_envelope = response.status() == StatusCode::BAD_REQUEST
            && matches!(mcp::error_code(message), Some(HEADER_MISMATCH | INVALID_PARAMS));
        if (lacks_sessions(message) || misses_envelope) && is_valid_initialize(initialize) {
            Self::RefusesSessions
        } else if mcp::negotiated_revision(message).is_some() {
            Self::Stateless
        } else {
            Self::Other
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use InitializeOutcome::{Other, RefusesSessions, Stateless};

    #[test]
    fn classifies_responses_to_initialize() {
        let valid =
            r#"{"params":{"protocolVersion":"1","capabilities":{},"clientInfo":{"name":"c","version":"1"}}}"#;
        for (request, status, body, expected) in [
            (valid, 400, r#"{"error":{"code":-32022,"data":{"supported":["2026-07-28"]}}}"#, RefusesSessions),
            (valid, 400, r#"{"error":{"code":-32022,"data":{"supported":["2025-06-18"]}}}"#, Other),
            (valid, 404, r#"{"error":{"code":-32601}}"#, RefusesSessions),
            (valid, 400, r#"{"error":{"code":-32020}}"#, RefusesSessions),
            ("{}", 400, r#"{"error":{"code":-32602}}"#, Other),
            (valid, 200, r#"{"error":{"code":-32602}}"#, Other),
            (valid, 404, "Not Found", Other),
            (valid, 200, r#"{"result":{"protocolVersion":"2025-06-18"}}"#, Stateless),
        ] {
            let mut response = Response::new(ringway_http::body::full(""));
            *response.status_mut() = StatusCode::from_u16(status).expect("a status");
            assert_eq!(
                InitializeOutcome::classify(request.as_bytes(), &response, body.as_bytes()),
                expected,
                "{body}"
            );
        }
    }
}
