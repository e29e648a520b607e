//! A client of one durable state, which distinguishes excusable failures from broken guarantees.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use super::ledger::Violation;
use super::servers::{Scope, Server};
use crate::real::http::{self, HttpResponse};
use crate::real::mcp;

const SESSIONLESS: &str = "2026-07-28";

/// Phrases of Ringway's notices that state was lost.
const LOSS_PHRASES: [&str; 2] = ["is lost", "may be missing"];

/// An MCP client of one state. Its calls fail with a [`Violation`] if no fault could excuse the error.
#[derive(Debug, Clone)]
pub struct Client {
    server: Server,
    path: String,
    authorization: Option<String>,
    session: Option<String>,
}

impl Client {
    /// Creates a client without a session. With an API key it uses the route with caller state.
    pub fn new(server: Server, api_key: Option<&str>) -> Client {
        let path = server.path(if api_key.is_some() { Scope::Caller } else { Scope::Session });
        Client { server, path, authorization: api_key.map(|key| format!("Bearer {key}")), session: None }
    }

    /// Uses the route at `path` instead.
    pub fn at(self, path: &str) -> Client {
        Client { path: path.to_owned(), ..self }
    }

    /// Opens a new session for the same caller.
    pub async fn open(&self, node: SocketAddr) -> anyhow::Result<Client> {
        let mut client = Client { session: None, ..self.clone() };
        let response = client.send(node, "POST", &[], mcp::initialize(0).to_string()).await?;
        let id = response.header("mcp-session-id");
        client.session =
            Some(id.with_context(|| format!("opening {}: {}", self.path, response.text()))?.into());
        let initialized = json!({"jsonrpc": "2.0", "method": "notifications/initialized"});
        client.send(node, "POST", &[], initialized.to_string()).await?;
        // List the tools like a real client, so that Ringway learns which are read-only.
        let list = json!({"jsonrpc": "2.0", "id": "list", "method": "tools/list"});
        client.send(node, "POST", &[], list.to_string()).await?;
        if let Some((tool, arguments)) = self.server.setup() {
            client.call(node, tool, arguments).await?;
        }
        Ok(client)
    }

    pub async fn close(&self, node: SocketAddr) -> anyhow::Result<()> {
        let response = self.send(node, "DELETE", &[], String::new()).await?;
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

    /// Calls a tool once, and returns the text of a successful result.
    pub async fn call(&self, node: SocketAddr, tool: &str, arguments: Value) -> anyhow::Result<String> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let mut request = mcp::call(NEXT_ID.fetch_add(1, Ordering::Relaxed), tool, arguments);
        let mut headers = Vec::new();
        if self.session.is_none() {
            headers =
                vec![("mcp-protocol-version", SESSIONLESS), ("mcp-method", "tools/call"), ("mcp-name", tool)];
            request["params"]["_meta"] = json!({
                "io.modelcontextprotocol/protocolVersion": SESSIONLESS,
                "io.modelcontextprotocol/clientCapabilities": {},
            });
        }
        parse_result(&self.send(node, "POST", &headers, request.to_string()).await?)
    }

    async fn send(
        &self,
        node: SocketAddr,
        method: &str,
        extra: &[(&str, &str)],
        body: String,
    ) -> anyhow::Result<HttpResponse> {
        let mut headers = [&mcp::POST_HEADERS, extra].concat();
        headers.extend(self.authorization.as_deref().map(|value| ("authorization", value)));
        if let Some(id) = &self.session {
            headers.extend([("mcp-session-id", id.as_str()), ("mcp-protocol-version", mcp::PROTOCOL)]);
        }
        http::request(method, &format!("http://{node}{}", self.path), &headers, body).await
    }
}

fn parse_result(response: &HttpResponse) -> anyhow::Result<String> {
    ensure!(response.status != 404, Violation::NotFound(response.text()));
    for message in response.messages()? {
        let text = mcp::result_text(&message).or(message["params"]["data"].as_str()).unwrap_or_default();
        ensure!(!LOSS_PHRASES.iter().any(|phrase| text.contains(phrase)), Violation::LossNotice(text.into()));
    }
    let reply = response.reply()?;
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
