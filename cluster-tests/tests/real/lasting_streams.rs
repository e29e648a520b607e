//! Tests that a session's notification stream lasts as long as the session, for a client that never reconnects.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::mcp::{call, result};
use cluster_tests::real::{
    Cluster, Plan, Route, Session, SseClient, Stream, marked, ports, server, wait_until,
};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Request, Response};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;

use super::frozen_owner::announced;
use super::prepare::{StdioSetup, counting_children, counting_children_with, open_owned_by};
use super::stdio_streams::announce;

const TIMEOUT: Duration = Duration::from_secs(60);
const LOG: &str = "notifications/message";
const LIST_CHANGES: [&str; 2] = ["notifications/tools/list_changed", "notifications/resources/list_changed"];

/// A server without event ids, whose tools and resources can change.
pub(crate) struct Notifier {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct State {
    sessions: BTreeSet<String>,
    opened: usize,
    /// The status that a GET gets in place of a stream.
    refusal: Option<u16>,
    stream: Option<mpsc::Sender<Result<Frame<Bytes>, Infallible>>>,
}

impl Notifier {
    pub(crate) async fn start() -> Self {
        Self::start_at(([127, 0, 0, 1], ports::free_port().unwrap()).into(), Arc::default()).await
    }

    async fn start_at(address: SocketAddr, state: Arc<Mutex<State>>) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let shared = state.clone();
        let task = tokio::spawn(server::serve(listener, move |request| respond(shared.clone(), request)));
        Self { address, state, task }
    }

    pub(crate) fn urls(&self) -> [String; 1] {
        [format!("http://{}/mcp", self.address)]
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Ends the open stream, and answers the next requests for one with `status`.
    pub(crate) fn refuse(&self, status: u16) {
        let mut state = self.state();
        state.refusal = Some(status);
        state.stream = None;
    }

    pub(crate) fn accept(&self) {
        self.state().refusal = None;
    }

    /// Stops the server, which forgets its sessions.
    async fn crash(&mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
        let mut state = self.state();
        state.sessions.clear();
        state.stream = None;
    }

    /// Ends the stream as soon as it is open.
    async fn interrupt(&self) {
        wait_until("the server has a stream", TIMEOUT, async || self.state().stream.take().is_some()).await;
    }

    /// Sends a log message, and returns the methods that `stream` gets before it.
    async fn received_before_log(&self, stream: &mut Stream) -> Vec<String> {
        let open = || self.state().stream.clone().filter(|stream| !stream.is_closed());
        wait_until("the server has a stream", TIMEOUT, async || open().is_some()).await;
        let event = format!(
            "data: {}\n\n",
            json!({"jsonrpc": "2.0", "method": LOG, "params": {"level": "error", "data": "last"}})
        );
        open().unwrap().send(Ok(Frame::data(event.into()))).await.unwrap();

        let mut methods = Vec::new();
        loop {
            let message = stream.message(TIMEOUT).await.unwrap().expect("the stream stays open");
            if message["params"]["data"] == "last" {
                return methods;
            }
            methods.push(message["method"].as_str().unwrap().to_owned());
        }
    }

    /// Asserts that `stream` is attached again, and has announced each declared list once.
    pub(crate) async fn assert_restored(&self, stream: &mut Stream) {
        let methods = self.received_before_log(stream).await;
        assert_eq!(methods, LIST_CHANGES);
    }
}

async fn respond(
    state: Arc<Mutex<State>>,
    request: Request<Incoming>,
) -> Response<BoxBody<Bytes, Infallible>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let message: Value = serde_json::from_slice(&body).unwrap_or_default();
    let empty = |status| Response::builder().status(status).body(BoxBody::default()).unwrap();
    let reply = |session: &str, value| {
        let response = Response::builder().header("content-type", "application/json");
        let body = Full::from(result(&message["id"], value).to_string()).boxed();
        response.header("mcp-session-id", session).body(body).unwrap()
    };

    let mut state = state.lock().unwrap();
    if message["method"] == "initialize" {
        state.opened += 1;
        let session = format!("{:032}", state.opened);
        state.sessions.insert(session.clone());
        let info = json!({"name": "notifier", "version": "1"});
        let changing = json!({"listChanged": true});
        let capabilities = json!({"tools": changing, "prompts": {}, "resources": changing});
        return reply(
            &session,
            json!({"protocolVersion": "2025-11-25", "capabilities": capabilities, "serverInfo": info}),
        );
    }
    let session = head.headers.get("mcp-session-id").and_then(|id| id.to_str().ok()).unwrap_or_default();
    if !state.sessions.contains(session) {
        return empty(404);
    }
    if head.method != Method::GET {
        return if message["id"].is_null() {
            empty(202)
        } else {
            reply(session, json!({"tools": [{"name": "any", "inputSchema": {"type": "object"}}]}))
        };
    }

    assert!(!head.headers.contains_key("last-event-id"), "the server has sent no id");
    if let Some(status) = state.refusal {
        return empty(status);
    }
    let (sender, events) = mpsc::channel(1);
    state.stream = Some(sender);
    let body = StreamBody::new(ReceiverStream::new(events)).boxed();
    Response::builder().header("content-type", "text/event-stream").body(body).unwrap()
}

#[tokio::test]
async fn stream_outlasts_its_servers_outage() {
    let mut server = Notifier::start().await;
    let cluster = Cluster::start(2, &server.urls()).await.unwrap();
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let mut stream = session.listen(&cluster.url("b")).await.unwrap();
    assert!(server.received_before_log(&mut stream).await.is_empty(), "a first stream has no gap");

    server.crash().await;
    // This call fails only once a repair has given up, as the stream's does.
    session.call(&cluster.url("a"), 2, "any", json!({})).await.unwrap_err();
    server = Notifier::start_at(server.address, server.state).await;
    server.assert_restored(&mut stream).await;

    drop(stream);
    server.crash().await;
    let mut stream = session.listen(&cluster.url("a")).await.unwrap();
    assert_eq!(stream.status, 200, "a stream can begin during an outage");
    server = Notifier::start_at(server.address, server.state).await;
    server.assert_restored(&mut stream).await;
}

#[tokio::test]
async fn new_owner_announces_the_declared_lists() {
    let server = Notifier::start().await;
    let mut cluster = Cluster::start(3, &server.urls()).await.unwrap();
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let mut stream = session.listen(&cluster.url("b")).await.unwrap();
    cluster.kill_and_detect("a").await.unwrap();
    server.assert_restored(&mut stream).await;
}

#[tokio::test]
async fn each_reconnection_has_a_new_id_and_announces_its_gap() {
    let server = Notifier::start().await;
    let cluster = Cluster::start(1, &server.urls()).await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let mut stream = session.listen(&url).await.unwrap();
    let mut ids = Vec::new();
    for _ in 0..3 {
        let mut id = None;
        let mut methods = Vec::new();
        while id.is_none() || (!ids.is_empty() && methods != LIST_CHANGES) {
            let event = stream.event(TIMEOUT).await.unwrap().expect("the stream stays open");
            id = event.id.or(id);
            let message: Value = serde_json::from_str(&event.data).unwrap_or_default();
            methods.extend(message["method"].as_str().map(str::to_owned));
        }
        let id = id.unwrap();
        assert!(!ids.contains(&id), "{id}");
        stream = session.resume(&url, &id).await.unwrap();
        ids.push(id);
    }
}

#[tokio::test]
async fn http_sse_client_learns_of_a_gap() {
    let server = Notifier::start().await;
    let cluster = Cluster::start(1, &server.urls()).await.unwrap();
    let mut client = SseClient::open(&cluster.node("a").url("")).await.unwrap();
    server.interrupt().await;
    client.next_matching(|message| message["method"] == LIST_CHANGES[0]).await.unwrap();
}

#[tokio::test]
async fn merged_routes_client_learns_of_a_members_gap() {
    let server = Notifier::start().await;
    let routes = [Route::merge(&[("/member", "")]), Route::upstreams(&server.urls()).at("/member")];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let mut stream = session.listen(&url).await.unwrap();
    // A call opens the member's session.
    session.post(&url, &call(2, "any", json!({}))).await.unwrap();
    server.received_before_log(&mut stream).await;

    server.refuse(409);
    cluster.wait_for_problem("a", "stream_refused", "409").await;
    server.accept();
    let methods = server.received_before_log(&mut stream).await;
    assert!(methods.iter().any(|method| method == LIST_CHANGES[0]), "{methods:?}");
}

#[tokio::test]
async fn open_stream_outlasts_a_status_that_a_first_request_would_get() {
    let server = Notifier::start().await;
    let cluster = Cluster::start(1, &server.urls()).await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    server.refuse(400);
    assert_eq!(session.listen(&url).await.unwrap().status, 400);

    server.accept();
    let mut stream = session.listen(&url).await.unwrap();
    server.received_before_log(&mut stream).await;
    server.refuse(400);
    cluster.wait_for_problem("a", "stream_refused", "400").await;
    server.accept();
    server.assert_restored(&mut stream).await;
}

#[tokio::test]
async fn lasting_refusal_reaches_the_client() {
    let server = Notifier::start().await;
    let cluster = Cluster::start(1, &server.urls()).await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    for status in [401, 403, 405] {
        server.refuse(503);
        let mut held = session.listen(&url).await.unwrap();
        assert_eq!(held.status, 200);
        server.refuse(status);
        assert_eq!(held.message(TIMEOUT).await.unwrap(), None);
        assert_eq!(session.listen(&url).await.unwrap().status, status);
    }

    server.refuse(409);
    let mut held = session.listen(&url).await.unwrap();
    session.delete(&url).await.unwrap();
    assert_eq!(held.message(TIMEOUT).await.unwrap(), None);
    assert_eq!(session.listen(&url).await.unwrap().status, 404);
}

#[tokio::test]
async fn held_stream_keeps_its_session_only_while_its_client_listens() {
    let server = Notifier::start().await;
    let route = Route::upstreams(&server.urls()).text("idle_timeout", "3s");
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    server.refuse(500);
    let held = session.listen(&url).await.unwrap();
    let unused = Session::open(&url).await.unwrap();
    let has_ended =
        async |session: &Session| cluster.lookup("a", &session.id).await.unwrap()["state"] == "expired";

    wait_until("a later session expires", TIMEOUT, async || has_ended(&unused).await).await;
    assert!(!has_ended(&session).await);
    drop(held);
    wait_until("the abandoned session expires", TIMEOUT, async || has_ended(&session).await).await;
}

#[tokio::test]
async fn stream_outlasts_its_stdio_server() {
    let StdioSetup { cluster, mark } = counting_children(2).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let mut stream = session.listen(&cluster.url("b")).await.unwrap();
    session.count(&cluster.url("a"), 2).await.unwrap();
    marked::kill_all(&mark);
    assert!(stream.message(TIMEOUT).await.unwrap().is_some(), "the new server's stream follows");
}

#[tokio::test]
async fn open_stream_lets_its_server_sleep() {
    let StdioSetup { cluster, mark } =
        counting_children_with(1, |route| route.text("sleep_after", "1s")).await;
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let mut stream = session.listen(&url).await.unwrap();
    wait_until("the server sleeps", TIMEOUT, async || marked::all(&mark).is_empty()).await;

    // Another session's server takes several seconds to fall asleep, in which the stream is reopened.
    Session::open(&url).await.unwrap();
    cluster.wait_for_total("ringway_sessions_asleep", &[], |asleep| asleep == 2.0).await;
    assert!(!cluster.node("a").process.log().contains("session reinitialized"));
    announce(&cluster, &session, 1).await;
    assert_eq!(announced(&mut stream, 1).await, [1]);
}
