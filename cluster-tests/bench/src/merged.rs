//! The cost of a merged route on one node: latency added to a call, and to a list of 20 members.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::children;
use super::context::Bench;
use super::report::{Figure, Goal, Report, Spread};
use cluster_tests::real::cluster::Plan;
use cluster_tests::real::keep_alive::Client;
use cluster_tests::real::mcp::{self, Session};
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::Upstream;

pub(super) const CASE: &str = "merged";

const MEMBERS: usize = 20;
const LISTS_PER_ROUND: usize = 20;
const MERGED: &str = "merged route";
const DIRECT: &str = "members' own routes";

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let backend = children::backend().await?;
    let fixture = Upstream::fixture_with_json().await?;
    let names: Vec<_> = (0..MEMBERS).map(|number| (format!("/m{number}"), format!("m{number}_"))).collect();
    let members: Vec<_> = names.iter().map(|(path, prefix)| (path.as_str(), prefix.as_str())).collect();
    let mut routes = vec![
        Route::upstream(&backend.url).at("/backend"),
        Route::merge(&[("/backend", "b_")]).at("/one"),
        Route::merge(&members).at("/all"),
    ];
    routes.extend(members.iter().map(|(path, _)| Route::upstream(&fixture.url).at(path)));
    let cluster = Plan::nodes(1).routes(&routes).start().await?;
    let node = cluster.listen("a");

    // The backend always responds with id 1.
    let mut merged = Caller::open(node, "/one", &mcp::call(1, "b_echo", json!({}))).await?;
    let mut direct = Caller::open(node, "/backend", &mcp::call(1, "echo", json!({}))).await?;
    let calls = bench.size.merged_calls;
    let mut rounds = Vec::new();
    for _ in 0..bench.size.rounds {
        rounds.push((merged.median_ms(calls).await?, direct.median_ms(calls).await?));
    }
    add_rows(report, "a call", &rounds, 0.3);

    let list = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/list"});
    let mut merged = Caller::open(node, "/all", &list).await?;
    let mut direct = Vec::new();
    for (path, _) in &members {
        direct.push(Caller::open(node, path, &list).await?);
    }
    rounds.clear();
    for _ in 0..bench.size.rounds {
        let mut slowest = Vec::new();
        for _ in 0..LISTS_PER_ROUND {
            slowest.push(slowest_ms(&mut direct).await?);
        }
        rounds.push((merged.median_ms(LISTS_PER_ROUND).await?, Spread::new(slowest).median()));
    }
    add_rows(report, &format!("a list of {MEMBERS} members"), &rounds, 10.0);
    report.note("merged: a list at the members' own routes is the slowest of 20 concurrent requests.");
    Ok(())
}

fn add_rows(report: &mut Report, setting: &str, rounds: &[(f64, f64)], goal_ms: f64) {
    let figure = Figure::new(CASE, setting, "p50", "ms");
    report.row(figure.clone(), MERGED, Spread::new(rounds.iter().map(|round| round.0)));
    report.row(figure.clone(), DIRECT, Spread::new(rounds.iter().map(|round| round.1)));
    let added = report.difference(&figure, MERGED, DIRECT);
    report.goal(format!("{CASE}: added p50 of {setting}"), Goal::AtMost(goal_ms), "ms", added.as_ref());
}

/// Sends all callers' requests at once, and returns the time until the last response.
async fn slowest_ms(callers: &mut Vec<Caller>) -> anyhow::Result<f64> {
    let started = Instant::now();
    let send = |mut caller: Caller| async move { caller.median_ms(1).await.map(|_| caller) };
    let running: JoinSet<_> = callers.drain(..).map(send).collect();
    *callers = running.join_all().await.into_iter().collect::<anyhow::Result<_>>()?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}

/// A session that repeats one request on one connection.
struct Caller {
    client: Client,
    request: Vec<u8>,
}

impl Caller {
    async fn open(node: SocketAddr, path: &str, message: &Value) -> anyhow::Result<Caller> {
        let mut client = Client::connect(node).await?;
        let session = if path == "/backend" {
            // The backend does not respond with 202 to `notifications/initialized`.
            let opened = client.exchange(&post(node, path, "", &mcp::initialize(1))).await?;
            opened.header("mcp-session-id").context("no session id")?.to_owned()
        } else {
            Session::open(&format!("http://{node}{path}")).await?.id
        };
        let headers = format!("mcp-session-id: {session}\r\nmcp-protocol-version: {}\r\n", mcp::PROTOCOL);
        Ok(Caller { client, request: post(node, path, &headers, message) })
    }

    async fn median_ms(&mut self, requests: usize) -> anyhow::Result<f64> {
        let mut times = Vec::with_capacity(requests);
        for _ in 0..requests {
            let started = Instant::now();
            let body = self.client.exchange(&self.request).await?.body;
            times.push(started.elapsed().as_secs_f64() * 1e3);
            let is_result = body.windows(9).take(64).any(|bytes| bytes == b"\"result\":");
            ensure!(is_result, "no result: {:.200}", String::from_utf8_lossy(body));
        }
        Ok(Spread::new(times).median())
    }
}

fn post(node: SocketAddr, path: &str, headers: &str, message: &Value) -> Vec<u8> {
    // The benchmark's client needs a `Content-Length`. The fixture insists on both types, and responds with JSON.
    let accept =
        if path.starts_with("/m") { "application/json, text/event-stream" } else { "application/json" };
    let body = message.to_string();
    let head = format!("POST {path} HTTP/1.1\r\nhost: {node}\r\ncontent-type: application/json\r\n");
    format!("{head}accept: {accept}\r\n{headers}content-length: {}\r\n\r\n{body}", body.len()).into()
}
