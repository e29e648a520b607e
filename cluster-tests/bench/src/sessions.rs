//! The `sessions` case: memory per idle session and the session open rate, on one node and on a cluster with backups.
//!
//! Sessions are opened in batches. A session's size is the growth of all nodes' resident memory, with connections
//! closed, divided by the batch size.

use super::children;
use super::context::{Bench, progress};
use super::load::{CONNECTIONS, Load, Pace};
use super::memory::{POLL_INTERVAL, STABLE_POLLS, stable_rss};
use super::owned;
use super::report::{Figure, Goal, RINGWAY, Report, Spread};
use cluster_tests::real::cluster::{Cluster, Plan};

pub(super) const CASE: &str = "sessions";

/// Sessions opened before the first reading, so that code, buffers and pools are not counted.
const WARM_UP: u64 = 2_000;

const MEMORY_GOAL_BYTES: f64 = 1024.0;
const RATE_GOAL: f64 = 2_000.0;

/// Measures one node and a cluster. The goals apply to the single node.
pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    for nodes in [1, bench.size.nodes_or(3)] {
        measure_cluster(nodes, bench, report).await?;
    }
    Ok(())
}

async fn measure_cluster(nodes: usize, bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let setting = match nodes {
        1 => "one node",
        3 => "three nodes",
        _ => &format!("{nodes} nodes"),
    };
    progress(&format!("starting a backend and {setting} for sessions at rest"));
    let size = bench.size;
    let backend = children::backend().await?;
    let cluster = Plan::nodes(nodes).config(owned::config(&owned::route(&backend.url))).start().await?;
    let load = Load::new_sessions(cluster.listen("a"));

    load.run(Pace::Counted { requests: WARM_UP }).await?;
    let first = resident(&cluster).await?;
    let mut before = first;
    let mut sizes = Vec::new();
    let mut rates = Vec::new();
    for round in 1..=size.rounds {
        let opened = load.run(Pace::Counted { requests: size.sessions }).await?;
        let after = resident(&cluster).await?;
        let each = (after as f64 - before as f64) / opened.answered as f64;
        let rate = opened.per_second();
        progress(&format!(
            "{CASE}, {setting}, round {round} of {}: {rate:.0}/s, {each:.0} bytes each",
            size.rounds
        ));
        sizes.push(each);
        rates.push(rate);
        before = after;
    }
    let count = size.sessions * size.rounds as u64;
    // The table grows by doubling, so the mean over all batches is the real cost and the spread shows the steps.
    let mean = Spread::new([(before as f64 - first as f64) / count as f64]);
    let rates = Spread::new(rates);
    if nodes == 1 {
        report.goal("memory of a session at rest", Goal::AtMost(MEMORY_GOAL_BYTES), "bytes", Some(&mean));
        report.goal("sessions opened", Goal::AtLeast(RATE_GOAL), "1/s", Some(&rates));
    }
    let figure = |name: String, unit| Figure::new(CASE, setting, name, unit);
    report.row(figure(format!("memory of a session at rest, mean of {count}"), "bytes"), RINGWAY, mean);
    report.row(
        figure(format!("the same, in batches of {}", size.sessions), "bytes"),
        RINGWAY,
        Spread::new(sizes),
    );
    report.row(figure(format!("sessions opened over {CONNECTIONS} connections"), "1/s"), RINGWAY, rates);
    let mib = |bytes: u64| bytes as f64 / (1024.0 * 1024.0);
    report.note(format!(
        "memory of sessions, {setting}: VmRSS, read when still for {} ms with no client connected: {:.1} MiB with \
         {WARM_UP} sessions, {:.1} MiB with {}",
        (POLL_INTERVAL * STABLE_POLLS).as_millis(),
        mib(first),
        mib(before),
        WARM_UP + count
    ));
    Ok(())
}

/// Returns the total resident memory of all nodes in bytes.
async fn resident(cluster: &Cluster) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for name in cluster.names() {
        bytes += stable_rss(cluster.node(&name).process.pid()).await?;
    }
    Ok(bytes)
}
