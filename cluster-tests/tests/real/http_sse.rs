//! Tests HTTP+SSE (2024-11-05) clients whose stream, messages and session are on different nodes.

use std::time::Duration;

use cluster_tests::real::clients::Transport;
use cluster_tests::real::http_sse::EVENT_TIMEOUT;
use cluster_tests::real::mcp::{call, result_text};
use cluster_tests::real::{
    Cluster, Cost, DriverConfig, HttpResponse, Plan, Refusal, Route, Session, SseClient, Tool, Upstream,
    http, upstream, wait_for,
};
use serde_json::{Value, json};

use super::prepare::{HttpSetup, cluster_with_local_upstreams, counting_cluster};

#[tokio::test]
async fn messages_are_served_through_any_node() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 2).await;
    let bases = cluster.urls_at("");
    for base in &bases {
        let mut client = SseClient::open(base).await.unwrap();
        assert!(client.endpoint.starts_with("/mcp/messages?sessionId=rw1."), "{}", client.endpoint);
        assert!(client.stream.header("mcp-session-id").is_none(), "this transport has no such header");
        let owner = owner(&cluster, &client).await;
        assert_eq!(client.stream.header("ringway-node"), Some(owner.as_str()));
        for id in 1..=6 {
            let base = &bases[id as usize % bases.len()];
            assert_eq!(client.count(base, id).await.unwrap(), id);
        }
        let response = client.post(base, &call(7, "count", json!({}))).await.unwrap();
        assert_eq!((response.status, response.text().as_str()), (202, "Accepted"));
        assert_eq!(response.header("ringway-node"), Some(owner.as_str()));
        assert_eq!(response.header("ringway-hops"), client.stream.header("ringway-hops"));
        let reply = client.next_matching(|message| message["id"] == 7).await.unwrap();
        assert_eq!(result_text(&reply), Some("7"));
    }
}

#[tokio::test]
async fn server_requests_and_notifications_reach_stream() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let bases = cluster.urls_at("");
    let mut client = SseClient::open(&bases[0]).await.unwrap();
    let progress = json!({"name": "test_tool_with_progress", "_meta": {"progressToken": "p"}});
    let request = json!({"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": progress});
    client.round_trip(&bases[1], &request).await.unwrap();
    let is_progress = |message: &&Value| message["method"] == "notifications/progress";
    assert_eq!(client.skipped.iter().filter(is_progress).count(), 3, "{:?}", client.skipped);

    client.send(&bases[1], &call(3, "test_sampling", json!({"prompt": "hello"}))).await.unwrap();
    let question =
        client.next_matching(|message| message["method"] == "sampling/createMessage").await.unwrap();
    let result = json!({"role": "assistant", "model": "m", "content": {"type": "text", "text": "hi"}});
    let answer = json!({"jsonrpc": "2.0", "id": question["id"], "result": result});
    client.send(&bases[2], &answer).await.unwrap();
    let reply =
        client.next_matching(|message| message["id"] == 3 && message.get("method").is_none()).await.unwrap();
    assert!(result_text(&reply).is_some_and(|text| text.contains("hi")), "{reply}");

    assert_notifications_arrive(&mut client, &bases[1], 4).await;
    // A server may close a response stream and send the rest when the client resumes.
    let reply = client.round_trip(&bases[0], &call(9, "test_reconnection", json!({}))).await.unwrap();
    assert!(reply["result"]["content"].is_array(), "{reply}");
}

#[tokio::test]
async fn client_survives_death_of_session_owner() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 2).await;
    let (mut client, owner) = open_with_remote_owner(&cluster, "a").await;
    assert_eq!(client.count(&base_url(&cluster, "b"), 1).await.unwrap(), 1);
    // The owner's last event is larger than the entry node's event buffer.
    let long = json!({"name": "x".repeat(200_000)});
    let reply = client
        .round_trip(&base_url(&cluster, "b"), &call(1, "json_schema_2020_12_tool", long))
        .await
        .unwrap();
    assert!(result_text(&reply).is_some_and(|text| text.len() > 200_000));
    cluster.kill_and_detect(&owner).await.unwrap();
    let bases = cluster.urls_at("");
    for id in 2..=5 {
        assert_eq!(client.count(&bases[id as usize % bases.len()], id).await.unwrap(), id);
    }
    assert_notifications_arrive(&mut client, &bases[0], 6).await;
    let resumed = [("outcome", "resumed")];
    assert_eq!(cluster.metric("a", "ringway_reattached_total", &resumed).await.unwrap(), 1.0);
}

#[tokio::test]
async fn owner_death_fails_unsafe_call_and_retries_read() {
    let HttpSetup { mut cluster, upstreams } = counting_cluster(3, 1).await;
    let (mut client, owner) = open_with_remote_owner(&cluster, "a").await;
    let entry = cluster.names().into_iter().find(|name| *name != owner && name != "a").unwrap();
    let base = base_url(&cluster, &entry);
    upstreams[0].process.freeze().unwrap();
    // Each POST gets its 202 before the message is handled.
    client.send(&base, &call(7, "count", json!({}))).await.unwrap();
    client.send(&base, &json!({"jsonrpc": "2.0", "id": 8, "method": "tools/list"})).await.unwrap();
    cluster.kill(&owner).await.unwrap();
    upstreams[0].process.thaw().unwrap();
    let (mut lost, mut listed) = (None, None);
    while lost.is_none() || listed.is_none() {
        let reply = client.next_matching(|message| message.get("id").is_some()).await.unwrap();
        let slot = if reply["id"] == 7 { &mut lost } else { &mut listed };
        assert!(slot.replace(reply).is_none(), "two replies to one call");
    }
    let lost = lost.unwrap();
    assert_eq!(lost["error"]["code"], -31001, "{lost}");
    assert_eq!(lost["error"]["data"], json!({"reason": "owner_lost", "mayHaveRun": true}));
    assert!(listed.unwrap()["result"]["tools"].is_array());
    // The call may or may not have run, but it must not have run twice.
    let counted = client.count(&base, 9).await.unwrap();
    assert!((1..=2).contains(&counted), "{counted}");
}

#[tokio::test]
async fn client_survives_drain_of_session_owner() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 2).await;
    let (mut client, owner) = open_with_remote_owner(&cluster, "a").await;
    let entry = base_url(&cluster, "a");
    client.send(&entry, &call(1, "slow", json!({"ms": 2_000}))).await.unwrap();
    cluster.begin_drain(&owner, Duration::from_secs(20)).await.unwrap();
    let reply = client.next_matching(|message| message["id"] == 1).await.unwrap();
    assert_eq!(result_text(&reply), Some("slept 2000 ms"), "{reply}");
    cluster.take(&owner).process.wait(Duration::from_secs(30)).await.unwrap();
    for id in 1..=3 {
        assert_eq!(client.count(&entry, id).await.unwrap(), id);
    }
    assert_ne!(self::owner(&cluster, &client).await, owner);
    assert_notifications_arrive(&mut client, &entry, 4).await;
}

#[tokio::test]
async fn drain_waits_for_reply_to_accepted_post() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let (mut client, owner) = open_with_remote_owner(&cluster, "a").await;
    let heir = cluster.names().into_iter().find(|name| *name != owner && name != "a").unwrap();
    // The POST completes long before the reply. An idle node would drain in 3 s.
    client.send(&base_url(&cluster, &heir), &call(1, "slow", json!({"ms": 6_000}))).await.unwrap();
    cluster.begin_drain(&heir, Duration::from_secs(30)).await.unwrap();
    let mut leaving = cluster.take(&heir);
    let reply = tokio::select! {
        status = leaving.process.wait(Duration::from_secs(30)) => panic!("it has left: {status:?}"),
        reply = client.next_matching(|message| message["id"] == 1) => reply.unwrap(),
    };
    assert_eq!(result_text(&reply), Some("slept 6000 ms"), "{reply}");
    leaving.process.wait(Duration::from_secs(30)).await.unwrap();
}

#[tokio::test]
async fn session_reinitializes_if_upstream_dies_with_owner() {
    let (mut cluster, mut servers) = cluster_with_local_upstreams().await;
    let (mut client, owner) = open_with_remote_owner(&cluster, "a").await;
    let entry = base_url(&cluster, "a");
    assert_eq!(client.count(&entry, 1).await.unwrap(), 1);
    cluster.kill_and_detect(&owner).await.unwrap();
    servers.get_mut(&owner).unwrap().process.kill().await.unwrap();
    Refusal::StateLost.assert(&client.round_trip(&entry, &call(10, "count", json!({}))).await.unwrap());
    for counted in 1..=3 {
        assert_eq!(client.count(&entry, 10 + counted).await.unwrap(), counted);
    }
    assert_notifications_arrive(&mut client, &entry, 20).await;
}

#[tokio::test]
async fn session_ends_when_client_disconnects() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let (mut client, _) = open_with_remote_owner(&cluster, "a").await;
    let url = format!("{}{}", base_url(&cluster, "b"), client.endpoint);
    assert_eq!(client.count(&base_url(&cluster, "b"), 1).await.unwrap(), 1);
    drop(client);
    let json = [("content-type", "application/json")];
    wait_for("the session has ended", EVENT_TIMEOUT, async || {
        let response = http::request("POST", &url, &json, call(2, "count", json!({})).to_string()).await?;
        anyhow::ensure!(response.status == 404, "{}: {}", response.status, response.text());
        let error = json!({"code": -32001, "message": "Session not found"});
        anyhow::ensure!(response.json()?["error"] == error, "{}", response.text());
        Ok(())
    })
    .await;
    wait_for("the session is cleaned up", EVENT_TIMEOUT, async || {
        let sessions = cluster.metric_total("ringway_sessions", &[]).await?;
        let streams = cluster.metric_total("ringway_streams", &[]).await?;
        anyhow::ensure!((sessions, streams) == (0.0, 0.0), "{sessions} sessions, {streams} streams");
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sdk_clients_work_with_round_robin_messages() {
    let _cpu = Cost::HalfCore.reserve().await;
    let upstreams = Upstream::replicas(3, Upstream::everything).await.unwrap();
    let cluster = Cluster::start(3, &upstream::urls(&upstreams)).await.unwrap();
    sse_driver(&cluster).assert_all_sdks_pass().await;
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sdk_clients_survive_death_of_session_owner() {
    let _cpu = Cost::HalfCore.reserve().await;
    let upstreams = Upstream::replicas(2, Upstream::everything).await.unwrap();
    let mut cluster = Cluster::start(3, &upstream::urls(&upstreams)).await.unwrap();
    // All clients enter at one node, which spreads the sessions. Kill another node, since no stream survives its entry
    // node.
    let entry = vec![cluster.node("b").url("/mcp/sse")];
    let paced = DriverConfig::paced(entry, Tool::Echo, 8, Duration::from_millis(20));
    let drivers = DriverConfig { transport: Transport::HttpSse, ..paced }.start_all_sdks().await.unwrap();
    // Python starts slowly when many tests run at once.
    wait_for("all clients are calling, and a owns some of their sessions", 3 * EVENT_TIMEOUT, async || {
        let sessions = cluster.metric("a", "ringway_sessions", &[]).await?;
        let all = cluster.metric_total("ringway_sessions", &[]).await?;
        let requests = cluster.metric_total("ringway_requests_total", &[]).await?;
        let is_busy = all == 8.0 * drivers.len() as f64 && requests >= 40.0 * drivers.len() as f64;
        anyhow::ensure!(sessions >= 1.0 && is_busy, "{sessions} of {all} sessions, {requests} requests");
        Ok(())
    })
    .await;
    cluster.kill("a").await.unwrap();
    let before = cluster.metric_total("ringway_requests_total", &[]).await.unwrap();
    wait_for("its streams are attached again, and the clients go on", EVENT_TIMEOUT, async || {
        let resumed = cluster.metric_total("ringway_reattached_total", &[("outcome", "resumed")]).await?;
        let since = cluster.metric_total("ringway_requests_total", &[]).await? - before;
        anyhow::ensure!(resumed >= 1.0 && since >= 200.0, "{resumed} streams, {since} requests");
        Ok(())
    })
    .await;
    for driver in drivers {
        let report = driver.finish().await.unwrap();
        // Each session may lose one call in flight, if its client gets an error for it.
        let documented = report.lost <= report.sessions && report.error_count == report.lost;
        assert!(documented && report.wrong == 0 && report.calls > 2 * report.sessions, "{report:#?}");
    }
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sse_upstream_serves_sdks_on_both_transports() {
    let _cpu = Cost::HalfCore.reserve().await;
    let server = Upstream::everything_sse().await.unwrap();
    let route = Route::upstream(&server.url).text("transport", "sse");
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    DriverConfig::new(cluster.urls(), Tool::Everything).assert_all_sdks_pass().await;
    sse_driver(&cluster).assert_all_sdks_pass().await;
}

#[tokio::test]
async fn invalid_http_sse_requests_are_rejected() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let base = base_url(&cluster, "a");
    let client = SseClient::connect(&base).await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let ping = json!({"jsonrpc": "2.0", "id": 1, "method": "ping"}).to_string();
    let json = [("content-type", "application/json")];
    let post = async |path: &str, body: &str| {
        http::request("POST", &format!("{base}{path}"), &json, body.to_owned()).await.unwrap()
    };
    let forged = format!("{}x", client.endpoint);
    let other = format!("/mcp/messages?sessionId={}", session.id);
    for (response, status, code) in [
        (post("/mcp/messages", &ping).await, 400, -32600),
        (post(&forged, &ping).await, 404, -32001),
        (post("/mcp/messages?sessionId=", &ping).await, 404, -32001),
        (post(&other, &ping).await, 404, -32001),
        (post(&client.endpoint, "{").await, 400, -32700),
        (post("/mcp/sse", &ping).await, 405, -32600),
        (http::get(&format!("{base}{}", client.endpoint)).await.unwrap(), 405, -32600),
    ] {
        assert_eq!(response.status, status, "{}", response.text());
        assert_eq!(response.json().unwrap()["error"]["code"], code, "{}", response.text());
        if status == 405 {
            assert!(matches!(response.header("allow"), Some("GET" | "POST")), "{:?}", response.headers);
        }
    }
    let put = http::request("PUT", &format!("{base}{}", client.endpoint), &json, ping.clone()).await.unwrap();
    assert_eq!((put.status, put.header("allow")), (405, Some("POST")), "only nodes may");
    let deeper = http::get(&format!("{base}/mcp/sse/x")).await.unwrap();
    assert_eq!(deeper.status, 404);
}

#[tokio::test]
async fn http_sse_endpoints_reject_foreign_origin() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    let base = base_url(&cluster, "a");
    let client = SseClient::connect(&base).await.unwrap();
    let from = async |method: &str, path: &str, origin: &str| -> HttpResponse {
        let preflight_header = ("access-control-request-method", "POST");
        http::request(method, &format!("{base}{path}"), &[("origin", origin), preflight_header], "")
            .await
            .unwrap()
    };
    for path in ["/mcp/sse", client.endpoint.as_str()] {
        let foreign = from("OPTIONS", path, "http://elsewhere.example").await;
        assert_eq!(foreign.status, 403, "{path}");
        let own = from("OPTIONS", path, "http://localhost:1234").await;
        let methods = if path == "/mcp/sse" { "GET" } else { "POST" };
        assert_eq!((own.status, own.header("access-control-allow-methods")), (204, Some(methods)));
        assert_eq!(own.header("access-control-allow-origin"), Some("http://localhost:1234"));
    }
    assert_eq!(from("GET", "/mcp/sse", "http://elsewhere.example").await.status, 403);
}

/// Configures HTTP+SSE SDK clients that send their messages to the nodes round robin.
fn sse_driver(cluster: &Cluster) -> DriverConfig {
    let config = DriverConfig::new(cluster.urls_at("/mcp/sse"), Tool::Everything);
    DriverConfig { transport: Transport::HttpSse, ..config }
}

/// Opens a client at `entry` whose session another node owns. Returns it with the owner's name.
async fn open_with_remote_owner(cluster: &Cluster, entry: &str) -> (SseClient, String) {
    loop {
        let client = SseClient::open(&base_url(cluster, entry)).await.unwrap();
        let owner = owner(cluster, &client).await;
        if owner != entry {
            return (client, owner);
        }
    }
}

async fn owner(cluster: &Cluster, client: &SseClient) -> String {
    let any_node = cluster.names().remove(0);
    cluster.owner(&any_node, client.session()).await.unwrap()
}

fn base_url(cluster: &Cluster, name: &str) -> String {
    cluster.node(name).url("")
}

/// Triggers server notifications until one arrives. The first may be sent before the stream is attached.
async fn assert_notifications_arrive(client: &mut SseClient, base: &str, id: u64) {
    for attempt in 0..50 {
        let n = id * 100 + attempt;
        client.round_trip(base, &call(n, "announce", json!({"n": n}))).await.unwrap();
        let is_it = |message: &Value| message["params"]["data"]["announced"].as_u64() == Some(n);
        if client.skipped.iter().any(is_it) {
            return;
        }
        if let Ok(Ok(Some(message))) =
            tokio::time::timeout(Duration::from_millis(200), client.stream.message(EVENT_TIMEOUT)).await
        {
            if is_it(&message) {
                return;
            }
            client.skipped.push(message);
        }
    }
    panic!("nothing that the server says by itself arrives: {:?}", client.skipped);
}
