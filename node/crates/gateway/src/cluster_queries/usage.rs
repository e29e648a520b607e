//! Collects the nodes' memory and their largest stdio servers.

use super::{ClusterQueries, WAIT};
use proto::id::{NodeName, RouteId};
use proto::wire::{ChildUsage, GetUsage, MemoryUsage, NodeUsage, UsageOrder, UsageReport};
use ringway_cluster::queries::Responder;
use ringway_host::stdio::ServerUsage;
use std::cmp::Reverse;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct ClusterUsage {
    /// Sorted by name.
    pub nodes: Vec<(NodeName, NodeUsage)>,
    /// The largest servers of those nodes, in descending order.
    pub servers: Vec<(NodeName, ChildUsage)>,
}

impl ClusterQueries {
    pub fn local_memory(&self) -> Option<MemoryUsage> {
        let memory = self.host.children.memory()?;
        Some(MemoryUsage { used_bytes: memory.used, limit_bytes: memory.limit, source: memory.source.into() })
    }

    fn local_usage(&self, query: GetUsage) -> UsageReport {
        let servers = self.host.children.usage().into_iter().map(child_usage).collect();
        summarize(self.local_memory(), servers, query)
    }

    /// Returns the usage of this node only.
    pub fn own_usage(&self, query: GetUsage) -> ClusterUsage {
        merge(vec![(self.cluster.name().clone(), self.local_usage(query))], query)
    }

    /// Returns the usage of all nodes, and the nodes that did not respond.
    pub async fn query_usage(&self, query: GetUsage) -> (ClusterUsage, BTreeSet<NodeName>) {
        let (reports, unreachable) = self.nodes.ask_all(self, query, WAIT).await.into_parts();
        (merge(reports, query), unreachable)
    }
}

impl Responder<GetUsage> for ClusterQueries {
    async fn respond(&self, query: GetUsage) -> Option<UsageReport> {
        Some(self.local_usage(query))
    }
}

fn child_usage(server: ServerUsage) -> ChildUsage {
    ChildUsage {
        route: RouteId::from_path(&server.route),
        caller: server.caller,
        child: server.name,
        pid: server.pid,
        memory_bytes: server.memory,
        millicores: (server.cpu * 1e3).round() as u32,
        cpu_time_ms: u64::try_from(server.cpu_time.as_millis()).unwrap_or(u64::MAX),
        disk_bytes: server.disk,
        age_s: server.age.as_secs(),
    }
}

/// Sums all servers of a node, and keeps the largest.
fn summarize(memory: Option<MemoryUsage>, mut servers: Vec<ChildUsage>, query: GetUsage) -> UsageReport {
    let node = NodeUsage {
        memory,
        servers: u32::try_from(servers.len()).unwrap_or(u32::MAX),
        servers_memory_bytes: servers.iter().map(|server| server.memory_bytes).sum(),
        servers_millicores: servers.iter().map(|server| server.millicores).fold(0, u32::saturating_add),
    };
    servers.sort_by_key(|server| rank(server, query.order));
    servers.truncate(query.limit.min(GetUsage::LIMIT_MAX).into());
    UsageReport { node, servers }
}

fn merge(mut reports: Vec<(NodeName, UsageReport)>, query: GetUsage) -> ClusterUsage {
    reports.sort_by(|(one, _), (other, _)| one.cmp(other));
    let mut usage = ClusterUsage::default();
    for (name, report) in reports {
        usage.servers.extend(report.servers.into_iter().map(|server| (name.clone(), server)));
        usage.nodes.push((name, report.node));
    }
    usage.servers.sort_by_key(|(_, server)| rank(server, query.order));
    usage.servers.truncate(query.limit.into());
    usage
}

/// The pid breaks ties, so that equal servers keep their order from one query to the next.
fn rank(server: &ChildUsage, order: UsageOrder) -> Reverse<(u64, u64, i32)> {
    Reverse(match order {
        UsageOrder::Memory => (server.memory_bytes, server.cpu_time_ms, server.pid),
        UsageOrder::Cpu => (server.millicores.into(), server.cpu_time_ms, server.pid),
        UsageOrder::Disk => (server.disk_bytes, server.memory_bytes, server.pid),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(number: u16) -> ChildUsage {
        ChildUsage {
            route: RouteId(1),
            caller: None,
            child: String::new(),
            pid: number.into(),
            memory_bytes: number.into(),
            millicores: (6_000 - number).into(),
            cpu_time_ms: 0,
            disk_bytes: (number % 4_000).into(),
            age_s: 0,
        }
    }

    #[test]
    fn lists_largest_servers_and_sums_all() {
        for (order, expected) in [
            (UsageOrder::Memory, [("b", 5_999), ("a", 5_998), ("b", 5_997)]),
            (UsageOrder::Cpu, [("a", 0), ("b", 1), ("a", 2)]),
            (UsageOrder::Disk, [("b", 3_999), ("a", 3_998), ("b", 3_997)]),
        ] {
            let query = GetUsage { order, limit: 3 };
            let reports = [("b", 1), ("a", 0)].map(|(name, first)| {
                let report = summarize(None, (first..6_000).step_by(2).map(server).collect(), query);
                assert_eq!(report.servers.len(), 3);
                (name.parse().expect("a plain name"), report)
            });

            let usage = merge(reports.into(), query);
            let listed = usage.servers.iter().map(|(name, server)| (name.as_str(), server.pid));
            assert_eq!(listed.collect::<Vec<_>>(), expected);
            let (name, node) = &usage.nodes[1];
            assert_eq!((name.as_str(), node.servers, node.servers_memory_bytes), ("b", 3_000, 9_000_000));
        }
    }
}
