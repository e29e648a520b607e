//! A client of one durable state, which distinguishes excusable failures from broken guarantees.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use super::ledger::Violation;
use super::servers::{Scope, Server};
use crate::real::Refusal;
use crate::real::http::{self, HttpResponse};
use crate::real::mcp::{self, SESSIONLESS, Session};

/// Phrases of the refusals that report lost writes.
const LOSS_PHRASES: [&str; 2] = ["is lost", "may be missing"];

/// An MCP client of one state. Its calls fail with a [`Violation`] if no fault could excuse the error.
#[derive(Debug, Clone)]
pub struct Client {
    server: Server,
    path: String,
    http: http::Client,
    session: Option<Session>,
    /// The number of refusals, if the client repeats a refused call.
    refusals: Option<Arc<AtomicU64>>,
}

impl Client {
    /// Creates a client without a session. With an API key it uses the route with caller state.
    pub fn new(server: Server, api_key: Option<&str>) -> Client {
        let path = server.path(if api_key.is_some() { Scope::Caller } else { Scope::Session });
        Client {
            server,
            path,
            http: api_key.map(http::Client::with_token).unwrap_or_default(),
            session: None,
            refusals: None,
        }
    }

    /// Uses the route at `path` instead.
    pub fn at(self, path: &str) -> Client {
        Client { path: path.to_owned(), ..self }
    }

    /// Sets how long the client, and each session that it opens, waits for a response.
    pub fn timeout(self, timeout: Duration) -> Client {
        Client { http: self.http.timeout(timeout), ..self }
    }

    /// Returns a client that repeats a refused call once, and counts its refusals. For a test that can't know which call
    /// will meet a restart, as while servers move under load.
    pub fn repeating(&self) -> Client {
        Client { refusals: Some(Arc::default()), ..self.clone() }
    }

    /// Returns the refusals of a [repeating](Client::repeating) client since this was last called.
    pub fn take_refusals(&self) -> u64 {
        self.refusals.as_ref().expect("a repeating client").swap(0, Ordering::Relaxed)
    }

    /// Opens a new session for the same caller.
    pub async fn open(&self, node: SocketAddr) -> anyhow::Result<Client> {
        let url = self.url(node);
        let session = Session::open_as(self.http.clone(), &url).await?;
        // List the tools like a real client, so that Ringway learns which are read-only.
        session.post(&url, &json!({"jsonrpc": "2.0", "id": "list", "method": "tools/list"})).await?;

        let client = Client { session: Some(session), ..self.clone() };
        if let Some((tool, arguments)) = self.server.setup() {
            client.call(node, tool, arguments).await?;
        }
        Ok(client)
    }

    pub async fn close(&self, node: SocketAddr) -> anyhow::Result<()> {
        let response = self.session.as_ref().context("no session")?.delete(&self.url(node)).await?;
        ensure!(response.status < 300, "DELETE answered {}: {}", response.status, response.text());
        Ok(())
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    pub async fn write(&self, node: SocketAddr, number: u64) -> anyhow::Result<()> {
        let (tool, arguments) = self.server.write(number);
        self.call(node, tool, arguments).await.map(drop)
    }

    pub async fn read(&self, node: SocketAddr) -> anyhow::Result<Vec<u64>> {
        let (tool, arguments) = self.server.read();
        let text = self.call(node, tool, arguments).await?;
        Ok(self.server.parse(&text).map_err(|error| Violation::Corrupt(error.to_string()))?)
    }

    /// Asserts that the next read gets `refusal` instead of running.
    pub async fn expect_refusal(&self, node: SocketAddr, refusal: Refusal) {
        refusal.assert(&self.reply_to_read(node).await.expect("a reply"));
    }

    /// Like [`Client::expect_refusal`], but first waits until the state is served.
    pub async fn wait_for_refusal(&self, node: SocketAddr, refusal: Refusal) {
        refusal.wait_for(async || self.reply_to_read(node).await).await;
    }

    /// Calls a tool, and returns the text of a successful result.
    pub async fn call(&self, node: SocketAddr, tool: &str, arguments: Value) -> anyhow::Result<String> {
        let outcome = parse_result(&self.send(node, tool, arguments.clone()).await?);
        if let Some(refusals) = &self.refusals
            && outcome.as_ref().is_err_and(|error| error.is::<Refusal>())
        {
            refusals.fetch_add(1, Ordering::Relaxed);
            return parse_result(&self.send(node, tool, arguments).await?);
        }
        outcome
    }

    /// Calls a tool once, and returns any response.
    pub async fn send(&self, node: SocketAddr, tool: &str, arguments: Value) -> anyhow::Result<HttpResponse> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let mut request = mcp::call(NEXT_ID.fetch_add(1, Ordering::Relaxed), tool, arguments);
        let url = self.url(node);
        if let Some(session) = &self.session {
            return session.post(&url, &request).await;
        }

        mcp::add_sessionless_meta(&mut request, json!({}));
        let mut headers = mcp::POST_HEADERS.to_vec();
        headers.push(("mcp-protocol-version", SESSIONLESS));
        headers.extend(mcp::mirrored_headers(&request));
        self.http.request("POST", &url, &headers, request.to_string()).await
    }

    async fn reply_to_read(&self, node: SocketAddr) -> anyhow::Result<Value> {
        let (tool, arguments) = self.server.read();
        let response = self.send(node, tool, arguments).await?;
        assert_ne!(response.status, 404, "{}", response.text());
        response.reply()
    }

    fn url(&self, node: SocketAddr) -> String {
        format!("http://{node}{}", self.path)
    }
}

fn parse_result(response: &HttpResponse) -> anyhow::Result<String> {
    ensure!(response.status != 404, Violation::NotFound(response.text()));
    for message in response.messages()? {
        let text = mcp::result_text(&message).or(message["params"]["data"].as_str()).unwrap_or_default();
        ensure!(!LOSS_PHRASES.iter().any(|phrase| text.contains(phrase)), Violation::LossNotice(text.into()));
    }
    let reply = response.reply()?;
    Refusal::check(&reply)?;
    match mcp::result_text(&reply) {
        Some(text) if reply["result"]["isError"] != true => Ok(text.to_owned()),
        // server-memory returns the error of its JSON parser.
        Some(text) if text.contains("corrupt") || text.contains(" JSON") => {
            bail!(Violation::Corrupt(text.into()))
        }
        Some(text) => bail!("tool error: {text}"),
        None => bail!("error {}: {}", reply["error"]["code"], reply["error"]["message"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violation(status: u16, text: &str) -> Option<Violation> {
        let body = json!({"result": {"content": [{"text": text}], "isError": true}}).to_string().into();
        let answer = HttpResponse { status, headers: Default::default(), body };
        parse_result(&answer).expect_err("a tool error acknowledges nothing").downcast().ok()
    }

    #[test]
    fn classifies_errors() {
        assert_eq!(violation(200, "database or disk is full"), None);
        assert!(matches!(violation(404, ""), Some(Violation::NotFound(_))));
        assert!(matches!(violation(200, "the notes are corrupt"), Some(Violation::Corrupt(_))));
        assert!(matches!(violation(200, "changes may be missing"), Some(Violation::LossNotice(_))));
    }
}
