//! Tracks whether this node may have missed notifications about states.
//!
//! An owner notifies a peer before it drops that peer as a holder, and before it acknowledges a new caller's state.
//! It skips the notice only if the peer has ended. A *tenure* is a period in which this node can't have been skipped.
//! It ends with a restart or a new incarnation. A lapse of the lease does not end it, because the witnesses that renew
//! the lease prove that this node has not ended. Only if the lease must be rebuilt without those witnesses may the nodes
//! that knew of this node's end have died since.
//!
//! In a new tenure, the node does not know which states exist. It is *informed* once it has compared its list with all
//! peers, and either one of them was informed or no former peer is missing. Until then it *awaits* the nodes whose lists
//! it has not read, and can't tell a new caller from one whose state it has not heard of.
//!
//! [`Standing`] does no IO and reads no clock. It learns of the cluster by comparing each [`Observation`] with the one
//! before, and of exchanges with peers through the `record_` methods. The same observations show which peers are
//! restarting and which have [drained](drains). The [`Roster`] carries this knowledge across a restart.

mod drains;
mod roster;

pub(crate) use roster::{Place, Roster};

use super::expected::ExpectedPeers;
use super::rules::Rule;
use crate::network::{Seeds, StatePeer};
use crate::timers::RESTART_GRACE;
use drains::Drains;
use proto::id::{NodeName, NodeRef};
use ringway_cluster::SeatStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Why a peer that may soon return is absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    Drained,
    Exited,
    Silent,
}

/// When a peer has begun to drain or has gone.
#[derive(Clone, Copy, Debug)]
struct Stop {
    at: Duration,
    is_planned: bool,
}

/// Numbers the tenures of one process, so that a comparison that began in an earlier one can be ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tenure(u64);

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

    fn has_peer_named(&self, name: &NodeName) -> bool {
        self.others.iter().any(|peer| peer.name == *name)
    }

    fn peer(&self, node: NodeRef) -> Option<&StatePeer> {
        let index = self.others.binary_search_by_key(&node, |peer| peer.node).ok()?;
        Some(&self.others[index])
    }

    /// Returns the incarnations that `last` has, and this observation lacks.
    fn peers_gone_since<'a>(&'a self, last: &'a Self) -> impl Iterator<Item = &'a StatePeer> {
        last.others.iter().filter(|peer| !self.has_peer(peer.node))
    }
}

/// What a peer's list of states was worth when this node read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerList {
    /// The peer was informed, so its list has every state.
    Complete,
    /// The peer was not informed itself.
    Partial,
}

/// What this node knows about its peers, and whether its own list of states is complete.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    /// `None` until the first observation.
    last: Option<Observation>,

    // Whether this node may have been skipped.
    tenure: Tenure,
    /// The peers seen since this node last had its lease. Any of them may have skipped this node.
    peers_in_lapse: BTreeMap<NodeName, NodeRef>,

    // How far this node has caught up.
    is_informed: bool,
    /// Whether this node started with saved state and a roster, or has reached all its seeds. Otherwise an empty
    /// `awaited` proves nothing.
    knows_cluster: bool,
    /// The nodes that may know states that this node does not.
    awaited: BTreeMap<NodeName, NodeRef>,
    /// The peers whose lists this node has read in this tenure.
    compared: BTreeMap<NodeRef, PeerList>,

    // What this node has stopped waiting for.
    /// The awaited nodes that were forgotten before any node had read their lists.
    forgotten_unread: BTreeSet<NodeName>,
    /// Whether an operator has forgotten the nodes of seeds that this node has not reached.
    has_skipped_seeds: bool,

    // The peers that have gone.
    has_lost_peer: bool,
    /// The peers that have left since this node last had all its pointers on disk.
    departed: BTreeMap<NodeName, NodeRef>,
    expected: ExpectedPeers,
    /// The peers that have stopped and not compared lists since, each with the time of its stop.
    restarting: BTreeMap<NodeName, Stop>,
    drains: Drains,
}

impl Standing {
    /// Starts uninformed, and awaits the peers of the previous process.
    pub(crate) fn new(has_states: bool, roster: &Roster) -> Self {
        // A new node can store a state before it has saved a roster. A saved roster has at least this node in `ended`.
        let has_saved_roster = !roster.ended.is_empty() && !roster.is_blank;
        Self {
            knows_cluster: has_states && has_saved_roster,
            has_lost_peer: roster.has_lost_peer || !roster.peers.is_empty(),
            awaited: roster.peers.iter().cloned().collect(),
            expected: ExpectedPeers::new(roster),
            drains: Drains::new(roster),
            ..Self::default()
        }
    }

    /// Takes in the present membership and lease. `is_forgotten` names the nodes that need not be waited for.
    pub(crate) fn observe(
        &mut self,
        mut current: Observation,
        is_forgotten: impl Fn(&NodeName) -> bool,
        seat_of: impl Fn(&NodeName) -> SeatStatus,
    ) {
        current.others.sort_unstable_by_key(|peer| peer.node);

        if let Some(last) = self.last.take() {
            // The tenure comes first, because its end voids the comparisons on which the later steps rely.
            self.update_tenure(&last, &current);
            self.track_restarts(&last, &current);
            self.track_departures(&last, &current);
            self.reset_stale_comparisons(&last, &current);
        }

        self.track_seeds(&current);
        self.expected.observe(&current.others, seat_of);
        self.expected.dismiss(|name| *name == current.me.name || is_forgotten(name));

        if !self.is_informed {
            self.update_awaited_peers(&current, is_forgotten);
            if self.has_caught_up(&current) {
                self.become_informed();
            }
        }
        self.last = Some(current);
    }

    fn update_tenure(&mut self, last: &Observation, current: &Observation) {
        let is_reborn = current.me.node != last.me.node;
        let is_rebuilt = current.lease_rebuilds != last.lease_rebuilds && Rule::LapseEndsTenure.is_enabled();
        let has_ended = is_reborn || is_rebuilt;
        if current.is_leased && !has_ended {
            // The lease proves that no peer has skipped this node.
            self.peers_in_lapse.clear();
            return;
        }

        // These peers may be gone by the time that the tenure turns out to have ended.
        for peer in &last.others {
            self.peers_in_lapse.insert(peer.name.clone(), peer.node);
        }
        if has_ended {
            self.begin_tenure();
        }
    }

    fn begin_tenure(&mut self) {
        self.tenure.0 += 1;
        self.is_informed = false;
        self.compared.clear();
        self.awaited.append(&mut self.peers_in_lapse);
    }

    /// Assumes for [`RESTART_GRACE`] that a peer that drains or has gone will come back.
    fn track_restarts(&mut self, last: &Observation, current: &Observation) {
        for peer in &last.others {
            let present = current.peer(peer.node);
            if present.is_none_or(|present| present.is_draining) {
                let is_planned = peer.is_draining || present.is_some();
                self.restarting.insert(peer.name.clone(), Stop { at: current.uptime, is_planned });
            }
        }
        self.restarting.retain(|_, stop| current.uptime < stop.at + RESTART_GRACE);
    }

    fn track_departures(&mut self, last: &Observation, current: &Observation) {
        for peer in current.peers_gone_since(last) {
            self.has_lost_peer = true;
            self.departed.insert(peer.name.clone(), peer.node);
        }
        self.drains.observe(last, current, |node| self.compared.contains_key(&node));
    }

    /// Reads all lists again if a peer has stopped before its list was read. That peer may not have known this
    /// node, and may have created a state after the other lists were read.
    fn reset_stale_comparisons(&mut self, last: &Observation, current: &Observation) {
        if self.is_informed {
            return;
        }
        let has_left_unread = current.peers_gone_since(last).any(|peer| !self.has_compared(peer.node));
        if has_left_unread {
            self.compared.clear();
        }
    }

    fn track_seeds(&mut self, current: &Observation) {
        if !current.is_leased {
            return;
        }

        // A seed that has not answered may belong to a part of the cluster that this node has never seen.
        let awaits_seeds = current.seeds == Seeds::Missing && Rule::AwaitSeeds.is_enabled();
        if !awaits_seeds {
            self.knows_cluster = true;
        }
        if current.seeds == Seeds::Forgotten {
            self.has_skipped_seeds = true;
        }
    }

    fn update_awaited_peers(&mut self, current: &Observation, is_forgotten: impl Fn(&NodeName) -> bool) {
        for peer in &current.others {
            if self.has_compared(peer.node) {
                self.awaited.remove(&peer.name);
            } else {
                // Even a joining node, which creates no states, may have some on its disk.
                self.awaited.insert(peer.name.clone(), peer.node);
            }
        }

        for name in self.awaited.keys() {
            if is_forgotten(name) {
                self.forgotten_unread.insert(name.clone());
            }
        }
        self.awaited.retain(|name, _| *name != current.me.name && !is_forgotten(name));
    }

    /// Returns whether the lists that this node has read contain every state.
    fn has_caught_up(&self, current: &Observation) -> bool {
        if !current.is_leased || !current.me.is_active {
            return false;
        }

        // A serving peer may have created a state that is in no other list.
        let mut serving = current.others.iter().filter(|peer| peer.is_active || peer.is_draining);
        let has_read_serving_peers = serving.all(|peer| self.has_compared(peer.node));

        // The other nodes' states are known from their own lists, or from that of an informed peer.
        let has_read_all_nodes = self.knows_cluster && self.awaited.is_empty();
        let knows_other_states = has_read_all_nodes || self.has_read_complete_list();

        (has_read_serving_peers && knows_other_states) || !Rule::CompareLists.is_enabled()
    }

    fn has_read_complete_list(&self) -> bool {
        self.compared.values().any(|list| *list == PeerList::Complete)
    }

    fn become_informed(&mut self) {
        // If an informed peer's list was read, rely on that peer to report whether states may be missing.
        if self.has_read_complete_list() {
            self.forgotten_unread.clear();
            self.has_skipped_seeds = false;
        }
        self.is_informed = true;
        self.knows_cluster = true;
        self.awaited.clear();
    }

    /// Records that this node has read a peer's whole list in `tenure`. `awaited` has the nodes that the peer awaits, and
    /// is `None` if the peer was informed.
    pub(crate) fn record_comparison(
        &mut self,
        tenure: Tenure,
        peer: NodeRef,
        awaited: Option<Vec<(NodeName, NodeRef)>>,
    ) {
        if tenure != self.tenure {
            return;
        }

        let Some(awaited_by_peer) = awaited else {
            self.compared.insert(peer, PeerList::Complete);
            return;
        };
        self.compared.insert(peer, PeerList::Partial);
        if self.is_informed {
            return;
        }

        // The peer may remember nodes that this node has never met.
        for (name, node) in awaited_by_peer {
            let is_read = self.compared.keys().any(|compared| compared.tag == node.tag);
            if !is_read {
                self.awaited.insert(name, node);
            }
        }
    }

    /// Records that a peer has read this node's list, which shows which copies that peer still has.
    pub(crate) fn record_return(&mut self, name: &NodeName) {
        self.forgotten_unread.remove(name);

        let was_restarting = self.restarting.remove(name).is_some();
        if !was_restarting {
            // This peer can replace the stopped holders, so repairs need not wait.
            self.restarting.clear();
        }
    }

    /// Records that remaining nodes have confirmed all states of a draining peer.
    pub(crate) fn record_handover(&mut self, node: NodeRef) {
        self.drains.record_handover(node);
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
        // A state has at least two copies, so one forgotten node can't have had them all.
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
        let dead = self.dead_nodes();
        if dead.len() > 1 { dead } else { self.absent_nodes() }
    }

    /// Returns the nodes that have died and were not replaced by a new node.
    pub(crate) fn dead_nodes(&self) -> Vec<NodeName> {
        self.expected.names().filter(|name| !self.is_live_peer(name)).cloned().collect()
    }

    fn is_live_peer(&self, name: &NodeName) -> bool {
        self.last.as_ref().is_some_and(|last| last.has_peer_named(name))
    }

    /// Returns the nodes that have to drain, or be forgotten, before this node counts as a single-node cluster.
    pub(crate) fn expected_nodes(&self) -> Vec<NodeName> {
        self.expected.names().cloned().collect()
    }

    /// Returns the absent nodes that have recently drained. Empty while an interrupted drain casts doubt on them.
    pub(crate) fn drained_nodes(&self) -> Vec<NodeName> {
        self.drains.safely_drained()
    }

    /// Returns the part of the standing that is saved across restarts. The caller adds the present peers, the
    /// ended incarnations and the place.
    pub(crate) fn to_roster(&self) -> Roster {
        // The next process must also await the departed peers, since the pointers to their states may not be on disk.
        let mut peers = self.awaited_nodes();
        peers.extend(self.departed.clone());

        Roster {
            peers,
            is_blank: self.has_never_joined(),
            has_lost_peer: self.has_lost_peer,
            drained: self.drains.finished(),
            interrupted: self.drains.interrupted(),
            ..self.expected.to_roster()
        }
    }

    pub(crate) fn restarting_nodes(
        &self,
        has_exited: impl Fn(&NodeName) -> bool,
    ) -> BTreeMap<NodeName, Absence> {
        let absence = |name, stop: &Stop| match stop.is_planned {
            true => Absence::Drained,
            false if has_exited(name) => Absence::Exited,
            false => Absence::Silent,
        };
        self.restarting.iter().map(|(name, stop)| (name.clone(), absence(name, stop))).collect()
    }
}

#[cfg(test)]
mod tests;
