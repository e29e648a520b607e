//! Chooses a session's standbys and its next owner among this node's heirs.

use super::state::{RecordStore, STANDBYS};
use super::timed_map::MIN_NONCE;
use crate::lease::LeaseRule;
use crate::ring::{Position, Ring};
use crate::succession::{SessionOwner, Succession};
use proto::id::{NodeRef, Nonce};
use proto::protocol::WITNESSES_MAX;
use proto::wire::Record;
use std::sync::Arc;

impl RecordStore {
    pub fn heirs(&self) -> &Arc<Ring> {
        &self.heirs
    }

    /// Sets the nodes that hold this node's standbys and receive its sessions when it drains.
    pub fn set_heirs(&mut self, heirs: Vec<NodeRef>) {
        if self.heirs.nodes() != heirs {
            self.heirs = Ring::from_nodes(heirs).into();
            self.recheck_owned_from = Some(MIN_NONCE);
        }
    }

    /// Sets the heirs that share this node's zone, or `None` if this node has no zone.
    pub fn set_heirs_in_zone(&mut self, heirs: Option<Vec<NodeRef>>) {
        if self.heirs_in_zone != heirs && self.rules.enforces(LeaseRule::StandbysSpanZones) {
            self.heirs_in_zone = heirs;
            self.recheck_owned_from = Some(MIN_NONCE);
        }
    }

    /// Returns whether `heir` would be lost with this node's zone.
    pub fn is_in_zone(&self, heir: NodeRef) -> bool {
        self.heirs_in_zone.as_ref().is_some_and(|heirs| heirs.contains(&heir))
    }

    /// Returns a session's standbys: the first heirs without a verdict. If all share this node's zone, an heir in
    /// another zone replaces the last. A draining node can't choose new heirs, so if too few remain, the session's next
    /// owner is added.
    pub fn standbys(&self, nonce: Nonce) -> Vec<NodeRef> {
        let heirs = self.heirs.successors(Position::for_session(nonce));
        let mut heirs = heirs.filter(|node| !self.succession.has_verdict(*node));
        let mut standbys: Vec<_> = heirs.by_ref().take(STANDBYS).collect();
        if standbys.iter().all(|node| self.is_in_zone(*node))
            && let Some(outside) = heirs.find(|node| !self.is_in_zone(*node))
        {
            standbys[STANDBYS - 1] = outside;
        }
        if standbys.len() < STANDBYS.min(self.heirs.nodes().len())
            && let Some(owned) = self.owned.get(&nonce)
            && let Some(next) = self.next_owner(&owned.record, &self.succession)
            && !standbys.contains(&next.node)
        {
            standbys.push(next.node);
        }
        standbys
    }

    /// Returns the standbys of a session's earlier owners, as far as `owner` can tell them from the verdicts.
    pub(super) fn earlier_standbys(&self, record: &Record, owner: NodeRef) -> Option<Vec<NodeRef>> {
        // With zones, any heir may have been a standby.
        let count = if self.heirs_in_zone.is_some() { WITNESSES_MAX } else { STANDBYS };
        self.succession.earlier_standbys(
            record.birth.opener,
            Position::for_session(record.nonce),
            owner,
            count,
        )
    }

    /// Returns the node that would own the session after this one. `None` if this node has no heirs, or received the
    /// session from a node whose verdict is neither known nor expected.
    pub(super) fn next_owner(&self, record: &Record, succession: &Succession) -> Option<SessionOwner> {
        let opener = record.birth.opener;
        let position = Position::for_session(record.nonce);
        succession.owner_after(self.me, &self.heirs, &self.expected, opener, position)
    }
}
