//! Tests HTTP+SSE (2024-11-05) clients of a stdio server, and upstreams that support only HTTP+SSE.

use std::time::Duration;

use cluster_tests::real::late_server::{self, CHALLENGE};
use cluster_tests::real::mcp::{self, call, initialize, result, result_text};
use cluster_tests::real::{Cost, Plan, Route, Session, SseClient, Upstream, marked, wait_until};
use serde_json::{Value, json};

use super::prepare::{StdioSetup, counting_children};

const TIMEOUT: Duration = Duration::from_secs(15);

#[tokio::test]
async fn each_sse_client_has_a_child_until_disconnect() {
    let StdioSetup { cluster, mark } = counting_children(3).await;
    let bases = cluster.urls_at("");
    let mut clients = Vec::new();
    for base in &bases {
        clients.push(SseClient::open(base).await.unwrap());
    }
    for (number, base) in (1..=6).zip(bases.iter().cycle()) {
        for client in &mut clients {
            assert_eq!(client.count(base, number).await.unwrap(), number);
        }
    }
    assert_eq!(marked::all(&mark).len(), clients.len());
    // These clients can end their sessions only by disconnecting.
    drop(clients);
    wait_until("no child is left", TIMEOUT, async || marked::all(&mark).is_empty()).await;
}

#[tokio::test]
async fn sse_client_responds_to_child_through_any_node() {
    let StdioSetup { cluster, .. } = counting_children(3).await;
    let bases = cluster.urls_at("");
    let mut client = SseClient::open(&bases[2]).await.unwrap();
    client.send(&bases[0], &call(1, "test_sampling", json!({"prompt": "hi"}))).await.unwrap();
    let question =
        client.next_matching(|message| message["method"] == "sampling/createMessage").await.unwrap();
    let content = json!({"type": "text", "text": "ho"});
    let sampled = json!({"role": "assistant", "model": "test", "content": content});
    client.send(&bases[1], &result(&question["id"], sampled)).await.unwrap();
    let reply =
        client.next_matching(|message| message["id"] == 1 && message.get("method").is_none()).await.unwrap();
    assert_eq!(result_text(&reply), Some("LLM response: ho"), "{reply}");
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn sse_upstream_serves_both_client_transports() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let upstream = Upstream::everything_sse().await.unwrap();
    let route = Route::upstream(&upstream.url).text("transport", "sse");
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();

    let session = Session::open(&cluster.url("a")).await.unwrap();
    for (id, url) in (2..).zip(cluster.urls().iter().cycle().take(6)) {
        let message = format!("number {id}");
        let echoed = session.call(url, id, "echo", json!({"message": message})).await.unwrap();
        assert_eq!(echoed, format!("Echo: {message}"));
    }
    assert!(session.delete(&cluster.url("b")).await.unwrap().status < 300);
    let late = session.post(&cluster.url("c"), &call(9, "echo", json!({"message": "?"}))).await.unwrap();
    assert_eq!(late.status, 404, "{}", late.text());

    let bases = cluster.urls_at("");
    let mut client = SseClient::open(&bases[2]).await.unwrap();
    for (id, base) in (2u64..).zip(bases.iter().cycle().take(6)) {
        let reply = client.round_trip(base, &call(id, "echo", json!({"message": "old"}))).await.unwrap();
        assert_eq!(result_text(&reply), Some("Echo: old"), "{reply}");
    }
}

#[tokio::test]
async fn sse_upstream_may_be_slow_sticky_and_need_auth() {
    let route = Route::upstream(&late_server::start().await).text("transport", "sse");
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    let post = async |node: &str, headers: &[(&str, &str)], message: &Value| {
        mcp::post(&cluster.url(node), headers, message).await
    };
    let refused = post("a", &[], &initialize(1)).await;
    assert_eq!((refused.status, refused.header("www-authenticate")), (401, Some(CHALLENGE)));

    let opened = post("a", &[("authorization", "first")], &initialize(1)).await;
    let id = opened.header("mcp-session-id").expect("a session");
    let with = |token| [("authorization", token), ("mcp-session-id", id)];
    let initialized = json!({"jsonrpc": "2.0", "method": "notifications/initialized"});
    assert_eq!(post("b", &with("first"), &initialized).await.status, 202);
    let (slow, quick) = (call(2, "slow", json!({})), call(3, "quick", json!({})));
    let (first, refreshed) = (with("first"), with("refreshed"));
    let (slow, quick) = tokio::join!(post("b", &first, &slow), post("c", &refreshed, &quick));
    assert_eq!(result_text(&slow.reply().unwrap()), Some("first"));
    let quick = quick.reply().unwrap();
    assert_eq!(result_text(&quick), Some("refreshed"), "not the token that opened the session");
    let expired = post("c", &[("mcp-session-id", id)], &call(4, "quick", json!({}))).await;
    assert_eq!((expired.status, expired.header("www-authenticate")), (401, Some(CHALLENGE)));
}
