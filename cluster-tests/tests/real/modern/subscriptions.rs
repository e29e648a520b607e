//! Tests that subscriptions outlive their upstream streams and can merge events from all replicas.

use cluster_tests::real::{Plan, Route, Stream, Upstream, http, upstream, wait_for};
use serde_json::json;

use super::raw_upstream::{RawRequest, RawUpstream};
use super::{TIMEOUT, call, headers, listen, request, send};
use crate::prepare::api_keys;

const TOOLS: &str = "notifications/tools/list_changed";
const PROMPTS: &str = "notifications/prompts/list_changed";

async fn open(url: &str, method: &str, caller: &str) -> Stream {
    let filter = json!({"toolsListChanged": true, "promptsListChanged": true});
    let body = request(method, json!({"notifications": filter})).to_string();
    http::open_stream("POST", url, &headers(method, None, caller), body).await.unwrap()
}

async fn next_method(stream: &mut Stream) -> Option<String> {
    Some(stream.message(TIMEOUT).await.unwrap()?["method"].as_str().unwrap().to_owned())
}

/// Accepts a subscription to the tool list.
async fn acknowledge(server: &RawUpstream) -> RawRequest {
    let mut request = server.accept().await;
    let params = json!({"notifications": {"toolsListChanged": true}});
    let message = json!({"method": "notifications/subscriptions/acknowledged", "params": params});
    request.start_response("text/event-stream", &format!("data: {message}\n\n")).await;
    request
}

#[tokio::test]
async fn subscription_is_renewed_until_api_key_is_revoked() {
    let ([key], file) = api_keys(["alice"]).await;
    let caller = format!("Bearer {key}");
    let server = RawUpstream::bind().await;
    let route = Route::upstreams(&[server.url("/mcp")]).table("auth", &[("api_keys", &file)]);
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let url = cluster.url("a");

    let (mut stream, first) = tokio::join!(listen(&url, &caller), acknowledge(&server));
    let body = first.body.clone();
    drop(first);
    let second = acknowledge(&server).await;
    assert_eq!((&second.body, second.header("authorization")), (&body, None));
    assert_eq!(next_method(&mut stream).await.unwrap(), TOOLS);

    std::fs::write(&file, "").unwrap();
    wait_for("the key is revoked", TIMEOUT, async || {
        let response = http::request("POST", &url, &headers("ping", None, &caller), "not JSON").await?;
        anyhow::ensure!(response.status == 401, "{}", response.status);
        Ok(())
    })
    .await;
    drop(second);
    assert_eq!(next_method(&mut stream).await, None);
}

#[tokio::test]
async fn subscription_stays_with_its_process_until_that_node_drains() {
    let route = Route::command(&upstream::fixture_stdio().await.unwrap()).principal_affinity();
    let mut cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let url = cluster.url("a");
    // The ring would give some of these callers to b.
    let callers = (0..6).map(|number| format!("Bearer {number}"));
    let mut streams = Vec::new();
    for caller in callers {
        streams.push((listen(&url, &caller).await, caller));
    }
    cluster.join("b").await.unwrap();
    let other_url = cluster.url("b");
    for (stream, caller) in &mut streams {
        let changed =
            send(&other_url, "tools/call", json!({"name": "test_trigger_tool_change"}), caller).await;
        assert_eq!(changed.header("ringway-node"), Some("a"));
        assert_eq!(next_method(stream).await.unwrap(), TOOLS);
    }

    // The ring gives some new callers to a.
    let mut moving = Vec::new();
    for caller in (6..12).map(|number| format!("Bearer {number}")) {
        if send(&other_url, "tools/list", json!({}), &caller).await.header("ringway-node") == Some("a") {
            moving.push((listen(&other_url, &caller).await, caller));
        }
    }
    assert!((1..6).contains(&moving.len()));
    drop(streams);
    cluster.terminate("a", TIMEOUT).await.unwrap();
    for (mut stream, caller) in moving {
        assert_eq!(next_method(&mut stream).await.unwrap(), TOOLS, "the gap");
        send(&other_url, "tools/call", json!({"name": "test_trigger_tool_change"}), &caller).await;
        assert_eq!(next_method(&mut stream).await.unwrap(), TOOLS);
    }
}

#[tokio::test]
async fn subscription_does_not_prolong_the_wait_for_a_retired_replica() {
    let server = RawUpstream::bind().await;
    let route = Route::upstreams(&[server.url("/mcp")]).text("idle_timeout", "3s");
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let url = cluster.url("a");
    let (_stream, _open) = tokio::join!(listen(&url, "Bearer x"), acknowledge(&server));

    let upstream = server.url("/mcp");
    let words = ["retire", upstream.as_str(), "--wait", "--yes"];
    let output = tokio::time::timeout(TIMEOUT, cluster.run_cli("a", &words)).await.expect("the wait ends");
    output.assert_code(0);
}

#[tokio::test]
async fn subscription_leaves_a_removed_replica_at_its_deadline() {
    let (old, new) = (RawUpstream::bind().await, RawUpstream::bind().await);
    let route = |server: &RawUpstream| Route::upstreams(&[server.url("/mcp")]);
    let cluster = Plan::nodes(1).routes(&[route(&old)]).start().await.unwrap();
    let url = cluster.url("a");
    let (mut stream, first) = tokio::join!(listen(&url, "Bearer x"), acknowledge(&old));
    cluster.reload(&route(&new).to_string()).await.unwrap();
    cluster.run_cli("a", &["retire", &old.url("/mcp"), "--deadline", "0", "--yes"]).await.assert_code(0);
    first.wait_closed(TIMEOUT).await;
    let _second = acknowledge(&new).await;
    assert_eq!(next_method(&mut stream).await.unwrap(), TOOLS);
}

#[tokio::test]
async fn subscriber_gets_each_replicas_events_once() {
    let servers = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let urls = upstream::urls(&servers);
    let route = Route::upstreams(&urls[..1]).text("listen", "all");
    let mut cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let mut stream = open(&cluster.url("a"), "subscriptions/listen", "Bearer x").await;
    next_method(&mut stream).await.expect("an acknowledgement");

    cluster.add("b", &["--upstream", &urls[0], "--upstream", &urls[1]]).await.unwrap();
    let mut gap = [next_method(&mut stream).await.unwrap(), next_method(&mut stream).await.unwrap()];
    gap.sort();
    assert_eq!(gap, [PROMPTS, TOOLS], "the new replica may have had changes");
    for url in urls.iter().cycle().take(4) {
        for (tool, expected) in [("test_trigger_tool_change", TOOLS), ("test_trigger_prompt_change", PROMPTS)]
        {
            call(url, tool, json!({})).await;
            assert_eq!(next_method(&mut stream).await.unwrap(), expected);
        }
    }
}

#[tokio::test]
async fn drain_ends_event_stream_without_an_error() {
    let server = RawUpstream::bind().await;
    let mut cluster = Plan::nodes(2).upstreams(&[server.url("/mcp")]).start().await.unwrap();
    let url = cluster.url("a");
    let (mut stream, _request) = tokio::join!(open(&url, "events/stream", "Bearer x"), async {
        let mut request = server.accept().await;
        request
            .start_response("text/event-stream", "data: {\"method\":\"notifications/events/active\"}\n\n")
            .await;
        request
    });
    next_method(&mut stream).await.expect("the first event");
    cluster.drain("a", TIMEOUT).await.unwrap();
    assert_eq!(stream.message(TIMEOUT).await.unwrap(), None);
}
