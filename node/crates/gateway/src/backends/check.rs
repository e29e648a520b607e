//! Tries one replica as a user would: opens a session, and lists the tools. No tool is called.

use super::Backends;
use super::opening::{InitializeRequest, OpenResponse, SessionCleanup};
use super::results::{read_error, read_result};
use super::upstream_session::{UpstreamSession, response_cookies};
use crate::failures::{Failure, FailureReason, gist, list_check};
use crate::offers::ToolList;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use proto::id::Principal;
use proto::wire::Refusal;
use ringway_config::Route;
use ringway_http::headers::{Headers, JSON, JSON_OR_EVENTS, PROTOCOL_VERSION, SESSION_ID};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, BodyFormat, Message, Method};
use ringway_upstream::Replica;
use ringway_upstream::request::{StartReason, UpstreamRequest};
use serde_json::{Value, json};
use std::sync::Arc;

/// The lists that make a server without tools useful, with their fields.
const OTHER_LISTS: [(&str, &str); 3] = [
    ("resources/list", "resources"),
    ("resources/templates/list", "resourceTemplates"),
    ("prompts/list", "prompts"),
];

/// A session that belongs to no user. It ends on drop.
pub(crate) struct CheckSession {
    backends: Arc<Backends>,
    route: Arc<Route>,
    replica: Arc<Replica>,
    headers: Headers,
    _cleanup: SessionCleanup,
}

impl CheckSession {
    /// Updates the replica's state, like any opening.
    pub(crate) async fn open(
        backends: &Arc<Backends>,
        route: &Arc<Route>,
        replica: &Arc<Replica>,
    ) -> Result<Self, Failure> {
        let mut headers = Headers::from_iter([(CONTENT_TYPE, JSON), (ACCEPT, JSON_OR_EVENTS)]);
        let params = json!({ "protocolVersion": mcp::accepted_revision(b""), "capabilities": {}, "clientInfo": mcp::own_info() });
        let body = Message::request(1, Method::Initialize, params).into_bytes();
        let request =
            Arc::new(InitializeRequest::new(route, &route.path, headers.clone(), body, Principal::ANYONE));
        let OpenResponse { response, cleanup, .. } = if replica.upstream.is_local() {
            backends.clone().open_at(request, replica.clone()).await? // a process has its own timeout
        } else {
            backends.clone().open_with_timeout(request, replica.clone()).await?
        };

        if let Some(id) = response.headers().get(SESSION_ID) {
            let cookies = response_cookies(replica, response.headers());
            UpstreamSession::new(replica.clone(), id.to_value(), cookies, None).apply_headers(&mut headers);
        }
        let result =
            read(response).await.map_err(|failure| failure.in_answer_to(Method::Initialize.name()))?;
        if let Some(Ok(revision)) = result["protocolVersion"].as_str().map(HeaderValue::from_str) {
            headers.insert(PROTOCOL_VERSION, revision);
        }
        Ok(Self {
            backends: backends.clone(),
            route: route.clone(),
            replica: replica.clone(),
            headers,
            _cleanup: cleanup,
        })
    }

    /// Completes the handshake, and returns the first page of the list.
    pub(crate) async fn list_tools(&self) -> Result<ToolList, Failure> {
        self.post(Message::notification(Method::Initialized, "{}")).await?;
        let result = self.request(2, Method::ListTools.name()).await?;
        let message = json!({ "result": result }).to_string();
        if let Some(failure) = list_check::check(message.as_bytes(), self.headers.contains_key(SESSION_ID)) {
            return Err(failure);
        }
        ToolList::parse(message.as_bytes()).ok_or_else(Failure::invalid_response)
    }

    /// Returns whether the server has resources or prompts.
    pub(crate) async fn offers_more_than_tools(&self) -> bool {
        for (id, (method, field)) in (3..).zip(OTHER_LISTS) {
            if self.request(id, method).await.is_ok_and(|result| result[field].get(0).is_some()) {
                return true;
            }
        }
        false
    }

    async fn request(&self, id: u32, method: &str) -> Result<Value, Failure> {
        let response = self.post(Message::request(id, method, "{}")).await?;
        read(response).await.map_err(|failure| failure.in_answer_to(method))
    }

    async fn post(&self, message: Message) -> Result<Response, Refusal> {
        let request = UpstreamRequest {
            route: &self.route,
            method: hyper::Method::POST,
            target: &self.route.path,
            headers: self.headers.clone(),
            body: &RequestBody::Buffered(message.into_bytes()),
            is_valid_json: true,
            caller: None,
            key_derivation: None,
            state: None,
            merger: None,
            start: StartReason::Request,
            client_link: None,
            client: None,
        };
        self.backends.send_upstream(&self.replica, request).await
    }
}

/// Returns the response's result, or the failure that a user's request would be recorded with.
async fn read(response: Response) -> Result<Value, Failure> {
    if !response.status().is_success() {
        let (response, text) = read_error(response).await?;
        return Err(Failure::from_status(response.status()).with_gist(gist::of_error(&text)));
    }
    let error = match read_result(response).await.ok_or_else(Failure::invalid_response)? {
        Ok(result) => return Ok(result),
        Err(error) => json!({ "id": 0, "error": error }).to_string(),
    };
    let summary = mcp::summarize_sole_message(BodyFormat::Json, error.as_bytes());
    let failure = summary.and_then(|summary| Failure::from_message(&summary));
    Err(failure.unwrap_or_else(Failure::invalid_response).with_gist(gist::of_error(error.as_bytes())))
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Gone(why) => why.into(),
            Refusal::Undelivered { reason, .. } => {
                Self::new(FailureReason::from_word(reason.word()).unwrap_or(FailureReason::NotServed), reason)
            }
        }
    }
}
