//! The `growth` case: the cost of a local and a forwarded call in a cluster with ten times the nodes, routes, sessions
//! and streams.
//!
//! Both clusters run at once on the measured core and are measured alternately. CPU time covers only the nodes on a
//! call's path; `scaling` covers whole clusters.

use cluster_tests::real::Upstream;

use super::children;
use super::context::{Bench, Size, progress};
use super::cores::CoreSet;
use super::nodes::{self, Nodes};
use super::owned;
use super::peers::{Peer, Product};
use super::report::{Figure, Goal, Report, Spread};
use super::rounds::{self, LoadLevel, Measurement};
use super::streams::Stream;

pub(super) const CASE: &str = "growth";

const CONNECTIONS: usize = 64;

/// The large cluster's size relative to the baseline.
const SCALE: usize = 10;

/// Maximum CPU time per call relative to the baseline cluster, with the same number of connections.
const GOAL: f64 = 1.1;

const WAYS: [(&str, Product); 2] = [("where it lands", Product::Ringway), ("forwarded", Product::RingwayHop)];

/// The numbers of nodes, routes, sessions and streams in a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ClusterSize {
    nodes: usize,
    routes: usize,
    sessions: usize,
    streams: usize,
}

/// A running cluster with its sessions and open streams.
struct SizedCluster {
    extent: ClusterSize,
    nodes: Nodes,
    _streams: Vec<Stream>,
}

/// A load on one of the clusters, and its measurements.
struct Subject {
    name: String,
    /// One per entry of `WAYS`.
    peers: [Peer; 2],
    measured: [Vec<Measurement>; 2],
}

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let usual = ClusterSize::baseline(bench.size);
    let apart = bench.cores.pin_to_load_core()?;
    let backend = children::backend().await?;
    let small = SizedCluster::start(bench, usual, &backend).await?;
    let large = SizedCluster::start(bench, usual.scaled(SCALE), &backend).await?;
    let mut subjects =
        [small.subject(CONNECTIONS), large.subject(CONNECTIONS), large.subject(CONNECTIONS * SCALE)];
    let count = subjects.len();
    for way in 0..WAYS.len() {
        for round in 1..=bench.size.rounds {
            for at in (0..count).map(|turn| (turn + round) % count) {
                subjects[at].measure(bench, way, round).await?;
            }
        }
    }
    let in_small = small.idle_cpu_ms(bench, report).await?;
    let in_large = large.idle_cpu_ms(bench, report).await?;
    for (subject, at_rest_ms) in subjects.iter().zip([in_small, in_large, in_large]) {
        subject.add_rows(at_rest_ms, report);
    }
    drop(apart);
    let [usual, large, busy] = subjects.map(|subject| subject.name);
    for (setting, _) in WAYS {
        report.ratio_goal(&cpu(setting), &large, &usual, Goal::AtMost(GOAL));
        report.ratio(&cpu(setting), &busy, &usual);
        report.chart(format!("CPU per request as a cluster grows, {setting}"), cpu(setting));
    }
    report.note(
        "growth: saturated; CPU is that of the entry node, and of the owner where a call is forwarded; all nodes, also \
         those that no call passes, share one core. What a node uses at rest, for its membership, is in the CPU per \
         request, and the more so the fewer requests there are",
    );
    Ok(())
}

/// Returns the figure for CPU time per request of the nodes on a call's path.
fn cpu(setting: &str) -> Figure {
    Figure::new(CASE, setting, "CPU per request", "us")
}

impl Subject {
    async fn measure(&mut self, bench: &Bench, way: usize, round: usize) -> anyhow::Result<()> {
        let name = &self.name;
        let peer = &self.peers[way];
        let setting = WAYS[way].0;
        let [warm_up, pace] =
            [bench.size.warm_up, bench.size.measure].map(|time| LoadLevel::Saturated.pace(time));
        let one = rounds::measure(peer, &peer.calls(), warm_up, pace).await?;
        progress(&format!(
            "{CASE}, {setting}, round {round} of {}, {name}: {:.1} us of CPU per request",
            bench.size.rounds, one.cpu_us
        ));
        self.measured[way].push(one);
        Ok(())
    }

    /// Adds this subject's rows. `idle_cpu_ms` is a node's idle CPU time in milliseconds per second.
    fn add_rows(&self, at_rest_ms: f64, report: &mut Report) {
        for ((setting, _), (peer, rounds)) in WAYS.into_iter().zip(self.peers.iter().zip(&self.measured)) {
            let at_rest_us = at_rest_ms * 1e3 * peer.pids.len() as f64;
            let mut row = |figure, of: &dyn Fn(&Measurement) -> f64| {
                report.row(figure, &self.name, Spread::new(rounds.iter().map(of)));
            };
            row(cpu(setting), &|one| one.cpu_us);
            row(Figure::new(CASE, setting, "of that, at rest", "us"), &|one| at_rest_us / one.per_second);
            row(Figure::new(CASE, setting, "requests", "1/s"), &|one| one.per_second);
        }
    }
}

impl ClusterSize {
    /// Returns the baseline size: 2,000 sessions and 100 streams in a full run.
    fn baseline(size: Size) -> ClusterSize {
        let sessions = size.sessions as usize / SCALE;
        let streams = size.streams / 2 / SCALE;
        ClusterSize { nodes: 2, routes: 10, sessions, streams }
    }

    fn scaled(self, times: usize) -> ClusterSize {
        let ClusterSize { nodes, routes, sessions, streams } = self;
        let [nodes, routes, sessions, streams] =
            [nodes, routes, sessions, streams].map(|count| count * times);
        ClusterSize { nodes, routes, sessions, streams }
    }

    /// Returns the node config. The measured route comes last.
    fn config(self, backend: &Upstream) -> String {
        let paths = (1..self.routes).map(|number| format!("/{number}")).chain(["/mcp".to_owned()]);
        let routes: String = paths.map(|path| owned::route(&backend.url).at(&path).to_string()).collect();
        owned::config(&routes)
    }
}

impl SizedCluster {
    async fn start(bench: &Bench, extent: ClusterSize, backend: &Upstream) -> anyhow::Result<SizedCluster> {
        progress(&format!("starting a cluster: {extent:?}"));
        let plan = nodes::plan(bench, CoreSet::OneCore, extent.nodes, extent.config(backend));
        let cluster = plan.start().await?;
        let names = cluster.names();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let sessions = owned::sessions(&cluster, &names, extent.sessions / extent.nodes).await?;
        let entries = cluster.listen_addrs();
        let mut streams = Vec::new();
        for number in 0..extent.streams {
            // Spread the streams evenly over all pairs of entry node and owner.
            let owner = number % extent.nodes;
            let turn = number / extent.nodes;
            let session = &sessions[owner][turn % sessions[owner].len()];
            streams.push(Stream::open(entries[turn % extent.nodes], session, None).await?.0);
        }
        let (own, others) = (sessions[0].clone(), sessions[1].clone());
        Ok(SizedCluster { extent, nodes: Nodes { cluster, own, others }, _streams: streams })
    }

    /// Measures and notes a node's idle CPU time in milliseconds per second.
    async fn idle_cpu_ms(&self, bench: &Bench, report: &mut Report) -> anyhow::Result<f64> {
        let at_rest_ms = self.nodes.idle_cpu_ms(bench).await?;
        let ClusterSize { nodes, routes, sessions, streams } = self.extent;
        report.note(format!(
            "growth, {nodes} nodes: {routes} routes, at least {sessions} sessions at rest, {streams} open event streams; \
             without any call each node uses {at_rest_ms:.2} ms of CPU each second"
        ));
        Ok(at_rest_ms)
    }

    fn subject(&self, connections: usize) -> Subject {
        let name = format!("{} nodes, {connections} connections", self.extent.nodes);
        let peers =
            WAYS.map(|(_, product)| Peer::ringway(product, &self.nodes).with_connections(connections));
        Subject { name, peers, measured: Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_cluster_scales_every_dimension_tenfold() {
        let usual = ClusterSize::baseline(Size::FULL);
        assert_eq!(usual, ClusterSize { nodes: 2, routes: 10, sessions: 2_000, streams: 100 });
        let large = usual.scaled(SCALE);
        assert_eq!(large, ClusterSize { nodes: 20, routes: 100, sessions: 20_000, streams: 1_000 });
    }
}
