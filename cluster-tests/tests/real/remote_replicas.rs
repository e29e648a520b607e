//! A server dies without its node, whose sessions continue at the server of another node.

use std::collections::BTreeMap;

use cluster_tests::real::mcp::{add_sessionless_meta, call, mirrored_headers, post, result_text};
use cluster_tests::real::{Cluster, Gate, Plan, Refusal, Route, Session, Upstream, places, upstream};
use serde_json::json;

use super::frozen_owner::{FAILOVER_TIMEOUT, announce, announced};
use super::prepare::{cluster_with_local_upstreams, open_owned_by};

/// Kills the server of node `a`, and returns a session of that node whose count at a new server is 1.
async fn displaced_session() -> (Cluster, BTreeMap<String, Upstream>, Session) {
    let (cluster, mut servers) = cluster_with_local_upstreams().await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    assert_eq!(session.count(&cluster.url("b"), 1).await.unwrap(), 1);
    servers.remove("a").unwrap().process.kill().await.unwrap();
    session.expect_refusal(&cluster.url("b"), "count", Refusal::StateLost).await;
    assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 1);
    (cluster, servers, session)
}

/// Returns the node whose server has the session.
async fn host_of(cluster: &Cluster, servers: &BTreeMap<String, Upstream>, session: &Session) -> String {
    let name = session.call(&cluster.url("a"), 0, "whoami", json!({})).await.unwrap();
    let host = servers.iter().find(|(_, server)| name.starts_with(&format!("{}:", server.process.pid())));
    host.unwrap().0.clone()
}

#[tokio::test]
async fn session_keeps_its_remote_server_when_its_owner_dies() {
    let (mut cluster, _servers, session) = displaced_session().await;
    let mut stream = session.listen(&cluster.url("c")).await.unwrap();
    announce(&cluster.url("a"), &session, 3).await;
    assert_eq!(announced(&mut stream, 1).await, [3]);
    assert_eq!(cluster.metric_total("ringway_state_losses_total", &[]).await.unwrap(), 1.0);

    cluster.kill_and_detect("a").await.unwrap();
    for (count, url) in (2..).zip(cluster.urls()) {
        assert_eq!(session.count(&url, count).await.unwrap(), count);
    }
}

#[tokio::test]
async fn session_moves_on_when_its_remote_server_dies() {
    let (cluster, mut servers, session) = displaced_session().await;
    let host = host_of(&cluster, &servers, &session).await;
    servers.remove(&host).unwrap().process.kill().await.unwrap();
    session.expect_refusal(&cluster.url("a"), "count", Refusal::StateLost).await;
    assert_eq!(session.count(&cluster.url("a"), 3).await.unwrap(), 1);
    assert_ne!(host_of(&cluster, &servers, &session).await, host);
}

#[tokio::test]
async fn drain_waits_for_calls_of_other_nodes_sessions() {
    let (mut cluster, mut servers, session) = displaced_session().await;
    let host = host_of(&cluster, &servers, &session).await;
    let gate = Gate::closed().await;
    let mut answer = session.post_stream(&cluster.url("a"), &gate.call(3)).await.unwrap();
    gate.wait_for_calls(1).await;

    cluster.begin_drain(&host, FAILOVER_TIMEOUT).await.unwrap();
    cluster.wait_for_phase("a", "draining", &[&host]).await;
    gate.open();
    Gate::assert_result(&answer.message(FAILOVER_TIMEOUT).await.unwrap().unwrap(), 3);
    assert!(cluster.take(&host).process.wait(FAILOVER_TIMEOUT).await.unwrap().success());
    // A sidecar stops with its node. On this one host, other nodes would still reach it.
    servers.remove(&host).unwrap().process.kill().await.unwrap();
    session.wait_for_refusal(&cluster.url("a"), "count", Refusal::StateLost).await;
    assert_ne!(host_of(&cluster, &servers, &session).await, host);
}

#[tokio::test]
async fn request_without_a_session_uses_a_remote_server() {
    let (cluster, mut servers) = cluster_with_local_upstreams().await;
    servers.remove("a").unwrap().process.kill().await.unwrap();
    let mut request = call(1, "slow", json!({"ms": 1}));
    add_sessionless_meta(&mut request, json!({}));
    let headers: Vec<_> =
        mirrored_headers(&request).chain([("mcp-protocol-version", "2026-07-28")]).collect();
    let reply = post(&cluster.url("a"), &headers, &request).await.reply().unwrap();
    assert_eq!(result_text(&reply), Some("slept 1 ms"), "{reply}");
}

#[tokio::test]
async fn session_continues_when_its_command_breaks_at_one_node() {
    for (state, refusal) in
        [("false", Refusal::StateLost), ("true", Refusal::Restarted), ("'shared'", Refusal::Restarted)]
    {
        let dir = places::scratch("broken").unwrap();
        let script = format!("[ ! -e {0}/$NODE ] && echo $NODE > {0}/latest && exec \"$@\"", dir.display());
        let mut command = ["sh", "-c", &script, "sh"].map(str::to_owned).to_vec();
        command.extend(upstream::fixture_stdio().await.unwrap());
        let mut plan =
            Plan::nodes(2).routes(&[Route::command(&command).toml("state", state).pass_env("NODE")]);
        for name in ["a", "b"] {
            plan = plan.wrapper(name, vec!["env".to_owned(), format!("NODE={name}")]);
        }
        let cluster = plan.start().await.unwrap();
        let url = cluster.url("a");
        let session = Session::open(&url).await.unwrap();
        let first = session.call(&url, 1, "whoami", json!({})).await.unwrap();
        // After reads alone, the refusal would depend on whether the node has the annotations yet.
        session.count(&url, 2).await.unwrap();

        let node = std::fs::read_to_string(dir.join("latest")).unwrap();
        std::fs::write(dir.join(node.trim()), "").unwrap();
        let pid = first.split_once(':').unwrap().0;
        assert!(
            std::process::Command::new("sh")
                .args(["-c", &format!("kill -9 {pid}")])
                .status()
                .unwrap()
                .success()
        );
        refusal.wait_for(async || session.post(&url, &call(3, "whoami", json!({}))).await?.reply()).await;
        assert_ne!(session.call(&url, 4, "whoami", json!({})).await.unwrap(), first);
    }
}
