//! In-memory test fixtures: a client, a bridge and a server.

use super::super::{Bridges, StartOptions};
use crate::pipe::{OpenPipeError, Pipe, ServerBoundMessage};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderName, HeaderValue};
use proto::wire::Refusal;
use ringway_config::Route;
use ringway_config::test_util::route_without_upstreams;
use ringway_http::body::{BodyError, BodyStream};
use ringway_http::headers::{Headers, LAST_EVENT_ID, PROTOCOL_VERSION, SESSION_ID};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Message};
use ringway_upstream::request::{StartReason, UpstreamRequest};
use serde_json::{Value, json};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

pub(super) const START_TIMEOUT: Duration = Duration::from_secs(10);
/// A timeout that only a hung test reaches.
const HANG_TIMEOUT: Duration = Duration::from_secs(600);

/// The server's end of a pipe.
pub(super) struct FakeServer {
    pub(super) recv: mpsc::Receiver<ServerBoundMessage>,
    pub(super) output: mpsc::Sender<Message>,
}

pub(super) fn pipe(capacity: usize) -> (Pipe, FakeServer) {
    let (to, recv) = mpsc::channel(capacity);
    let (output, from) = mpsc::channel(capacity);
    (Pipe::new(to, from), FakeServer { recv, output })
}

impl FakeServer {
    pub(super) async fn recv(&mut self) -> String {
        let message = tokio::time::timeout(HANG_TIMEOUT, self.recv.recv()).await.expect("a message in time");
        String::from_utf8(message.expect("a message").message.to_vec()).expect("text")
    }

    pub(super) async fn assert_ended(&mut self) {
        let message = tokio::time::timeout(HANG_TIMEOUT, self.recv.recv()).await.expect("an end in time");
        assert!(message.is_none(), "{message:?}");
    }

    pub(super) async fn send(&self, message: impl Into<Bytes>) {
        for message in Message::from_server(&message.into(), |_| {}) {
            self.output.send(message).await.expect("the bridge reads");
        }
    }

    pub(super) async fn respond(&self, id: Value) {
        self.send(json!({"jsonrpc": "2.0", "id": id, "result": {}}).to_string()).await;
    }
}

/// A client with or without a session.
#[derive(Clone)]
pub(super) struct TestClient {
    pub(super) bridges: Arc<Bridges>,
    pub(super) headers: Headers,
    pub(super) caller: Option<proto::id::Principal>,
}

impl TestClient {
    pub(super) fn new() -> Self {
        let mut headers = Headers::new();
        headers.insert(ACCEPT, HeaderValue::from_static("application/json, text/event-stream"));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Self { bridges: Arc::new(Bridges::default()), headers, caller: None }
    }

    /// Returns a client with an open session, and the session's server.
    pub(super) async fn initialized(version: &str, capacity: usize) -> (Self, FakeServer) {
        Self::initialized_over(version, pipe(capacity)).await
    }

    pub(super) async fn initialized_over(
        version: &str,
        (pipe, mut server): (Pipe, FakeServer),
    ) -> (Self, FakeServer) {
        let mut client = Self::new();
        let opening = client.open(pipe);
        let serving = async {
            assert!(server.recv().await.contains("initialize"));
            let result = json!({"protocolVersion": version, "capabilities": {}});
            server.send(json!({"jsonrpc": "2.0", "id": 0, "result": result}).to_string()).await;
        };

        let (response, ()) = tokio::join!(opening, serving);
        let response = response.expect("a response");
        client.headers.insert(SESSION_ID, &response.headers()[SESSION_ID]);
        client.headers.insert(PROTOCOL_VERSION, HeaderValue::from_str(version).expect("a date"));
        (client, server)
    }

    /// Returns the full event id for a `stream-seq` position.
    pub(super) fn event_id(&self, position: &str) -> String {
        let session = self.headers[SESSION_ID].to_str().expect("text");
        format!("{}-{position}", session[..8].trim_start_matches('0'))
    }

    pub(super) fn with_header(&self, name: impl Into<HeaderName>, value: &str) -> Self {
        let mut client = self.clone();
        client.headers.insert(name.into(), HeaderValue::from_str(value).expect("a header's value"));
        client
    }

    pub(super) async fn open(&self, pipe: Pipe) -> Result<Response, Refusal> {
        let body = Bytes::from(initialize());
        self.send(Method::POST, body, ready(Ok(pipe))).await
    }

    pub(super) async fn post(&self, message: impl Into<Bytes>) -> Result<Response, Refusal> {
        self.send(Method::POST, message.into(), no_server()).await
    }

    pub(super) async fn call(&self, id: Value) -> EventReader {
        let call = json!({"jsonrpc": "2.0", "id": id, "method": "tools/call",
            "params": {"_meta": {"progressToken": id}}});
        EventReader::new(self.post(call.to_string()).await.expect("a response"))
    }

    pub(super) async fn get(&self) -> Response {
        self.send(Method::GET, Bytes::new(), no_server()).await.expect("a response")
    }

    pub(super) async fn listen(&self) -> EventReader {
        EventReader::new(self.get().await)
    }

    pub(super) async fn resume(&self, after: &str) -> EventReader {
        self.with_header(LAST_EVENT_ID, after).listen().await
    }

    pub(super) async fn delete(&self) -> Response {
        self.send(Method::DELETE, Bytes::new(), no_server()).await.expect("a response")
    }

    pub(super) async fn send(
        &self,
        method: Method,
        body: Bytes,
        open: impl Future<Output = Result<Pipe, Refusal>> + Send + 'static,
    ) -> Result<Response, Refusal> {
        let open = async { open.await.map_err(OpenPipeError::from) };
        self.send_with_start(method, body, start_options(open, false)).await
    }

    pub(super) async fn send_with_start(
        &self,
        method: Method,
        body: Bytes,
        start: StartOptions<impl Future<Output = Result<Pipe, OpenPipeError>> + Send + 'static>,
    ) -> Result<Response, Refusal> {
        let route = route();
        let request = UpstreamRequest {
            route: &route,
            method,
            target: "/mcp",
            headers: self.headers.clone(),
            body: &RequestBody::Buffered(body),
            is_valid_json: false,
            caller: self.caller,
            key_derivation: None,
            state: None,
            merger: None,
            start: StartReason::Request,
            client_link: None,
            client: None,
        };
        let exchange = self.bridges.exchange(start, request);
        tokio::time::timeout(HANG_TIMEOUT, exchange).await.expect("an answer in time")
    }
}

/// Reads a response body event by event.
pub(super) struct EventReader {
    body: BodyStream,
    text: String,
}

impl EventReader {
    pub(super) fn new(response: Response) -> Self {
        assert!(mcp::is_event_stream(response.headers()), "{response:?}");
        Self { body: response.into_body(), text: String::new() }
    }

    /// Returns the next event's id and data, or its raw text if it has neither.
    pub(super) async fn next(&mut self) -> Option<Result<(String, String), BodyError>> {
        loop {
            if let Some((event, rest)) = self.text.split_once("\n\n") {
                let field =
                    |name: &str| event.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
                let (id, data) = (field("id: ").to_owned(), field("data: ").to_owned());
                let data = if id.is_empty() && data.is_empty() { event.to_owned() } else { data };
                self.text = rest.to_owned();
                return Some(Ok((id, data)));
            }

            let frame =
                tokio::time::timeout(HANG_TIMEOUT, self.body.frame()).await.expect("an event in time");
            match frame {
                Some(Ok(frame)) => {
                    let bytes = frame.into_data().expect("data");
                    self.text.push_str(std::str::from_utf8(&bytes).expect("text"));
                }
                Some(Err(error)) => return Some(Err(error)),
                None => return None,
            }
        }
    }

    pub(super) async fn event(&mut self) -> (String, Value) {
        let (id, data) = self.next().await.expect("an event").expect("no body error");
        (id, serde_json::from_str(&data).unwrap_or(Value::String(data)))
    }

    pub(super) async fn data(&mut self) -> Value {
        self.event().await.1
    }

    pub(super) async fn expect_priming(&mut self) -> String {
        let (id, data) = self.event().await;
        assert_eq!(data, "");
        id
    }

    pub(super) async fn assert_ended(&mut self) {
        assert_eq!(self.next().await, None);
    }
}

async fn no_server() -> Result<Pipe, Refusal> {
    panic!("no server may be started")
}

pub(super) fn start_options<F>(open: F, outlives_client: bool) -> StartOptions<F> {
    StartOptions { outlives_client, ..StartOptions::new(open, START_TIMEOUT) }
}

pub(super) fn initialize() -> String {
    json!({"jsonrpc": "2.0", "id": 0, "method": "initialize", "params": {}}).to_string()
}

pub(super) async fn text(response: Response) -> String {
    let body = response.into_body().collect().await.expect("no body error").to_bytes();
    String::from_utf8(body.to_vec()).expect("text")
}

pub(super) fn route() -> Route {
    Route { idle_timeout: Duration::from_secs(60), ..route_without_upstreams() }
}
