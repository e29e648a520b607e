//! The store as a standby: keeps copies of other nodes' records, and corrects owners that lack changes.

use super::copies::to_seconds;
use super::state::RecordStore;
use crate::lease::{LeaseRule, Ms};
use crate::recovery::{known_initialize, merge_items};
use crate::ring::Position;
use crate::succession::SessionOwner;
use proto::id::{NodeRef, Nonce};
use proto::wire::{GoneReason, Record, RecordUpdate};
use std::sync::Arc;

impl RecordStore {
    /// Stores an item sent by an owner. Only end notices are accepted if `to` is an earlier incarnation of this node,
    /// which the owner may no longer track as a standby.
    pub fn store_item(&mut self, from: NodeRef, to: NodeRef, item: &RecordUpdate, now: Ms) {
        match item {
            RecordUpdate::Live(_) | RecordUpdate::Elsewhere { .. } if to != self.me => {}
            RecordUpdate::Live(record) => {
                let nonce = record.nonce;
                if self.ended.contains(nonce) && self.rules.enforces(LeaseRule::EndedStaysEnded) {
                    return self.ended.notify_owner(from, record, now);
                }
                if self.owned.contains_key(&nonce) {
                    return self.merge_correction(record, now);
                }
                let owner = self.succession.owner_of(record);
                if self.is_from_non_owner(from, record, owner) {
                    // Keep the record: it may be the last copy, and its sender may leave before this node recovers the
                    // session.
                    if owner.node == self.me && self.best_known_record(nonce).is_none() {
                        self.past.put(record.clone(), owner, to_seconds(now));
                    }
                    return;
                }
                self.correct_if_stale(from, record, now);
                self.forward_to_owner(from, record, now);
                let later = self.copies.get(nonce).filter(|known| known.version() > record.version());
                let void = later.filter(|known| self.has_epoch_of_lost_verdict(known, owner)).cloned();
                let is_latest = later.is_none() || void.is_some();
                if let Some(void) = void {
                    self.store_past_record(void, false, now);
                }
                if is_latest || !self.rules.enforces(LeaseRule::RecordsNeverRegress) {
                    if record.epoch > owner.epoch {
                        self.early_copy_senders.insert(nonce, from);
                    } else {
                        self.early_copy_senders.remove(&nonce);
                    }
                    let record = self.interner.intern((**record).clone());
                    self.copies.put(record.into(), owner, to_seconds(now));
                }
            }
            RecordUpdate::Elsewhere { nonce, version } => {
                let (epoch, rev) = *version;
                self.correct_before_dropping(from, *nonce, epoch, rev, now);
                if self.copies.get(*nonce).is_some_and(|copy| copy.version() <= *version) {
                    self.drop_copy(*nonce);
                }
            }
            RecordUpdate::Ended { nonce, why } => self.on_end_notice(from, *nonce, *why, now),
        }
    }

    /// Returns the newest information that this node has about a session, for a new owner that lacks the record.
    pub fn best_known_record(&self, nonce: Nonce) -> Option<RecordUpdate> {
        if let Some(why) = self.ended.reason(nonce) {
            return Some(RecordUpdate::Ended { nonce, why });
        }
        self.known_versions(nonce).map(RecordUpdate::Live).reduce(merge_items)
    }

    /// The latest version of a session's record that this node has.
    pub fn version(&self, nonce: Nonce) -> Option<(u32, u32)> {
        self.known_versions(nonce).map(|record| record.version()).max()
    }

    /// Drops copies that were not refreshed in time, checking at most `limit`. Returns whether more are due.
    pub fn expire_copies(&mut self, now: Ms, limit: usize) -> bool {
        let copies = self.copies.expire(to_seconds(now), limit);
        self.past.expire(to_seconds(now), limit) || copies
    }

    /// Stores a record in `past`, unless a newer version is there.
    pub(super) fn store_past_record(&mut self, record: Arc<Record>, is_only_copy: bool, now: Ms) {
        let nonce = record.nonce;
        let is_known = self.past.get(nonce).is_some_and(|known| known.version() >= record.version());
        if !is_known && !self.ended.contains(nonce) {
            let owner = self.succession.owner_of(&record);
            self.past.put(record.clone(), owner, to_seconds(now));
            if is_only_copy {
                self.offer_copy(record, owner, now);
            }
        }
    }

    /// Sends an earlier owner's copy to the current owner, which does not know that this node holds a copy.
    pub(super) fn offer_copy(&mut self, copy: Arc<Record>, owner: SessionOwner, now: Ms) {
        if owner.epoch > copy.epoch && owner.node != self.me {
            self.corrections.queue(owner.node, copy, now);
        }
    }

    /// Handles another node's notice that a session has ended.
    fn on_end_notice(&mut self, from: NodeRef, nonce: Nonce, why: GoneReason, now: Ms) {
        let copy = self.copies.get(nonce).or(self.past.get(nonce));
        // Without a copy the opener is unknown, so use the sender. Both nearly always have the same next owner.
        let opener = copy.map_or(from, |copy| copy.birth.opener);
        self.drop_copy(nonce);
        self.past.remove(nonce, self.me);
        self.corrections.remove(nonce);
        if self.end(nonce, why, now).is_some() {
            return;
        }
        let is_new = !self.ended.contains(nonce);
        self.ended.add_tombstone(nonce, why);
        if is_new {
            self.ended.start_notices(nonce, why, opener, Vec::new(), now);
            self.ended.on_ack(nonce, from);
        }
    }

    /// Sends the owner a correction if its version lacks settings or the `initialize` that an earlier owner recorded.
    fn correct_if_stale(&mut self, owner: NodeRef, received: &Record, now: Ms) {
        let lacks_changes = |known: &Record| {
            known.log_level != received.log_level
                || known.subscriptions != received.subscriptions
                || *known_initialize(received, known) != received.initialize
        };
        if let Some(copy) =
            self.latest_before_epoch(received.nonce, received.epoch).filter(|copy| lacks_changes(copy))
        {
            self.corrections.queue(owner, copy, now);
        }
    }

    /// Forwards a copy to the current owner if that may lack its changes: the sender has ended, or the newer local copy
    /// lacks them. If this node is the owner, it merges them when it takes the session over.
    fn forward_to_owner(&mut self, from: NodeRef, copy: &Arc<Record>, now: Ms) {
        let lacks_changes = |known: &Arc<Record>| known.epoch > copy.epoch && known.rev < copy.rev;
        if self.succession.has_verdict(from) || self.copies.get(copy.nonce).is_some_and(lacks_changes) {
            self.corrections.queue(self.succession.owner_of(copy).node, copy.clone(), now);
        }
    }

    /// Sends a correction if the owner, which is dismissing this standby, has an older sequence number.
    fn correct_before_dropping(&mut self, owner: NodeRef, nonce: Nonce, epoch: u32, rev: u32, now: Ms) {
        if let Some(copy) = self.latest_before_epoch(nonce, epoch).filter(|copy| copy.rev > rev) {
            self.corrections.queue(owner, copy, now);
        }
    }

    /// Returns the highest known sequence number from an epoch before `epoch`.
    fn latest_before_epoch(&self, nonce: Nonce, epoch: u32) -> Option<Arc<Record>> {
        let correction = self.corrections.get(nonce);
        let known = [self.copies.get(nonce), self.past.get(nonce), correction].into_iter().flatten().cloned();
        let all = known.chain(self.backlog.former_versions(nonce));
        all.filter(|copy| copy.epoch < epoch).max_by_key(|copy| copy.rev)
    }

    fn known_versions(&self, nonce: Nonce) -> impl Iterator<Item = Arc<Record>> {
        let copies = [self.copies.get(nonce), self.past.get(nonce)].into_iter().flatten().cloned();
        let handover = self.handovers.get(nonce).map(|handover| handover.record.clone());
        copies.chain(self.record(nonce)).chain(handover).chain(self.backlog.former_versions(nonce))
    }

    /// Returns whether an unknown record comes from a node that never owned the session, as a correction does. It is
    /// not stored, since the session may have ended; it is recovered from peers on demand.
    fn is_from_non_owner(&self, from: NodeRef, record: &Record, owner: SessionOwner) -> bool {
        let has_owned = || {
            let owners = self.succession.owners(record.birth.opener, Position::for_session(record.nonce));
            owners.contains(&from)
        };
        from != owner.node
            && record.epoch <= owner.epoch
            && self.copies.get(record.nonce).is_none()
            && !has_owned()
    }

    /// Returns whether the copy's epoch depends on a verdict that was lost when the only node that knew it ended.
    fn has_epoch_of_lost_verdict(&self, copy: &Record, owner: SessionOwner) -> bool {
        let sender = self.early_copy_senders.get(&copy.nonce);
        copy.epoch > owner.epoch && sender.is_some_and(|from| self.succession.has_verdict(*from))
    }
}
