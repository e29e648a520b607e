//! The cost of durable state on three nodes: added latency, and traffic for a small change in a large folder.

mod backup;
pub(super) mod idle;
pub(crate) mod import;
pub(super) mod many_files;

use std::time::Instant;

use anyhow::ensure;
use serde_json::{Value, json};

use super::context::Bench;
use super::report::{Figure, Goal, RINGWAY, Report, Spread};
use cluster_tests::dice::SeededRng;
use cluster_tests::real::cluster::{Cluster, Plan, SETTLE_DEADLINE};
use cluster_tests::real::mcp::{self, Session};
use cluster_tests::real::route::Route;
use cluster_tests::real::{binaries, places, wait};

pub(super) const CASE: &str = "state";

const FOLDER_BYTES: usize = 100_000_000;
const WITH: &str = "with state";
const WITHOUT: &str = "without state";

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let fixture = binaries::fixture_mcp().await?.display().to_string();
    let route = |folder: &str| Route::command(&[&fixture, "--notes", "folder", folder].map(str::to_owned));
    let unsaved = places::scratch("notes")?;
    let routes = [route("{state}").toml("state", "true"), route(&unsaved.to_string_lossy()).at("/unsaved")];
    let cluster = Plan::nodes(3).routes(&routes).start().await?;
    let mut with = Caller::open(&cluster, "/mcp").await?;
    let mut without = Caller::open(&cluster, "/unsaved").await?;

    for (tool, goal_ms) in [("write", 10.0), ("read", 1.0)] {
        let mut rounds = Vec::new();
        for _ in 0..bench.size.rounds {
            rounds.push((with.median_ms(tool).await?, without.median_ms(tool).await?));
        }
        let figure = Figure::new(CASE, format!("{tool}, small folder"), "p50", "ms");
        report.row(figure.clone(), WITH, Spread::new(rounds.iter().map(|round| round.0)));
        report.row(figure.clone(), WITHOUT, Spread::new(rounds.iter().map(|round| round.1)));
        let added = report.difference(&figure, WITH, WITHOUT);
        report.goal(format!("{CASE}: added p50 of a {tool}"), Goal::AtMost(goal_ms), "ms", added.as_ref());
    }
    backup::measure(bench, report, routes[0].clone(), &mut Caller::open(&cluster, "/mcp").await?).await?;
    measure_one_byte_change(bench, report, &cluster, &mut with).await?;
    report.note("state: the three nodes sync to the same disk, that of the target directory.");
    with.session.delete(&with.url).await?;
    Ok(())
}

async fn measure_one_byte_change(
    bench: &Bench,
    report: &mut Report,
    cluster: &Cluster,
    caller: &mut Caller,
) -> anyhow::Result<()> {
    let sent = async || cluster.metric_total("ringway_peer_sent_bytes_total", &[]).await;
    caller.call("fill", json!({"bytes": FOLDER_BYTES})).await?;
    wait::try_wait_for("both backups have the folder", SETTLE_DEADLINE, async || {
        ensure!(sent().await? >= 2.0 * FOLDER_BYTES as f64);
        Ok(())
    })
    .await?;
    let mut kilobytes = Vec::new();
    let mut times = Vec::new();
    let mut rng = SeededRng::new(1);
    for _ in 0..bench.size.rounds {
        let before = sent().await?;
        times.push(caller.call("flip", json!({"offset": rng.below(FOLDER_BYTES)})).await?);
        // Traffic that follows the result counts, too.
        tokio::time::sleep(bench.size.measure).await;
        kilobytes.push((sent().await? - before) / 1e3);
    }
    let setting = "one byte changed in a file of 100 MB";
    let moved = Spread::new(kilobytes);
    report.goal(format!("{CASE}: sent between nodes, {setting}"), Goal::AtMost(1_000.0), "kB", Some(&moved));
    report.row(Figure::new(CASE, setting, "sent between nodes", "kB"), RINGWAY, moved);
    report.row(Figure::new(CASE, setting, "call", "ms"), RINGWAY, Spread::new(times));
    Ok(())
}

/// A session that is called directly at its owner. It never lists tools, so the node cannot use `readOnlyHint`.
struct Caller {
    session: Session,
    url: String,
    calls: u64,
}

impl Caller {
    async fn open(cluster: &Cluster, path: &str) -> anyhow::Result<Caller> {
        let session = Session::open(&cluster.node("a").url(path)).await?;
        let url = cluster.node(&cluster.owner("a", &session.id).await?).url(path);
        Ok(Caller { session, url, calls: 1 })
    }

    /// Returns the median latency of 200 calls. The count is fixed, so that both servers hold the same data.
    async fn median_ms(&mut self, tool: &str) -> anyhow::Result<f64> {
        let mut times = Vec::new();
        for _ in 0..200 {
            times.push(self.call(tool, json!({"n": self.calls})).await?);
        }
        Ok(Spread::new(times).median())
    }

    /// Calls `tool` and returns the latency in milliseconds.
    async fn call(&mut self, tool: &str, arguments: Value) -> anyhow::Result<f64> {
        self.calls += 1;
        let started = Instant::now();
        let reply = self.session.post(&self.url, &mcp::call(self.calls, tool, arguments)).await?.reply()?;
        ensure!(reply["result"]["isError"] == false, "{tool} failed: {reply}");
        Ok(started.elapsed().as_secs_f64() * 1e3)
    }
}
