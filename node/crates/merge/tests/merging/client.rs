//! The client of a merger.

use futures_util::FutureExt;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp::Message;
use ringway_mcp::channel::ClientRequestInfo;
use ringway_merge::Merger;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

pub(crate) struct Session {
    pub(crate) merger: Merger,
    output: mpsc::Receiver<Message>,
    pub(crate) headers: Arc<Headers>,
    /// The messages that no request has waited for.
    inbox: Vec<Value>,
    /// The response to `initialize`.
    pub(crate) initialize_response: Value,
    /// The HTTP response that replaces the latest request's error.
    pub(crate) refusal: oneshot::Receiver<Response>,
    last_id: u64,
}

impl Session {
    pub(crate) fn new(merger: Merger, output: mpsc::Receiver<Message>, headers: Arc<Headers>) -> Self {
        Self {
            merger,
            output,
            headers,
            inbox: Vec::new(),
            initialize_response: Value::Null,
            refusal: oneshot::channel().1,
            last_id: 0,
        }
    }

    pub(crate) fn send(&mut self, mut message: Value) {
        message["jsonrpc"] = "2.0".into();
        let (sender, refusal) = oneshot::channel();
        self.refusal = refusal;
        let origin = ClientRequestInfo { headers: self.headers.clone(), auth_failure: Some(sender) };
        self.merger
            .handle(&Message::parse(message.to_string().into()).unwrap(), Some(origin))
            .now_or_never()
            .unwrap();
    }

    pub(crate) async fn request(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        self.send(json!({ "id": self.last_id, "method": method, "params": params }));
        loop {
            let message = timeout(Duration::from_secs(600), self.next_message()).await.unwrap().unwrap();
            let message: Value = serde_json::from_slice(&message).unwrap();
            if message["id"] == self.last_id {
                return message;
            }
            self.inbox.push(message);
        }
    }

    /// Skips checkpoints, which a bridge does not pass on to its client.
    async fn next_message(&mut self) -> Option<Message> {
        loop {
            let message = self.output.recv().await?;
            if message.checkpoint().is_none() {
                return Some(message);
            }
        }
    }

    pub(crate) async fn call(&mut self, tool: &str) -> Value {
        self.request("tools/call", json!({ "name": tool })).await
    }

    pub(crate) async fn read(&mut self, uri: &str) -> Value {
        self.request("resources/read", json!({ "uri": uri })).await
    }

    pub(crate) async fn tools(&mut self) -> Vec<String> {
        let response = self.request("tools/list", json!({})).await;
        assert!(response["result"].get("nextCursor").is_none());
        let tools = response["result"]["tools"].as_array().unwrap();
        tools.iter().map(|tool| tool["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Waits, and returns the messages that have arrived outside of requests.
    pub(crate) async fn messages_after(&mut self, seconds: u64) -> Vec<Value> {
        let end = Instant::now() + Duration::from_secs(seconds);
        while let Ok(Some(message)) = timeout_at(end, self.next_message()).await {
            self.inbox.push(serde_json::from_slice(&message).unwrap());
        }
        std::mem::take(&mut self.inbox)
    }

    /// Like [`Self::messages_after`], but returns only the methods, without `notifications/`.
    pub(crate) async fn notifications_after(&mut self, seconds: u64) -> Vec<String> {
        let messages = self.messages_after(seconds).await;
        messages
            .iter()
            .map(|message| message["method"].as_str().unwrap().replace("notifications/", ""))
            .collect()
    }
}
