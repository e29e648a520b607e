//! Answers in place of a server that its caller can't use yet. The stand-in keeps no state and has one tool, since every
//! client shows tools and their results.

use crate::accounts::Accounts;
use crate::session_id;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use proto::wire::{Reason, Refusal, StateFailure};
use ringway_config::AccountHolder;
use ringway_http::body::{pending_body, with_prefix};
use ringway_http::headers::{ACCOUNT, SESSION_ID};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Kind, Message, Method};
use ringway_state::StateError;
use ringway_upstream::account::AccountRequest;
use serde_json::{Value, json};

/// Why a request does not reach its server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    NotConnected,
    /// The server does not accept the token.
    Refused,
    /// The server has exited at its start for several users.
    Broken,
    NeedsScopes,
    /// The account may be intact, so the user is not asked to connect.
    Unavailable(Reason, String),
}

impl Obstacle {
    pub(crate) fn slow_refresh() -> Self {
        Self::Unavailable(
            Reason::StateUnavailable(StateFailure::Other),
            "its token was not refreshed and saved in time".to_owned(),
        )
    }

    fn explain(&self, route: &str, page: &str) -> String {
        let cause = match self {
            Self::NotConnected => "needs the user's own account, which is not connected or has lapsed",
            Self::Refused => "has refused the token of the user's account, or does not start with it",
            Self::NeedsScopes => "needs more permissions than the user's account has",
            Self::Broken => {
                return format!(
                    "The server {route} does not start, for other users either. Tell the gateway's operator. The user's account is at {page}"
                );
            }
            Self::Unavailable(_, cause) => {
                return format!("The account at {route} can't be used now: {cause}");
            }
        };
        format!(
            "The server {route} {cause}. Ask the user to open {page} and connect the account there. The server's tools then appear; some clients must reconnect to list them."
        )
    }
}

impl From<StateError> for Obstacle {
    fn from(error: StateError) -> Self {
        Self::Unavailable(Reason::StateUnavailable(error.to_failure()), error.to_string())
    }
}

impl Accounts {
    /// Answers a request, with the header [`ACCOUNT`].
    ///
    /// Only with `sessionless = true` does `server/discover` succeed. A client that then does without a session could
    /// not use a server that needs one, while a session works with every server.
    pub fn stand_in(&self, request: AccountRequest<'_>, obstacle: &Obstacle) -> Result<Response, Refusal> {
        let AccountRequest { scope, method, headers, body } = request;
        let entry = AccountHolder::find(headers).and_then(|holder| holder.entry());
        let page = self.node().and_then(|node| {
            entry.into_iter().chain([scope.route]).find_map(|route| node.page_url(route, headers))
        });
        let text = obstacle.explain(&scope.path, page.as_deref().unwrap_or("the gateway's page of accounts"));
        let outage = if let Obstacle::Unavailable(reason, _) = obstacle { Some(*reason) } else { None };
        let stand_in = StandIn {
            tool: scope.tool_name(),
            text,
            outage,
            is_modern: mcp::is_modern(headers),
            offers_sessionless: self.node().is_some_and(|node| node.is_sessionless(scope.route)),
        };

        let body = if let RequestBody::Buffered(body) = body { body.clone() } else { Default::default() };
        let messages =
            mcp::split_batch(&body).into_iter().flatten().filter_map(|json| Message::validate(&json).ok());
        let requests =
            Vec::from_iter(messages.filter(|message| matches!(message.kind(), Kind::Request { .. })));
        let mut response = match &*requests {
            [] if outage.is_some() => {
                return Err(Refusal::not_run(Reason::StateUnavailable(StateFailure::Other)));
            }
            [] if *method == hyper::Method::GET => mcp::empty_response(StatusCode::METHOD_NOT_ALLOWED),
            [] => mcp::empty_response(StatusCode::ACCEPTED),
            [request] if !body.trim_ascii_start().starts_with(b"[") => stand_in.respond(request),
            batch => {
                let answers =
                    Vec::from_iter(batch.iter().map(|request| stand_in.answer(request).into_bytes()));
                mcp::json_with_status(StatusCode::OK, [&b"["[..], &answers.join(&b','), b"]"].concat())
            }
        };
        let word = if outage.is_some() { "unavailable" } else { "unconnected" };
        response.headers_mut().insert(ACCOUNT, HeaderValue::from_static(word));
        Ok(response)
    }
}

struct StandIn {
    tool: String,
    text: String,
    outage: Option<Reason>,
    is_modern: bool,
    offers_sessionless: bool,
}

impl StandIn {
    fn respond(&self, request: &Message) -> Response {
        let is = |method| request.method() == method && self.outage.is_none();
        if is(Method::Listen) {
            let mut filter: serde_json::Map<_, _> =
                request.get(&["params", "notifications"]).unwrap_or_default();
            filter.retain(|_, value| value.is_boolean());
            let params = json!({ "notifications": filter, "_meta": { "io.modelcontextprotocol/subscriptionId": request.id() } });
            let acknowledgement = mcp::format_event(&Message::notification(Method::Acknowledged, params));
            return mcp::event_stream_response(with_prefix(acknowledgement, pending_body()));
        }
        let status = if is(Method::Discover) && !self.offers_sessionless {
            StatusCode::NOT_FOUND
        } else {
            StatusCode::OK
        };
        let mut response = mcp::json_with_status(status, self.answer(request).into_bytes());
        if is(Method::Initialize) {
            response.headers_mut().insert(SESSION_ID, HeaderValue::from_static(session_id::STAND_IN));
        }
        response
    }

    fn answer(&self, request: &Message) -> Message {
        if let Some(reason) = self.outage {
            return Message::not_served(request.id(), &self.text, reason, false);
        }
        let Some(mut result) = self.result(request) else {
            return Message::error(request.id(), mcp::METHOD_NOT_FOUND, &self.text, None);
        };
        if self.is_modern {
            result["resultType"] = "complete".into();
            if request.method() != Method::CallTool {
                (result["ttlMs"], result["cacheScope"]) = (0.into(), "private".into());
            }
        }
        Message::result(request.id(), result)
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "all other methods get the link as an error")]
    fn result(&self, request: &Message) -> Option<Value> {
        // A session keeps its capabilities, so they include the lists that the server may turn out to have.
        let changing = json!({ "listChanged": true });
        let capabilities = json!({ "tools": changing, "prompts": changing, "resources": changing });
        Some(match request.method() {
            Method::Initialize => {
                json!({ "protocolVersion": mcp::accepted_revision(request), "capabilities": capabilities, "serverInfo": mcp::own_info() })
            }
            Method::Discover if self.offers_sessionless => json!({
                "supportedVersions": [mcp::FIRST_MODERN_REVISION],
                "capabilities": capabilities,
                "_meta": { "io.modelcontextprotocol/serverInfo": mcp::own_info() },
            }),
            Method::Ping | Method::SetLevel => json!({}),
            Method::ListTools => json!({ "tools": [{
                "name": self.tool,
                "description": self.text,
                "inputSchema": { "type": "object", "properties": {} },
                "annotations": { "readOnlyHint": true },
            }] }),
            Method::ListPrompts => json!({ "prompts": [] }),
            Method::ListResources => json!({ "resources": [] }),
            Method::ListTemplates => json!({ "resourceTemplates": [] }),
            Method::CallTool => {
                let is_error =
                    request.get::<String>(&["params", "name"]).is_none_or(|name| name != self.tool);
                json!({ "content": [{ "type": "text", "text": self.text }], "isError": is_error })
            }
            _ => return None,
        })
    }
}
