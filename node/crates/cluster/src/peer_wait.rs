//! The one way to wait for a peer, for forwarded requests and for links to processes and states.
//!
//! 1. Send only after a sign of life. What was not sent has not run, and can go to the peer's successor.
//! 2. Probe while a response is due. The cluster judges a silent node only on demand, and its verdict closes the
//!    connections, which ends the wait. A path that drops only QUIC's full datagrams gets a tunnel.
//!
//! An idle link does neither, because a silence that delays nobody needs no takeover.

use super::Cluster;
use crate::timers::{LIVENESS_EVERY, LIVENESS_TIMEOUT};
use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_peer::Peers;
use ringway_runtime::out_of_line;
use std::convert::Infallible;
use tokio::time::{sleep, timeout};

#[derive(Clone, Copy)]
pub struct PeerWait<'a> {
    pub cluster: &'a Cluster,
    pub peers: &'a Peers,
    pub node: NodeRef,
}

impl PeerWait<'_> {
    /// Probes the peer, and returns whether the peer has recently shown that it is alive.
    pub fn is_alive(self) -> bool {
        self.cluster.is_responsive(self.node) && !self.peers.is_suspect(self.node)
    }

    /// Waits for a sign of life, which an ended peer never gives.
    pub async fn wait_alive(self) {
        loop {
            let acknowledged = self.cluster.acknowledged.notified(); // registers before the check
            if self.is_alive() {
                return;
            }
            let _ = timeout(LIVENESS_TIMEOUT, acknowledged).await;
        }
    }

    /// Waits for one probe or a change of the cluster, and returns whether the peer is alive. For a sender that may
    /// have other nodes to try.
    pub async fn confirm_alive(self) -> bool {
        let probe = || async move {
            tokio::select! {
                waited = timeout(LIVENESS_TIMEOUT, self.wait_alive()) => waited.is_ok(),
                () = self.cluster.changed() => self.is_alive(),
            }
        };
        self.is_alive() || out_of_line(probe).await
    }

    pub async fn keep_probing(self) -> Infallible {
        loop {
            sleep(LIVENESS_EVERY).await;
            self.cluster.request_probe(self.node);
            self.test_path();
        }
    }

    pub(crate) fn test_path(self) {
        let topology = self.cluster.topology();
        if let Some(info) = topology.view.get(self.node) {
            self.peers.test_path(info.peer);
        }
    }

    /// Returns whether this node sends probes. Before it has joined and after it has left, only a connection can show
    /// that the peer lives.
    pub fn can_probe(self) -> bool {
        matches!(self.cluster.phase(), Phase::Active | Phase::Draining)
    }
}
