//! Implements the cluster interface of server [placement](super::Placement).

use super::Neighbors;
use proto::id::NodeRef;
use ringway_cluster::Cluster;
use ringway_decisions::ring::Position;
use std::sync::Arc;

impl Neighbors for Cluster {
    fn announce(&self, load: String) {
        self.set_room(load);
    }

    fn announced(&self, node: NodeRef) -> Option<Arc<str>> {
        self.room(node)
    }

    fn successors(&self, key: &[u8]) -> Vec<NodeRef> {
        let topology = self.topology();
        let nodes = topology.ring.successors(Position::for_key(key));
        nodes.filter(|node| !topology.succession.has_verdict(*node)).collect()
    }
}
