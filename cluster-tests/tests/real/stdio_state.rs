//! Tests the lifetime of a stdio server's state: restarts, sleep, limits, caller scope and `ringway state`.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::chaos::state::{Client, Scope, Server};
use cluster_tests::real::mcp::{call, result_text};
use cluster_tests::real::{
    Cluster, Plan, Refusal, Route, Session, SseClient, marked, places, run_ringway, upstream, wait_for,
    wait_until,
};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::prepare::{StdioSetup, api_keys, counting_children_with, open_owned_by};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn session_route() -> Route {
    Server::File.route(Scope::Session, &[]).await.unwrap()
}

/// Opens a session and writes a number.
async fn session_with(node: SocketAddr, number: u64) -> Client {
    let client = Client::new(Server::File, None).open(node).await.unwrap();
    client.write(node, number).await.unwrap();
    client
}

/// Starts two nodes with caller-scoped state, and returns sessionless clients for `alice` and `bob`.
async fn start_with_callers(server: Server) -> (Cluster, [Client; 2]) {
    let (keys, file) = api_keys(["alice", "bob"]).await;
    let route = server.route(Scope::Caller, &[]).await.unwrap();
    let route = route.table("auth", &[("api_keys", &file)]).toml("sandbox", "false");
    let cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    (cluster, keys.map(|key| Client::new(server, Some(&key))))
}

/// Reads a client's state after a restart of its node, which one refusal must report.
async fn wait_for_state(client: &Client, node: SocketAddr) -> Vec<u64> {
    client.wait_for_refusal(node, Refusal::Restarted).await;
    client.read(node).await.unwrap()
}

/// Runs `ringway state`, and returns stdout, or stderr if it fails.
async fn run_state_command(cluster: &Cluster, node: &str, arguments: &[&str]) -> Result<String, String> {
    let output = cluster.run_cli(node, &[&["state"], arguments].concat()).await;
    if output.code == Some(0) { Ok(output.stdout) } else { Err(output.stderr) }
}

async fn list_states(cluster: &Cluster) -> Vec<Value> {
    let list: Value =
        serde_json::from_str(&run_state_command(cluster, "a", &["list", "--json"]).await.unwrap()).unwrap();
    list["states"].as_array().unwrap().clone()
}

#[tokio::test]
async fn lone_node_without_secret_survives_restarts() {
    let mut cluster = Plan::nodes(1).without_secret().routes(&[session_route().await]).start().await.unwrap();
    let client = session_with(cluster.listen("a"), 1).await;
    cluster.kill("a").await.unwrap();
    cluster.join("a").await.unwrap();
    assert_eq!(wait_for_state(&client, cluster.listen("a")).await, [1]);
    client.write(cluster.listen("a"), 2).await.unwrap();
    assert!(cluster.terminate("a", TIMEOUT).await.unwrap().success());
    cluster.join("a").await.unwrap();
    assert_eq!(wait_for_state(&client, cluster.listen("a")).await, [1, 2]);
    assert!(cluster.state_home("a").join("ringway").is_dir());
}

#[tokio::test]
async fn session_state_survives_sleep_until_delete() {
    let route = session_route().await.text("sleep_after", "1s");
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let node = cluster.listen("a");
    let (first, second) = (session_with(node, 1).await, session_with(node, 2).await);
    cluster.wait_for_total("ringway_sessions_asleep", &[], |asleep| asleep == 2.0).await;
    assert_eq!(first.read(node).await.unwrap(), [1]);
    assert_eq!(list_states(&cluster).await.len(), 2);
    first.close(node).await.unwrap();
    wait_until("one state is left", TIMEOUT, async || list_states(&cluster).await.len() == 1).await;
    assert_eq!(second.read(node).await.unwrap(), [2]);
}

#[tokio::test]
async fn state_that_an_upgraded_server_offers_is_saved_at_any_node() {
    let mode = places::scratch("offers").unwrap().join("mode");
    fs::write(&mode, "tools").unwrap();
    let fixture = upstream::fixture_stdio().await.unwrap();
    let command = ["sh", "-c", r#"exec "$0" --notes $(cat "$1")"#, &fixture[0], mode.to_str().unwrap()];
    let route = Route::command(&command.map(str::to_owned)).text("sleep_after", "1s");
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    let (url, mut sessions) = (cluster.url("a"), Vec::new());
    for _ in 0..12 {
        sessions.push(open_owned_by(&cluster, "a", "/mcp").await);
    }
    let sleep = || cluster.wait_for_total("ringway_children", &[], |running| running == 0.0);
    sleep().await;
    fs::write(&mode, "capability").unwrap();
    for expected in [1, 2] {
        for count in join_all(sessions.iter().map(|session| session.count(&url, 1))).await {
            assert_eq!(count.unwrap(), expected);
        }
        sleep().await;
    }
    assert!(cluster.node("a").process.log().contains("stdio server on another node"));
}

#[tokio::test]
async fn call_exceeding_state_limit_is_rolled_back() {
    let route = session_route().await;
    let limit = "max_state_bytes = 1000000\n";
    // Test the node's limit, then the route's.
    for config in [format!("{limit}{route}"), format!("{route}{limit}")] {
        let cluster = Plan::nodes(1).config(config).start().await.unwrap();
        let node = cluster.listen("a");
        let client = session_with(node, 1).await;
        let error = client.call(node, "fill", json!({"bytes": 2_000_000})).await.unwrap_err().to_string();
        assert!(error.starts_with("tool error") && error.contains("max_state_bytes"), "{error}");
        client.expect_refusal(node, Refusal::Restarted).await;
        client.write(node, 2).await.unwrap();
        assert_eq!(client.read(node).await.unwrap(), [1, 2]);
    }
}

#[tokio::test]
async fn state_is_exported_deleted_and_imported() {
    let (cluster, [alice, bob]) = start_with_callers(Server::File).await;
    let node = cluster.listen("a");
    alice.write(node, 1).await.unwrap();
    let entry = list_states(&cluster).await.remove(0);
    assert_eq!((&entry["route"], &entry["copies"]), (&json!(alice.path()), &json!(["a", "b"])));
    let id = entry["id"].as_str().unwrap();
    let name = format!("{}:alice", alice.path());
    // Just after its start, a node may still report its seeds as missing.
    let list = async || run_state_command(&cluster, "b", &["list"]).await.map_err(anyhow::Error::msg);
    assert!(wait_for("a complete list", TIMEOUT, list).await.contains(id));
    bob.write(node, 7).await.unwrap();

    let file = cluster.dir().join("export").display().to_string();
    // Use both nodes, since only one is the owner.
    for admin in ["a", "b"] {
        run_state_command(&cluster, admin, &["export", id, &file]).await.unwrap();
        // The end of a process that has only read causes no refusal.
        alice.write(node, 3).await.unwrap();
        run_state_command(&cluster, admin, &["delete", &name]).await.expect_err("not confirmed");
        run_state_command(&cluster, admin, &["delete", &name, "--yes"]).await.unwrap();
        assert_eq!(list_states(&cluster).await.len(), 1);
        assert_eq!(alice.write(node, 2).await.unwrap_err().downcast_ref(), Some(&Refusal::StateLost));
        alice.write(node, 2).await.unwrap();
        assert_eq!(alice.read(node).await.unwrap(), [2]);
        run_state_command(&cluster, admin, &["import", &name, &file, "--yes"]).await.unwrap();
        assert!(alice.read(node).await.unwrap_err().to_string().contains("An operator has replaced"));
        assert_eq!(alice.read(node).await.unwrap(), [1]);

        fs::write(&file, "not an export").unwrap();
        run_state_command(&cluster, admin, &["import", &name, &file, "--yes"])
            .await
            .expect_err("an invalid file");
        assert_eq!(alice.read(node).await.unwrap(), [1]);
        fs::remove_file(&file).unwrap();
    }
    assert_eq!(bob.read(node).await.unwrap(), [7]);
}

#[tokio::test]
async fn caller_state_survives_session_end_and_secret_rotation() {
    let (cluster, [alice, bob]) = start_with_callers(Server::File).await;
    let (a, b) = (cluster.listen("a"), cluster.listen("b"));
    let session = alice.open(a).await.unwrap();
    session.write(a, 1).await.unwrap();
    session.close(a).await.unwrap();
    assert_eq!(alice.open(b).await.unwrap().read(b).await.unwrap(), [1]);

    let [_, file] = cluster.secret_flag();
    let old = fs::read_to_string(file).unwrap();
    let new = run_ringway(&["secret"]).await.unwrap().stdout;
    for (number, secrets) in (2..).zip([format!("{old}{new}"), format!("{new}{old}"), new]) {
        let before = [secrets_of(&cluster, "a").await, secrets_of(&cluster, "b").await];
        fs::write(file, secrets).unwrap();
        for (name, before) in ["a", "b"].into_iter().zip(before) {
            let has_changed = async || secrets_of(&cluster, name).await != before;
            wait_until("the secrets are reloaded", TIMEOUT, has_changed).await;
        }
        alice.write(a, number).await.unwrap();
    }
    assert_eq!(alice.open(b).await.unwrap().read(b).await.unwrap(), [1, 2, 3, 4]);
    assert!(bob.open(a).await.unwrap().read(a).await.unwrap().is_empty());
}

/// The server announces the capability only in `initialize`, which this caller's second client never sends.
#[tokio::test]
async fn sessionless_call_shares_state_saved_through_capability() {
    let (cluster, [alice, _]) = start_with_callers(Server::Capability).await;
    let node = cluster.listen("a");
    let session = alice.open(node).await.unwrap();
    session.write(node, 1).await.unwrap();
    assert_eq!(alice.read(node).await.unwrap(), [1]);
    alice.write(node, 2).await.unwrap();
    assert_eq!(session.read(node).await.unwrap(), [1, 2]);
}

/// Returns the fingerprints and roles of a node's secrets.
async fn secrets_of(cluster: &Cluster, name: &str) -> BTreeSet<String> {
    let metrics = cluster.admin(name, "/metrics").await.unwrap().text();
    metrics.lines().filter(|line| line.starts_with("ringway_secrets{")).map(str::to_owned).collect()
}

#[tokio::test]
async fn sleeping_session_keeps_stream_and_wakes_on_call() {
    let settings = |route: Route| route.text("sleep_after", "3s").text("on_loss", "expire");
    let StdioSetup { cluster, mark } = counting_children_with(2, settings).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut stream = session.listen(&cluster.url("a")).await.unwrap();
    for round in 1..=2u64 {
        wait_until("its child is gone", TIMEOUT, async || marked::all(&mark).is_empty()).await;
        assert_eq!(cluster.metric_total("ringway_sessions_asleep", &[]).await.unwrap(), 1.0);
        let announce = call(round, "announce", json!({"n": round, "after_ms": 300}));
        let reply = session.post(&cluster.url("b"), &announce).await.unwrap().reply().unwrap();
        assert_eq!(result_text(&reply), Some("To be announced"), "{reply}");
        let message = stream.message(TIMEOUT).await.unwrap().expect("the stream stays");
        assert_eq!(message["params"]["data"]["announced"], round, "{message}");
        assert_eq!(marked::all(&mark).len(), 1);
        assert_eq!(cluster.metric_total("ringway_sessions_asleep", &[]).await.unwrap(), 0.0);
    }
    assert_eq!(session.delete(&cluster.url("b")).await.unwrap().status, 200);
    wait_until("its child is gone", TIMEOUT, async || marked::all(&mark).is_empty()).await;
}

#[tokio::test]
async fn drain_moves_sleeping_sessions_without_waking_them() {
    let StdioSetup { mut cluster, mark } =
        counting_children_with(3, |route| route.text("sleep_after", "3s")).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let mut stream = session.listen(&cluster.url("b")).await.unwrap();
    let base = format!("http://{}", cluster.listen("b"));
    let mut old = SseClient::open(&base).await.unwrap();
    assert_eq!(old.count(&base, 1).await.unwrap(), 1);
    wait_until("no child is left", TIMEOUT, async || marked::all(&mark).is_empty()).await;
    assert!(cluster.drain("a", TIMEOUT).await.unwrap().success());
    cluster.wait_for_total("ringway_sessions_asleep", &[], |asleep| asleep == 2.0).await;
    assert_eq!(marked::all(&mark).len(), 0);
    let announce = call(2, "announce", json!({"n": 7, "after_ms": 300}));
    session.post(&cluster.url("c"), &announce).await.unwrap().reply().unwrap();
    loop {
        let message = stream.message(TIMEOUT).await.unwrap().expect("the stream stays");
        if message["params"]["data"]["announced"] == 7 {
            break;
        }
    }
    assert_eq!(old.count(&base, 2).await.unwrap(), 1, "by another process");
}
