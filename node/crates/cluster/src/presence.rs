//! What gossip and the lease know of a peer that has not ended, but may be absent.

use crate::Cluster;
use crate::announcements::{Announcement, Values};
use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_os::clock;
use ringway_runtime::MutexExt;

/// Whether a node lacks its lease.
struct Parked(bool);

impl Announcement for Parked {
    fn write(&self, values: &mut Values) {
        values.set("parked", self.0);
    }

    fn read(values: &Values) -> Option<Self> {
        values.parse("parked").map(Self)
    }
}

impl Cluster {
    /// Returns whether no heartbeat of the node has arrived for 2 s, by any path. The node need not count as dead yet.
    pub fn is_silent(&self, node: NodeRef) -> bool {
        self.board.read_absences(|absences| absences.silent.contains(&node))
    }

    /// Returns whether a node of the view is known to be alive, and is not [silent](Self::is_silent).
    pub fn is_heard(&self, node: NodeRef) -> bool {
        self.board.read_absences(|absences| !absences.unheard.contains(&node))
    }

    /// Returns whether the node has left after a drain.
    pub fn has_departed(&self, node: NodeRef) -> bool {
        self.board.read_absences(|absences| absences.departed.contains(&node))
    }

    pub fn has_announced_parking(&self, node: NodeRef) -> bool {
        matches!(self.announced_by(node), Some(Parked(true)))
    }

    /// Announces whether this node is parked, and reads which peers are.
    pub fn exchange_parking(&self, is_parked: bool) {
        self.announce(&Parked(is_parked));
        let mut parked_peers = Vec::new();
        for (node, Parked(is_parked)) in self.announced() {
            if is_parked && node.tag != self.tag {
                parked_peers.push(node);
            }
        }
        *self.parked_peers.locked() = parked_peers;
    }

    /// Returns whether a node that is missing from this node's view is missing from the cluster.
    pub fn sees_cluster(&self) -> bool {
        self.phase() != Phase::Joining && !self.lacks_quorum()
    }

    /// Returns whether the view has some peers, but lacks one that gossip can't call alive or dead yet.
    pub fn is_view_partial(&self) -> bool {
        let view = &self.topology().view;
        view.nodes().len() > 1 && self.board.peer_values().keys().any(|node| view.by_tag(node.tag).is_none())
    }

    /// Returns whether a query would not reach the peer. A peer that only lacks a quorum can still answer.
    pub(crate) fn is_out_of_reach(&self, node: NodeRef) -> bool {
        let is_silent = self.is_silent(node);
        if !is_silent && !self.is_unavailable(node) {
            return false;
        }

        let lease = self.lease.locked();
        let now = clock::now();
        let ignores_beats = lease.unavailable_nodes(now).any(|other| other == node);
        // A busy node sends its beats first, so they overrule gossip.
        ignores_beats || (is_silent && !lease.has_shown_life(node, now))
    }
}
