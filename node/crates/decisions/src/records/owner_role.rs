//! The store as an owner: adds, changes and ends the records of this node's sessions.

use super::corrections::{MergeBase, three_way_merge};
use super::standbys::StandbyList;
use super::state::{CLIENT_REV_STEP, OwnedRecord, RecordStore, STANDBYS};
use crate::lease::Ms;
use crate::recovery::known_initialize;
use crate::ring::Position;
use proto::id::Nonce;
use proto::wire::{GoneReason, Record};
use std::sync::Arc;

impl RecordStore {
    pub fn record(&self, nonce: Nonce) -> Option<Arc<Record>> {
        self.owned.get(&nonce).map(|owned| owned.at_current_epoch(self.rebirths, &self.succession))
    }

    /// Starts owning a new, inherited or recovered session.
    pub fn insert_owned(&mut self, record: Record, now: Ms) {
        let nonce = record.nonce;
        self.drop_copy(nonce);
        if let Some(before) = self.owned.get(&nonce) {
            self.due.remove(&(before.due, nonce));
        }

        let is_first_owner = record.epoch == 1;
        let record = Arc::new(self.interner.intern(record));
        let standbys = StandbyList::default();
        let rebirths = self.rebirths;
        let merge_base = (!is_first_owner).then(|| MergeBase::new(record.clone(), now));
        self.owned.insert(nonce, OwnedRecord { record, standbys, merge_base, rebirths, due: now });
        self.due.insert((now, nonce));
        if !is_first_owner {
            self.find_earlier_standbys(nonce);
        }
        if let Some(copy) = self.corrections.remove(nonce) {
            self.merge_correction(&copy, now);
        }
    }

    /// Modifies an owned record, and replicates it if it has changed.
    pub fn update(&mut self, nonce: Nonce, change: impl FnOnce(&mut Record), now: Ms) {
        self.update_epoch(nonce);
        let Some(owned) = self.owned.get(&nonce) else { return };
        let mut record = (*owned.record).clone();
        change(&mut record);
        if record == *owned.record {
            return;
        }
        record.rev = (record.rev / CLIENT_REV_STEP + 1).saturating_mul(CLIENT_REV_STEP);
        self.replace(nonce, record, now);
    }

    /// Drops an owned session without ending it, since another node may serve it.
    pub fn release(&mut self, nonce: Nonce) {
        self.remove_owned(nonce);
    }

    /// Ends an owned session permanently, and returns its record.
    pub fn end(&mut self, nonce: Nonce, why: GoneReason, now: Ms) -> Option<Arc<Record>> {
        self.update_epoch(nonce);
        let owned = self.remove_owned(nonce)?;
        self.ended.add_tombstone(nonce, why);
        let mut unacked: Vec<_> = owned.standbys.possible_holders().collect();
        unacked.extend(self.heirs.successors(Position::for_session(nonce)).take(STANDBYS));
        unacked.extend(self.standbys(nonce));
        unacked.sort_unstable();
        unacked.dedup();
        self.ended.start_notices(nonce, why, owned.record.birth.opener, unacked, now);
        Some(owned.record)
    }

    /// Returns whether a live node that may have a copy has not acknowledged the session's end yet.
    #[cfg(any(test, feature = "test-util"))]
    pub fn is_end_unacked(&self, nonce: Nonce) -> bool {
        self.ended.unacked(nonce).iter().any(|node| !self.succession.has_verdict(*node))
    }

    /// Merges an earlier owner's copy into an owned record: adopts a missing `initialize`, and the settings that the
    /// client has not changed since.
    pub(super) fn merge_correction(&mut self, copy: &Record, now: Ms) {
        let nonce = copy.nonce;
        self.update_epoch(nonce);
        let Some(OwnedRecord { record, merge_base: Some(merge_base), .. }) = self.owned.get_mut(&nonce)
        else {
            return;
        };
        if copy.epoch >= merge_base.record.epoch {
            return;
        }
        let mut merged = Record { initialize: known_initialize(record, copy).clone(), ..(**record).clone() };
        if copy.rev > merge_base.record.rev {
            merged = three_way_merge(&merged, &merge_base.record, copy);
            merge_base.record = Arc::new(Record { epoch: merge_base.record.epoch, ..copy.clone() });
        }
        if merged != **record {
            // Raise the sequence number only by 1, since this is not a client's change. Another copy may hold the client's
            // next change.
            let rev = copy.rev.max(record.rev) + 1;
            self.replace(nonce, Record { rev, ..merged }, now);
        }
    }

    /// Lazily moves a record owned by an earlier incarnation to the current epoch.
    pub(super) fn update_epoch(&mut self, nonce: Nonce) {
        let Some(owned) = self.owned.get(&nonce).filter(|owned| owned.rebirths != self.rebirths) else {
            return;
        };
        let record = owned.at_current_epoch(self.rebirths, &self.succession);
        let due = owned.due;
        self.insert_owned(Arc::unwrap_or_clone(record), due);
    }

    /// Marks the earlier owners' standbys as possible holders, so that they get dismissed.
    pub(super) fn find_earlier_standbys(&mut self, nonce: Nonce) {
        let earlier = self.owned.get(&nonce).and_then(|owned| self.earlier_standbys(&owned.record, self.me));
        let Some(owned) = self.owned.get_mut(&nonce) else { return };
        match earlier {
            Some(standbys) => {
                for node in standbys.into_iter().filter(|node| *node != self.me) {
                    owned.standbys.mark_possible_holder(node);
                }
                self.unknown_standbys.remove(&nonce);
            }
            None => drop(self.unknown_standbys.insert(nonce)),
        }
    }

    pub(super) fn remove_owned(&mut self, nonce: Nonce) -> Option<OwnedRecord> {
        let owned = self.owned.remove(&nonce)?;
        self.due.remove(&(owned.due, nonce));
        self.unknown_standbys.remove(&nonce);
        Some(owned)
    }

    pub(super) fn drop_copy(&mut self, nonce: Nonce) {
        self.early_copy_senders.remove(&nonce);
        if let Some(copy) = self.copies.get(nonce) {
            let owner = self.succession.owner_of(copy);
            self.copies.remove(nonce, owner.node);
        }
    }

    /// Replaces an owned record with a newer version, and schedules its replication.
    fn replace(&mut self, nonce: Nonce, record: Record, now: Ms) {
        let Some(owned) = self.owned.get_mut(&nonce) else { return };
        owned.record = record.into();
        owned.standbys.invalidate();
        self.due.remove(&(owned.due, nonce));
        owned.due = now;
        self.due.insert((now, nonce));
    }
}
