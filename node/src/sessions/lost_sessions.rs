//! Whether an upstream's refusal says that it has lost a session. Some servers answer 404 or 400 to a single request, too,
//! and each says "no such session" in its own words. So unless the body is clearly the request's answer, a ping decides.

use super::state::Sessions;
use super::table::live::Live;
use super::upstream_session::UpstreamSession;
use crate::http::body::full;
use crate::http::headers::{Headers, JSON, JSON_OR_EVENTS, LAST_EVENT_ID};
use crate::http::response::Response;
use crate::mcp;
use crate::routed_request::{Payload, RoutedRequest};
use http_body_util::{BodyExt, Limited};
use hyper::{Method, StatusCode, header};
use proto::wire::{Reason, Refusal};
use serde_json::{Value, json};

/// SDK servers' texts are below 1 KiB.
const REFUSAL_LEN_MAX: usize = 64 * 1024;
/// By which servers say that they don't know a session; other codes are about the request.
const ABOUT_THE_REQUEST: [i64; 4] = [-32_700, -32_601, -32_602, -32_603];

/// What is known of a session after a refusal, with the refusal.
pub(super) enum Verdict {
    Lives(Response),
    Lost(Response),
}

impl Sessions {
    /// Judges a 404 or 400 to a request of a session.
    pub(super) async fn judge_refusal(
        &self,
        live: &Live,
        request: &RoutedRequest,
        refusal: Response,
    ) -> Result<Verdict, Refusal> {
        let is_not_found = refusal.status() == StatusCode::NOT_FOUND;
        if live.is_bridged() {
            // A bridge says what it knows.
            return Ok(if is_not_found { Verdict::Lost(refusal) } else { Verdict::Lives(refusal) });
        }
        if request.method == Method::DELETE {
            return Ok(Verdict::Lost(refusal)); // as its client wants it to be
        }
        let (mut refusal, text) = read(refusal).await?;
        let id = match &request.body {
            Payload::Buffered(body) => mcp::value_at(body, &["id"]).filter(|id| id.len() <= text.len()),
            Payload::Streaming(_) => None,
        };
        if id.and_then(|id| serde_json::from_str(id).ok()).is_some_and(|id| is_answer(&text, &id)) {
            // A client takes a 404 in a session for the session's end.
            *refusal.status_mut() = StatusCode::OK;
            return Ok(Verdict::Lives(refusal));
        }
        // A GET with 400 may be about anything; a POST's names what is wrong with it.
        let may_be_lost = is_not_found || request.method == Method::GET || is_about_sessions(&text);
        if may_be_lost && !self.is_known(live, &request.headers).await? {
            return Ok(Verdict::Lost(refusal));
        }
        if is_not_found && request.method == Method::GET {
            // A server without such a stream, as far as one can tell; all clients accept a 405.
            *refusal.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        }
        Ok(Verdict::Lives(refusal))
    }

    /// Whether the upstream still knows a session.
    async fn is_known(&self, live: &Live, headers: &Headers) -> Result<bool, Refusal> {
        let Some(place) = &live.place else { return Ok(false) };
        let response = self.ping(live, place, headers).await?;
        if !matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST) {
            return Ok(true);
        }
        let (_, text) = read(response).await?;
        Ok(is_answer(&text, &PING_ID.into()))
    }

    /// `headers` are a client's, with its credentials.
    pub(super) async fn ping(
        &self,
        live: &Live,
        place: &UpstreamSession,
        headers: &Headers,
    ) -> Result<Response, Refusal> {
        let mut headers = headers.clone();
        headers.remove(LAST_EVENT_ID);
        headers.remove(header::CONTENT_LENGTH);
        headers.insert(header::ACCEPT, JSON_OR_EVENTS);
        headers.insert(header::CONTENT_TYPE, JSON);
        let ping = json!({"jsonrpc": "2.0", "id": PING_ID, "method": "ping"}).to_string();
        self.post_in_session(&live.route(), place, &headers, ping.into()).await
    }
}

const PING_ID: &str = "ringway-ping";

async fn read(refusal: Response) -> Result<(Response, String), Refusal> {
    let (head, body) = refusal.into_parts();
    let body = Limited::new(body, REFUSAL_LEN_MAX).collect().await;
    let body = body.map_err(|_| Refusal::perhaps_run(Reason::UpstreamBroke))?.to_bytes();
    let text = String::from_utf8_lossy(&body).into_owned();
    Ok((Response::from_parts(head, full(body)), text))
}

/// Whether this is the JSON-RPC response to the request with that id, and not about its session.
fn is_answer(text: &str, id: &Value) -> bool {
    let said = serde_json::from_str::<Value>(text).unwrap_or_default();
    let code = said["error"]["code"].as_i64();
    let is_about_it =
        said.get("result").is_some() || code.is_some_and(|code| ABOUT_THE_REQUEST.contains(&code));
    !id.is_null() && said["id"] == *id && is_about_it
}

fn is_about_sessions(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    text.contains("session") || text.contains("initiali")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_names_its_request_and_is_not_about_the_session() {
        for (text, expected) in [
            (r#"{"jsonrpc":"2.0","id":7,"error":{"code":-32601,"message":"invalid method"}}"#, true),
            (r#"{"jsonrpc":"2.0","id":7,"result":{}}"#, true),
            (r#"{"jsonrpc":"2.0","id":7,"error":{"code":-32001,"message":"Session not found"}}"#, false),
            (r#"{"jsonrpc":"2.0","id":8,"error":{"code":-32601,"message":"invalid method"}}"#, false),
            (r#"{"jsonrpc":"2.0","id":null,"error":{"code":-32601,"message":"invalid method"}}"#, false),
            ("Not Found", false),
        ] {
            assert_eq!(is_answer(text, &json!(7)), expected, "{text}");
            assert!(!is_answer(text, &Value::Null));
        }
    }

    #[test]
    fn servers_name_a_lost_session_in_many_words() {
        for text in
            ["Invalid session ID", "Bad Request: Unknown Mcp-Session-Id header", "Server not initialized"]
        {
            assert!(is_about_sessions(text), "{text}");
        }
        assert!(!is_about_sessions("Bad Request: Unsupported protocol version"));
    }
}
