//! Tracks which peers should be running, so that a node can tell a death from a drain or a replacement.
//!
//! The cluster's seats decide whether a dead node still counts. This list keeps their names across restarts, and stands in
//! where there is no seat.

use super::standing::Roster;
use crate::network::StatePeer;
use proto::id::NodeName;
use ringway_cluster::SeatStatus;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

/// Limit on the names of former peers, since some platforms give each process a new name.
const FORMER_MAX: usize = 256;

/// A name is in at most one of the fields.
#[derive(Debug, Default)]
pub(super) struct ExpectedPeers {
    /// The active peers and those that died without a successor, each with its last address if known.
    expected: BTreeMap<NodeName, Option<SocketAddr>>,
    /// The peers that were dead when the last other node drained. Its operator may have chosen a cluster of one, so they
    /// are not expected until this node has a peer again.
    excused: BTreeMap<NodeName, Option<SocketAddr>>,
    /// The peers that have drained or were replaced or forgotten, the earliest first.
    former: VecDeque<NodeName>,
}

impl ExpectedPeers {
    pub(super) fn new(roster: &Roster) -> Self {
        let without_address = |name: &NodeName| (name.clone(), None);
        let mut peers = Self {
            expected: roster.expected.iter().map(without_address).collect(),
            excused: roster.excused.iter().map(without_address).collect(),
            former: roster.former.iter().cloned().collect(),
        };
        peers.expected.extend(roster.addresses.iter().map(|(name, address)| (name.clone(), Some(*address))));
        // A roster from before 0.8.0 has no other former peers.
        for name in roster.drained.iter().chain(&roster.interrupted) {
            if !peers.expected.contains_key(name) && !peers.excused.contains_key(name) {
                peers.add_former(name);
            }
        }
        peers
    }

    pub(super) fn observe(&mut self, others: &[StatePeer], seat_of: impl Fn(&NodeName) -> SeatStatus) {
        self.dismiss(|name| is_dead(name, others) && seat_of(name) == SeatStatus::Removed);

        let has_active_peer = others.iter().any(|peer| peer.is_active);
        if has_active_peer {
            self.expected.append(&mut self.excused);
        }
        for peer in others {
            if peer.is_active {
                self.expect(peer, others, &seat_of);
            } else if peer.is_draining {
                let was_expected = self.expected.remove(&peer.name).is_some();
                self.excused.remove(&peer.name);
                self.add_former(&peer.name);
                if was_expected && !has_active_peer {
                    self.excused.append(&mut self.expected);
                }
            }
        }
    }

    /// Stops expecting the nodes that will not return.
    pub(super) fn dismiss(&mut self, is_dismissed: impl Fn(&NodeName) -> bool) {
        let all = self.expected.keys().chain(self.excused.keys());
        for name in Vec::from_iter(all.filter(|name| is_dismissed(name)).cloned()) {
            self.expected.remove(&name);
            self.excused.remove(&name);
            self.add_former(&name);
        }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &NodeName> {
        self.expected.keys()
    }

    /// Returns a roster with only the fields that [`Self::new`] needs.
    pub(super) fn to_roster(&self) -> Roster {
        let addresses = self.expected.iter().filter_map(|(name, address)| Some((name.clone(), (*address)?)));
        Roster {
            expected: self.names().cloned().collect(),
            addresses: addresses.collect(),
            excused: self.excused.keys().cloned().collect(),
            former: self.former.iter().cloned().collect(),
            ..Roster::default()
        }
    }

    /// A name that was never seen replaces a dead node, unless a dead node has a seat that the cluster will end for it. A node
    /// that returns takes its own place again.
    fn expect(&mut self, peer: &StatePeer, others: &[StatePeer], seat_of: impl Fn(&NodeName) -> SeatStatus) {
        if let Some(address) = self.expected.get_mut(&peer.name) {
            *address = Some(peer.address);
            return;
        }

        let dead = Vec::from_iter(self.expected.keys().filter(|name| is_dead(name, others)).cloned());
        if self.former.contains(&peer.name) {
            self.former.retain(|name| *name != peer.name);
        } else if dead.iter().all(|name| seat_of(name) == SeatStatus::Unknown)
            && let Some(replaced) = dead.into_iter().next()
        {
            self.expected.remove(&replaced);
            self.add_former(&replaced);
        }
        self.expected.insert(peer.name.clone(), Some(peer.address));
    }

    fn add_former(&mut self, name: &NodeName) {
        if !self.former.contains(name) {
            self.former.push_back(name.clone());
        }
        if self.former.len() > FORMER_MAX {
            self.former.pop_front();
        }
    }
}

fn is_dead(name: &NodeName, others: &[StatePeer]) -> bool {
    others.iter().all(|other| other.name != *name)
}
