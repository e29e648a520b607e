//! Tests that a stdio session's event streams can be resumed at any node and stay separate.

use std::time::Duration;

use cluster_tests::real::mcp::{self, call};
use cluster_tests::real::{Cluster, Gate, Session, Stream, http, marked, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::prepare::{StdioSetup, counting_children, open_owned_by};

const TIMEOUT: Duration = Duration::from_secs(15);

#[tokio::test]
async fn stream_resumes_at_another_node_without_gaps() {
    let StdioSetup { cluster, .. } = counting_children(3).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let mut stream = session.listen(&cluster.url("a")).await.unwrap();
    for n in 1..=3 {
        announce(&cluster, &session, n).await;
    }
    let (numbers, last) = announced(&mut stream, 3).await;
    assert_eq!(numbers, [1, 2, 3]);
    disconnect(&cluster, stream, 0.0).await;
    for n in 4..=5 {
        announce(&cluster, &session, n).await;
    }
    let mut stream = session.resume(&cluster.url("b"), &last).await.unwrap();
    assert_eq!(stream.status, 200);
    announce(&cluster, &session, 6).await;
    let (numbers, last) = announced(&mut stream, 3).await;
    assert_eq!(numbers, [4, 5, 6], "an event was lost, reordered or repeated");
    drop(stream);
    // Nothing is left to replay, and the stream goes on.
    let mut stream = session.resume(&cluster.url("c"), &last).await.unwrap();
    announce(&cluster, &session, 7).await;
    assert_eq!(announced(&mut stream, 1).await.0, [7]);
}

#[tokio::test]
async fn notifications_are_buffered_until_stream_opens() {
    let StdioSetup { cluster, .. } = counting_children(2).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    for n in 1..=3 {
        announce(&cluster, &session, n).await;
    }
    let mut stream = session.listen(&cluster.url("b")).await.unwrap();
    assert_eq!(announced(&mut stream, 3).await.0, [1, 2, 3]);
}

#[tokio::test]
async fn resumed_stream_replays_only_its_own_events() {
    let StdioSetup { cluster, .. } = counting_children(2).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let mut get_stream = session.listen(&cluster.url("a")).await.unwrap();
    let gate = Gate::closed().await;
    let mut stream = session.post_stream(&cluster.url("a"), &gate.call(2)).await.unwrap();
    let primed = stream.event(TIMEOUT).await.unwrap().and_then(|event| event.id).expect("no priming event");
    disconnect(&cluster, stream, 1.0).await;
    announce(&cluster, &session, 1).await;
    let (_, said_on_standing) = announced(&mut get_stream, 1).await;
    assert_ne!(primed, said_on_standing);

    let mut resumed = session.resume(&cluster.url("b"), &primed).await.unwrap();
    gate.open();
    let reply = resumed.message(TIMEOUT).await.unwrap().expect("the stream ends without the answer");
    Gate::assert_result(&reply, 2); // and no event of the GET stream
    // Resuming a call's stream must not replace the GET stream.
    announce(&cluster, &session, 2).await;
    assert_eq!(announced(&mut get_stream, 1).await.0, [2], "the GET stream was replaced");
}

#[tokio::test]
async fn only_newest_get_stream_receives_events() {
    let StdioSetup { cluster, .. } = counting_children(3).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut older = vec![session.listen(&cluster.url("a")).await.unwrap()];
    for (n, node) in (1..).zip(["b", "c", "c", "a"]) {
        let mut newer = session.listen(&cluster.url(node)).await.unwrap();
        assert_eq!(newer.status, 200);
        announce(&cluster, &session, n).await;
        assert_eq!(announced(&mut newer, 1).await.0, [n]);
        older.push(newer);
    }
    // Older streams may stay open or end, but must not receive the newer streams' events.
    older.pop();
    for stream in &mut older {
        if let Ok(message) = tokio::time::timeout(Duration::from_millis(400), stream.message(TIMEOUT)).await {
            assert_eq!(message.unwrap(), None, "an event was sent twice");
        }
    }
}

#[tokio::test]
#[ignore = "waits for the real keep-alive timer"]
async fn idle_stream_sends_keep_alive_comments() {
    let StdioSetup { cluster, .. } = counting_children(1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let get = format!(
        "GET /mcp HTTP/1.1\r\nhost: x\r\naccept: text/event-stream\r\nmcp-session-id: {}\r\n\r\n",
        session.id
    );
    let mut connection = TcpStream::connect(cluster.listen("a")).await.unwrap();
    connection.write_all(get.as_bytes()).await.unwrap();
    let mut lines = BufReader::new(connection).lines();
    // The first comment may only open the stream.
    let two_comments = async {
        for _ in 0..2 {
            while !lines.next_line().await.unwrap().expect("the stream ends").starts_with(':') {}
        }
    };
    tokio::time::timeout(Duration::from_secs(60), two_comments).await.expect("the stream is silent");
}

#[tokio::test]
async fn deleting_session_ends_its_streams() {
    let StdioSetup { cluster, mark } = counting_children(3).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut get_stream = session.listen(&cluster.url("b")).await.unwrap();
    let slow = call(2, "slow", json!({"ms": 600_000}));
    let mut calling = session.post_stream(&cluster.url("c"), &slow).await.unwrap();
    assert!(session.delete(&cluster.url("a")).await.unwrap().status < 300);
    assert_eq!(get_stream.message(TIMEOUT).await.unwrap(), None);
    if let Some(reply) = calling.message(TIMEOUT).await.unwrap() {
        assert_eq!((&reply["id"], reply["error"].is_object()), (&json!(2), true), "{reply}");
    }
    let gone = async || marked::all(&mark).is_empty();
    wait_until("the child is gone", TIMEOUT, gone).await;
}

/// Makes the child announce `n`, and returns once the owner has queued the notification.
///
/// The child writes the notification before its result. The call accepts only JSON, so its response can't carry the
/// notification.
pub(crate) async fn announce(cluster: &Cluster, session: &Session, n: u64) {
    let headers = [
        ("content-type", "application/json"),
        ("accept", "application/json"),
        ("mcp-session-id", &session.id),
    ];
    let request = call(100 + n, "announce", json!({"n": n})).to_string();
    let response = http::request("POST", &cluster.url("a"), &headers, request).await.unwrap();
    mcp::assert_result(&response.json().unwrap(), 100 + n, "Announced");
}

/// Closes a stream that entered at its owner `a`, and waits until only `remaining` streams are open there.
async fn disconnect(cluster: &Cluster, stream: Stream, remaining: f64) {
    drop(stream);
    cluster.wait_for_metric("a", "ringway_streams", &[], |open| open == remaining).await;
}

/// Reads the next `count` announced numbers, and returns them with the last event id.
async fn announced(stream: &mut Stream, count: usize) -> (Vec<u64>, String) {
    let mut numbers = Vec::new();
    let mut last = None;
    while numbers.len() < count {
        let event = stream.event(TIMEOUT).await.unwrap().expect("the stream ends");
        let message: Value = serde_json::from_str(&event.data).unwrap_or_default();
        if let Some(number) = message["params"]["data"]["announced"].as_u64() {
            numbers.push(number);
            last = event.id;
        }
    }
    (numbers, last.expect("nothing to resume after"))
}
