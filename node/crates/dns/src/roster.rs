//! Tracks the client addresses of the nodes that are ready.
//!
//! Gossip reports a hung node only after 8 s or more, and only the node's witnesses receive its beats. So the roster
//! watches gossip's heartbeat counters, which reach every node at no extra cost. A silent node is only left out of DNS
//! answers: it gets no verdict, and returns with its next heartbeat.

use crate::timers::DNS_ROSTER_POLL;
use arc_swap::ArcSwap;
use proto::id::NodeRef;
use proto::wire::{NodeInfo, Phase};
use ringway_cluster::Cluster;
use ringway_cluster::announcements::{Announcement, Values};
use ringway_gateway::backends::Backends;
use ringway_text::join_list;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::time::MissedTickBehavior;

/// The addresses at which clients reach a node, separated by spaces.
pub struct ClientAddresses(pub Vec<IpAddr>);

impl Announcement for ClientAddresses {
    fn write(&self, values: &mut Values) {
        values.set("client_addresses", Vec::from_iter(self.0.iter().map(IpAddr::to_string)).join(" "));
    }

    fn read(values: &Values) -> Option<Self> {
        let words = values.get("client_addresses").unwrap_or_default().split(' ');
        Some(Self(words.filter_map(|address| address.parse().ok()).collect()))
    }
}

/// The readiness and client addresses of one node.
struct NodeReachability {
    node: NodeRef,
    is_parked: bool,
    addresses: Vec<IpAddr>,
}

#[derive(Debug)]
pub(super) struct AddressBook {
    cluster: Arc<Cluster>,
    backends: Arc<Backends>,
    ready: ArcSwap<Vec<IpAddr>>,
}

impl AddressBook {
    pub(super) fn new(cluster: Arc<Cluster>, backends: Arc<Backends>) -> Self {
        Self { cluster, backends, ready: ArcSwap::default() }
    }

    /// Returns the addresses of ready nodes. Empty if there are none, or if this node's view is unreliable.
    pub(super) fn addresses(&self) -> Arc<Vec<IpAddr>> {
        let is_informed = match self.cluster.phase() {
            Phase::Joining => false,
            Phase::Active => {
                self.cluster.is_leased()
                    || !self.cluster.is_parked()
                    || self.backends.is_ready_without_quorum()
            }
            // A draining node gives up its lease on purpose, and still receives gossip.
            Phase::Draining | Phase::Dead => true,
        };
        if is_informed { self.ready.load_full() } else { Arc::default() }
    }

    /// Keeps the addresses up to date. Never returns.
    pub(super) async fn run(&self) {
        let mut polls = tokio::time::interval(DNS_ROSTER_POLL);
        polls.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            polls.tick().await;
            let topology = self.cluster.topology();
            let heard = topology.view.nodes().iter().filter(|info| self.cluster.is_heard(info.node));
            let live = Vec::from_iter(heard.filter_map(|info| self.reachability(info)));
            // The view knows of killed nodes before gossip does.
            let is_active = |node| topology.view.get(node).is_some_and(|info| info.phase == Phase::Active);
            let ready = ready_addresses(&live, self.cluster.me(), is_active);
            let before = self.ready.load();
            if ready != **before {
                let added: Vec<_> = ready.iter().filter(|ip| before.binary_search(ip).is_err()).collect();
                let removed: Vec<_> = before.iter().filter(|ip| ready.binary_search(ip).is_err()).collect();
                tracing::info!(
                    added = join_list(added),
                    removed = join_list(removed),
                    "the addresses for DNS answers have changed"
                );
                self.ready.store(Arc::new(ready));
            }
        }
    }

    /// Returns `None` if gossip no longer knows this incarnation.
    fn reachability(&self, info: &NodeInfo) -> Option<NodeReachability> {
        let node = info.node;
        let serves_without_quorum =
            || node.tag == self.cluster.me().tag && self.backends.is_ready_without_quorum();
        let is_parked = self.cluster.has_announced_parking(node) && !serves_without_quorum();
        let ClientAddresses(mut addresses) = self.cluster.announced_by(node)?;
        if addresses.is_empty() {
            addresses.push(info.listen.ip());
        }
        Some(NodeReachability { node, is_parked, addresses })
    }
}

/// Returns the sorted, distinct addresses of ready nodes. Loopback addresses count only if this node has one too, as in
/// a cluster on one machine.
fn ready_addresses(
    live: &[NodeReachability],
    me: NodeRef,
    is_active: impl Fn(NodeRef) -> bool,
) -> Vec<IpAddr> {
    let is_local =
        live.iter().any(|reach| reach.node == me && reach.addresses.iter().any(IpAddr::is_loopback));
    let ready = live.iter().filter(|reach| !reach.is_parked && is_active(reach.node));
    let addresses = ready.flat_map(|reach| &reach.addresses).map(IpAddr::to_canonical);
    let mut addresses: Vec<_> =
        addresses.filter(|ip| !ip.is_unspecified() && (is_local || !ip.is_loopback())).collect();
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, Tag};

    fn node(tag: u32) -> NodeRef {
        NodeRef { tag: Tag(tag), inc: Incarnation(1) }
    }

    fn reach(tag: u32, addresses: &str) -> NodeReachability {
        let addresses = addresses.split(' ').map(|ip| ip.parse().expect("an address")).collect();
        NodeReachability { node: node(tag), is_parked: false, addresses }
    }

    #[test]
    fn lists_only_active_nodes_that_are_not_parked() {
        let parked = NodeReachability { is_parked: true, ..reach(2, "10.0.0.2") };
        let live = [reach(1, "fd00::1 10.0.0.1"), parked, reach(3, "10.0.0.3"), reach(4, "::ffff:10.0.0.1")];
        let ready = ready_addresses(&live, node(3), |other| other != node(3));
        assert_eq!(format!("{ready:?}"), "[10.0.0.1, fd00::1]");
    }

    #[test]
    fn omits_addresses_that_clients_cannot_use() {
        let live = [reach(1, "10.0.0.1"), reach(2, "127.0.0.1"), reach(3, "0.0.0.0")];
        assert_eq!(format!("{:?}", ready_addresses(&live, node(1), |_| true)), "[10.0.0.1]");
        assert_eq!(format!("{:?}", ready_addresses(&live, node(2), |_| true)), "[10.0.0.1, 127.0.0.1]");
    }
}
