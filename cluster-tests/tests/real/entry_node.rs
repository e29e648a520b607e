//! Tests that clients can continue at another node when their entry node is parked, killed or drained.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::mcp::{self, POST_HEADERS, PROTOCOL, call, result};
use cluster_tests::real::{
    Cluster, Gate, Plan, Refusal, Route, Session, Stream, http, server, system, upstream, wait_for,
    wait_until,
};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Incoming;
use hyper::{Request, Response};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};

use super::frozen_owner::announced;
use super::prepare::{HttpSetup, counting_children, counting_cluster, open_owned_by};
use super::stdio_streams::announce;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn is_port_closed(cluster: &Cluster, name: &str) -> bool {
    let connection = TcpStream::connect(cluster.listen(name)).await;
    connection.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Reads a stream to its end, and returns whether its last event asks the client to reconnect.
async fn ends_with_retry(stream: &mut Stream) -> bool {
    let mut retry = None;
    while let Some(event) = stream.event(TIMEOUT).await.unwrap() {
        retry = event.retry;
    }
    retry.is_some()
}

/// Starts a call, and returns its stream and the id of its first event.
async fn start_call(session: &Session, url: &str, call: &Value) -> (Stream, String) {
    let mut stream = session.post_stream(url, call).await.unwrap();
    let first = stream.event(TIMEOUT).await.unwrap().unwrap();
    (stream, first.id.expect("the first event has an id"))
}

/// Starts a gated call, and returns its stream and the first event id that comes from the upstream.
async fn start_resumable_call(session: &Session, url: &str, gate: &Gate) -> (Stream, String) {
    let (mut stream, mut id) = start_call(session, url, &gate.call("x")).await;
    if id.ends_with('.') {
        id = stream.event(TIMEOUT).await.unwrap().unwrap().id.unwrap();
    }
    gate.wait_for_calls(1).await;
    (stream, id)
}

/// Resumes the call "x" and expects an error. Resuming after that error must get 405, which stops the client's retries.
async fn assert_resumes_to_error(session: &Session, url: &str, id: &str) {
    let mut resumed = session.resume(url, id).await.unwrap();
    assert_eq!((resumed.status, resumed.header("content-type")), (200, Some("text/event-stream")));
    let mut event = resumed.event(TIMEOUT).await.unwrap().unwrap();
    if event.data.is_empty() {
        event = resumed.event(TIMEOUT).await.unwrap().unwrap();
    }
    let reply: Value = serde_json::from_str(&event.data).unwrap();
    mcp::assert_error(&reply, "x", -31001);
    assert_eq!(reply["error"]["data"]["mayHaveRun"], true);
    assert_eq!(session.resume(url, &event.id.unwrap()).await.unwrap().status, 405);
}

#[tokio::test]
async fn node_closes_client_port_while_it_has_no_lease() {
    // A route to an external server would need no lease.
    let route = Route::command(&upstream::fixture_stdio().await.unwrap());
    let cluster = Plan::nodes(3).config(format!("takeover_after = '1500ms'\n{route}")).start().await.unwrap();
    let url = cluster.url("a");
    let local = open_owned_by(&cluster, "a", "/mcp").await;
    let remote = open_owned_by(&cluster, "b", "/mcp").await;
    assert_eq!(local.count(&url, 1).await.unwrap(), 1);
    let mut notifications = local.listen(&url).await.unwrap();
    let mut idle = TcpStream::connect(cluster.listen("a")).await.unwrap();
    let (local_gate, remote_gate) = (Gate::closed().await, Gate::closed().await);
    let (mut local_call, _) = start_resumable_call(&local, &url, &local_gate).await;
    let (mut remote_call, remote_id) = start_resumable_call(&remote, &url, &remote_gate).await;

    cluster.freeze("b").unwrap();
    cluster.freeze("c").unwrap();
    let is_parked = async || cluster.admin("a", "/readyz").await.unwrap().status == 503;
    wait_until("a is parked", TIMEOUT, is_parked).await;
    // On a slow machine the port may be closed already.
    if let Ok(response) = local.post(&url, &call(2, "count", json!({}))).await {
        assert_eq!(response.reply().unwrap()["error"]["data"]["mayHaveRun"], false);
        assert_eq!(response.header("connection"), Some("close"));
    }
    wait_until("the client port is closed", TIMEOUT, async || is_port_closed(&cluster, "a").await).await;
    assert!(ends_with_retry(&mut notifications).await);
    if !system::is_portable() {
        assert!(TcpListener::bind(cluster.listen("a")).await.is_err(), "the port is not reserved");
    }
    assert!(ends_with_retry(&mut remote_call).await);
    assert_eq!(idle.read(&mut [0]).await.unwrap(), 0);
    local_gate.open();
    Gate::assert_result(&local_call.message(TIMEOUT).await.unwrap().unwrap(), "x");

    cluster.thaw("b").unwrap();
    cluster.thaw("c").unwrap();
    let count = wait_for("a serves again", TIMEOUT, async || local.count(&url, 3).await).await;
    assert_eq!(count, 2);
    let mut resumed = remote.resume(&url, &remote_id).await.unwrap();
    remote_gate.open();
    Gate::assert_result(&resumed.message(TIMEOUT).await.unwrap().unwrap(), "x");
    let mut notifications = local.listen(&url).await.unwrap();
    // During the call, the message would go to the call's stream.
    local.call(&url, 4, "announce", json!({"n": 4, "after_ms": 300})).await.unwrap();
    assert_eq!(announced(&mut notifications, 1).await, [4]);
}

#[tokio::test]
async fn drain_closes_port_before_ending_streams() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let mut notifications = session.listen(&url).await.unwrap();
    cluster.begin_drain("a", Duration::from_secs(15)).await.unwrap();
    // Without a balancer, clients keep calling the draining node for as long as it accepts connections.
    let calling = async {
        while session.count(&url, 1).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let listening = async {
        assert!(ends_with_retry(&mut notifications).await);
        // A closing listener empties its accept queue first, so it may serve a few more connections. Each call
        // returns only after the listener has run.
        for id in 2..5 {
            let _ = session.count(&url, id).await;
        }
        assert!(is_port_closed(&cluster, "a").await, "the client would return to the draining node");
    };
    tokio::join!(calling, listening);
}

#[tokio::test]
async fn resumed_notification_stream_keeps_its_position() {
    let cluster = counting_children(1).await.cluster;
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let mut stream = session.listen(&url).await.unwrap();
    let id = stream.event(TIMEOUT).await.unwrap().unwrap().id.unwrap();
    let mut resumed = session.resume(&url, &id).await.unwrap();
    let first = resumed.event(TIMEOUT).await.unwrap().unwrap();
    assert_eq!(first.data, "");
    assert_ne!(first.id, Some(id));
    announce(&cluster, &session, 1).await;
    resumed.message(TIMEOUT).await.unwrap().unwrap();

    let mut resumed_again = session.resume(&url, &first.id.unwrap()).await.unwrap();
    let replayed = resumed_again.message(TIMEOUT).await.unwrap().unwrap();
    assert_eq!(replayed["params"]["data"]["announced"], 1, "{replayed}");
}

#[tokio::test]
async fn call_resumes_elsewhere_with_upstream_event_ids() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let gate = Gate::closed().await;
    let (_stream, id) = start_resumable_call(&session, &cluster.url("a"), &gate).await;
    cluster.kill("a").await.unwrap();
    let mut resumed = session.resume(&cluster.url("b"), &id).await.unwrap();
    gate.open();
    Gate::assert_result(&resumed.message(TIMEOUT).await.unwrap().unwrap(), "x");
}

#[tokio::test]
async fn resumed_call_fails_if_stdio_server_died() {
    let mut cluster = counting_children(3).await.cluster;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    // The standbys know for certain of the server's use only once a call has its result.
    session.count(&cluster.url("a"), 1).await.unwrap();
    let gate = Gate::closed().await;
    let (_stream, id) = start_resumable_call(&session, &cluster.url("a"), &gate).await;
    cluster.kill("a").await.unwrap();
    // Resume once before the session has a new server, and once after.
    assert_resumes_to_error(&session, &cluster.url("b"), &id).await;
    session.expect_refusal(&cluster.url("b"), "count", Refusal::StateLost).await;
    assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 1);
    assert_resumes_to_error(&session, &cluster.url("c"), &id).await;
}

#[tokio::test]
async fn resumed_call_fails_without_upstream_event_ids() {
    let mut cluster = Cluster::start(2, &[serve_without_event_ids().await]).await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    // The client requested a protocol version with priming events, so it gets them whichever version the server chose.
    let older = Session { protocol: "2025-06-18".to_owned(), ..session.clone() };
    let work = call("x", "work", json!({}));
    let (_stream, id) = start_call(&session, &cluster.url("a"), &work).await;
    let (stream, older_id) = start_call(&older, &cluster.url("a"), &work).await;
    assert_eq!(stream.header("ringway-accepts-priming"), None);
    let headers = [POST_HEADERS[0], POST_HEADERS[1], ("mcp-protocol-version", PROTOCOL)];
    let mut sessionless =
        http::open_stream("POST", &cluster.url("a"), &headers, work.to_string()).await.unwrap();
    let sessionless_id = sessionless.event(TIMEOUT).await.unwrap().unwrap().id.unwrap();
    cluster.kill("a").await.unwrap();
    let headers = [("accept", "text/event-stream"), ("last-event-id", &sessionless_id)];
    let response = http::request("GET", &cluster.url("b"), &headers, "").await.unwrap();
    assert_eq!(response.reply().unwrap()["error"]["code"], -31001);
    assert_resumes_to_error(&session, &cluster.url("b"), &id).await;
    assert_resumes_to_error(&older, &cluster.url("b"), &older_id).await;
}

/// Starts a server that responds to each call with an idle event stream, and returns its URL.
async fn serve_without_event_ids() -> String {
    let handler = async |request: Request<Incoming>| {
        let body = request.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let message: Value = serde_json::from_slice(&body).unwrap_or_default();
        let response = Response::builder().header("mcp-session-id", "one");
        let response = match message["method"].as_str() {
            Some("initialize") => {
                let reply = result(&message["id"], json!({"protocolVersion": PROTOCOL, "capabilities": {}}));
                response
                    .header("content-type", "application/json")
                    .body(Full::from(reply.to_string()).boxed())
            }
            Some("tools/call") => {
                let silence = tokio_stream::pending::<Result<hyper::body::Frame<Bytes>, Infallible>>();
                response.header("content-type", "text/event-stream").body(StreamBody::new(silence).boxed())
            }
            _ => response.status(202).body(Full::default().boxed()),
        };
        response.unwrap()
    };
    format!("http://{}/mcp", server::start(handler).await)
}
