//! Tests what ends the calls and the jobs of a stdio server with one thread.

use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::mcp::{call, result_text};
use cluster_tests::real::{Cluster, Plan, Session, places, wait_for, wait_until};
use serde_json::{Value, json};

use super::sandbox::SHELL;

const TIMEOUT: Duration = Duration::from_secs(120);

async fn start(nodes: usize, settings: &str) -> Cluster {
    let route = format!("[[route]]\npath = '/mcp'\ncommand = ['bash', '-c', '''{SHELL}''']\n{settings}");
    Plan::nodes(nodes).config(route).start().await.unwrap()
}

/// Sends a call that never ends, and returns its stream once the server works on it.
async fn begin_endless_call(session: &Session, url: &str) -> impl Sized + use<> {
    let mark = places::scratch("call").unwrap().join("started");
    let request = call(1, &format!("touch {}; sleep 600", mark.display()), json!({}));
    let stream = session.post_stream(url, &request).await.unwrap();
    wait_until("the call runs", TIMEOUT, async || mark.exists()).await;
    stream
}

async fn run(session: &Session, url: &str, id: u64, command: &str) -> anyhow::Result<Value> {
    session.post(url, &call(id, command, json!({}))).await?.reply()
}

#[tokio::test]
async fn call_of_a_departed_client_gives_way() {
    let check = async |settings| {
        let cluster = start(2, settings).await;
        let (a, b) = (cluster.url("a"), cluster.url("b"));
        let (ann, bob) = (Session::open(&a).await.unwrap(), Session::open(&b).await.unwrap());
        drop(begin_endless_call(&ann, &b).await);
        let mut ids = 1..;
        let reply = wait_for("Bob is answered", TIMEOUT, async || {
            run(&bob, &a, ids.next().unwrap(), "echo served").await
        })
        .await;
        assert_eq!(result_text(&reply), Some("served"), "{settings}: {reply}");
    };
    tokio::join!(check("state = 'shared'"), check("state = 'shared'\nserial_calls = false"));
}

#[tokio::test]
async fn call_that_times_out_in_the_queue_has_not_run() {
    let cluster = start(2, "state = 'shared'\ncall_timeout = '3s'").await;
    let (a, b) = (cluster.url("a"), cluster.url("b"));
    let (ann, bob) = (Session::open(&a).await.unwrap(), Session::open(&b).await.unwrap());
    let _stream = begin_endless_call(&ann, &b).await;
    let reply = run(&bob, &a, 1, "true").await.unwrap();
    assert_eq!(reply["error"]["data"], json!({"reason": "call_timeout", "mayHaveRun": false}));
}

#[tokio::test]
async fn timeout_before_the_response_head_counts_as_undelivered() {
    let cluster = start(1, "call_timeout = '1s'").await;
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let headers = [
        ("content-type", "application/json"),
        ("accept", "application/json"),
        ("mcp-session-id", &session.id),
    ];
    let request = call(1, "sleep 600", json!({})).to_string();
    let response = Client::default().request("POST", &url, &headers, request).await.unwrap();
    assert_eq!(response.reply().unwrap()["error"]["data"]["reason"], "call_timeout");
    assert_eq!(
        cluster.metric("a", "ringway_requests_total", &[("outcome", "undelivered")]).await.unwrap(),
        1.0
    );
}

#[tokio::test]
async fn sleep_refuses_no_call_even_if_it_ends_a_job() {
    let check = async |settings: &str| {
        let cluster = start(1, &format!("{settings}\nsleep_after = '5s'")).await;
        let url = cluster.url("a");
        let sessions = [Session::open(&url).await.unwrap(), Session::open(&url).await.unwrap()];
        run(&sessions[0], &url, 1, "sleep 600 >/dev/null &").await.unwrap();
        run(&sessions[1], &url, 1, "true").await.unwrap();
        cluster.wait_for_total("ringway_sessions_asleep", &[], |asleep| asleep == 2.0).await;

        for session in &sessions {
            assert_eq!(
                result_text(&run(session, &url, 2, "echo ran").await.unwrap()),
                Some("ran"),
                "{settings}"
            );
        }
    };
    tokio::join!(check("state = 'session'"), check(""));
}
