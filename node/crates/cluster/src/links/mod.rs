//! The connections to the other nodes, as far as features use them.
//!
//! [`queries`] carries queries, and [`streams`] the links of saved states and processes. This file has what operators
//! see of the connections.

mod queries;
mod streams;

use crate::{Cluster, PeerWait};
use proto::id::{ClusterName, NodeRef};
use proto::wire::NodeInfo;
use ringway_peer::{PeerProbeResult, Peers};
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Clone, Debug)]
pub struct Links {
    cluster: Arc<Cluster>,
    peers: Arc<Peers>,
}

impl Links {
    pub fn new(cluster: Arc<Cluster>, peers: Arc<Peers>) -> Self {
        Self { cluster, peers }
    }

    pub fn peer(&self, node: NodeRef) -> PeerWait<'_> {
        PeerWait { cluster: &self.cluster, peers: &self.peers, node }
    }

    pub fn cluster_name(&self) -> &ClusterName {
        self.peers.cluster_name()
    }

    /// See [`Peers::transport`].
    pub fn transport(&self, peer: &NodeInfo) -> &'static str {
        self.peers.transport(peer.peer)
    }

    pub fn is_relayed(&self, peer: &NodeInfo) -> bool {
        self.peers.is_relayed(peer.peer)
    }

    /// See [`Peers::has_successor`].
    pub fn has_successor(&self) -> bool {
        self.peers.has_successor()
    }

    /// See [`Peers::is_waiting_for_turn`].
    pub fn is_waiting_for_turn(&self) -> bool {
        self.peers.is_waiting_for_turn()
    }

    /// See [`Peers::last_unauthenticated`].
    pub fn last_unauthenticated(&self) -> Option<SocketAddr> {
        self.peers.last_unauthenticated()
    }

    /// Tests whether a node with another secret or cluster name runs at a peer's address.
    pub async fn finds_other_cluster_at(&self, peer: &NodeInfo) -> bool {
        self.peers.probe(peer.peer).await == PeerProbeResult::OtherCluster
    }

    /// Fails the requests that wait for peers without a recent sign of life.
    pub fn disconnect_unresponsive(&self) {
        self.peers.disconnect(|node| !self.cluster.is_responsive(node), |_| false);
    }
}
