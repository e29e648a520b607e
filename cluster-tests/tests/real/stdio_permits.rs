//! Tests that `max_sessions` bounds a node's processes, and who gets the room.

use std::time::Duration;

use cluster_tests::chaos::state::{Client, Scope, Server};
use cluster_tests::real::mcp::{self, call};
use cluster_tests::real::{Plan, Refusal, Route, Session, Stream, marked, upstream, wait_for, wait_until};
use serde_json::{Value, json};

use super::prepare::{StdioSetup, api_keys, counting_children_with, open_owned_by};

const TIMEOUT: Duration = Duration::from_secs(60);
const UPDATED: &str = "notifications/resources/updated";

/// Returns a route for one process, whose shell `script` has the fixture as `$0`.
async fn single_process_route(script: &str) -> Route {
    let fixture = upstream::fixture_stdio().await.unwrap().remove(0);
    Route::command(&["sh", "-c", script, &fixture].map(str::to_owned)).number("max_sessions", 1)
}

async fn next_with_method(stream: &mut Stream, method: &str) -> Value {
    loop {
        let message = stream.message(TIMEOUT).await.unwrap().expect("the stream stays");
        if message["method"] == method {
            return message;
        }
    }
}

async fn subscribe(session: &Session, url: &str) {
    let params = json!({"uri": "test://watched-resource"});
    let subscribe = json!({"jsonrpc": "2.0", "id": 1, "method": "resources/subscribe", "params": params});
    session.post(url, &subscribe).await.unwrap();
}

async fn post_sessionless(url: &str, token: &str) -> Value {
    call_sessionless(url, token, "count").await
}

pub(crate) async fn call_sessionless(url: &str, token: &str, tool: &str) -> Value {
    let mut request = call(1, tool, json!({}));
    mcp::add_sessionless_meta(&mut request, json!({}));
    let headers = [("authorization", token), ("mcp-protocol-version", "2026-07-28")];
    let headers: Vec<_> = mcp::mirrored_headers(&request).chain(headers).collect();
    mcp::post(url, &headers, &request).await.reply().unwrap()
}

#[tokio::test]
async fn evicted_listener_keeps_stream_and_subscription() {
    let StdioSetup { cluster, mark } =
        counting_children_with(1, |route| route.number("max_sessions", 1)).await;
    let url = cluster.url("a");
    let listener = Session::open(&url).await.unwrap();
    subscribe(&listener, &url).await;
    let mut stream = listener.listen(&url).await.unwrap();

    let newcomer = wait_for("the listener makes room", TIMEOUT, async || Session::open(&url).await).await;
    assert_eq!(marked::all(&mark).len(), 1);
    newcomer.delete(&url).await.unwrap();
    next_with_method(&mut stream, UPDATED).await; // from Ringway, once the listener has a server again

    // A server that only a stream has woken gives way at once.
    Session::open(&url).await.unwrap().delete(&url).await.unwrap();
    next_with_method(&mut stream, UPDATED).await;
    assert_eq!(listener.count(&url, 2).await.unwrap(), 1);
    next_with_method(&mut stream, UPDATED).await; // from the server
}

#[tokio::test]
async fn full_heir_keeps_session_asleep_until_there_is_room() {
    let StdioSetup { mut cluster, mark } =
        counting_children_with(2, |route| route.number("max_sessions", 1)).await;
    let url = cluster.url("b");
    let inherited = open_owned_by(&cluster, "a", "/mcp").await;
    subscribe(&inherited, &url).await;
    inherited.count(&url, 1).await.unwrap();
    let resident = open_owned_by(&cluster, "b", "/mcp").await;
    assert_eq!(resident.count(&url, 1).await.unwrap(), 1); // unsaved state, so it is never evicted
    let mut stream = inherited.listen(&url).await.unwrap();
    cluster.kill("a").await.unwrap();
    cluster.wait_for_metric("b", "ringway_sessions_asleep", &[], |count| count == 1.0).await;

    let reply = inherited.post(&url, &call(1, "count", json!({}))).await.unwrap().reply().unwrap();
    assert_eq!(reply["error"]["data"]["reason"], "overloaded", "{reply}");
    wait_until("one process runs", TIMEOUT, async || marked::all(&mark).len() == 1).await;
    assert_eq!(resident.count(&url, 2).await.unwrap(), 2);

    resident.delete(&url).await.unwrap();
    next_with_method(&mut stream, "notifications/tools/list_changed").await;
    next_with_method(&mut stream, UPDATED).await;
    inherited.expect_refusal(&url, "count", Refusal::StateLost).await;
    assert_eq!(inherited.count(&url, 2).await.unwrap(), 1);
}

#[tokio::test]
async fn callers_session_survives_a_wake_without_room() {
    let ([key], file) = api_keys(["alice"]).await;
    let route = Server::File.route(Scope::Caller, &[]).await.unwrap().text("sleep_after", "1s");
    let route = route.table("auth", &[("api_keys", &file)]).toml("sandbox", "false");
    let other = single_process_route("exec $0").await.at("/other");
    let cluster = Plan::nodes(1).config(format!("max_sessions = 1\n{route}{other}")).start().await.unwrap();
    let (node, url) = (cluster.listen("a"), cluster.node("a").url("/other"));
    let alice = Client::new(Server::File, Some(&key)).open(node).await.unwrap();
    alice.write(node, 1).await.unwrap();

    let resident = wait_for("alice sleeps", TIMEOUT, async || Session::open(&url).await).await;
    resident.count(&url, 1).await.unwrap();
    alice.read(node).await.unwrap_err();
    let is_refusal = |line: &str| line.contains("reason=overloaded") && line.contains(alice.path());
    let process = &cluster.node("a").process;
    wait_until("the reason is logged", TIMEOUT, async || process.log().lines().any(is_refusal)).await;
    resident.delete(&url).await.unwrap();
    assert_eq!(alice.read(node).await.unwrap(), [1]);
}

#[tokio::test]
async fn spares_and_sessionless_callers_share_the_nodes_limit() {
    let route =
        Route::command(&upstream::fixture_stdio().await.unwrap()).principal_affinity().number("spare", 2);
    let cluster = Plan::nodes(1).config(format!("max_sessions = 1\n{route}")).start().await.unwrap();
    cluster.wait_for_total("ringway_children", &[], |count| count == 1.0).await;
    mcp::assert_result(&post_sessionless(&cluster.url("a"), "Bearer one").await, 1, "1");
    let refused = post_sessionless(&cluster.url("a"), "Bearer two").await;
    assert_eq!(refused["error"]["data"]["scope"], "node", "{refused}");
    assert_eq!(cluster.metric_total("ringway_children", &[]).await.unwrap(), 1.0);
}

#[tokio::test]
async fn spare_gives_way_to_another_route() {
    let spared = single_process_route("exec $0").await.at("/spared").number("spare", 1);
    let route = single_process_route("exec $0").await;
    let cluster = Plan::nodes(1).config(format!("max_sessions = 1\n{spared}{route}")).start().await.unwrap();
    for path in ["/mcp", "/spared"] {
        cluster.wait_for_total("ringway_children", &[], |count| count == 1.0).await;
        let url = cluster.node("a").url(path);
        Session::open(&url).await.unwrap().delete(&url).await.unwrap();
    }
}

#[tokio::test]
async fn abandoned_start_gives_way() {
    let route = single_process_route("sleep 3; exec $0").await;
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let url = cluster.url("a");
    Session::open(&url).await.unwrap().delete(&url).await.unwrap();
    cluster.wait_for_total("ringway_children", &[], |count| count == 0.0).await;
    tokio::select! {
        _ = Session::open_named(&url, "impatient") => panic!("the start was not abandoned"),
        _ = cluster.wait_for_total("ringway_children", &[], |count| count == 1.0) => {}
    }
    wait_for("another client gets the room", TIMEOUT, async || Session::open(&url).await).await;
}

#[tokio::test]
async fn waiting_for_an_exit_does_not_use_up_start_timeout() {
    // The process lasts until it is killed, 5 s after its session.
    let route = single_process_route("trap '' TERM; $0; sleep 60").await.text("start_timeout", "4s");
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let url = cluster.url("a");
    Session::open(&url).await.unwrap().delete(&url).await.unwrap();
    Session::open(&url).await.unwrap();
    assert_eq!(cluster.metric_total("ringway_children", &[]).await.unwrap(), 1.0);
}

#[tokio::test]
async fn session_deleted_during_a_call_leaves_its_room_to_the_next() {
    // The server never gets the call, so Ringway waits for its response before it stops the process.
    let route = single_process_route("grep --line-buffered -v tools/call | $0").await.toml("state", "true");
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let _call = session.post_stream(&url, &call(1, "count", json!({}))).await.unwrap();
    session.delete(&url).await.unwrap();
    Session::open(&url).await.unwrap();
}
