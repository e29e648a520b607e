//! This node's application for a seat in the cluster's majority, and the names of the seats.

use super::Cluster;
use proto::id::{NodeName, NodeRef, Tag};
use proto::wire::{Electorate, NodeInfo, Phase};
use ringway_decisions::lease::Lease;
use ringway_decisions::seeds::SeedRoster;
use ringway_decisions::view::View;
use ringway_os::clock;
use ringway_runtime::MutexExt;
use std::sync::atomic::Ordering;

/// What the seats say about a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeatStatus {
    Held,
    /// A majority has ended the seat, because its node stayed absent.
    Removed,
    /// The cluster is too large for seats, has restarted without the node, or has continued after the exit of half of its
    /// processes.
    Unknown,
}

impl Cluster {
    /// Makes this joining node known to the nodes in its view, so that their leases depend on it before it is active.
    pub async fn apply_for_seat(&self) {
        self.is_applying.store(true, Ordering::Relaxed);
        self.sync_lease_nodes();
        self.wake_lease();
        self.wait_until(|| self.lease.locked().has_applied()).await;
    }

    /// Returns whether this node exchanges beats with its peers.
    pub fn has_begun_lease(&self) -> bool {
        self.phase() != Phase::Joining || self.is_applying.load(Ordering::Relaxed)
    }

    /// See [`Lease::electorate`].
    pub fn electorate(&self) -> Option<Electorate> {
        self.lease.locked().electorate()
    }

    /// See [`Lease::awaits_admission`].
    pub fn awaits_admission(&self) -> bool {
        self.lease.locked().awaits_admission(clock::now())
    }

    pub fn seat_of(&self, tag: Tag) -> SeatStatus {
        let lease = self.lease.locked();
        if lease.has_seat(tag) {
            SeatStatus::Held
        } else if lease.was_removed(tag) {
            SeatStatus::Removed
        } else {
            SeatStatus::Unknown
        }
    }

    /// Returns whether a node has not joined, or has died, without ever counting towards the quorum. It has never served.
    pub fn is_stranger(&self, info: &NodeInfo) -> bool {
        if !matches!(info.phase, Phase::Joining | Phase::Dead) {
            return false;
        }
        let (lease, tag) = (self.lease.locked(), info.node.tag);
        let lacks_seat = lease.electorate().is_some_and(|electorate| !electorate.seats.contains(&tag));
        lacks_seat && !lease.was_removed(tag) && lease.has_seat(lease.me().tag)
    }

    /// Returns the known names of [`Lease::absent_seats`].
    pub fn absent_members(&self) -> Vec<NodeName> {
        let absent = self.lease.locked().absent_seats(clock::now());
        let names = self.seat_names.locked();
        absent.iter().filter_map(|tag| names.get(tag).cloned()).collect()
    }

    pub fn set_seed_roster(&self, seeds: SeedRoster) {
        self.lease.locked().set_seed_roster(seeds);
    }

    /// See [`Lease::shares_era`].
    pub fn shares_era(&self, node: NodeRef) -> bool {
        self.lease.locked().shares_era(node)
    }

    /// Returns the absent nodes whose acknowledgements this node lacks for its lease, and which may still return.
    pub fn missing_nodes(&self) -> Vec<String> {
        let missing = self.lease.locked().missing_nodes(clock::now());
        missing
            .into_iter()
            .filter(|tag| !self.forgotten.contains(*tag))
            .map(|tag| self.name_of_tag(tag))
            .collect()
    }

    /// Returns a node's name, or its tag if the name is unknown.
    pub fn name_of(&self, node: NodeRef) -> String {
        self.name_of_tag(node.tag)
    }

    /// Returns the seat that this node calls `name`, which may be a tag.
    pub fn seat_named(&self, name: &NodeName) -> Option<Tag> {
        self.electorate()?.seats.into_iter().find(|tag| self.name_of_tag(*tag) == name.as_str())
    }

    pub fn name_of_tag(&self, tag: Tag) -> String {
        let listed = self.topology().view.by_tag(tag).map(|info| info.name.clone());
        let name = listed.or_else(|| self.seat_names.locked().get(&tag).cloned());
        name.map_or_else(|| format!("{:08x}", tag.0), |name| name.to_string())
    }

    pub(super) fn remember_names(&self, view: &View, lease: &Lease) {
        let electorate = lease.electorate();
        let mut names = self.seat_names.locked();
        let Some(Electorate { seats, .. }) = electorate else { return names.clear() };
        names.retain(|tag, _| seats.contains(tag));
        names.extend(view.nodes().iter().map(|info| (info.node.tag, info.name.clone())));
    }
}
