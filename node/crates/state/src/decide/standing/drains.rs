//! Remembers which absent nodes have finished a drain, and so have left no state behind.
//!
//! A peer counts as drained only if it has reported the end of its handover, and this node has watched it without a gap
//! from that report until its exit. In a gap, the peer may have restarted and stored states again.

use super::{Observation, Roster};
use crate::network::StatePeer;
use crate::timers::DRAINED_MEMORY;
use proto::id::{NodeName, NodeRef};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// All times are this node's uptime.
#[derive(Debug, Default)]
pub(super) struct Drains {
    /// The peers that have reported the end of their handover.
    handed_over: BTreeSet<NodeRef>,
    /// The absent nodes that this node saw drain, each with the time of its exit.
    finished: BTreeMap<NodeName, Duration>,
    /// The absent nodes that stopped in the middle of a drain, each with the time of its exit.
    interrupted: BTreeMap<NodeName, Duration>,
}

impl Drains {
    /// The roster has no times, so its drains count as if they had ended at this node's start.
    pub(super) fn new(roster: &Roster) -> Self {
        let mut drains = Self::default();
        for name in &roster.drained {
            drains.finished.insert(name.clone(), Duration::ZERO);
        }
        for name in &roster.interrupted {
            drains.interrupted.insert(name.clone(), Duration::ZERO);
        }
        drains
    }

    pub(super) fn record_handover(&mut self, node: NodeRef) {
        self.handed_over.insert(node);
    }

    /// `has_compared` says whether this node has read a peer's list in this tenure.
    pub(super) fn observe(
        &mut self,
        last: &Observation,
        current: &Observation,
        has_compared: impl Fn(NodeRef) -> bool,
    ) {
        let has_watched =
            current.me.is_active && current.is_leased && current.lease_lapses == last.lease_lapses;

        for peer in current.peers_gone_since(last) {
            if has_watched && self.has_handed_over(peer, &has_compared) {
                self.finished.insert(peer.name.clone(), current.uptime);
            } else if peer.is_draining {
                self.interrupted.insert(peer.name.clone(), current.uptime);
            }
        }

        self.forget_exits(current);
        if has_watched {
            self.forget_outdated_handovers(current);
        } else {
            // Any peer may have restarted without this node noticing.
            self.handed_over.clear();
        }
    }

    fn has_handed_over(&self, peer: &StatePeer, has_compared: impl Fn(NodeRef) -> bool) -> bool {
        // Only the tag must match: a node resigns at the end of its drain, and exits as a later incarnation.
        self.handed_over.iter().any(|node| node.tag == peer.node.tag && has_compared(*node))
    }

    /// Forgets the exits that are long ago, and those of nodes that are back.
    fn forget_exits(&mut self, current: &Observation) {
        let is_remembered = |name: &NodeName, exited_at: Duration| {
            !current.has_peer_named(name) && current.uptime < exited_at + DRAINED_MEMORY
        };
        self.finished.retain(|name, exited_at| is_remembered(name, *exited_at));
        self.interrupted.retain(|name, exited_at| is_remembered(name, *exited_at));
    }

    fn forget_outdated_handovers(&mut self, current: &Observation) {
        self.handed_over.retain(|node| {
            let same_node = current.others.iter().find(|peer| peer.node.tag == node.tag);
            match same_node {
                // A later incarnation that still drains has only resigned. Any other has restarted.
                Some(peer) => peer.node == *node || peer.is_draining,
                // The resigned incarnation may yet appear, so the report lasts while any drain is remembered.
                None => !self.finished.is_empty(),
            }
        });
    }

    /// Returns the absent nodes whose states are known to be at the remaining nodes.
    pub(super) fn safely_drained(&self) -> Vec<NodeName> {
        // A node that has finished may have left its states at one that has not.
        if !self.interrupted.is_empty() {
            return Vec::new();
        }
        self.finished()
    }

    pub(super) fn finished(&self) -> Vec<NodeName> {
        self.finished.keys().cloned().collect()
    }

    pub(super) fn interrupted(&self) -> Vec<NodeName> {
        self.interrupted.keys().cloned().collect()
    }
}
