//! Starts Ringway nodes pinned to the measured cores.

use super::context::Bench;
use super::cores::CoreSet;
use super::owned;
use cluster_tests::real::cluster::{Cluster, Plan};

/// A cluster with one session per load connection on each of its first two nodes.
#[derive(Debug)]
pub(super) struct Nodes {
    pub(super) cluster: Cluster,
    /// Sessions that node `a` owns.
    pub(super) own: Vec<String>,
    /// Sessions that node `b` owns, if it exists.
    pub(super) others: Vec<String>,
}

impl Nodes {
    pub(super) async fn start(plan: Plan, connections: usize) -> anyhow::Result<Nodes> {
        let cluster = plan.start().await?;
        let names = cluster.names();
        let owners: Vec<&str> = names.iter().take(2).map(String::as_str).collect();
        let mut sessions = owned::sessions(&cluster, &owners, connections).await?.into_iter();
        let (own, others) = (sessions.next().unwrap_or_default(), sessions.next().unwrap_or_default());
        Ok(Nodes { cluster, own, others })
    }
}

/// Plans `count` nodes, each pinned to the `allowed` cores.
pub(super) fn plan(bench: &Bench, allowed: CoreSet, count: usize, config: String) -> Plan {
    let plan = Plan::nodes(count).config(config);
    let wrapper = bench.cores.taskset_prefix(allowed);
    let names = ('a'..).take(if wrapper.is_empty() { 0 } else { count });
    names.fold(plan, |plan, name| plan.wrapper(&name.to_string(), wrapper.clone()))
}
