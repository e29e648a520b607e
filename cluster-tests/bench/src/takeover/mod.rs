//! The `takeover` case: kills a node that owns thousands of sessions, and measures the time until other nodes have
//! served them all.
//!
//! The HTTP upstream survives. After the kill, 64 clients call each session as fast as possible and retry until it is
//! served, so the total includes detection, agreement and the calls. A pass with all nodes alive shows the calls'
//! share.

mod clients;

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;

use super::children;
use super::context::{Bench, progress};
use super::report::{Figure, Goal, RINGWAY, Report, Spread};
use super::{owned, process};
use clients::{RecoveryStats, TakeoverRun};
use cluster_tests::real::Upstream;
use cluster_tests::real::cluster::{Cluster, Plan};

pub(super) const CASE: &str = "takeover";

const VICTIM: &str = "a";

const GOAL_S: f64 = 3.0;

/// How long the clients call before the kill.
const WARM_UP: Duration = Duration::from_millis(500);

/// CPU seconds used during one pass over all sessions.
struct CpuUsage {
    nodes: f64,
    load: f64,
    backend: f64,
}

/// The results of one kill.
struct Round {
    /// Duration and CPU time of the baseline pass with all nodes alive.
    alive: Duration,
    alive_cpu: CpuUsage,
    cpu: CpuUsage,
    served: RecoveryStats,
}

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    // Keep the total number of sessions constant as the cluster grows.
    let nodes = bench.size.nodes_or(3);
    let count = bench.size.taken_over * 3 / nodes;
    let mut rounds = Vec::new();
    for round in 1..=bench.size.few_rounds {
        let one = measure_kill(nodes, count).await?;
        progress(&format!(
            "{CASE}, round {round} of {}: the first served after {:.3} s, the last after {:.3} s (alive: {:.3} s), \
             {} errors{}",
            bench.size.few_rounds,
            one.served.percentile(0),
            one.served.percentile(100),
            one.alive.as_secs_f64(),
            one.served.errors,
            one.served.example.as_deref().map(|text| format!(", such as {text}")).unwrap_or_default(),
        ));
        rounds.push(one);
    }
    add_rows(nodes, count, &rounds, report);
    Ok(())
}

/// Measures one kill on a fresh cluster, so that earlier deaths have no effect.
async fn measure_kill(nodes: usize, count: usize) -> anyhow::Result<Round> {
    progress(&format!("{CASE}: {nodes} nodes, one of which owns {count} sessions"));
    let backend = children::backend().await?;
    let mut cluster = Plan::nodes(nodes).config(owned::config(&owned::route(&backend.url))).start().await?;
    let sessions = owned::sessions(&cluster, &[VICTIM], count).await?.remove(0);
    let victim = cluster.listen(VICTIM);
    let everyone = cluster.listen_addrs();
    let others: Vec<_> = everyone.iter().copied().filter(|at| *at != victim).collect();

    let pids = pids(&cluster);
    let before = CpuUsage::now(&pids, &backend)?;
    let alive = Arc::new(TakeoverRun::new(sessions.clone(), others, victim));
    let clients = alive.clone().start().await?;
    alive.mark_killed();
    let alive = clients.finish().await?;
    let alive_cpu = CpuUsage::now(&pids, &backend)?.since(&before);
    ensure!(alive.errors == 0, "with everybody alive: {:?}", alive.example);

    let course = Arc::new(TakeoverRun::new(sessions, everyone, victim));
    let clients = course.clone().start().await?;
    tokio::time::sleep(WARM_UP).await;
    let mut node = cluster.take(VICTIM);
    let pids = self::pids(&cluster);
    let before = CpuUsage::now(&pids, &backend)?;
    node.process.signal(libc::SIGKILL)?;
    course.mark_killed();
    let served = clients.finish().await?;
    let cpu = CpuUsage::now(&pids, &backend)?.since(&before);
    node.process.wait(Duration::from_secs(10)).await?;
    Ok(Round { alive: alive.last(), alive_cpu, cpu, served })
}

fn pids(cluster: &Cluster) -> Vec<libc::pid_t> {
    cluster.names().iter().map(|name| cluster.node(name).process.pid()).collect()
}

impl CpuUsage {
    fn now(nodes: &[libc::pid_t], backend: &Upstream) -> anyhow::Result<CpuUsage> {
        let of = |pids: &[libc::pid_t]| Ok::<_, anyhow::Error>(process::total_cpu_time(pids)?.as_secs_f64());
        Ok(CpuUsage {
            nodes: of(nodes)?,
            load: of(&[std::process::id().cast_signed()])?,
            backend: of(&[backend.process.pid()])?,
        })
    }

    fn since(self, before: &CpuUsage) -> CpuUsage {
        CpuUsage {
            nodes: self.nodes - before.nodes,
            load: self.load - before.load,
            backend: self.backend - before.backend,
        }
    }
}

fn add_rows(nodes: usize, count: usize, rounds: &[Round], report: &mut Report) {
    let spread = |of: &dyn Fn(&Round) -> f64| Spread::new(rounds.iter().map(of));
    let mut row = |name: &str, unit, of: &dyn Fn(&Round) -> f64| {
        let spread = spread(of);
        report.row(Figure::new(CASE, "", name, unit), RINGWAY, spread.clone());
        spread
    };
    row("from the kill to the first session's answer", "s", &|round| round.served.percentile(0));
    row("p50 of all sessions", "s", &|round| round.served.percentile(50));
    row("p99 of all sessions", "s", &|round| round.served.percentile(99));
    let last = row("from the kill to the last session's answer", "s", &|round| round.served.percentile(100));
    row("the same pass with everybody alive", "s", &|round| round.alive.as_secs_f64());
    let errors = row("errors beside calls in progress at the kill", "", &|round| round.served.errors as f64);
    row("calls in progress that were lost with the node", "", &|round| round.served.lost as f64);
    row("CPU of the nodes left, until the last answer", "s", &|round| round.cpu.nodes);
    row("CPU of all nodes in the pass with everybody alive", "s", &|round| round.alive_cpu.nodes);
    row("CPU of load and backend, until the last answer", "s", &|round| round.cpu.load + round.cpu.backend);
    report.goal(
        format!("takeover of {count} sessions, the last one served"),
        Goal::AtMost(GOAL_S),
        "s",
        Some(&last),
    );
    report.goal(
        "errors at a takeover, beside calls that were in progress",
        Goal::AtMost(0.0),
        "",
        Some(&errors),
    );
    report.note(format!(
        "takeover: {nodes} nodes, load and backend share all {} cores, and a pass of {count} calls keeps these busy; a \
         client whose entry is the dead node goes on at the next",
        std::thread::available_parallelism().map_or(1, usize::from)
    ));
}
