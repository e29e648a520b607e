//! The cost of a state folder with many files on three nodes: a write, a read, and an idle session.

use serde_json::json;

use super::Caller;
use super::import::import;
use crate::context::Bench;
use crate::process;
use crate::report::{Figure, Goal, RINGWAY, Report, Spread};
use cluster_tests::real::cluster::{Cluster, Plan, SETTLE_DEADLINE};
use cluster_tests::real::route::Route;
use cluster_tests::real::{binaries, wait};

pub(crate) const CASE: &str = "files";

const FILES_PER_DIRECTORY: usize = 100;
const CALLS_PER_ROUND: u64 = 40;

pub(crate) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let fixture = binaries::fixture_mcp().await?.display().to_string();
    let route = Route::command(&[&fixture, "--notes", "folder", "{state}"].map(str::to_owned));
    let cluster = Plan::nodes(3).routes(&[route.toml("state", "true")]).start().await?;
    let without_session = idle_percent(bench, &cluster).await?.median();

    let mut caller = Caller::open(&cluster, "/mcp").await?;
    caller.call("write", json!({"n": 1})).await?;
    let count = bench.size.files;
    let paths = (1..count).map(|number| format!("d{}/f{number}", number / FILES_PER_DIRECTORY));
    // The tool `flip` changes the file `random`.
    import(cluster.node("a"), &caller.session.id, paths.chain(["random".to_owned()])).await?;
    wait::try_wait_for("the server has restarted", SETTLE_DEADLINE, async || {
        caller.call("read", json!({})).await
    })
    .await?;

    let setting = format!("folder of {count} files");
    for (tool, name) in [("flip", "one-byte write"), ("read", "read")] {
        let mut rounds = Vec::new();
        for _ in 0..bench.size.rounds {
            let mut times = Vec::new();
            for offset in 0..CALLS_PER_ROUND {
                times.push(caller.call(tool, json!({"offset": offset})).await?);
            }
            rounds.push(Spread::new(times).median());
        }
        let times = Spread::new(rounds);
        if tool == "flip" {
            report.goal(
                format!("{CASE}: p50 of a {name}, {setting}"),
                Goal::AtMost(20.0),
                "ms",
                Some(&times),
            );
        }
        report.row(Figure::new(CASE, &setting, format!("p50 of a {name}"), "ms"), RINGWAY, times);
    }

    let idle = Spread::new([idle_percent(bench, &cluster).await?.median() - without_session]);
    report.goal(
        format!("{CASE}: CPU of an idle session, {setting}"),
        Goal::AtMost(0.5),
        "% of a core",
        Some(&idle),
    );
    report.row(Figure::new(CASE, setting, "CPU of an idle session", "% of a core"), RINGWAY, idle);
    caller.session.delete(&caller.url).await?;
    Ok(())
}

/// Returns the CPU that all nodes use together, in percent of a core.
async fn idle_percent(bench: &Bench, cluster: &Cluster) -> anyhow::Result<Spread> {
    let pids: Vec<_> = cluster.names().iter().map(|name| cluster.node(name).process.pid()).collect();
    // A full round spans several polls of the folder.
    let time = bench.size.measure * 2;
    let mut rounds = Vec::new();
    for _ in 0..bench.size.rounds {
        let before = process::total_cpu_time(&pids)?;
        tokio::time::sleep(time).await;
        rounds.push((process::total_cpu_time(&pids)? - before).div_duration_f64(time) * 100.0);
    }
    Ok(Spread::new(rounds))
}
