//! The `idle` case: the CPU time of a node without clients, in a small and a large cluster.

use tokio::time::{Instant, sleep};

use super::context::Bench;
use super::report::{Figure, Report, Spread};
use super::{builds, children, process};
use cluster_tests::real::cluster::{Cluster, Plan};

pub(super) const CASE: &str = "idle";

const CLUSTER_SIZES: [usize; 2] = [3, 30];
/// Rounds that are not measured, in which the nodes still connect to each other.
const SETTLING_ROUNDS: u32 = 6;

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let backend = children::backend().await?;
    for (name, program) in builds::all(bench).await?.into_iter().rev() {
        let plan =
            Plan::nodes(1).program(program).name_edition().upstreams(std::slice::from_ref(&backend.url));
        let mut cluster = plan.start().await?;
        for nodes in CLUSTER_SIZES {
            for number in cluster.names().len()..nodes {
                cluster.add(&format!("node-{number}"), &[]).await?;
            }
            cluster.settled().await?;
            sleep(bench.size.measure * SETTLING_ROUNDS).await;

            let used = cpu_percent(bench, &cluster).await?;
            report.row(
                Figure::new(CASE, format!("{nodes} nodes"), "CPU per node", "% of a core"),
                &name,
                used,
            );
        }
    }
    report.print_compactly(CASE);
    Ok(())
}

async fn cpu_percent(bench: &Bench, cluster: &Cluster) -> anyhow::Result<Spread> {
    let pids: Vec<_> = cluster.names().iter().map(|name| cluster.node(name).process.pid()).collect();
    let mut rounds = Vec::new();
    for _ in 0..bench.size.rounds {
        let (began, before) = (Instant::now(), process::total_cpu_time(&pids)?);
        sleep(bench.size.measure).await;
        let used = process::total_cpu_time(&pids)? - before;
        rounds.push(100.0 * used.div_duration_f64(began.elapsed()) / pids.len() as f64);
    }
    Ok(Spread::new(rounds))
}
