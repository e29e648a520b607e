//! Tests of subscriptions against scripted servers, on a paused clock.

use super::merge::merged_stream;
use super::source::{EARLY_ENDS_MAX, SourceTarget, SubscribeError, Subscriber};
use crate::router::ReplicaLocation;
use crate::timers::{GATHER_TIME_MAX, RESUBSCRIBE_PAUSE_MAX, SUBSCRIPTION_OUTAGE_MAX};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;
use proto::id::{Incarnation, NodeRef, Tag, UpstreamTag};
use ringway_http::body::{BodyError, BodyStream, full, poll_body};
use ringway_http::headers::EVENT_STREAM;
use ringway_http::response::Response;
use ringway_mcp::modern::resubscribe::STABLE_AFTER;
use ringway_mcp::{self as mcp, EVENT_LEN_MAX};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

const ACKNOWLEDGED: &str = "notifications/subscriptions/acknowledged";
const TOOLS: &str = "notifications/tools/list_changed";
const UPDATED: &str = "notifications/resources/updated";
const MOMENT: Duration = Duration::from_millis(10);

type Attempt = (SourceTarget, oneshot::Sender<Result<Response, SubscribeError>>);

struct Scripted {
    replicas: Option<watch::Receiver<Vec<ReplicaLocation>>>,
    attempts: mpsc::UnboundedSender<Attempt>,
}

impl Subscriber for Scripted {
    fn replicas(&self) -> Option<watch::Receiver<Vec<ReplicaLocation>>> {
        self.replicas.clone()
    }

    async fn subscribe(&self, target: SourceTarget) -> Result<Response, SubscribeError> {
        let (response, result) = oneshot::channel();
        let _ = self.attempts.send((target, response));
        result.await.unwrap_or(Err(SubscribeError::Transient))
    }
}

/// The server's end of a stream.
struct Stream(mpsc::UnboundedSender<Result<Bytes, BodyError>>);

impl Stream {
    fn acknowledging(filter: &Value) -> (Self, BodyStream) {
        let (to, mut from) = mpsc::unbounded_channel();
        let stream = Self(to);
        stream.send(json!({"method": ACKNOWLEDGED, "params": {"notifications": filter}}));
        (stream, poll_body(move |cx| from.poll_recv(cx)))
    }

    fn write(&self, text: &str) {
        let _ = self.0.send(Ok(Bytes::copy_from_slice(text.as_bytes())));
    }

    fn send(&self, message: Value) {
        self.write(&format!("data: {message}\n\n"));
    }

    fn fail(self, error: BodyError) {
        let _ = self.0.send(Err(error));
    }
}

struct Client {
    body: BodyStream,
    filter: Value,
    attempts: mpsc::UnboundedReceiver<Attempt>,
}

impl Client {
    fn start(filter: Value, replicas: Option<watch::Receiver<Vec<ReplicaLocation>>>) -> (Self, Stream) {
        let (to, attempts) = mpsc::unbounded_channel();
        let (first, body) = Stream::acknowledging(&filter);
        let body = merged_stream(Arc::new(Scripted { replicas, attempts: to }), body);
        (Self { body, filter, attempts }, first)
    }

    /// Subscribes to the tool list and a resource, with one source.
    async fn subscribed() -> (Self, Stream) {
        let (mut client, first) =
            Self::start(json!({"toolsListChanged": true, "resourceSubscriptions": ["a:b"]}), None);
        assert_eq!(client.received().await, [ACKNOWLEDGED]);
        (client, first)
    }

    /// Subscribes to the tool list at replicas 1 and 2.
    async fn with_two_replicas() -> (Self, [Stream; 2], watch::Sender<Vec<ReplicaLocation>>) {
        let (list, replicas) = watch::channel(vec![replica(1), replica(2)]);
        let (mut client, first) = Self::start(json!({"toolsListChanged": true}), Some(replicas));
        let one = client.accept(Some(replica(1))).await;
        one.send(json!({"method": "early"}));
        assert!(client.received().await.is_empty(), "the acknowledgement waits for the other replica");
        let other = client.accept(Some(replica(2))).await;
        assert_eq!(client.received().await, [ACKNOWLEDGED, "early"]);
        assert!(first.0.is_closed());
        (client, [one, other], list)
    }

    async fn respond(&mut self, response: Result<Response, SubscribeError>) -> SourceTarget {
        let attempt =
            timeout(RESUBSCRIBE_PAUSE_MAX + MOMENT, self.attempts.recv()).await.expect("an attempt in time");
        let (target, to) = attempt.expect("the subscription goes on");
        let _ = to.send(response);
        target
    }

    async fn accept(&mut self, expected: SourceTarget) -> Stream {
        let (stream, body) = Stream::acknowledging(&self.filter);
        let mut response = Response::new(body);
        response.headers_mut().insert(CONTENT_TYPE, EVENT_STREAM);
        assert_eq!(self.respond(Ok(response)).await, expected);
        stream
    }

    /// Returns the pending messages: the method of each notification, or "result", "error" or "end".
    async fn received(&mut self) -> Vec<String> {
        let mut received = Vec::new();
        while let Ok(frame) = timeout(MOMENT, self.body.frame()).await {
            let Some(frame) = frame else { return [received, vec!["end".to_owned()]].concat() };
            let chunk = frame.expect("no error").into_data().expect("data");
            let event = mcp::split_events(&chunk).next().expect("a whole event");
            assert_eq!(event.text.len(), chunk.len());
            let message: Value = serde_json::from_slice(&event.data).expect("JSON");
            let response = if message["error"].is_object() { "error" } else { "result" };
            received.push(message["method"].as_str().unwrap_or(response).to_owned());
        }
        received
    }
}

fn replica(tag: u64) -> ReplicaLocation {
    ReplicaLocation { node: NodeRef { tag: Tag(1), inc: Incarnation(1) }, tag: UpstreamTag(tag) }
}

fn result() -> Value {
    json!({"id": 1, "result": {}})
}

fn error(code: i64) -> Value {
    json!({"id": 1, "error": {"code": code, "message": "no"}})
}

fn status(status: u16, body: Value) -> Result<Response, SubscribeError> {
    let mut response = Response::new(full(body.to_string()));
    *response.status_mut() = StatusCode::from_u16(status).expect("a status");
    Ok(response)
}

#[tokio::test(start_paused = true)]
async fn resubscribes_and_reports_the_gap() {
    let endings: [fn(Stream); 5] = [
        |stream| stream.fail(BodyError::Upstream),
        |stream| stream.fail(BodyError::Moved),
        |stream| stream.send(result()),
        |stream| stream.send(error(-32603)),
        |stream| stream.write("data: {\"method\":\"cut"),
    ];
    for ending in endings {
        let (mut client, first) = Client::subscribed().await;
        ending(first);
        assert!(client.received().await.is_empty(), "no notification before resubscribing");
        let second = client.accept(None).await;
        assert_eq!(client.received().await, [TOOLS, UPDATED]);
        second.send(json!({"method": "later"}));
        assert_eq!(client.received().await, ["later"]);
    }
}

#[tokio::test(start_paused = true)]
async fn second_acknowledgement_triggers_change_notifications() {
    let (mut client, first) = Client::subscribed().await;
    first.send(json!({"method": ACKNOWLEDGED}));
    assert_eq!(client.received().await, [TOOLS, UPDATED]);
}

#[tokio::test(start_paused = true)]
async fn retries_transient_failures() {
    let (mut client, first) = Client::subscribed().await;
    drop(first);
    for response in
        [status(502, json!(0)), status(429, json!(0)), status(404, json!(0)), status(200, error(-32603))]
    {
        client.respond(response).await;
    }
    let _second = client.accept(None).await;
    assert_eq!(client.received().await, [TOOLS, UPDATED]);
}

#[tokio::test(start_paused = true)]
async fn rejection_ends_the_stream() {
    let expired = Err(SubscribeError::Refused("expired"));
    for response in [status(401, json!(0)), status(403, json!(0)), status(404, error(-32601)), expired] {
        let (mut client, first) = Client::subscribed().await;
        first.send(result());
        client.respond(response).await;
        assert_eq!(client.received().await, ["end"]);
    }
    let (mut client, first) = Client::subscribed().await;
    first.send(error(-32602));
    assert_eq!(client.received().await, ["error", "end"]);
}

#[tokio::test(start_paused = true)]
async fn repeated_early_ends_stop_resubscribing() {
    let (mut client, mut stream) = Client::subscribed().await;
    let lifetimes = [STABLE_AFTER; 10].into_iter().chain((1..EARLY_ENDS_MAX).map(|_| Duration::ZERO));
    for lifetime in lifetimes {
        sleep(lifetime).await;
        stream.send(result());
        stream = client.accept(None).await;
        assert_eq!(client.received().await, [TOOLS, UPDATED]);
    }
    stream.send(result());
    assert_eq!(client.received().await, ["result", "end"]);
}

#[tokio::test(start_paused = true)]
async fn backs_off_and_gives_up() {
    let (mut client, first) = Client::subscribed().await;
    drop(first);
    let began = Instant::now();
    let mut attempts = 0;
    while client.attempts.recv().await.is_some() {
        attempts += 1;
    }
    assert_eq!(began.elapsed().as_secs(), SUBSCRIPTION_OUTAGE_MAX.as_secs());
    assert!((150..=310).contains(&attempts), "{attempts}");
    assert_eq!(client.received().await, ["end"]);
}

#[tokio::test(start_paused = true)]
async fn tasks_and_empty_filters_end_with_their_source() {
    for filter in [json!({}), json!({"toolsListChanged": true, "taskIds": ["t"]})] {
        let (mut client, first) = Client::start(filter, None);
        first.send(result());
        assert_eq!(client.received().await, [ACKNOWLEDGED, "result", "end"]);
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_event_triggers_change_notifications() {
    let (mut client, first) = Client::subscribed().await;
    first.write(&"x".repeat(EVENT_LEN_MAX + 1));
    let _second = client.accept(None).await;
    assert_eq!(client.received().await, [TOOLS, UPDATED]);
}

#[tokio::test(start_paused = true)]
async fn events_of_replicas_do_not_interleave() {
    let (mut client, [one, other], _list) = Client::with_two_replicas().await;
    one.write("data: {\"method\":");
    other.send(json!({"method": "whole"}));
    assert_eq!(client.received().await, ["whole"]);
    one.write("\"split\"}\n\n");
    assert_eq!(client.received().await, ["split"]);
}

#[tokio::test(start_paused = true)]
async fn sources_follow_the_replicas() {
    let (mut client, [one, other], list) = Client::with_two_replicas().await;
    list.send_replace(Vec::new());
    assert!(client.received().await.is_empty());
    list.send_replace(vec![replica(2), replica(3)]);
    assert_eq!(client.received().await, [TOOLS]);
    assert!(one.0.is_closed() && !other.0.is_closed());
    let third = client.accept(Some(replica(3))).await;
    assert_eq!(client.received().await, [TOOLS]);
    third.send(json!({"method": "new"}));
    assert_eq!(client.received().await, ["new"]);
}

#[tokio::test(start_paused = true)]
async fn silent_replica_delays_the_acknowledgement_briefly() {
    let (_list, replicas) = watch::channel(vec![replica(1), replica(2)]);
    let (mut client, _first) = Client::start(json!({"toolsListChanged": true}), Some(replicas));
    let _one = client.accept(Some(replica(1))).await;
    sleep(GATHER_TIME_MAX).await;
    assert_eq!(client.received().await, [ACKNOWLEDGED]);
    let _other = client.accept(Some(replica(2))).await;
    assert_eq!(client.received().await, [TOOLS]);
}

#[tokio::test(start_paused = true)]
async fn client_disconnect_closes_all_sources() {
    let (client, streams, list) = Client::with_two_replicas().await;
    drop(client);
    sleep(MOMENT).await;
    assert!(streams.iter().all(|stream| stream.0.is_closed()) && list.is_closed());
}
