//! Collects the interface for recovery from one node: the backup, the history and moves of states, routes,
//! servers, stderr and drains.

use anyhow::ensure;
use cluster_tests::real::binaries::ringway;
use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::mcp::{self, call, initialize};
use cluster_tests::real::{Cluster, Plan, Route, http, places, wait_for};
use serde_json::json;

use super::shape::field_lines;
use crate::backup::backup_table;

pub(super) async fn interface() -> Vec<String> {
    let cluster = start_node_with_state().await;
    let id = wait_for("the state is in the backup", SETTLE_DEADLINE, async || {
        let listing = cluster.admin_json("a", "/v1/backup").await?;
        ensure!(listing["states"][0]["latest"].is_object(), "{listing}");
        Ok(listing["states"][0]["id"].as_str().unwrap().to_owned())
    })
    .await;
    let history = cluster.admin_json("a", &format!("/v1/state-history/{id}")).await.unwrap();
    let time = history["versions"][1]["saved_ms"].to_string();

    let mut interface = Vec::new();
    for (method, path) in [
        ("GET", "/v1/routes"),
        ("GET", "/v1/stderr?route=/mcp"),
        ("GET", "/v1/servers"),
        ("GET", "/v1/backup-role"),
        ("POST", "/v1/backup-role"),
        ("GET", "/v1/backup"),
        ("GET", "/v1/backup/ID"),
        ("GET", "/v1/backup/ID?verify=1"),
        ("GET", "/v1/state-history/ID"),
        ("POST", "/v1/state-history/ID?at_ms=TIME"),
        ("POST", "/v1/backup/ID?overwrite=1"),
        ("GET", "/v1/state-move?from=/mcp:ann&to=/mcp:bob"),
        ("POST", "/v1/state-move?from=ID&to=/mcp:bob"),
        ("GET", "/v1/drain"),
        ("POST", "/v1/drain?wait=1"),
    ] {
        let url = cluster.node("a").admin_url(&path.replace("ID", &id).replace("TIME", &time));
        let response = http::request(method, &url, &[], "").await.unwrap();
        assert_eq!(response.status, 200, "{method} {path}: {}", response.text());
        // A restore streams its progress before its outcome.
        let last = serde_json::Deserializer::from_slice(&response.body).into_iter().last();
        interface.extend(field_lines(&format!("admin {method} {path}"), &last.unwrap().unwrap()));
    }
    interface
}

async fn start_node_with_state() -> Cluster {
    let program = ringway().await.unwrap().display().to_string();
    let command = ["sh", "-c", r#"echo started >&2; exec "$0" mcp-demo"#, &program].map(str::to_owned);
    let route = Route::command(&command)
        .text("state", "caller")
        .text("state_history", "1d")
        .toml("sandbox", "false")
        .table("auth", &[("header", "x-user")]);
    let backup = backup_table(places::scratch("backup").unwrap().to_str().unwrap(), 1);
    let cluster = Plan::nodes(1).config(format!("{route}{backup}interval = '100ms'")).start().await.unwrap();

    let (url, caller) = (cluster.url("a"), ("x-user", "ann"));
    let opened = mcp::post(&url, &[caller], initialize(1)).await;
    let session = ("mcp-session-id", opened.header("mcp-session-id").unwrap());
    for id in 2..5 {
        mcp::post(&url, &[caller, session], call(id, "count", json!({}))).await;
    }
    cluster
}
