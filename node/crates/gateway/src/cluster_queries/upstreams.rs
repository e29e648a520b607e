//! Collects the status of the upstream replicas from all nodes.

use super::{ClusterQueries, WAIT};
use crate::web::{SampleVisitors, VisitorSamples, census};
use proto::id::{NodeName, NodeRef};
use proto::wire::{ListUpstreams, ReplicaKey, ReplicaReport};
use ringway_cluster::queries::{NoAnswer, Wait};
use ringway_cluster::timers::OPTIONAL_QUERY_TIMEOUT;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The status of one replica across the cluster.
#[derive(Debug)]
pub struct UpstreamStatus {
    /// The status merged over all nodes.
    pub all: ReplicaReport,
    /// The status at each node, sorted by node name.
    pub nodes: Vec<(NodeName, ReplicaReport)>,
}

impl ClusterQueries {
    /// Returns the status of the replicas at this node only.
    pub fn own_upstreams(&self) -> Vec<UpstreamStatus> {
        merge_by_replica(vec![(self.cluster.name().clone(), self.backends.replicas())])
    }

    /// Returns the status of the replicas at all nodes, and the nodes that did not respond.
    pub async fn query_upstreams(&self) -> (Vec<UpstreamStatus>, BTreeSet<NodeName>) {
        let mut answers = self.nodes.gather(|node| self.fetch_replicas(node)).await;
        answers.add(self.cluster.name().clone(), Some(self.backends.replicas()));
        let (nodes, unreachable) = answers.into_parts();
        let mut upstreams = merge_by_replica(nodes);
        self.count_web_clients_once(&mut upstreams).await;
        (upstreams, unreachable)
    }

    /// Fetches all replicas of a node, page by page.
    async fn fetch_replicas(&self, node: NodeRef) -> Result<Vec<ReplicaReport>, NoAnswer> {
        let mut all = Vec::new();
        loop {
            let skip = u32::try_from(all.len()).map_err(|_| NoAnswer::Failed)?;
            let listed = self.nodes.ask(node, &ListUpstreams { skip }, WAIT).await?;
            let is_complete = !listed.more || listed.replicas.is_empty();
            all.extend(listed.replicas);
            if is_complete {
                return Ok(all);
            }
        }
    }

    /// Corrects the sums for web clients, which may use any number of nodes.
    async fn count_web_clients_once(&self, upstreams: &mut [UpstreamStatus]) {
        let routes = self.backends.served_routes();
        let is_plain = |path: &str| routes.iter().any(|route| route.path == path && !route.speaks_mcp());
        let mut used: Vec<_> =
            upstreams.iter_mut().filter(|it| it.all.sessions > 1 && is_plain(&it.all.route)).collect();
        if used.is_empty() {
            return;
        }

        let (samples, _silent) = self
            .nodes
            .ask_all(&*self.web, SampleVisitors, Wait::AtMost(OPTIONAL_QUERY_TIMEOUT))
            .await
            .into_parts();
        for upstream in &mut used {
            upstream.all.sessions = count_web_clients(upstream, &samples);
        }
    }
}

/// A node without a sample adds its whole count, so that a replica in use never seems unused.
fn count_web_clients(upstream: &UpstreamStatus, samples: &[(NodeName, VisitorSamples)]) -> u32 {
    let key = upstream.all.key();
    let mut sampled = Vec::new();
    let mut unsampled: u32 = 0;
    for (name, report) in &upstream.nodes {
        let mut of_node = samples.iter().filter(|(node, _)| node == name).flat_map(|(_, all)| all);
        match of_node.find(|(other, ids)| *other == key && !ids.is_empty()) {
            Some((_, ids)) => sampled.push(ids.as_slice()),
            None => unsampled = unsampled.saturating_add(report.sessions),
        }
    }
    census::count_distinct(sampled.into_iter()).saturating_add(unsampled)
}

fn merge_by_replica(nodes: Vec<(NodeName, Vec<ReplicaReport>)>) -> Vec<UpstreamStatus> {
    let mut all = BTreeMap::<ReplicaKey, UpstreamStatus>::new();
    for (name, replicas) in nodes {
        for report in replicas {
            match all.entry(report.key()) {
                Entry::Occupied(mut known) => {
                    known.get_mut().all.merge(&report);
                    known.get_mut().nodes.push((name.clone(), report));
                }
                Entry::Vacant(free) => {
                    free.insert(UpstreamStatus { all: report.clone(), nodes: vec![(name.clone(), report)] });
                }
            }
        }
    }
    all.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::wire::ReplicaState;

    #[test]
    fn shared_replica_is_listed_once_with_status_per_node() {
        let report = |route: &str, upstream: &str, state, sessions| ReplicaReport {
            route: route.into(),
            upstream: upstream.into(),
            address: None,
            state,
            sessions,
            last_error: None,
        };

        let up = ReplicaState::Up;
        let gone = ReplicaState::Unreachable;
        let of_a = vec![report("/mcp", "u", up, 2), report("/x", "u", up, 1)];
        let of_b = vec![report("/mcp", "u", gone, 3), report("/mcp", "v", up, 0)];
        let name = |name: &str| name.parse::<NodeName>().expect("a plain name");
        let all = merge_by_replica(vec![(name("a"), of_a), (name("b"), of_b)]);
        let rows =
            all.iter().map(|one| (&*one.all.route, &*one.all.upstream, one.all.sessions, one.nodes.len()));
        assert_eq!(rows.collect::<Vec<_>>(), [("/mcp", "u", 5, 2), ("/mcp", "v", 0, 1), ("/x", "u", 1, 1)]);
        let states = all[0].nodes.iter().map(|(name, report)| (name.as_str(), report.state));
        assert_eq!((all[0].all.state, states.collect::<Vec<_>>()), (gone, vec![("a", up), ("b", gone)]));
    }
}
