//! The record store: the sessions that a node owns, its standby copies for other nodes, and how both move. Pure logic,
//! separate from serving the sessions.
//!
//! An owner pushes each record to two standbys until they acknowledge it: the first of its heirs on their ring, which
//! takes over, and the next heir that puts a copy outside the owner's zone. Inheritance and handover follow from
//! [`Succession`] alone.
//!
//! A node has hundreds of thousands of sessions, and serves none while the store is busy. So no operation scans them
//! all: bulk changes are queued, and processed in bounded steps ([`RecordStore::catch_up`], [`RecordStore::take_messages`],
//! [`RecordStore::expire_copies`]) or for one session on demand ([`RecordStore::claim`]).

mod copies;
mod corrections;
mod ends;
mod handovers;
mod heirs;
mod interner;
mod outbox;
mod owner_role;
mod standby_role;
mod standbys;
mod state;
mod takeover;
#[cfg(test)]
pub(crate) mod tests;
mod timed_map;

use self::copies::CopyStore;
use self::corrections::Corrections;
use self::ends::EndedSessions;
pub use self::ends::TOMBSTONES_MAX;
use self::handovers::Handovers;
use self::interner::RecordInterner;
pub use self::outbox::RecordMessage;
use self::state::Backlog;
pub use self::state::{RecordStore, STANDBYS};
pub use self::takeover::InheritedBatch;
use super::lease::LeaseRules;
use super::ring::Ring;
use super::succession::{ExpectedVerdicts, SessionOwner, Succession};
use proto::id::{NodeRef, Nonce};
use proto::wire::{GoneReason, Record, SessionRole};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A node's relationship to a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionHolding {
    /// The node owns the session.
    Live,
    /// The node has handed the session over to this other node.
    Given(NodeRef),
    Ended(GoneReason),
    Unknown,
}

impl RecordStore {
    pub fn new(me: NodeRef, rules: LeaseRules) -> Self {
        Self {
            me,
            rules,
            succession: Succession::default(),
            expected: ExpectedVerdicts::default(),
            rebirths: 0,
            owned: BTreeMap::new(),
            unknown_standbys: BTreeSet::new(),
            interner: RecordInterner::default(),
            copies: CopyStore::default(),
            early_copy_senders: BTreeMap::new(),
            past: CopyStore::default(),
            handovers: Handovers::default(),
            corrections: Corrections::default(),
            ended: EndedSessions::default(),
            due: BTreeSet::new(),
            heirs: Ring::from_nodes(Vec::new()).into(),
            heirs_in_zone: None,
            recheck_owned_from: None,
            backlog: Backlog::default(),
        }
    }

    /// Returns this node's incarnation, as last set on the store.
    pub fn me(&self) -> NodeRef {
        self.me
    }

    #[inline]
    pub fn holding(&self, nonce: Nonce) -> SessionHolding {
        if self.owned.contains_key(&nonce) {
            return SessionHolding::Live;
        }
        if let Some(handover) = self.handovers.get(nonce) {
            return SessionHolding::Given(handover.to);
        }
        self.ended.reason(nonce).map_or(SessionHolding::Unknown, SessionHolding::Ended)
    }

    pub fn owned(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.owned.values().map(|owned| &owned.record)
    }

    /// Lists up to `limit` sessions in nonce order, starting at `from`: those owned, those handed over, and copies
    /// whose owner has ended. Complete only if [`Self::digest`] equals the verdicts' digest.
    pub fn list(&self, from: Nonce, limit: usize) -> Vec<(Arc<Record>, SessionRole)> {
        let owned = self
            .owned
            .range(from..)
            .map(|(_, owned)| (owned.at_current_epoch(self.rebirths, &self.succession), SessionRole::Own))
            .take(limit);
        let handed_over = self.handovers.iter_from(from).filter(|(nonce, _)| !self.ended.contains(**nonce));
        let handed_over = handed_over
            .map(|(_, handover)| (handover.record.clone(), SessionRole::Given { to: handover.to }))
            .take(limit);
        let mut listed: BTreeMap<Nonce, (Arc<Record>, SessionRole)> =
            handed_over.chain(owned).map(|(record, role)| (record.nonce, (record, role))).collect();
        for copies in [&self.past, &self.copies] {
            let is_new = |record: &&Arc<Record>| {
                !self.owned.contains_key(&record.nonce)
                    && self.handovers.get(record.nonce).is_none()
                    && !self.ended.contains(record.nonce)
            };
            for record in copies.unclaimed(from).filter(is_new).take(limit) {
                let SessionOwner { node, epoch } = self.succession.owner_of(record);
                let record = Arc::new(Record { epoch, ..(**record).clone() });
                listed.insert(record.nonce, (record, SessionRole::Kept { owner: node }));
            }
        }
        listed.into_values().take(limit).collect()
    }

    pub fn copies(&self) -> impl ExactSizeIterator<Item = &Arc<Record>> {
        self.copies.iter()
    }

    /// Returns the copies whose owner has ended, and which their new owner may recover only on demand.
    pub fn unclaimed(&self) -> impl Iterator<Item = &Arc<Record>> {
        [&self.past, &self.copies].into_iter().flat_map(|copies| copies.unclaimed(timed_map::MIN_NONCE))
    }

    /// Returns how many standbys have the latest version of a session's record.
    #[cfg(any(test, feature = "test-util"))]
    pub fn standby_count(&self, nonce: Nonce) -> usize {
        self.owned.get(&nonce).map_or(0, |owned| owned.standbys.acked_count())
    }
}
