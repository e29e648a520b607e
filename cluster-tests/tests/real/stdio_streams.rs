//! Tests that a stdio session's event streams can be resumed at any node and stay separate.

use std::time::Duration;

use cluster_tests::real::mcp::{self, call, result_text};
use cluster_tests::real::{Cluster, Session, Stream, marked, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::prepare::{StdioSetup, counting_children};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Delay of an announcement, long enough for its call to finish first so that it goes to the GET stream.
const AFTER_MS: u64 = 400;

/// Spacing between announcements, so that timer jitter cannot reorder them.
const STEP_MS: u64 = 60;

#[tokio::test]
async fn stream_resumes_at_another_node_without_gaps() {
    let StdioSetup { cluster, .. } = counting_children(3).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut stream = session.listen(&cluster.url("a")).await.unwrap();
    for n in 1..=3 {
        announce_later(&cluster, &session, n).await;
    }
    let (numbers, last) = announced(&mut stream, 3).await;
    assert_eq!(numbers, [1, 2, 3]);
    drop(stream);
    for n in 4..=5 {
        announce_later(&cluster, &session, n).await;
    }
    tokio::time::sleep(Duration::from_millis(2 * AFTER_MS)).await; // sent while no stream is open
    let mut stream = session.resume(&cluster.url("b"), &last).await.unwrap();
    assert_eq!(stream.status, 200);
    announce_later(&cluster, &session, 6).await;
    let (numbers, last) = announced(&mut stream, 3).await;
    assert_eq!(numbers, [4, 5, 6], "lost, out of order or twice");
    drop(stream);
    // Nothing is left to replay, and the stream goes on.
    let mut stream = session.resume(&cluster.url("c"), &last).await.unwrap();
    announce_later(&cluster, &session, 7).await;
    assert_eq!(announced(&mut stream, 1).await.0, [7]);
}

#[tokio::test]
async fn notifications_are_buffered_until_stream_opens() {
    let StdioSetup { cluster, .. } = counting_children(2).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    for n in 1..=3 {
        announce_later(&cluster, &session, n).await;
    }
    tokio::time::sleep(Duration::from_millis(2 * AFTER_MS)).await; // sent while no stream is open
    let mut stream = session.listen(&cluster.url("b")).await.unwrap();
    assert_eq!(announced(&mut stream, 3).await.0, [1, 2, 3]);
}

#[tokio::test]
async fn resumed_stream_replays_only_its_own_events() {
    let StdioSetup { cluster, .. } = counting_children(2).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut standing = session.listen(&cluster.url("a")).await.unwrap();
    let slow = call(2, "slow", json!({"ms": 1_500}));
    let mut stream = session.post_stream(&cluster.url("b"), &slow).await.unwrap();
    let primed = stream.event(TIMEOUT).await.unwrap().and_then(|event| event.id).expect("no priming event");
    drop(stream);
    announce_later(&cluster, &session, 1).await;
    let (_, said_on_standing) = announced(&mut standing, 1).await;
    assert_ne!(primed, said_on_standing);

    let mut resumed = session.resume(&cluster.url("a"), &primed).await.unwrap();
    let reply = resumed.message(TIMEOUT).await.unwrap().expect("the stream ends without the answer");
    mcp::assert_result(&reply, 2, "slept 1500 ms"); // and no event of the GET stream
    // Resuming a call's stream must not replace the GET stream.
    announce_later(&cluster, &session, 2).await;
    assert_eq!(announced(&mut standing, 1).await.0, [2], "it was displaced");
}

#[tokio::test]
async fn only_newest_get_stream_receives_events() {
    let StdioSetup { cluster, .. } = counting_children(3).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut older = vec![session.listen(&cluster.url("a")).await.unwrap()];
    for (n, node) in (1..).zip(["b", "c", "c", "a"]) {
        let mut newer = session.listen(&cluster.url(node)).await.unwrap();
        assert_eq!(newer.status, 200);
        announce_later(&cluster, &session, n).await;
        assert_eq!(announced(&mut newer, 1).await.0, [n]);
        older.push(newer);
    }
    // Older streams may stay open or end, but must not receive the newest stream's events.
    older.pop();
    for stream in &mut older {
        let rest = tokio::time::timeout(Duration::from_millis(AFTER_MS), stream.message(TIMEOUT)).await;
        let rest = rest.ok().map(Result::unwrap).unwrap_or_default();
        assert_eq!(rest, None, "said twice");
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
    let mut standing = session.listen(&cluster.url("b")).await.unwrap();
    let slow = call(2, "slow", json!({"ms": 600_000}));
    let mut calling = session.post_stream(&cluster.url("c"), &slow).await.unwrap();
    assert!(session.delete(&cluster.url("a")).await.unwrap().status < 300);
    assert_eq!(standing.message(TIMEOUT).await.unwrap(), None);
    if let Some(reply) = calling.message(TIMEOUT).await.unwrap() {
        assert_eq!((&reply["id"], reply["error"].is_object()), (&json!(2), true), "{reply}");
    }
    let gone = async || marked::all(&mark).is_empty();
    wait_until("the child is gone", TIMEOUT, gone).await;
}

/// Makes the child announce `n` after the call has finished and after all smaller numbers.
async fn announce_later(cluster: &Cluster, session: &Session, n: u64) {
    let request = call(100 + n, "announce", json!({"n": n, "after_ms": AFTER_MS + n * STEP_MS}));
    let reply = session.post(&cluster.url("a"), &request).await.unwrap().reply().unwrap();
    assert_eq!(result_text(&reply), Some("To be announced"), "{reply}");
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
