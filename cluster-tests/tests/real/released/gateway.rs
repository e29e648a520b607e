//! Collects a gateway's interface from one node: audit trail, login metadata, saved state, session histories and upstream
//! administration.

use std::path::Path;

use anyhow::{Context as _, ensure};
use cluster_tests::real::binaries::ringway;
use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::issuer::{AUDIENCE, ISSUER};
use cluster_tests::real::mcp::{self, call, initialize};
use cluster_tests::real::{Cluster, Issuer, Plan, Route, Session, http, places, wait_for};
use serde_json::{Value, json};

use super::events::EventCollector;
use super::operators;
use super::shape::field_lines;
use crate::upstreams::{json_response, mcp_response, server, unreachable_url};

pub(super) async fn interface() -> Vec<String> {
    let issuer = Issuer::new().unwrap();
    let trail = places::scratch("audit").unwrap().join("audit.jsonl");
    let healthy = server(async |request| mcp_response(&request)).await;
    let broken = [unreachable_url().await, server(async |_| json_response(500, "")).await];
    let jwt = format!("issuer = {ISSUER:?}, audience = {AUDIENCE:?}, jwks = {:?}", issuer.file);
    let guarded = Route::upstream(&healthy)
        .toml("auth", &format!("{{ jwt = {{ {jwt}, scopes = [\"tools\"], client_id = \"lent\" }} }}"))
        .toml("tools", "[{ name = \"count\" }]")
        .toml("audit_arguments", "true");
    let demo = [ringway().await.unwrap().display().to_string(), "mcp-demo".to_owned()];
    let stdio = Route::command(&demo).at("/stdio");
    let broken = Route::upstreams(&broken).at("/broken");
    let config = format!("sandbox = false\naudit = {trail:?}\n{guarded}{stdio}{broken}");
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();

    let mut interface = audit_trail(&cluster, &issuer.token("alice"), &trail).await;
    for document in ["oauth-protected-resource", "oauth-authorization-server"] {
        let response =
            http::get(&cluster.node("a").url(&format!("/.well-known/{document}/mcp"))).await.unwrap();
        interface.extend(field_lines(&format!("metadata {document}"), &response.json().unwrap()));
    }
    interface.extend(upstreams(&cluster, &healthy).await);
    interface.extend(saved_session(&cluster).await);
    interface
}

/// Returns the audit entry fields of an allowed and a forbidden call.
async fn audit_trail(cluster: &Cluster, token: &str, trail: &Path) -> Vec<String> {
    let url = cluster.url("a");
    let bearer = format!("Bearer {token}");
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let mut headers = vec![("authorization", bearer.as_str()), ("traceparent", trace)];
    let opened = mcp::post(&url, &headers, initialize(1)).await;
    headers.push(("mcp-session-id", opened.header("mcp-session-id").unwrap()));
    for tool in ["count", "forbidden"] {
        mcp::post(&url, &headers, call(2, tool, json!({"n": 1}))).await;
    }
    let lines = wait_for("both calls are in the trail", SETTLE_DEADLINE, async || {
        let lines: Vec<Value> =
            std::fs::read_to_string(trail)?.lines().map(str::parse).collect::<Result<_, _>>()?;
        ensure!(lines.len() >= 2, "{lines:?}");
        Ok(lines)
    })
    .await;
    lines.iter().flat_map(|line| field_lines(&format!("audit outcome={}", line["outcome"]), line)).collect()
}

async fn upstreams(cluster: &Cluster, healthy: &str) -> Vec<String> {
    let mut events = EventCollector::listen(cluster.node("a"), &[]).await;
    assert!(Session::open(&cluster.node("a").url("/broken")).await.is_err());
    events.wait_for_kind("upstream_unreachable").await;
    events.wait_for_kind("upstream_failing").await;
    let listed = operators::run(cluster, "a", &["upstreams", "--json"]).await;
    let mut interface = field_lines("command upstreams --json", &listed[0]);
    for (method, path, query, body) in [
        ("POST", "/v1/retired", String::new(), json!({"upstream": healthy}).to_string()),
        ("GET", "/v1/upstreams", String::new(), String::new()),
        ("DELETE", "/v1/retired", format!("?upstream={healthy}"), String::new()),
        ("POST", "/v1/forget", String::new(), json!({"name": "gone"}).to_string()),
    ] {
        let url = cluster.node("a").admin_url(&format!("{path}{query}"));
        let response = http::request(method, &url, &[], body).await.unwrap();
        assert_eq!(response.status, 200, "{method} {path}: {}", response.text());
        interface.extend(field_lines(&format!("admin {method} {path}"), &response.json().unwrap()));
    }
    events.wait_for_kind("upstream_restored").await;
    interface.extend(events.interface());
    interface
}

async fn saved_session(cluster: &Cluster) -> Vec<String> {
    let url = cluster.node("a").url("/stdio");
    let session = Session::open(&url).await.unwrap();
    session.call(&url, 2, "count", json!({})).await.unwrap();
    let row = wait_for("the state is saved", SETTLE_DEADLINE, async || {
        let page = cluster.admin_json("a", "/v1/sessions").await?;
        let mut rows = page["sessions"].as_array().into_iter().flatten();
        rows.find(|row| row["saved"].is_object()).cloned().with_context(|| page.to_string())
    })
    .await;
    let history = cluster.admin_json("a", &format!("/v1/sessions/{}", session.id)).await.unwrap();
    let row = field_lines("admin GET /v1/sessions with saved state", &row);
    [row, field_lines("admin GET /v1/sessions/ID", &history)].concat()
}
