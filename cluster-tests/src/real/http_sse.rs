//! A minimal HTTP+SSE (2024-11-05) client that reads one stream and can POST each message to any node.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::http::{self, HttpResponse, Stream};
use super::mcp::call;

/// A call may wait 10 s for its session's new owner before the reply appears on the stream.
pub const EVENT_TIMEOUT: Duration = Duration::from_secs(20);

/// An HTTP+SSE client and its event stream.
#[derive(Debug)]
pub struct SseClient {
    pub stream: Stream,
    /// The path and query to POST messages to.
    pub endpoint: String,
    /// Messages skipped while waiting for another one.
    pub skipped: Vec<Value>,
}

impl SseClient {
    /// Opens the stream at `base` (such as `http://127.0.0.1:8080`) and reads the `endpoint` event.
    pub async fn connect(base: &str) -> anyhow::Result<SseClient> {
        let accept = [("accept", "text/event-stream")];
        let mut stream = http::open_stream("GET", &format!("{base}/mcp/sse"), &accept, "").await?;
        ensure!(stream.status == 200, "the stream was answered {}", stream.status);
        let first = stream.event(EVENT_TIMEOUT).await?.context("the stream ended at once")?;
        ensure!(first.name.as_deref() == Some("endpoint"), "the first event is {first:?}");
        Ok(SseClient { stream, endpoint: first.data, skipped: Vec::new() })
    }

    /// Connects and initializes a session with the sampling capability.
    pub async fn open(base: &str) -> anyhow::Result<SseClient> {
        let mut client = SseClient::connect(base).await?;
        let params = json!({
            "protocolVersion": "2024-11-05",
            "capabilities": {"sampling": {}},
            "clientInfo": {"name": "ringway-tests", "version": "1"},
        });
        let initialize = json!({"jsonrpc": "2.0", "id": "first", "method": "initialize", "params": params});
        let reply = client.round_trip(base, &initialize).await?;
        ensure!(reply["result"]["serverInfo"].is_object(), "initialize gave {reply}");
        client.send(base, &json!({"jsonrpc": "2.0", "method": "notifications/initialized"})).await?;
        Ok(client)
    }

    /// Returns the session id from the endpoint URL.
    pub fn session(&self) -> &str {
        self.endpoint.split_once("sessionId=").map_or("", |(_, id)| id)
    }

    /// POSTs a message, accepting any status.
    pub async fn post(&self, base: &str, message: &Value) -> anyhow::Result<HttpResponse> {
        let json = [("content-type", "application/json")];
        http::request("POST", &format!("{base}{}", self.endpoint), &json, message.to_string()).await
    }

    /// POSTs a message and fails unless the status is 202.
    pub async fn send(&self, base: &str, message: &Value) -> anyhow::Result<()> {
        let response = self.post(base, message).await?;
        ensure!(response.status == 202, "{message} was answered {}: {}", response.status, response.text());
        Ok(())
    }

    /// Sends a request and waits for its reply.
    pub async fn round_trip(&mut self, base: &str, request: &Value) -> anyhow::Result<Value> {
        self.send(base, request).await?;
        let id = request["id"].clone();
        self.next_matching(|message| message.get("method").is_none() && message["id"] == id).await
    }

    /// Returns the next message that matches the predicate, and records the others in `skipped`.
    pub async fn next_matching(&mut self, predicate: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        loop {
            let message = self.stream.message(EVENT_TIMEOUT).await?.context("the stream ended")?;
            if predicate(&message) {
                return Ok(message);
            }
            self.skipped.push(message);
        }
    }

    /// Calls the fixture's `count` tool and returns the counter.
    pub async fn count(&mut self, base: &str, id: u64) -> anyhow::Result<u64> {
        let reply = self.round_trip(base, &call(id, "count", json!({}))).await?;
        super::Refusal::check(&reply)?;
        let text = reply["result"]["content"][0]["text"].as_str();
        text.and_then(|text| text.parse().ok()).with_context(|| format!("count gave {reply}"))
    }
}
