//! Tracks whether this node may have missed notifications about states.
//!
//! An owner notifies a peer before it drops that peer as a holder, and before it acknowledges a new caller's state.
//! It skips the notice only if the peer has ended. A *tenure* is a period in which this node can't have been skipped.
//! It ends with a restart or a new incarnation. A lapse of the lease does not end it, because the witnesses that renew
//! the lease prove that this node has not ended. Only if the lease must be rebuilt without those witnesses may the nodes
//! that knew of this node's end have died since.
//!
//! In a new tenure, the node does not know which states exist. It is *informed* once it has compared its list with all
//! peers, and either one of them was informed or no former peer is missing.

use super::expected::ExpectedPeers;
use super::rules::Rule;
use crate::network::{Seeds, StatePeer};
use crate::timers::{DRAINED_MEMORY, RESTART_GRACE};
use proto::id::{NodeName, NodeRef};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tenure(u64);

/// The cluster membership that a node persists across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Roster {
    #[serde(rename = "members")]
    pub(crate) peers: Vec<(NodeName, NodeRef)>,
    /// The openers of stored sessions, if those incarnations have ended or will end with this process.
    pub(crate) ended: Vec<NodeRef>,
    /// The other nodes that have neither drained nor been replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) expected: Vec<NodeName>,
    /// The last addresses of the expected nodes. Versions before 0.8.0 drop this field and the next three.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) addresses: Vec<(NodeName, SocketAddr)>,
    /// The dead nodes that are expected again once this node has a peer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) excused: Vec<NodeName>,
    /// The nodes that are no longer expected, the earliest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) former: Vec<NodeName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) place: Option<Place>,
    /// The nodes that have drained recently.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) drained: Vec<NodeName>,
    /// The nodes whose recent drain is not known to have finished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) interrupted: Vec<NodeName>,
    /// Whether the node had not reached its cluster yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_blank: bool,
    /// See [`Standing::has_lost_peer`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_lost_peer: bool,
}

/// Where a node ran, and where it looked for its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) address: SocketAddr,
    pub(crate) seeds: BTreeSet<String>,
}

/// The membership and the lease as a node sees them at one moment.
#[derive(Debug)]
pub(crate) struct Observation {
    pub(crate) me: StatePeer,
    /// Sorted by [`Standing::observe`].
    pub(crate) others: Vec<StatePeer>,
    pub(crate) is_leased: bool,
    pub(crate) lease_lapses: u64,
    pub(crate) lease_rebuilds: u64,
    pub(crate) seeds: Seeds,
    /// The monotonic time since this node started.
    pub(crate) uptime: Duration,
}

impl Observation {
    fn has_peer(&self, node: NodeRef) -> bool {
        self.peer(node).is_some()
    }

    fn peer(&self, node: NodeRef) -> Option<&StatePeer> {
        self.others.binary_search_by_key(&node, |peer| peer.node).ok().map(|index| &self.others[index])
    }
}

/// What this node knows about its peers, and whether its own list of states is complete.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    tenure: Tenure,
    last: Option<Observation>,
    /// The peers seen since this node last had its lease. Any of them may have skipped this node.
    peers_in_lapse: BTreeMap<NodeName, NodeRef>,
    /// Whether this node started with saved state and a roster, or has reached all its seeds.
    knows_cluster: bool,
    is_informed: bool,
    /// The nodes that may know states that this node does not.
    awaited: BTreeMap<NodeName, NodeRef>,
    /// The awaited nodes that were forgotten before any node had read their lists.
    forgotten_unread: BTreeSet<NodeName>,
    has_skipped_seeds: bool,
    has_lost_peer: bool,
    /// The peers that have left since this node last had all its pointers on disk.
    departed: BTreeMap<NodeName, NodeRef>,
    /// The peers whose lists this node has read in this tenure, and whether each was informed.
    compared: BTreeMap<NodeRef, bool>,
    expected: ExpectedPeers,
    /// The peers that have stopped and not compared lists since, each with the time of its stop.
    restarting: BTreeMap<NodeName, Duration>,
    /// The absent nodes that this node saw drain, each with the time of its exit.
    drained: BTreeMap<NodeName, Duration>,
    /// The peers that have reported the end of their handover.
    handed_over: BTreeSet<NodeRef>,
    /// The absent nodes that stopped in the middle of a drain. Drained nodes may have left their states there.
    interrupted: BTreeMap<NodeName, Duration>,
}

impl Standing {
    pub(crate) fn new(has_states: bool, roster: &Roster) -> Self {
        // A new node can store a state before it has saved a roster. A saved roster has at least this node in `ended`.
        let has_saved_roster = !roster.ended.is_empty() && !roster.is_blank;
        Self {
            knows_cluster: has_states && has_saved_roster,
            has_lost_peer: roster.has_lost_peer || !roster.peers.is_empty(),
            awaited: roster.peers.iter().cloned().collect(),
            expected: ExpectedPeers::new(roster),
            drained: roster.drained.iter().map(|name| (name.clone(), Duration::ZERO)).collect(),
            interrupted: roster.interrupted.iter().map(|name| (name.clone(), Duration::ZERO)).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn observe(&mut self, mut current: Observation, is_forgotten: impl Fn(&NodeName) -> bool) {
        current.others.sort_unstable_by_key(|peer| peer.node);
        if let Some(last) = self.last.take() {
            self.update_tenure(&last, &current);
            self.track_restarts(&last, &current);
            self.track_drains(&last, &current);
            self.reset_stale_comparisons(&last, &current);
        }

        self.knows_cluster |=
            current.is_leased && !(current.seeds == Seeds::Missing && Rule::AwaitSeeds.is_enabled());
        self.has_skipped_seeds |= current.is_leased && current.seeds == Seeds::Forgotten;
        self.expected.observe(&current.others);
        self.expected.dismiss(|name| *name == current.me.name || is_forgotten(name));
        if !self.is_informed {
            self.update_awaited_peers(&current, is_forgotten);
        }
        self.last = Some(current);
    }

    fn update_tenure(&mut self, last: &Observation, current: &Observation) {
        let is_rebuilt = current.lease_rebuilds != last.lease_rebuilds && Rule::LapseEndsTenure.is_enabled();
        let has_ended = last.me.node != current.me.node || is_rebuilt;
        if current.is_leased && !has_ended {
            return self.peers_in_lapse.clear();
        }
        self.peers_in_lapse.extend(last.others.iter().map(|peer| (peer.name.clone(), peer.node)));
        if has_ended {
            self.tenure.0 += 1;
            self.is_informed = false;
            self.compared.clear();
            self.awaited.append(&mut self.peers_in_lapse);
        }
    }

    fn track_restarts(&mut self, last: &Observation, current: &Observation) {
        let stays = |peer: &StatePeer| current.peer(peer.node).is_some_and(|other| !other.is_draining);
        for peer in last.others.iter().filter(|peer| !stays(peer)) {
            self.restarting.insert(peer.name.clone(), current.uptime);
        }
        self.restarting.retain(|_, since| current.uptime < *since + RESTART_GRACE);
    }

    fn track_drains(&mut self, last: &Observation, current: &Observation) {
        let has_watched =
            current.me.is_active && current.is_leased && current.lease_lapses == last.lease_lapses;
        for peer in last.others.iter().filter(|peer| !current.has_peer(peer.node)) {
            self.has_lost_peer = true;
            self.departed.insert(peer.name.clone(), peer.node);
            // A node resigns at the end of its drain, and exits as a later incarnation.
            let has_finished =
                self.handed_over.iter().any(|node| node.tag == peer.node.tag && self.has_compared(*node));
            if has_finished && has_watched {
                self.drained.insert(peer.name.clone(), current.uptime);
            } else if peer.is_draining {
                self.interrupted.insert(peer.name.clone(), current.uptime);
            }
        }

        let is_absent = |name: &NodeName| current.others.iter().all(|peer| peer.name != *name);
        for departures in [&mut self.drained, &mut self.interrupted] {
            departures.retain(|name, since| is_absent(name) && current.uptime < *since + DRAINED_MEMORY);
        }

        // Forget a peer's finished handover once that peer has restarted, or may have restarted without this node
        // noticing.
        self.handed_over.retain(|node| match current.others.iter().find(|peer| peer.node.tag == node.tag) {
            Some(peer) => has_watched && (peer.node == *node || peer.is_draining),
            None => has_watched && !self.drained.is_empty(),
        });
    }

    /// Reads all lists again if a peer has stopped before its list was read. That peer may not have known this
    /// node, and may have created a state after the other lists were read.
    fn reset_stale_comparisons(&mut self, last: &Observation, current: &Observation) {
        let has_left_unread =
            |peer: &StatePeer| !current.has_peer(peer.node) && !self.has_compared(peer.node);
        if !self.is_informed && last.others.iter().any(has_left_unread) {
            self.compared.clear();
        }
    }

    fn update_awaited_peers(&mut self, current: &Observation, is_forgotten: impl Fn(&NodeName) -> bool) {
        let mut has_read_all = true;
        for peer in &current.others {
            if self.compared.contains_key(&peer.node) {
                self.awaited.remove(&peer.name);
            } else {
                // A joining node creates no states, but may have some on its disk.
                self.awaited.insert(peer.name.clone(), peer.node);
                has_read_all &= !(peer.is_active || peer.is_draining);
            }
        }

        self.forgotten_unread.extend(self.awaited.keys().filter(|name| is_forgotten(name)).cloned());
        self.awaited.retain(|name, _| *name != current.me.name && !is_forgotten(name));
        let is_complete = (self.knows_cluster && self.awaited.is_empty())
            || self.compared.values().any(|was_informed| *was_informed);
        if current.is_leased
            && current.me.is_active
            && (has_read_all && is_complete || !Rule::CompareLists.is_enabled())
        {
            // If an informed peer's list was read, rely on that peer to report whether states may be missing.
            if self.compared.values().any(|was_informed| *was_informed) {
                self.forgotten_unread.clear();
                self.has_skipped_seeds = false;
            }
            self.is_informed = true;
            self.knows_cluster = true;
            self.awaited.clear();
        }
    }

    /// Records that this node has read a peer's whole list in `tenure`. `awaited` is `None` if the peer was informed.
    pub(crate) fn record_comparison(
        &mut self,
        tenure: Tenure,
        peer: NodeRef,
        awaited: Option<Vec<(NodeName, NodeRef)>>,
    ) {
        if tenure != self.tenure {
            return;
        }
        self.compared.insert(peer, awaited.is_none());
        let read = BTreeSet::from_iter(self.compared.keys().map(|node| node.tag));
        let is_unread = |(_, node): &(NodeName, NodeRef)| !read.contains(&node.tag);
        self.awaited.extend(awaited.into_iter().flatten().filter(is_unread).filter(|_| !self.is_informed));
    }

    /// Records that a peer has read this node's list, which shows which copies that peer still has.
    pub(crate) fn record_return(&mut self, name: &NodeName) {
        self.forgotten_unread.remove(name);
        // A peer that was not restarting can replace the stopped holders, so repairs need not wait.
        if self.restarting.remove(name).is_none() {
            self.restarting.clear();
        }
    }

    /// Records that remaining nodes have confirmed all states of a draining peer.
    pub(crate) fn record_handover(&mut self, node: NodeRef) {
        self.handed_over.insert(node);
    }

    /// Records that all pointers are on disk. After a restart, this node then need not wait for the peers that have
    /// left.
    pub(crate) fn record_pointers_stored(&mut self) {
        self.departed.clear();
    }

    pub(crate) fn has_departed_peers(&self) -> bool {
        !self.departed.is_empty()
    }

    pub(crate) fn tenure(&self) -> Tenure {
        self.tenure
    }

    pub(crate) fn has_compared(&self, node: NodeRef) -> bool {
        self.compared.contains_key(&node)
    }

    /// Returns whether this node knows of every caller's state.
    pub(crate) fn knows_all_states(&self) -> bool {
        self.is_informed && self.is_leased()
    }

    /// Returns whether forgotten nodes may have had the last copies of a state that this node has never heard of.
    pub(crate) fn may_miss_states(&self) -> bool {
        self.forgotten_unread.len() > 1 || self.has_skipped_seeds
    }

    /// Returns whether this node has ever been separated from a peer, by that peer's departure or by its own restart.
    pub(crate) fn has_lost_peer(&self) -> bool {
        self.has_lost_peer
    }

    pub(crate) fn is_leased(&self) -> bool {
        self.last.as_ref().is_some_and(|last| last.is_leased)
    }

    /// Returns whether this node started with an empty disk and has not reached its cluster.
    pub(crate) fn has_never_joined(&self) -> bool {
        !self.knows_cluster
    }

    pub(crate) fn awaited_nodes(&self) -> Vec<(NodeName, NodeRef)> {
        self.awaited.iter().map(|(name, node)| (name.clone(), *node)).collect()
    }

    /// Returns the awaited nodes that are not live peers.
    pub(crate) fn absent_nodes(&self) -> Vec<NodeName> {
        self.awaited.keys().filter(|name| !self.is_live_peer(name)).cloned().collect()
    }

    /// Returns the absent nodes that may have all copies of a session's state, to which other nodes have no pointer.
    /// Dead nodes count only if there are several, since a state has at least two copies.
    pub(crate) fn absent_holders(&self) -> Vec<NodeName> {
        Some(self.dead_nodes()).filter(|dead| dead.len() > 1).unwrap_or_else(|| self.absent_nodes())
    }

    /// Returns the nodes that have died and were not replaced by a new node.
    pub(crate) fn dead_nodes(&self) -> Vec<NodeName> {
        self.expected.names().filter(|name| !self.is_live_peer(name)).cloned().collect()
    }

    fn is_live_peer(&self, name: &NodeName) -> bool {
        self.last.iter().flat_map(|last| &last.others).any(|peer| peer.name == *name)
    }

    /// Returns the nodes that have to drain, or be forgotten, before this node counts as a single-node cluster.
    pub(crate) fn expected_nodes(&self) -> Vec<NodeName> {
        self.expected.names().cloned().collect()
    }

    pub(crate) fn drained_nodes(&self) -> Vec<NodeName> {
        self.drained.keys().filter(|_| self.interrupted.is_empty()).cloned().collect()
    }

    /// Returns the part of the standing that is saved across restarts. The caller adds the present peers, the
    /// ended incarnations and the place.
    pub(crate) fn to_roster(&self) -> Roster {
        Roster {
            peers: self.awaited_nodes().into_iter().chain(self.departed.clone()).collect(),
            is_blank: self.has_never_joined(),
            has_lost_peer: self.has_lost_peer,
            drained: self.drained.keys().cloned().collect(),
            interrupted: self.interrupted.keys().cloned().collect(),
            ..self.expected.to_roster()
        }
    }

    pub(crate) fn restarting_nodes(&self) -> Vec<NodeName> {
        self.restarting.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests;
