//! Tests `state = "shared"`. The hub's unit tests cover the isolation of callers.

use std::fs;
use std::time::Duration;

use cluster_tests::chaos::state::{Client, Server, Workload};
use cluster_tests::real::{Cost, Plan, Route, Session, binaries, places, prepared, wait_until};
use serde_json::json;

use super::TIMEOUT;
use crate::prepare::api_keys;

#[tokio::test]
#[ignore = "needs Node.js"]
async fn team_loses_no_write_while_each_node_is_killed() {
    let _cpu = Cost::HalfCore.reserve().await;
    let (keys, file) = api_keys(["ann", "bob", "eve"]).await;
    let server =
        prepared::npm("typescript").unwrap().module("@modelcontextprotocol/server-memory/dist/index.js");
    let route = Route::command(&["node".into(), server.display().to_string()])
        .env(&[("MEMORY_FILE_PATH", "{state}/graph.jsonl")])
        .text("state", "shared")
        .table("auth", &[("api_keys", &file)]);
    let mut cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();

    let mut users = Vec::new();
    for (key, node) in keys.iter().zip(cluster.listen_addrs()) {
        users.push(Client::new(Server::Memory, Some(key)).at("/mcp").open(node).await.unwrap());
    }
    let mut workload = Workload::new(cluster.listen_addrs(), 1);
    workload.add_writers(users.try_into().unwrap(), None);

    for name in cluster.names() {
        workload.burst(Duration::from_millis(500)).await;
        cluster.kill(&name).await.unwrap();
        workload.set_nodes(cluster.listen_addrs());
        workload.verify().await.unwrap();
        cluster.join(&name).await.unwrap();
        workload.set_nodes(cluster.listen_addrs());
    }
    workload.verify().await.unwrap();
    println!("{workload}");
}

#[tokio::test]
async fn one_process_serves_all_clients_through_reload_and_drain() {
    let log = places::scratch_file("processes", "").unwrap();
    let fixture = binaries::fixture_mcp().await.unwrap();
    let config = |version: u32| {
        // The pause gives a premature successor the time to show up in the log.
        let script = format!(
            "echo start{version} >> {log:?}; {fixture:?} --notes folder \"$RINGWAY_STATE\"; sleep 0.2; echo end >> {log:?}"
        );
        let shared =
            Route::command(&["sh".into(), "-c".into(), script]).text("state", "shared").number("spare", 1);
        format!("{shared}{}", Route::merge(&[("/mcp", "notes_")]).at("/all"))
    };
    let history = || fs::read_to_string(&log).unwrap().trim().replace('\n', " ");
    let mut cluster = Plan::nodes(2).config(config(1)).start().await.unwrap();
    let (a, b) = (cluster.listen("a"), cluster.listen("b"));

    let sessionless = Client::new(Server::File, None).at("/mcp");
    let plain = sessionless.open(a).await.unwrap();
    let (url, merged_url) = (cluster.url("b"), cluster.node("b").url("/all"));
    let capable = Session::open_with_capabilities(&url, json!({"roots": {}, "sampling": {}})).await.unwrap();
    let merged = Session::open(&merged_url).await.unwrap();
    let write_four = async |first: u64| {
        tokio::try_join!(
            plain.write(a, first),
            sessionless.write(b, first + 1),
            capable.call(&url, first, "write", json!({"n": first + 2})),
            merged.call(&merged_url, first, "notes_write", json!({"n": first + 3})),
        )
        .unwrap()
    };
    write_four(1).await;
    assert_eq!(history(), "start1");

    cluster.write_config(&config(2)).unwrap();
    for name in ["a", "b"] {
        cluster
            .wait_for_metric(name, "ringway_events_total", &[("kind", "reloaded")], |count| count > 0.0)
            .await;
    }
    wait_until("the old process has ended", TIMEOUT, async || history().contains("end")).await;
    write_four(5).await;
    assert_eq!(history(), "start1 end start2");

    let states = cluster.admin_json("a", "/v1/state").await.unwrap();
    let owner = states["states"][0]["owner"].as_str().unwrap();
    let survivor = if owner == "a" { b } else { a };
    let mut last = 8;
    let writing = wait_until("the server has moved", TIMEOUT, async || {
        last += 1;
        plain.write(survivor, last).await.unwrap();
        history().matches("start").count() > 2
    });
    assert!(tokio::join!(cluster.drain(owner, TIMEOUT), writing).0.unwrap().success());
    assert_eq!(sessionless.read(survivor).await.unwrap(), Vec::from_iter(1..=last));
    assert_eq!(history(), "start1 end start2 end start2");
}
