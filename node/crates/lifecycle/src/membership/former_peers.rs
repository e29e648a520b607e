//! Asks the peers that this node's disk lists whether they still run. Such a node must not start a cluster of its own,
//! wherever its seeds lead.

use crate::timers::{FIRST_PROBE_DELAY, SEED_LOG_DELAY};
use proto::id::{NodeName, Tag};
use proto::wire::Phase;
use ringway_cluster::Cluster;
use ringway_cluster::join_status::FormerPeerStatus;
use ringway_decisions::seeds::FormerPeerProbe;
use ringway_gossip::Gossip;
use ringway_peer::{PeerProbeResult, Peers};
use ringway_state::FormerCluster;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Limit on the former peers that are asked. One that runs is enough.
const ASKED_MAX: usize = 64;

pub struct FormerPeers {
    former: FormerCluster,
    gossip: Arc<Gossip>,
    began: Instant,
    /// The result that was last logged for each peer.
    logged: BTreeMap<NodeName, FormerPeerProbe>,
}

impl FormerPeers {
    pub fn new(former: FormerCluster, gossip: Arc<Gossip>) -> Self {
        Self { former, gossip, began: Instant::now(), logged: BTreeMap::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.former.peers.is_empty()
    }

    /// Returns the status of each former peer that is neither in the view nor at one of the `seeds`. Empty once this node
    /// has joined.
    pub(super) async fn check(
        &mut self,
        cluster: &Cluster,
        peers: &Arc<Peers>,
        seeds: &BTreeSet<SocketAddr>,
    ) -> Vec<FormerPeerStatus> {
        if cluster.phase() != Phase::Joining {
            return Vec::new();
        }

        let found = self.probe_all(cluster, peers, seeds).await;
        // Other seeds may be meant for another cluster, and a node at another address may have a copy of the disk.
        if self.former.is_place_unchanged {
            for peer in found.iter().filter(|peer| peer.probe == FormerPeerProbe::Running) {
                self.gossip.contact(peer.address);
            }
        }
        if self.began.elapsed() >= SEED_LOG_DELAY {
            self.log_problems(&found);
        }
        found
    }

    async fn probe_all(
        &self,
        cluster: &Cluster,
        peers: &Arc<Peers>,
        seeds: &BTreeSet<SocketAddr>,
    ) -> Vec<FormerPeerStatus> {
        let awaits_gossip = self.began.elapsed() < FIRST_PROBE_DELAY;
        let mut probes = JoinSet::new();
        for (name, address) in self.former.peers.iter().take(ASKED_MAX).cloned() {
            let tag = Tag::from_name(peers.cluster_name().as_str(), &name);
            let is_found = cluster.topology().view.by_tag(tag).is_some();
            if is_found || seeds.contains(&address) || cluster.forgotten().contains(tag) {
                continue;
            }
            let peers = peers.clone();
            probes.spawn(async move {
                let probe = if awaits_gossip {
                    FormerPeerProbe::Pending
                } else {
                    classify(peers.probe(address).await, tag)
                };
                FormerPeerStatus { name, address, probe }
            });
        }

        let mut found = probes.join_all().await;
        found.sort_by(|a, b| a.name.cmp(&b.name));
        found
    }

    /// Logs each peer's problem once, and again when it changes.
    fn log_problems(&mut self, found: &[FormerPeerStatus]) {
        for peer in found {
            let before = self.logged.insert(peer.name.clone(), peer.probe);
            if before != Some(peer.probe)
                && let Some(problem) = peer.problem()
            {
                tracing::warn!("not joined yet: {problem}");
            }
        }
    }
}

fn classify(answer: PeerProbeResult, peer: Tag) -> FormerPeerProbe {
    match answer {
        PeerProbeResult::Node(node) if node.tag == peer => FormerPeerProbe::Running,
        // It has this cluster's secret, but can't tell its name.
        PeerProbeResult::OtherVersion(_) => FormerPeerProbe::Running,
        PeerProbeResult::Node(_) | PeerProbeResult::Refused | PeerProbeResult::OtherCluster => {
            FormerPeerProbe::Absent
        }
        // A hung node accepts connections, and so looks like another program.
        PeerProbeResult::Silent | PeerProbeResult::NotRingway => FormerPeerProbe::Silent,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, NodeRef};

    #[test]
    fn other_node_at_a_former_peers_address_is_not_awaited() {
        let answer = PeerProbeResult::Node(NodeRef { tag: Tag(1), inc: Incarnation(1) });
        assert_eq!(classify(answer, Tag(1)), FormerPeerProbe::Running);
        assert_eq!(classify(answer, Tag(2)), FormerPeerProbe::Absent);
        assert_eq!(classify(PeerProbeResult::OtherCluster, Tag(1)), FormerPeerProbe::Absent);
    }
}
