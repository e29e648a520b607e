//! Sends an agent's requests as an SDK behind a balancer does: through any node, resuming streams that have event ids,
//! and answering elicitations. It repeats only a call that Ringway has refused.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use http_body_util::BodyExt as _;
use hyper::Response;
use hyper::body::Incoming;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::super::answers;
use super::super::context::RunContext;
use crate::real::Refusal;
use crate::real::http::{self, EventParser};
use crate::real::mcp::{self, SESSIONLESS, Session};

/// The header that gives an agent without a session its own stdio server.
pub(in super::super) const AGENT_HEADER: &str = "x-agent";

/// The delay before a stream is resumed, or another node is tried after a refused connection.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The requests of one piece of work.
#[derive(Debug, Clone)]
pub(super) struct Exchange {
    context: Arc<RunContext>,
    agent: String,
    session: Option<Session>,
    /// The node that got the last request.
    pub(super) entry: String,
}

impl Exchange {
    pub(super) fn new(context: Arc<RunContext>, agent: usize, session: Option<Session>) -> Exchange {
        Exchange { context, agent: agent.to_string(), session, entry: String::new() }
    }

    /// Sends a JSON-RPC request and returns its result. Has no timeout.
    pub(super) async fn request(&mut self, mut request: Value) -> anyhow::Result<Value> {
        let mut headers = mcp::POST_HEADERS.to_vec();
        if self.session.is_none() {
            let capabilities =
                json!({"elicitation": {}, "extensions": {"io.modelcontextprotocol/tasks": {}}});
            mcp::add_sessionless_meta(&mut request, capabilities);
            headers.extend(mcp::mirrored_headers(&request));
        }
        loop {
            let reply = self.post(&headers, &request).await?;
            if Refusal::of(&reply).is_none() {
                return into_result(reply, &request["id"]);
            }
            self.context.ledger().record_agents_refusal();
        }
    }

    /// Sends a request once, and returns its reply.
    async fn post(&mut self, headers: &[(&str, &str)], request: &Value) -> anyhow::Result<Value> {
        let mut response = self.send("POST", headers, request.to_string()).await?;
        let mut last_event = None;
        loop {
            let error = match self.read_reply(response, &mut last_event).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let Some(last) = last_event.as_deref().filter(|_| self.session.is_some()) else {
                return Err(error);
            };
            sleep(RETRY_DELAY).await;
            let headers = [("accept", "text/event-stream"), ("last-event-id", last)];
            response = self.send("GET", &headers, String::new()).await?;
            ensure!(response.status() == 200, "HTTP {} on resuming", response.status());
        }
    }

    /// Reads a response up to its reply, and keeps track of the last event id.
    async fn read_reply(
        &self,
        response: Response<Incoming>,
        last_event: &mut Option<String>,
    ) -> anyhow::Result<Value> {
        let (head, mut body) = response.into_parts();
        if !head
            .headers
            .get("content-type")
            .is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"))
        {
            let body = body.collect().await?.to_bytes();
            return serde_json::from_slice(&body).ok().with_context(|| format!("HTTP {}", head.status));
        }
        let mut parser = EventParser::default();
        while let Some(frame) = body.frame().await {
            for event in frame?.data_ref().map(|data| parser.feed(data)).unwrap_or_default() {
                *last_event = event.id.or(last_event.take());
                let Ok(message) = serde_json::from_str::<Value>(&event.data) else { continue };
                match message["method"].as_str() {
                    None => return Ok(message),
                    // Over stdio, the question may belong to another of the session's calls.
                    Some("elicitation/create") => drop(tokio::spawn(self.clone().answer(message))),
                    Some(_) => {}
                }
            }
        }
        bail!("the stream ended without a reply")
    }

    /// Answers an elicitation with its own message, which is the number of milliseconds that the user takes.
    async fn answer(mut self, question: Value) {
        let message = question["params"]["message"].as_str().unwrap_or_default();
        sleep(Duration::from_millis(message.parse().unwrap_or(0))).await;
        let content = json!({"username": message, "email": "user@example.com"});
        let answer = mcp::result(&question["id"], json!({"action": "accept", "content": content}));
        // If the answer is lost, the call that waits for it fails.
        let _ = self.send("POST", &mcp::POST_HEADERS, answer.to_string()).await;
    }

    async fn send(
        &mut self,
        method: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> anyhow::Result<Response<Incoming>> {
        let mut headers = headers.to_vec();
        headers.extend(match &self.session {
            Some(session) => [("mcp-protocol-version", &*session.protocol), ("mcp-session-id", &session.id)],
            None => [("mcp-protocol-version", SESSIONLESS), (AGENT_HEADER, &self.agent)],
        });
        // All agents have one address, and would otherwise be one caller.
        headers.extend(self.session.is_none().then_some(("authorization", &*self.agent)));
        loop {
            let target = self.context.targets.pick(&[]).context("there is no node")?;
            self.entry.clone_from(&target.name);
            match http::Client::default().send(method, &target.url(), &headers, body.clone().into()).await {
                Err(error) if answers::is_refused(&error) => {
                    self.context.targets.record_refusal(&target.name)
                }
                response => return response,
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn into_result(mut reply: Value, id: &Value) -> anyhow::Result<Value> {
    if let Some(error) = reply.get("error") {
        let reason = error["data"]["reason"].as_str().or(error["message"].as_str());
        // The rest of a message may name the task, which would keep failures from being counted together.
        bail!("{} {}", error["code"], reason.and_then(|reason| reason.split(':').next()).unwrap_or_default());
    }
    ensure!(reply["id"] == *id, "the reply to another request");
    Ok(reply["result"].take())
}
