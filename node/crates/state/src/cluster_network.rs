//! Implements the cluster interface of [durable state](crate): nodes, leases and connections.

use crate::{FrameLink, Network, Seeds, StatePeer};
use proto::id::{NodeName, NodeRef, Tag, Zone};
use proto::wire::{NodeInfo, Phase, StateStream};
use ringway_cluster::announcements::{Announcement, Values};
use ringway_cluster::{Cluster, Links, SeatStatus};
use ringway_runtime::{BoxFuture, boxed};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::futures::Notified;

#[derive(Clone, Debug)]
pub struct StateNetwork {
    pub cluster: Arc<Cluster>,
    pub links: Links,
    pub zone: Option<Zone>,
    /// The address that other nodes dial.
    pub address: SocketAddr,
    pub seeds: BTreeSet<String>,
}

/// Whether a node holds no saved state.
pub struct HoldsNothing(pub bool);

impl Announcement for HoldsNothing {
    fn write(&self, values: &mut Values) {
        values.set("empty", self.0);
    }

    fn read(values: &Values) -> Option<Self> {
        values.parse("empty").map(Self)
    }
}

/// Whether a node lets owners acknowledge a change without one of its holders.
pub struct AllowsLag(pub bool);

impl Announcement for AllowsLag {
    fn write(&self, values: &mut Values) {
        values.set("lag", self.0);
    }

    fn read(values: &Values) -> Option<Self> {
        values.parse("lag").map(Self)
    }
}

impl StateNetwork {
    fn tag_of(&self, name: &NodeName) -> Tag {
        Tag::from_name(self.links.cluster_name().as_str(), name)
    }
}

impl Network for StateNetwork {
    fn me(&self) -> StatePeer {
        StatePeer {
            name: self.cluster.name().clone(),
            node: self.cluster.me(),
            address: self.address,
            zone: self.zone.clone(),
            is_active: self.cluster.phase() == Phase::Active,
            is_draining: self.is_draining(),
        }
    }

    fn others(&self) -> Vec<StatePeer> {
        let topology = self.cluster.topology();
        // Don't rely on gossip alone: a node that was frozen considers all others dead.
        let has_ended = |info: &NodeInfo| {
            topology.owns_nothing(info.node)
                || self.cluster.is_gone(info.node)
                || self.cluster.is_stranger(info)
        };
        let others = topology.view.nodes().iter().filter(|info| {
            info.name != *self.cluster.name() && (info.phase != Phase::Dead || !has_ended(info))
        });
        others
            .map(|info| StatePeer {
                name: info.name.clone(),
                node: info.node,
                address: info.peer,
                zone: info.zone.clone(),
                is_active: info.phase == Phase::Active,
                is_draining: info.phase == Phase::Draining,
            })
            .collect()
    }

    fn was_empty(&self, node: NodeRef) -> bool {
        matches!(self.cluster.announced_by(node), Some(HoldsNothing(true)))
    }

    fn may_holders_lag(&self) -> bool {
        let mut nodes = self.others().into_iter().map(|peer| peer.node).chain([self.cluster.me()]);
        nodes.all(|node| matches!(self.cluster.announced_by(node), Some(AllowsLag(true))))
    }

    fn is_forming(&self) -> bool {
        self.cluster.is_forming()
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

    fn seed_names(&self) -> BTreeSet<String> {
        self.seeds.clone()
    }

    fn is_forgotten(&self, name: &NodeName) -> bool {
        // Check for the usual empty list first: every poll of the store asks about each node, and a tag is a hash.
        let forgotten = self.cluster.forgotten();
        !forgotten.is_empty() && forgotten.contains(self.tag_of(name))
    }

    fn seat_of(&self, name: &NodeName) -> SeatStatus {
        self.cluster.seat_of(self.tag_of(name))
    }

    fn has_exited(&self, name: &NodeName) -> bool {
        self.cluster.has_exited(self.tag_of(name))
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

    fn is_alive(&self, node: NodeRef) -> bool {
        let peer = self.links.peer(node);
        if peer.can_probe() { peer.is_alive() } else { !self.is_gone(node) }
    }

    fn wait_alive(&self, node: NodeRef) -> BoxFuture<'_, ()> {
        boxed(async move {
            if !self.is_alive(node) {
                self.links.peer(node).wait_alive().await;
            }
        })
    }

    fn keep_probing(&self, node: NodeRef) -> BoxFuture<'_, Infallible> {
        boxed(self.links.peer(node).keep_probing())
    }

    fn connect(&self, to: NodeRef, stream: StateStream) -> FrameLink {
        let (ours, theirs) = FrameLink::pair();
        let links = self.links.clone();
        ringway_runtime::spawn(async move { links.carry(to, stream, theirs.to, theirs.from).await });
        ours
    }
}
