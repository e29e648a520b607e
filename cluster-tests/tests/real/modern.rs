//! Tests sessionless MCP (2026-07-28): pass-through, routing of tasks and request states, principal affinity and
//! subscriptions.

mod callers;
mod merged;
mod open_work;
pub(crate) mod raw_upstream;
mod stdio;
mod subscriptions;
mod translated;

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::real::mcp::{self, POST_HEADERS};
use cluster_tests::real::{Cluster, HttpResponse, Plan, Route, Session, Upstream, http, upstream, wait_for};
use raw_upstream::RawUpstream;
use serde_json::{Value, json};

use super::prepare::{HttpSetup, counting_cluster};

const TIMEOUT: Duration = Duration::from_secs(15);
const VERSION: (&str, &str) = ("mcp-protocol-version", "2026-07-28");

/// Builds a request with the `_meta` fields that MCP 2026-07-28 requires.
fn request(method: &str, mut params: Value) -> Value {
    let capabilities = json!({"elicitation": {}, "extensions": {"io.modelcontextprotocol/tasks": {}}});
    params["_meta"] = json!({
        "io.modelcontextprotocol/protocolVersion": VERSION.1,
        "io.modelcontextprotocol/clientCapabilities": capabilities,
    });
    json!({"jsonrpc": "2.0", "id": "1", "method": method, "params": params})
}

/// Returns the headers of a modern request, with `caller` as its `Authorization`.
fn headers<'a>(method: &'a str, name: Option<&'a str>, caller: &'a str) -> Vec<(&'a str, &'a str)> {
    let modern = [("mcp-method", method), ("authorization", caller)];
    [VERSION]
        .into_iter()
        .chain(POST_HEADERS)
        .chain(modern)
        .chain(name.map(|name| ("mcp-name", name)))
        .collect()
}

async fn send(url: &str, method: &str, params: Value, caller: &str) -> HttpResponse {
    let name = ["name", "taskId", "uri"].iter().find_map(|key| params[key].as_str()).map(str::to_owned);
    let headers = headers(method, name.as_deref(), caller);
    http::request("POST", url, &headers, request(method, params).to_string()).await.unwrap()
}

async fn result(url: &str, method: &str, params: Value) -> Value {
    let response = send(url, method, params, "Bearer x").await;
    let reply = response.reply().unwrap();
    assert!(reply["result"].is_object(), "{}: {reply}", response.status);
    reply["result"].clone()
}

async fn call(url: &str, tool: &str, arguments: Value) -> Value {
    result(url, "tools/call", json!({"name": tool, "arguments": arguments})).await
}

/// Starts tasks that complete at once, each for another caller, and returns their ids.
async fn start_tasks(url: &str, count: usize) -> Vec<String> {
    let mut tasks = Vec::new();
    for caller in 0..count {
        let params = json!({"name": "slow_compute", "arguments": {"seconds": 0, "label": "x"}});
        let created = send(url, "tools/call", params, &format!("Bearer {caller}")).await.reply().unwrap();
        tasks.push(created["result"]["taskId"].as_str().unwrap().to_owned());
    }
    tasks
}

/// Polls a task through `urls` round robin until it completes, and returns its result.
async fn wait_for_task(urls: &[String], task: &str) -> Value {
    let mut turn = urls.iter().cycle();
    wait_for("the task has ended", TIMEOUT, async || {
        let seen = result(turn.next().unwrap(), "tasks/get", json!({"taskId": task})).await;
        assert_eq!(seen["taskId"], task, "a task has one name");
        anyhow::ensure!(seen["status"] == "completed", "{seen}");
        Ok(seen["result"].clone())
    })
    .await
}

/// Makes the requests of a route with an affinity key pass through that key's node.
fn through_key_owner(route: Route) -> Route {
    route.toml("stateless", "true")
}

#[tokio::test]
async fn hop_leaves_request_and_response_unchanged() {
    let upstream = RawUpstream::bind().await;
    let route =
        Route::upstream(&upstream.url("/deep/mcp")).table("affinity", &[("header", "Mcp-Param-Cart")]);
    let cluster = Plan::nodes(2).routes(&[through_key_owner(route)]).start().await.unwrap();
    // Unusual whitespace, escapes and unknown fields, which reserializing would change.
    let body = "{ \"jsonrpc\":\"2.0\" ,\"id\" : 1e0, \"method\":\"tools\\/call\", \"params\":\n{\"name\":\"\\u0078\", \
                \"_meta\":{\"io.modelcontextprotocol/protocolVersion\":\"2026-07-28\",\"com.example/x\":[1.0,1E2]},\
                \"taskId\":\"rwt1.made-up\",\"requestState\":\"rws1.made-up\"} }";
    let reply = "{\"jsonrpc\":\"2.0\",\"id\":1e0, \"result\":{\"resultType\":\"complete\",\"taskId\":\"7\",\"x\":1.0}}\n";
    let mut hops = BTreeSet::new();
    for url in cluster.urls() {
        let pending = {
            let url = url.clone();
            let mut headers = headers("tools/call", Some("=?base64?eA==?="), "Bearer x");
            headers.extend([
                ("mcp-param-cart", "7"),
                ("mcp-param-unknown", "=?base64?w6Q=?="),
                ("x-trace", "t"),
            ]);
            tokio::spawn(async move { http::request("POST", &url, &headers, body).await.unwrap() })
        };
        let mut request = upstream.accept().await;
        assert_eq!(String::from_utf8_lossy(&request.body), body);
        for (name, value) in [
            ("mcp-protocol-version", "2026-07-28"),
            ("mcp-method", "tools/call"),
            ("mcp-name", "=?base64?eA==?="),
            ("mcp-param-cart", "7"),
            ("mcp-param-unknown", "=?base64?w6Q=?="),
            ("x-trace", "t"),
            ("authorization", "Bearer x"),
            ("accept", "application/json, text/event-stream"),
        ] {
            assert_eq!(request.header(name).as_deref(), Some(value), "{name}");
        }
        assert!(request.head.starts_with("POST /deep/mcp HTTP/1.1"), "{}", request.head);
        request.respond("application/json", reply).await;
        let response = pending.await.unwrap();
        assert_eq!((response.status, response.text().as_str()), (200, reply));
        hops.insert(response.header("ringway-hops").unwrap().to_owned());
    }
    assert_eq!(hops, BTreeSet::from(["0".to_owned(), "1".to_owned()]), "all nodes name the same owner");
}

#[tokio::test]
async fn task_requests_reach_their_replica_from_any_node() {
    let upstreams = Upstream::replicas(3, Upstream::fixture).await.unwrap();
    let route = Route::upstreams(&upstream::urls(&upstreams)).toml("stateless", "true");
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    let urls = cluster.urls();
    let mut processes = BTreeSet::new();
    for (round, url) in urls.iter().cycle().take(9).enumerate() {
        let created =
            call(url, "slow_compute", json!({"seconds": 0, "label": format!("round {round}")})).await;
        assert_eq!(created["resultType"], "task");
        let task = created["taskId"].as_str().unwrap();
        assert!(task.starts_with("rwt1."), "{created}");
        let done = wait_for_task(&urls, task).await;
        let text = done["content"][0]["text"].as_str().unwrap();
        assert!(text.starts_with(&format!("round {round} computed by ")), "{text}");
        processes.insert(text.rsplit(' ').next().unwrap().to_owned());
    }
    assert_eq!(processes.len(), 3, "nine calls reach all three replicas");
    for (from, to) in urls.iter().zip(urls.iter().cycle().skip(1)) {
        let created = call(from, "multi_input", json!({})).await;
        let task = created["taskId"].as_str().unwrap().to_owned();
        let asked = wait_for("the task requests input", TIMEOUT, async || {
            let seen = result(to, "tasks/get", json!({"taskId": task})).await;
            let asked = seen["inputRequests"].as_object().map_or(0, serde_json::Map::len);
            anyhow::ensure!(asked == 2, "{seen}");
            Ok(seen["inputRequests"].clone())
        })
        .await;
        for key in asked.as_object().unwrap().keys() {
            let answers = json!({key: {"action": "accept", "content": {"confirm": true}}});
            result(to, "tasks/update", json!({"taskId": task, "inputResponses": answers})).await;
        }
        let done = wait_for_task(&urls, &task).await;
        assert!(done["content"][0]["text"].as_str().unwrap().starts_with("answered"));
        result(to, "tasks/cancel", json!({"taskId": task})).await;
    }
}

#[tokio::test]
async fn unknown_task_id_and_header_mismatch_are_rejected() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 2).await;
    let url = cluster.url("a");
    let created = call(&url, "slow_compute", json!({"seconds": 60, "label": "x"})).await;
    let task = created["taskId"].as_str().unwrap();
    let forged = super::bad_input::tampered(task, task.len() - 1);
    for unknown in ["786512e2-9e0d-44bd-8f29-789f320fe840", "rwt1.", &forged] {
        let response = send(&url, "tasks/get", json!({"taskId": unknown}), "Bearer x").await;
        assert_eq!(response.reply().unwrap()["error"]["code"], -32602, "{unknown}: {}", response.text());
    }
    let body = request("tasks/get", json!({"taskId": task})).to_string();
    for name in ["other", forged.as_str()] {
        let headers = headers("tasks/get", Some(name), "Bearer x");
        let response = http::request("POST", &url, &headers, body.clone()).await.unwrap();
        let reply = response.reply().unwrap();
        assert_eq!((response.status, &reply["error"]["code"]), (400, &json!(-32020)), "{name}");
    }
}

#[tokio::test]
async fn request_state_routes_to_replica_that_issued_it() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 3).await;
    let urls = cluster.urls();
    for (turn, url) in urls.iter().cycle().take(6).enumerate() {
        let mut params = json!({"name": "test_input_required_result_multi_round", "arguments": {}});
        let mut asked = result(url, "tools/call", params.clone()).await;
        for (round, key) in ["step1", "step2"].into_iter().enumerate() {
            assert_eq!(asked["resultType"], "input_required", "{asked}");
            let state = asked["requestState"].as_str().unwrap();
            assert!(state.starts_with("rws1."), "{asked}");
            params["requestState"] = json!(state);
            params["inputResponses"] =
                json!({key: {"action": "accept", "content": {"name": "A", "color": "red"}}});
            asked = result(&urls[(turn + round + 1) % urls.len()], "tools/call", params.clone()).await;
        }
        assert!(asked["content"][0]["text"].as_str().unwrap().contains("state-ok"), "{asked}");
    }
}

#[tokio::test]
async fn task_survives_death_of_its_entry_node() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 2).await;
    let tasks = start_tasks(&cluster.url("b"), 3).await;
    cluster.kill("b").await.unwrap();
    let left = [cluster.url("a"), cluster.url("c")];
    for task in &tasks {
        wait_for_task(&left, task).await;
    }
}

#[tokio::test]
async fn task_with_unknown_upstream_fails_as_no_upstream() {
    let fixtures = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let urls = upstream::urls(&fixtures);
    let mut cluster = Cluster::start(2, &urls[..1]).await.unwrap();
    cluster.add("c", &["--upstream", &urls[1]]).await.unwrap();
    cluster.settled().await.unwrap();
    // This node spreads callers over its two upstreams. The other nodes have only one of them.
    let tasks = start_tasks(&cluster.url("c"), 24).await;
    for task in &tasks {
        wait_for_task(&[cluster.url("a"), cluster.url("b")], task).await;
    }
    cluster.kill("c").await.unwrap();
    wait_for("only the task whose upstream is still known is served", TIMEOUT, async || {
        let mut reasons = BTreeSet::new();
        for task in &tasks {
            let response = send(&cluster.url("a"), "tasks/get", json!({"taskId": task}), "Bearer x").await;
            let reply = response.reply()?;
            assert_eq!(response.status, 200, "{reply}");
            if reply["error"].is_object() {
                mcp::assert_error(&reply, "1", -31001);
                assert_eq!(reply["error"]["data"]["mayHaveRun"], false, "{reply}");
            }
            reasons.insert(reply["error"]["data"]["reason"].as_str().map(str::to_owned));
        }
        anyhow::ensure!(reasons == BTreeSet::from([None, Some("no_upstream".to_owned())]), "{reasons:?}");
        Ok(())
    })
    .await;
}

/// Starts three nodes and three replicas with principal affinity.
async fn principal_cluster() -> HttpSetup {
    let upstreams = Upstream::replicas(3, Upstream::fixture).await.unwrap();
    let route = through_key_owner(Route::upstreams(&upstream::urls(&upstreams)).principal_affinity());
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    HttpSetup { cluster, upstreams }
}

#[tokio::test]
async fn principal_affinity_pins_caller_and_allows_sessions() {
    let HttpSetup { cluster, upstreams: _upstreams } = principal_cluster().await;
    let mut owners = BTreeSet::new();
    for caller in 0..12 {
        let caller = format!("Bearer {caller}");
        let mut seen = BTreeSet::new();
        for url in cluster.urls() {
            let params = json!({"name": "whoami", "arguments": {}});
            let response = send(&url, "tools/call", params, &caller).await;
            let text = response.reply().unwrap()["result"]["content"][0]["text"].as_str().unwrap().to_owned();
            let process = text.split(':').next().unwrap().to_owned();
            seen.insert((response.header("ringway-node").unwrap().to_owned(), process));
            let discovered = send(&url, "server/discover", json!({}), &caller).await;
            assert_eq!(discovered.status, 200);
            assert_eq!(discovered.header("ringway-node"), response.header("ringway-node"), "one owner");
        }
        assert_eq!(seen.len(), 1, "{seen:?}");
        owners.extend(seen.into_iter().map(|(node, _)| node));
    }
    assert_eq!(owners.len(), 3, "twelve callers are spread over all three nodes");
    let session = Session::open(&cluster.url("a")).await.unwrap();
    session.assert_counts(&[cluster.urls(), cluster.urls()].concat(), 1).await;
}

/// Opens a subscription at `url` and reads its acknowledgment.
async fn listen(url: &str, caller: &str) -> http::Stream {
    let body = request("subscriptions/listen", json!({"notifications": {"toolsListChanged": true}}));
    let headers = headers("subscriptions/listen", None, caller);
    let mut stream = http::open_stream("POST", url, &headers, body.to_string()).await.unwrap();
    let acknowledged = stream.message(TIMEOUT).await.unwrap().expect("an acknowledgement");
    assert_eq!(acknowledged["method"], "notifications/subscriptions/acknowledged");
    stream
}

#[tokio::test]
async fn subscription_survives_death_of_key_owner() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = principal_cluster().await;
    let owner = send(&cluster.url("a"), "server/discover", json!({}), "Bearer x").await;
    let owner = owner.header("ringway-node").unwrap().to_owned();
    let others: Vec<_> = cluster.names().into_iter().filter(|name| *name != owner).collect();
    let mut stream = listen(&cluster.url(&others[0]), "Bearer x").await;
    assert_eq!(stream.header("ringway-hops"), Some("1"));
    call(&cluster.url(&others[1]), "test_trigger_tool_change", json!({})).await;
    let changed = stream.message(TIMEOUT).await.unwrap().expect("a notification");
    assert_eq!(changed["method"], "notifications/tools/list_changed");
    cluster.kill(&owner).await.unwrap();
    let gap = stream.message(TIMEOUT).await.unwrap().expect("a notification for the gap");
    assert_eq!((&gap["method"], &gap["params"]["_meta"]), (&changed["method"], &changed["params"]["_meta"]));
    call(&cluster.url(&others[0]), "test_trigger_tool_change", json!({})).await;
    assert_eq!(stream.message(TIMEOUT).await.unwrap(), Some(changed));
}

#[tokio::test]
async fn drain_ends_subscriptions_but_finishes_calls() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let mut stream = listen(&cluster.url("a"), "Bearer x").await;
    let slow = tokio::spawn({
        let url = cluster.url("a");
        async move { call(&url, "slow", json!({"ms": 1_000})).await }
    });
    let ended = tokio::spawn(async move { stream.event(TIMEOUT).await.unwrap() });
    cluster.drain("a", Duration::from_secs(20)).await.unwrap();
    assert!(ended.await.unwrap().is_none(), "the stream ends without a result");
    assert_eq!(slow.await.unwrap()["content"][0]["text"], "slept 1000 ms");
}

#[tokio::test]
async fn client_disconnect_cancels_upstream_request() {
    let upstream = RawUpstream::bind().await;
    let route = through_key_owner(Route::upstream(&upstream.url("/mcp")).principal_affinity());
    let cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    for url in cluster.urls() {
        for (method, begins) in [("subscriptions/listen", true), ("tools/call", true), ("tools/call", false)]
        {
            let pending = tokio::spawn({
                let url = url.clone();
                let headers = headers(method, Some("x"), "Bearer x");
                let body = request(method, json!({"name": "x", "notifications": {}})).to_string();
                async move { http::open_stream("POST", &url, &headers, body).await.unwrap() }
            });
            let mut upstream_request = upstream.accept().await;
            if begins {
                let event = "data: {\"jsonrpc\":\"2.0\",\"method\":\"notifications/x\"}\n\n";
                upstream_request.start_response("text/event-stream", event).await;
                let mut stream = pending.await.unwrap();
                assert!(stream.message(TIMEOUT).await.unwrap().is_some());
                drop(stream);
            } else {
                pending.abort();
            }
            upstream_request.wait_closed(TIMEOUT).await;
        }
    }
}

#[tokio::test]
async fn idle_connection_is_closed_without_a_further_request() {
    let upstream = RawUpstream::bind().await;
    let route = Route::upstream(&upstream.url("/mcp")).text("upstream_keep_alive_timeout", "100ms");
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let answer = async {
        let mut request = upstream.accept().await;
        request.start_response("application/json", r#"{"jsonrpc":"2.0","id":"1","result":{}}"#).await;
        request.send_chunk("").await;
        request
    };
    let url = cluster.url("a");
    let (_, request) = tokio::join!(result(&url, "tools/list", json!({})), answer);
    request.wait_closed(TIMEOUT).await;
}

#[tokio::test]
async fn task_ids_in_notifications_are_translated() {
    let upstream = RawUpstream::bind().await;
    let cluster = Cluster::start(2, &[upstream.url("/mcp")]).await.unwrap();
    let created = tokio::spawn({
        let url = cluster.url("a");
        async move { call(&url, "x", json!({})).await }
    });
    let reply =
        r#"{"jsonrpc":"2.0","id":"1","result":{"resultType":"task","taskId":"ä\n7","status":"working"}}"#;
    upstream.accept().await.respond("application/json", reply).await;
    let task = created.await.unwrap()["taskId"].as_str().unwrap().to_owned();
    let listening = tokio::spawn({
        let url = cluster.url("b");
        let task = task.clone();
        async move {
            let ids = json!({"taskIds": [task, "foreign"]});
            let body = request("subscriptions/listen", json!({"notifications": ids})).to_string();
            let headers = headers("subscriptions/listen", None, "Bearer x");
            http::open_stream("POST", &url, &headers, body).await.unwrap()
        }
    });
    let mut upstream_request = upstream.accept().await;
    let sent: Value = serde_json::from_slice(&upstream_request.body).unwrap();
    assert_eq!(sent["params"]["notifications"]["taskIds"], json!(["ä\n7", "foreign"]));
    let message = json!({"method": "notifications/subscriptions/acknowledged",
        "params": {"notifications": {"taskIds": ["ä\n7", "foreign"]}}});
    // Split an event across two chunks. The second chunk also has the next event.
    let first =
        format!("event: message\ndata: {message}\n\nid: 1\ndata: {{\"method\":\"notifications/tasks\",\"par");
    upstream_request.start_response("text/event-stream", &first).await;
    let mut stream = listening.await.unwrap();
    let acknowledged = stream.message(TIMEOUT).await.unwrap().unwrap();
    assert_eq!(acknowledged["params"]["notifications"]["taskIds"], json!([task, "foreign"]));
    upstream_request.send_chunk("ams\":{\"taskId\":\"\\u00e4\\n7\"}}\n\ndata: {\"x\":1.0}\n\n").await;
    assert_eq!(stream.message(TIMEOUT).await.unwrap().unwrap()["params"]["taskId"], json!(task));
    assert_eq!(stream.event(TIMEOUT).await.unwrap().unwrap().data, "{\"x\":1.0}");
    let got = tokio::spawn({
        let url = cluster.url("b");
        let task = task.clone();
        async move { result(&url, "tasks/get", json!({"taskId": task})).await }
    });
    let mut upstream_request = upstream.accept().await;
    assert_eq!(
        upstream_request.header("mcp-name").unwrap(),
        "=?base64?w6QKNw==?=",
        "not plain ASCII, so encoded"
    );
    let reply =
        r#"{"jsonrpc":"2.0","id":"1","result":{"resultType":"complete","taskId":"ä\n7","status":"working"}}"#;
    upstream_request.respond("application/json", reply).await;
    assert_eq!(got.await.unwrap()["taskId"], json!(task));
}
