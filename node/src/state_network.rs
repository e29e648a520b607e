//! Implements the cluster interface of [durable state](ringway_state): nodes, leases and connections.

use crate::cluster::Cluster;
use proto::id::{NodeName, NodeRef, Tag, Zone};
use proto::wire::{Phase, StateStream, WireVersion};
use ringway_peer::Peers;
use ringway_state::{FrameLink, Network, Seeds, StatePeer};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::futures::Notified;

#[derive(Debug)]
pub(crate) struct StateNetwork {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) zone: Option<Zone>,
}

impl Network for StateNetwork {
    fn me(&self) -> StatePeer {
        StatePeer {
            name: self.cluster.name().clone(),
            node: self.cluster.me(),
            zone: self.zone.clone(),
            is_active: self.cluster.phase() == Phase::Active,
            is_draining: self.is_draining(),
        }
    }

    fn others(&self) -> Vec<StatePeer> {
        let topology = self.cluster.topology();
        // Don't rely on gossip alone: a node that was frozen considers all others dead.
        let has_ended = |node| topology.owns_nothing(node) || self.cluster.is_gone(node);
        let others = topology.view.nodes().iter().filter(|info| {
            info.name != *self.cluster.name()
                && (info.phase != Phase::Dead || !has_ended(info.node))
                && info.wire >= WireVersion::DURABLE_STATE
        });
        others
            .map(|info| StatePeer {
                name: info.name.clone(),
                node: info.node,
                zone: info.zone.clone(),
                is_active: info.phase == Phase::Active,
                is_draining: info.phase == Phase::Draining,
            })
            .collect()
    }

    fn is_leased(&self) -> bool {
        self.cluster.is_leased()
    }

    fn lease_rebuilds(&self) -> u64 {
        self.cluster.lease_rebuilds()
    }

    fn lease_lapses(&self) -> u64 {
        self.cluster.lease_lapses()
    }

    fn takeover_time_max(&self) -> Duration {
        self.cluster.takeover_time_max()
    }

    fn is_draining(&self) -> bool {
        matches!(self.cluster.phase(), Phase::Draining | Phase::Dead)
    }

    fn seeds(&self) -> Seeds {
        // Seeds are addresses and can't be matched to forgotten nodes, so only their numbers are compared.
        let missing = self.cluster.join_status().borrow().count_missing();
        match missing {
            0 => Seeds::Reached,
            _ if missing <= self.cluster.forgotten().count() => Seeds::Forgotten,
            _ => Seeds::Missing,
        }
    }

    fn is_forgotten(&self, name: &NodeName) -> bool {
        // Check for the usual empty list first: every poll of the store asks about each node, and a tag is a hash.
        let forgotten = self.cluster.forgotten();
        !forgotten.is_empty() && forgotten.contains(Tag::from_name(self.peers.cluster_name().as_str(), name))
    }

    fn has_ended(&self, node: NodeRef) -> bool {
        self.cluster.topology().succession.has_verdict(node)
    }

    fn is_gone(&self, node: NodeRef) -> bool {
        self.has_ended(node) || self.cluster.is_gone(node) || self.cluster.forgotten().contains(node.tag)
    }

    fn report_ended(&self, node: NodeRef) {
        self.cluster.forget_if_absent(node);
    }

    fn changed(&self) -> Notified<'_> {
        self.cluster.changed()
    }

    fn connect(&self, to: NodeRef, stream: StateStream) -> FrameLink {
        let (ours, theirs) = FrameLink::pair();
        self.cluster.request_probe(to); // gets an unresponsive node declared dead, which ends the wait
        if let Some(addr) = self.cluster.topology().view.get(to).map(|info| info.peer) {
            let peers = self.peers.clone();
            ringway_runtime::spawn(async move {
                peers.run_state_stream(to, addr, stream, theirs.to, theirs.from).await
            });
        }
        ours
    }
}
