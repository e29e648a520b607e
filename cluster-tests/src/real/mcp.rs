//! A minimal MCP client without an SDK or retries, for tests that inspect raw responses.

use anyhow::Context as _;
use serde_json::{Value, json};

use super::Refusal;
use super::http::{self, Client, HttpResponse, Stream};

/// The protocol version that `open` requests: the last one with sessions.
pub const PROTOCOL: &str = "2025-11-25";

/// The protocol version without sessions.
pub const SESSIONLESS: &str = "2026-07-28";

/// The headers common to all POST requests.
pub const POST_HEADERS: [(&str, &str); 2] =
    [("content-type", "application/json"), ("accept", "application/json, text/event-stream")];

/// An MCP session that can be used through any node of the cluster.
#[derive(Debug, Clone)]
pub struct Session {
    /// Empty for a server without sessions.
    pub id: String,
    pub protocol: String,
    pub client: Client,
}

impl Session {
    /// Opens a session at `url` with `initialize` and `notifications/initialized`.
    pub async fn open(url: &str) -> anyhow::Result<Session> {
        Session::open_with_capabilities(url, json!({})).await
    }

    /// Opens a session whose requests use the TLS settings or credentials of `client`.
    pub async fn open_as(client: Client, url: &str) -> anyhow::Result<Session> {
        Session::open_with(client, url, &initialize(1)).await
    }

    /// Opens a session with the given client capabilities.
    pub async fn open_with_capabilities(url: &str, capabilities: Value) -> anyhow::Result<Session> {
        let mut hello = initialize(1);
        hello["params"]["capabilities"] = capabilities;
        Session::open_with(Client::default(), url, &hello).await
    }

    pub async fn open_named(url: &str, client: &str) -> anyhow::Result<Session> {
        let mut hello = initialize(1);
        hello["params"]["clientInfo"]["name"] = client.into();
        Session::open_with(Client::default(), url, &hello).await
    }

    async fn open_with(client: Client, url: &str, hello: &Value) -> anyhow::Result<Session> {
        let session = Session::begin(client, url, hello).await?;
        session.confirm(url).await?;
        Ok(session)
    }

    /// Sends only `initialize`.
    pub async fn begin(client: Client, url: &str, hello: &Value) -> anyhow::Result<Session> {
        let response = client.request("POST", url, &POST_HEADERS, hello.to_string()).await?;
        anyhow::ensure!(
            response.status == 200,
            "initialize answered {}: {}",
            response.status,
            response.text()
        );
        let id = response.header("mcp-session-id");
        let id = id.with_context(|| format!("no session id from {url}: {}", response.text()))?.to_owned();
        let result = response.reply()?;
        let protocol =
            result["result"]["protocolVersion"].as_str().context("no protocol version")?.to_owned();
        Ok(Session { id, protocol, client })
    }

    /// Sends `notifications/initialized`.
    pub async fn confirm(&self, url: &str) -> anyhow::Result<()> {
        let response =
            self.post(url, &json!({"jsonrpc": "2.0", "method": "notifications/initialized"})).await?;
        anyhow::ensure!(
            response.status == 202,
            "initialized answered {}: {}",
            response.status,
            response.text()
        );
        Ok(())
    }

    /// POSTs a message in this session and reads the whole response.
    pub async fn post(&self, url: &str, message: &Value) -> anyhow::Result<HttpResponse> {
        self.client.request("POST", url, &self.headers(), message.to_string()).await
    }

    pub async fn post_stream(&self, url: &str, message: &Value) -> anyhow::Result<Stream> {
        self.client.open_stream("POST", url, &self.headers(), message.to_string()).await
    }

    /// Calls a tool and returns its result text. Fails on HTTP and JSON-RPC errors, and on a [`Refusal`].
    pub async fn call(&self, url: &str, id: u64, tool: &str, arguments: Value) -> anyhow::Result<String> {
        let response = self.post(url, &call(id, tool, arguments)).await?;
        anyhow::ensure!(response.status == 200, "{tool} answered {}: {}", response.status, response.text());
        let reply = response.reply()?;
        anyhow::ensure!(reply["id"] == id, "the reply is for another request: {reply}");
        Refusal::check(&reply)?;
        Ok(result_text(&reply).with_context(|| format!("{tool} gave {reply}"))?.to_owned())
    }

    /// Calls the fixture's `count` tool and returns the counter.
    pub async fn count(&self, url: &str, id: u64) -> anyhow::Result<u64> {
        let result_text = self.call(url, id, "count", json!({})).await?;
        let digits: String = result_text.chars().filter(char::is_ascii_digit).collect();
        digits.parse().with_context(|| format!("count gave {result_text}"))
    }

    /// Opens the GET stream for server-initiated messages.
    pub async fn listen(&self, url: &str) -> anyhow::Result<Stream> {
        self.get(url, &[("accept", "text/event-stream")]).await
    }

    /// Resumes a stream after the event id `last`.
    pub async fn resume(&self, url: &str, last: &str) -> anyhow::Result<Stream> {
        self.get(url, &[("accept", "text/event-stream"), ("last-event-id", last)]).await
    }

    async fn get(&self, url: &str, headers: &[(&str, &str)]) -> anyhow::Result<Stream> {
        let session = self.headers().into_iter().filter(|(name, _)| name.starts_with("mcp-"));
        let headers: Vec<_> = session.chain(headers.iter().copied()).collect();
        self.client.open_stream("GET", url, &headers, "").await
    }

    pub async fn delete(&self, url: &str) -> anyhow::Result<HttpResponse> {
        self.client.request("DELETE", url, &self.headers(), "").await
    }

    fn headers(&self) -> Vec<(&str, &str)> {
        let session =
            [("mcp-session-id", self.id.as_str()), ("mcp-protocol-version", self.protocol.as_str())];
        POST_HEADERS.into_iter().chain(session).filter(|(_, value)| !value.is_empty()).collect()
    }
}

/// POSTs a message with [`POST_HEADERS`] and `headers`. Panics unless a response arrives.
pub async fn post(url: &str, headers: &[(&str, &str)], message: impl ToString) -> HttpResponse {
    let headers = [&POST_HEADERS[..], headers].concat();
    http::request("POST", url, &headers, message.to_string()).await.expect("a response")
}

/// Formats an HTTP/1.1 request with [`POST_HEADERS`] and `headers`. `line` is the method and the path.
pub fn raw_request(line: &str, headers: &[(&str, &str)], body: &str) -> String {
    let headers = POST_HEADERS.iter().chain(headers);
    let headers: String = headers.map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("{line} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n{headers}\r\n{body}", body.len())
}

/// Builds an `initialize` request.
pub fn initialize(id: u64) -> Value {
    let client = json!({"name": "ringway-tests", "version": "1"});
    let params = json!({"protocolVersion": PROTOCOL, "capabilities": {}, "clientInfo": client});
    json!({"jsonrpc": "2.0", "id": id, "method": "initialize", "params": params})
}

/// Builds a `tools/call` request.
pub fn call(id: impl Into<Value>, tool: &str, arguments: Value) -> Value {
    let params = json!({"name": tool, "arguments": arguments});
    json!({"jsonrpc": "2.0", "id": id.into(), "method": "tools/call", "params": params})
}

/// Adds the `_meta` that a request without a session needs.
pub fn add_sessionless_meta(request: &mut Value, capabilities: Value) {
    request["params"]["_meta"] = json!({
        "io.modelcontextprotocol/protocolVersion": SESSIONLESS,
        "io.modelcontextprotocol/clientCapabilities": capabilities,
    });
}

/// Returns the headers in which a request without a session repeats its method and its tool or task.
pub fn mirrored_headers(request: &Value) -> impl Iterator<Item = (&str, &str)> {
    let method = request["method"].as_str().map(|method| ("mcp-method", method));
    let name = ["name", "taskId"].iter().find_map(|key| request["params"][key].as_str());
    method.into_iter().chain(name.map(|name| ("mcp-name", name)))
}

/// Builds a successful response to a server request.
pub fn result(id: &Value, result: Value) -> Value {
    json!({"jsonrpc": "2.0", "id": id, "result": result})
}

/// Returns the text of a tool result, if any.
pub fn result_text(reply: &Value) -> Option<&str> {
    reply["result"]["content"][0]["text"].as_str()
}

/// Asserts that `reply` is the tool result `text` for the request `id`.
#[track_caller]
pub fn assert_result(reply: &Value, id: impl Into<Value>, text: &str) {
    assert_eq!((&reply["id"], result_text(reply)), (&id.into(), Some(text)), "{reply}");
}

/// Asserts that `reply` is the JSON-RPC error `code` for the request `id`.
#[track_caller]
pub fn assert_error(reply: &Value, id: impl Into<Value>, code: i64) {
    assert_eq!((&reply["id"], &reply["error"]["code"]), (&id.into(), &json!(code)), "{reply}");
}
