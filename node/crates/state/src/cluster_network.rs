//! Implements the cluster interface of [durable state](crate): nodes, leases and connections.

use crate::{FrameLink, Network, Seeds, StatePeer};
use proto::id::{NodeName, NodeRef, Tag, Zone};
use proto::wire::{Phase, StateStream, WireVersion};
use ringway_cluster::{Cluster, PeerWait};
use ringway_peer::{OpenStream, Peers};
use ringway_runtime::{BoxFuture, awake, boxed};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::futures::Notified;

#[derive(Clone, Debug)]
pub struct StateNetwork {
    pub cluster: Arc<Cluster>,
    pub peers: Arc<Peers>,
    pub zone: Option<Zone>,
    /// The address that other nodes dial.
    pub address: SocketAddr,
    pub seeds: BTreeSet<String>,
}

impl StateNetwork {
    fn peer(&self, node: NodeRef) -> PeerWait<'_> {
        PeerWait { cluster: &self.cluster, peers: &self.peers, node }
    }

    /// Carries a link's frames until either end closes the link, or the peer is lost.
    async fn carry(&self, to: NodeRef, stream: StateStream, link: FrameLink) -> Option<()> {
        let open = self.open(to, stream, &link).await?;
        // A link to a store exists only while a request waits. A link to a process may be idle, so its user probes.
        tokio::select! {
            () = open.run(link.to, link.from) => Some(()),
            never = self.peer(to).keep_probing(), if matches!(stream, StateStream::Store) => match never {},
        }
    }

    /// Opens a stream. Waits for a silent peer until the peer responds or ends, or the link's user gives up.
    async fn open(&self, to: NodeRef, stream: StateStream, link: &FrameLink) -> Option<OpenStream> {
        let peer = self.peer(to);
        let deadline = awake::Instant::now() + self.takeover_time_max();
        // A node that is joining or has drained may serve links without answering probes.
        let is_awaited = || {
            let topology = self.cluster.topology();
            let is_in_cluster = topology.view.get(to).is_some_and(|info| match info.phase {
                Phase::Active => true,
                Phase::Draining => !topology.owns_nothing(to),
                Phase::Joining | Phase::Dead => false,
            });
            is_in_cluster && peer.can_probe()
        };
        loop {
            if !peer.is_alive() && is_awaited() {
                tokio::select! {
                    alive = awake::timeout_at(deadline, peer.wait_alive()) => alive.ok()?,
                    () = <dyn Network>::wait_until(self, || !is_awaited()) => return None,
                    () = link.to.closed() => return None,
                }
            }
            let addr = self.cluster.topology().view.get(to)?.peer;
            let opened = self.peers.open_state_stream(to, addr, stream).await;
            if opened.is_some() || peer.is_alive() || !is_awaited() {
                return opened;
            }
        }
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
                address: info.peer,
                zone: info.zone.clone(),
                is_active: info.phase == Phase::Active,
                is_draining: info.phase == Phase::Draining,
            })
            .collect()
    }

    fn was_empty(&self, node: NodeRef) -> bool {
        self.cluster.is_empty_node(node)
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

    fn is_alive(&self, node: NodeRef) -> bool {
        let peer = self.peer(node);
        if peer.can_probe() { peer.is_alive() } else { !self.is_gone(node) }
    }

    fn wait_alive(&self, node: NodeRef) -> BoxFuture<'_, ()> {
        boxed(async move {
            if !self.is_alive(node) {
                self.peer(node).wait_alive().await;
            }
        })
    }

    fn keep_probing(&self, node: NodeRef) -> BoxFuture<'_, Infallible> {
        boxed(self.peer(node).keep_probing())
    }

    fn connect(&self, to: NodeRef, stream: StateStream) -> FrameLink {
        let (ours, theirs) = FrameLink::pair();
        let network = self.clone();
        ringway_runtime::spawn(async move { network.carry(to, stream, theirs).await });
        ours
    }
}
