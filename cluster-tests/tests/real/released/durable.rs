//! Collects the interface of durable state and merged routes from one node.

use anyhow::Context as _;
use cluster_tests::real::binaries::ringway;
use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::mcp::{self, call, initialize};
use cluster_tests::real::{Cluster, Plan, Route, Session, places, wait_for};
use serde_json::{Value, json};

use super::operators;
use super::shape::field_lines;

pub(super) async fn interface() -> Vec<String> {
    let trail = places::scratch("audit").unwrap().join("audit.jsonl");
    let demo = [ringway().await.unwrap().display().to_string(), "mcp-demo".to_owned()];
    let per_session = Route::command(&demo).at("/session").text("state", "session");
    let per_caller =
        Route::command(&demo).at("/caller").text("state", "caller").table("auth", &[("header", "x-user")]);
    let merged = Route::merge(&[("/session", "demo_")]);
    let config = format!("sandbox = false\naudit = {trail:?}\n{per_session}{per_caller}{merged}");
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();

    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    session.call(&url, 2, "demo_count", json!({})).await.unwrap();
    let located = operators::run(&cluster, "a", &["locate", &session.id, "--json"]).await;
    let mut interface = field_lines("command locate --json members", &located[0]["members"]);
    let entry = wait_for("the call is in the trail", SETTLE_DEADLINE, async || {
        let text = std::fs::read_to_string(&trail)?;
        Ok(text.lines().next().context("no line")?.parse::<Value>()?)
    })
    .await;
    interface.extend(field_lines("audit of a merged route", &entry));

    interface.extend(state_commands(&cluster).await);
    interface
}

/// Returns the fields that `ringway state` prints, which are those of the admin API.
async fn state_commands(cluster: &Cluster) -> Vec<String> {
    let url = cluster.node("a").url("/caller");
    let opened = mcp::post(&url, &[("x-user", "ann")], initialize(1)).await;
    let headers = [("x-user", "ann"), ("mcp-session-id", opened.header("mcp-session-id").unwrap())];
    mcp::post(&url, &headers, call(2, "count", json!({}))).await;

    let archive = places::scratch("export").unwrap().join("state.tar").display().to_string();
    let mut interface = Vec::new();
    for args in [
        ["list"].as_slice(),
        &["export", "/caller:ann", &archive],
        &["import", "/caller:bob", &archive, "--yes"],
        &["delete", "/caller:bob", "--yes"],
    ] {
        let printed = operators::run(cluster, "a", &[&["state"], args, &["--json"]].concat()).await;
        interface.extend(field_lines(&format!("command state {} --json", args[0]), &printed[0]));
    }
    interface
}
