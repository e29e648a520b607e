//! The `scaling` case: compares requests per CPU second of five nodes (or `--nodes`) with three.
//!
//! Both clusters run on the measured core and are measured alternately. With random entry nodes, five nodes forward 4
//! of 5 requests and three only 2 of 3, so forwarded requests are also measured alone.

use anyhow::ensure;

use super::children;
use super::context::{Bench, progress};
use super::cores::CoreSet;
use super::load::Pace;
use super::mixed::{self, ClusterLoad, Owner};
use super::report::{Figure, Goal, Report, Spread};
use super::{nodes, owned, process};
use cluster_tests::real::Upstream;
use cluster_tests::real::cluster::Cluster;

pub(super) const CASE: &str = "scaling";

const SMALL: usize = 3;
const LARGE: usize = 5;

/// Minimum connection counts, chosen to divide evenly among the pairs of entry node and owner: 9 or 25 pairs, and 6 or
/// 20 forwarding pairs.
const CONNECTIONS: usize = 225;
const FORWARDED_CONNECTIONS: usize = 240;

/// Sessions per node.
const SESSIONS: usize = 40;

const GOAL: f64 = 1.0;

const RANDOM: &str = "random entry";
const FORWARDED: &str = "forwarded only";

/// A cluster with its random-entry and forwarded-only loads.
struct ScalingCluster {
    name: String,
    pids: Vec<libc::pid_t>,
    loads: [(&'static str, ClusterLoad); 2],
    _cluster: Cluster,
}

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let sizes = [SMALL, bench.size.nodes_or(LARGE)];
    let [small, large] = sizes;
    progress(&format!("starting a backend and clusters of {small} and {large} nodes"));
    let apart = bench.cores.pin_to_load_core()?;
    let backend = children::backend().await?;
    let mut clusters = Vec::new();
    let connections =
        [round_up(CONNECTIONS, large * large), round_up(FORWARDED_CONNECTIONS, large * (large - 1))];
    for nodes in sizes {
        clusters.push(ScalingCluster::start(bench, &backend, nodes, connections).await?);
    }
    let mut measured = [const { [const { Vec::new() }; 2] }; 2];
    for round in 1..=bench.size.rounds {
        for (load, all) in measured.iter_mut().enumerate() {
            for at in (0..sizes.len()).map(|turn| (turn + round) % sizes.len()) {
                all[at].push(clusters[at].per_cpu_second(bench, load, round).await?);
            }
        }
    }
    drop(apart);
    for ((setting, _), all) in clusters[0].loads.iter().zip(measured) {
        let figure = Figure::new(CASE, *setting, "requests per CPU second", "1/s");
        for (cluster, rounds) in clusters.iter().zip(all) {
            report.row(figure.clone(), &cluster.name, Spread::new(rounds));
        }
        let ratio = report.ratio(&figure, &clusters[1].name, &clusters[0].name);
        let what = format!("requests per CPU second, {large} nodes / {small} nodes, {setting}");
        // Larger clusters forward more, so the goal applies only to five nodes.
        if *setting == RANDOM && large == LARGE {
            report.goal(what, Goal::AtLeast(GOAL), "x", ratio.as_ref());
        }
    }
    report.note(format!(
        "scaling: CPU of all nodes, saturated by {} connections, as many for each pair of entry and owner; at random \
         entries {small} nodes forward {:.0} % of all requests and {large} {:.0} %",
        connections[0],
        forwarded_percent(small),
        forwarded_percent(large)
    ));
    Ok(())
}

/// Rounds `least` up to a multiple of `pairs`.
fn round_up(least: usize, pairs: usize) -> usize {
    least.next_multiple_of(pairs)
}

/// Returns the percentage of requests that are forwarded with random entry nodes.
fn forwarded_percent(nodes: usize) -> f64 {
    100.0 * (1.0 - 1.0 / nodes as f64)
}

impl ScalingCluster {
    async fn start(
        bench: &Bench,
        backend: &Upstream,
        nodes: usize,
        [any, forwarded]: [usize; 2],
    ) -> anyhow::Result<ScalingCluster> {
        let config = owned::config(&owned::route(&backend.url));
        let cluster = nodes::plan(bench, CoreSet::OneCore, nodes, config).start().await?;
        let owners = owners(&cluster).await?;
        Ok(ScalingCluster {
            name: format!("{nodes} nodes"),
            pids: cluster.names().iter().map(|name| cluster.node(name).process.pid()).collect(),
            loads: [
                (RANDOM, ClusterLoad::new(&owners, any, mixed::all_pairs)),
                (FORWARDED, ClusterLoad::new(&owners, forwarded, mixed::forwarded_pairs)),
            ],
            _cluster: cluster,
        })
    }

    async fn per_cpu_second(&self, bench: &Bench, load: usize, round: usize) -> anyhow::Result<f64> {
        let (setting, load) = &self.loads[load];
        load.run(Pace::Closed { time: bench.size.warm_up }).await?;
        let before = process::total_cpu_time(&self.pids)?;
        let outcome = load.run(Pace::Closed { time: bench.size.measure }).await?;
        let used = process::total_cpu_time(&self.pids)? - before;
        ensure!(outcome.answered > 0, "{}: no answers", self.name);
        let per_cpu_second = outcome.answered as f64 / used.as_secs_f64();
        progress(&format!(
            "{CASE}, round {round} of {}, {}, {setting}: {per_cpu_second:.0} requests per CPU second, {:.0}/s",
            bench.size.rounds,
            self.name,
            outcome.per_second()
        ));
        Ok(per_cpu_second)
    }
}

/// Opens sessions on every node and returns them by owner.
pub(super) async fn owners(cluster: &Cluster) -> anyhow::Result<Vec<Owner>> {
    let names = cluster.names();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let sessions = owned::sessions(cluster, &names, SESSIONS).await?;
    Ok(cluster.listen_addrs().into_iter().zip(sessions).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_divide_evenly_for_any_cluster_size() {
        for nodes in 4..=20 {
            for (least, pairs) in [(CONNECTIONS, nodes * nodes), (FORWARDED_CONNECTIONS, nodes * (nodes - 1))]
            {
                let all = round_up(least, pairs);
                assert!(all >= least && all.is_multiple_of(pairs), "{nodes} nodes: {all} connections");
            }
        }
        assert_eq!((round_up(CONNECTIONS, 25), round_up(FORWARDED_CONNECTIONS, 20)), (225, 240));
    }
}
