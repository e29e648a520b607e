//! A client of either era that records every marker that it receives.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use anyhow::ensure;
use cluster_tests::fixture::markers::{self, PREFIX};
use cluster_tests::real::http::Client;
use cluster_tests::real::mcp::{self, POST_HEADERS, PROTOCOL, SESSIONLESS};
use cluster_tests::real::{Node, Refusal, Stream, wait_for};
use serde_json::{Value, json};

use super::TIMEOUT;
use super::table::{KEY_HEADER, Row};

/// One caller on one row's route. Clones share their record.
#[derive(Clone)]
pub(super) struct User {
    pub(super) row: Row,
    /// Begins all markers of this caller.
    pub(super) marker: String,
    client: Client,
    session: Option<String>,
    seen: Arc<Mutex<BTreeSet<String>>>,
}

impl User {
    pub(super) fn new(row: Row, name: &str, key: &str) -> User {
        let marker = format!("{PREFIX}{name}");
        User { row, marker, client: Client::with_token(key), session: None, seen: Arc::default() }
    }

    pub(super) fn seen(&self) -> BTreeSet<String> {
        self.seen.lock().unwrap().clone()
    }

    pub(super) async fn paste_token(&self, node: &Node) {
        let page = node.url(&format!("{}/accounts", self.row.path()));
        let form = format!("server={}&token={}-env", self.row.server_path(), self.marker);
        let response = self.client.request("POST", &page, &[], form).await.unwrap();
        assert_eq!(response.status, 303, "{}", response.text());
    }

    /// Returns a new connection of the same caller.
    pub(super) async fn connect(&self, node: &Node) -> User {
        let mut user = User { session: None, ..self.clone() };
        if self.row.is_modern() {
            user.request(node, "server/discover", json!({})).await;
        } else {
            user.session = user.exchange(node, mcp::initialize(1)).await.1;
            let confirmation = json!({"jsonrpc": "2.0", "method": "notifications/initialized"});
            assert_eq!(user.send(node, Some(confirmation)).await.unwrap().status, 202);
        }
        user
    }

    pub(super) async fn disconnect(self, node: &Node) {
        if let Some(id) = &self.session {
            self.client
                .request("DELETE", &node.url(&self.row.path()), &[("mcp-session-id", id)], "")
                .await
                .unwrap();
        }
    }

    /// Opens the stream for messages outside calls. The returned future records those messages.
    pub(super) async fn listen(&self, node: &Node) -> impl Future<Output = ()> + use<> {
        let params = json!({"notifications": {"toolsListChanged": true}});
        let request = json!({"jsonrpc": "2.0", "id": 0, "method": "subscriptions/listen", "params": params});
        let mut stream = wait_for(&format!("a stream opens on {:?}", self.row), TIMEOUT, async || {
            let stream = self.send(node, self.row.is_modern().then(|| request.clone())).await?;
            ensure!(stream.header("content-type") == Some("text/event-stream"), "status {}", stream.status);
            Ok(stream)
        })
        .await;
        let user = self.clone();
        async move {
            while let Ok(Some(event)) = stream.event(TIMEOUT).await {
                user.record(&event.data);
            }
        }
    }

    pub(super) async fn list(&self, node: &Node) {
        for list in ["tools", "prompts", "resources", "resources/templates"] {
            self.request(node, &format!("{list}/list"), json!({})).await;
        }
    }

    pub(super) async fn call(&self, node: &Node, tool: &str, arguments: Value) -> Value {
        let params = json!({"name": tool, "arguments": arguments});
        self.request(node, "tools/call", params).await["result"]["structuredContent"].take()
    }

    /// All callers use the same request id and progress token.
    async fn request(&self, node: &Node, method: &str, params: Value) -> Value {
        self.exchange(node, json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})).await.0
    }

    /// Repeats a request until the server itself answers, and returns the reply and the session id.
    async fn exchange(&self, node: &Node, request: Value) -> (Value, Option<String>) {
        wait_for(&format!("{} is answered on {:?}", request["method"], self.row), TIMEOUT, async || {
            let (headers, body) = self.encode(Some(&request));
            let response = self.client.request("POST", &node.url(&self.row.path()), &headers, body).await?;
            self.record(&format!("{:?} {}", response.headers, response.text()));
            let reply = response.reply()?;
            ensure!(Refusal::of(&reply).is_none(), "{reply}");
            ensure!(reply["result"].is_object() || reply["error"].to_string().contains(PREFIX), "{reply}");
            Ok((reply, response.header("mcp-session-id").map(str::to_owned)))
        })
        .await
    }

    async fn send(&self, node: &Node, message: Option<Value>) -> anyhow::Result<Stream> {
        let (headers, body) = self.encode(message.as_ref());
        let method = if message.is_some() { "POST" } else { "GET" };
        self.client.open_stream(method, &node.url(&self.row.path()), &headers, body).await
    }

    fn encode<'a>(&'a self, message: Option<&'a Value>) -> (Vec<(&'a str, &'a str)>, String) {
        let version = ("mcp-protocol-version", if self.row.is_modern() { SESSIONLESS } else { PROTOCOL });
        let mut headers = [POST_HEADERS, [version, KEY_HEADER]].concat();
        headers.extend(self.session.as_deref().map(|id| ("mcp-session-id", id)));
        let Some(message) = message else { return (headers, String::new()) };

        let mut body = message.clone();
        if self.row.is_modern() {
            headers.extend(mcp::mirrored_headers(message));
            mcp::add_sessionless_meta(&mut body, json!({}));
        }
        if message["method"] == "tools/call" {
            body["params"]["_meta"]["progressToken"] = 1.into();
        }
        (headers, body.to_string())
    }

    fn record(&self, text: &str) {
        self.seen.lock().unwrap().extend(markers::find(text).map(str::to_owned));
    }
}
