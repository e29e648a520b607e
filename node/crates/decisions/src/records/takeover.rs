//! Changes of record ownership: inheritance, handover, and new incarnations of this node.
//!
//! A verdict may change the owner of 100,000 sessions. The work is queued at once and processed later: on demand for a
//! requested session, and in steps for the others. Until then a session behaves as if the verdict had not arrived yet.

use super::copies::{ExpiryKey, ExpiryQueue};
use super::state::{Backlog, FormerRecords, PendingInheritance, RecordStore};
use super::timed_map::MIN_NONCE;
use crate::lease::{LeaseRule, Ms};
use crate::ring::Ring;
use crate::succession::Succession;
use proto::id::{NodeRef, Nonce};
use proto::wire::{Record, Verdict};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The records that this node has taken over in one step.
#[derive(Clone, Debug)]
pub struct InheritedBatch {
    /// The previous owner.
    pub from: NodeRef,
    pub records: Vec<Arc<Record>>,
    /// Whether this is the last step for that owner.
    pub is_last: bool,
}

impl Backlog {
    /// Returns the versions of a session's record that earlier incarnations held.
    pub(super) fn former_versions(&self, nonce: Nonce) -> impl Iterator<Item = Arc<Record>> {
        self.former.iter().flat_map(move |former| {
            let handover = former.handovers.get(nonce).map(|handover| &handover.record);
            let owned = former.owned.get(&nonce).map(|owned| &owned.record);
            [former.copies.get(nonce), handover, owned].into_iter().flatten().cloned()
        })
    }
}

impl FormerRecords {
    /// Removes any record, and returns it with whether it may be the only copy of its version.
    fn pop(&mut self) -> Option<(Arc<Record>, bool)> {
        let copy = self.copies.pop().map(|copy| (copy, true));
        let handover = || self.handovers.remove_first().map(|handover| (handover.record, !handover.is_acked));
        let owned =
            || self.owned.pop_first().map(|(_, owned)| (owned.record, owned.standbys.acked_count() == 0));
        copy.or_else(handover).or_else(owned)
    }
}

impl RecordStore {
    /// Queues the work resulting from a verdict on `over`. [`Self::claim`] and [`Self::catch_up`] take the sessions
    /// over.
    pub fn inherit(&mut self, over: NodeRef, succession: &Succession) {
        self.succession = succession.clone();
        self.expected.remove_reached(succession);
        let me = self.me;
        // Also recheck late copies of sessions that this node already owned when they arrived.
        let needs_new_owner = |owner| owner == me || succession.has_verdict(owner);
        let mut claims: BTreeMap<NodeRef, (ExpiryQueue, ExpiryQueue)> = BTreeMap::new();
        let previous_owner = |owner| if owner == me { over } else { owner };
        for (owner, mut copies) in self.copies.detach(needs_new_owner) {
            claims.entry(previous_owner(owner)).or_default().0.append(&mut copies);
        }

        for (owner, mut past) in self.past.detach(needs_new_owner) {
            claims.entry(previous_owner(owner)).or_default().1.append(&mut past);
        }
        let claims =
            claims.into_iter().map(|(from, (copies, past))| PendingInheritance { from, copies, past });
        self.backlog.claims.extend(claims);
        self.backlog.recheck_handovers_from = (!self.handovers.is_empty()).then_some(MIN_NONCE);
        if self.heirs.nodes().contains(&over) {
            self.recheck_owned_from = Some(MIN_NONCE); // its sessions need another standby
        }
        self.ended.start_recheck();
    }

    /// Returns whether [`catch_up`](Self::catch_up) has work to do.
    pub fn has_backlog(&self) -> bool {
        let Backlog { claims, former, recheck_handovers_from } = &self.backlog;
        !claims.is_empty() || !former.is_empty() || recheck_handovers_from.is_some()
    }

    /// Returns the digest of the verdicts. Its bits are inverted while a backlog remains, so that it matches no other
    /// digest.
    pub fn digest(&self) -> u64 {
        if self.has_backlog() { !self.succession.digest() } else { self.succession.digest() }
    }

    /// Processes the queued work for one session now; call this before routing a request for it. Returns the previous
    /// owner and the record if this node has inherited the session.
    pub fn claim(&mut self, nonce: Nonce, now: Ms) -> Option<(NodeRef, Arc<Record>)> {
        if !self.has_backlog() {
            return None;
        }
        if self.backlog.recheck_handovers_from.is_some() {
            self.redirect_handover(nonce, now);
        }
        let key = self.copies.queue_key(nonce)?;
        let claim = self
            .backlog
            .claims
            .iter_mut()
            .find_map(|pending| pending.copies.remove(&key).then_some(pending.from));
        Some((claim?, self.adopt_or_reassign(key, now)?))
    }

    /// Processes the queued work for at most `limit` sessions.
    pub fn catch_up(&mut self, limit: usize, now: Ms) -> Option<InheritedBatch> {
        if let Some(from) = self.backlog.recheck_handovers_from {
            // Handovers first: requests for these sessions wait until they have an owner.
            let next: Vec<_> = self.handovers.iter_from(from).map(|(nonce, _)| *nonce).take(limit).collect();
            for nonce in &next {
                self.redirect_handover(*nonce, now);
            }
            let is_last = next.len() < limit;
            self.backlog.recheck_handovers_from =
                next.last().filter(|_| !is_last).and_then(|last| last.next());
            return None;
        }
        if let Some(PendingInheritance { from, mut copies, mut past }) = self.backlog.claims.pop_front() {
            let mut left = limit;
            let mut records = Vec::new();
            while let Some(key) = copies.first().copied().filter(|_| left > 0) {
                copies.remove(&key);
                records.extend(self.adopt_or_reassign(key, now));
                left -= 1;
            }
            while let Some(key) = past.first().copied().filter(|_| left > 0) {
                past.remove(&key);
                if let Some(record) = self.past.get_detached(key).cloned() {
                    let owner = self.succession.owner_of(&record);
                    self.past.assign(key, owner);
                    self.offer_copy(record, owner, now);
                }
                left -= 1;
            }
            let is_last = copies.is_empty() && past.is_empty();
            if !is_last {
                self.backlog.claims.push_front(PendingInheritance { from, copies, past });
            }
            return Some(InheritedBatch { from, records, is_last });
        }

        for _ in 0..limit {
            let Some(former) = self.backlog.former.last_mut() else { break };
            match former.pop() {
                Some((record, is_only_copy)) => self.store_past_record(record, is_only_copy, now),
                None => drop(self.backlog.former.pop()),
            }
        }
        None
    }

    /// Takes over a detached copy if the verdicts assign it to this node; otherwise files it under its new owner.
    fn adopt_or_reassign(&mut self, key: ExpiryKey, now: Ms) -> Option<Arc<Record>> {
        let record = self.copies.get_detached(key)?;
        let owner = self.succession.owner_of(record);
        // Don't take over from a copy of a session that this node handed over, or from a later epoch. If there was an
        // owner in between, peers may have a newer copy or a tombstone, so the session is recovered on demand.
        let is_given = self.handovers.get(record.nonce).is_some();
        let is_next = (record.epoch..=record.epoch + 1).contains(&owner.epoch);
        if owner.node == self.me && is_next && !is_given {
            let record = record.for_next_owner(owner.epoch);
            self.copies.remove_detached(key);
            return Some(self.adopt(record, now));
        }
        // The verdict may not name this node as a standby, if the last owner chose this node shortly before it ended.
        if !self.earlier_standbys(record, owner.node).is_some_and(|known| known.contains(&self.me)) {
            self.offer_copy(record.clone(), owner, now);
        }
        self.copies.assign(key, owner);
        None
    }

    fn adopt(&mut self, record: Record, now: Ms) -> Arc<Record> {
        let nonce = record.nonce;
        self.insert_owned(record, now);
        self.handovers.remove(nonce);
        self.owned[&nonce].record.clone()
    }

    // --- draining ---

    /// Stops serving a session, and hands it over to the node that will own it once this node ends. Returns that node,
    /// or `None` if there is none.
    pub fn hand_over(&mut self, nonce: Nonce, succession: &Succession, now: Ms) -> Option<NodeRef> {
        self.update_epoch(nonce);
        let owned = self.owned.get(&nonce)?;
        let to = self.next_owner(&owned.record, succession)?;
        let owned = self.remove_owned(nonce)?;
        if !self.rules.enforces(LeaseRule::HandoverIsFinal) {
            self.owned.insert(nonce, owned.clone());
        }
        self.handovers.queue(to, &owned.record, now);
        Some(to.node)
    }

    /// Hands a session to the next node in line if its recipient has ended.
    fn redirect_handover(&mut self, nonce: Nonce, now: Ms) {
        let Some(handover) =
            self.handovers.get(nonce).filter(|handover| self.succession.has_verdict(handover.to))
        else {
            return;
        };
        let record = handover.record.clone();
        if let Some(next) = self.next_owner(&record, &self.succession) {
            self.handovers.queue(next, &record, now);
        }
    }

    /// Stores the verdicts that accompany a handover, so that this node can drain before the sender has ended.
    pub fn expect_verdicts(&mut self, verdicts: &[Verdict]) {
        for verdict in verdicts {
            if !self.succession.has_verdict(verdict.over) && self.rules.enforces(LeaseRule::ExpectedVerdicts)
            {
                self.expected.insert(verdict);
            }
        }
    }

    /// Handles the acknowledgement of a handover.
    pub fn on_handover_ack(&mut self, sender: NodeRef, nonce: Nonce) {
        self.handovers.on_ack(nonce, sender);
    }

    /// Returns the number of unacknowledged handovers.
    pub fn unacked_handovers(&self) -> usize {
        self.handovers.unacked_count()
    }

    /// Accepts a session handed over by its owner. Returns `None` if the handover is stale or addressed to another
    /// incarnation.
    pub fn accept_handover(&mut self, to: NodeRef, record: &Arc<Record>, now: Ms) -> Option<Arc<Record>> {
        let nonce = record.nonce;
        if to != self.me || self.ended.contains(nonce) {
            return None;
        }
        self.update_epoch(nonce);
        if let Some(owned) = self.owned.get(&nonce) {
            return (owned.record.epoch < record.epoch).then(|| self.adopt((**record).clone(), now));
        }
        if self.handovers.get(nonce).is_some_and(|handover| handover.record.epoch > record.epoch) {
            return None; // a late duplicate; already handed on
        }
        // An intermediate owner may have written a newer sequence number than the sender has.
        let is_later = |copy: &Record| copy.epoch + 1 >= record.epoch && copy.rev > record.rev;
        let later = self.copies.get(nonce).filter(|copy| is_later(copy));
        let latest = later.map_or_else(|| (**record).clone(), |copy| copy.for_next_owner(record.epoch));
        Some(self.adopt(latest, now))
    }

    // --- new incarnations ---

    /// Switches to a new incarnation, which keeps the owned sessions if it is its own `heir`. Other records stay
    /// available to peers, which may lack their latest version. Returns the sessions lost despite being the heir;
    /// otherwise all are lost.
    pub fn reincarnate(&mut self, me: NodeRef, heir: bool, succession: &Succession) -> Vec<Nonce> {
        self.me = me;
        self.rebirths += 1;
        self.succession = succession.clone();
        self.heirs = Ring::from_nodes(Vec::new()).into();
        // Owners can't dismiss copies that they sent to an earlier incarnation, so these are set aside.
        let copies = std::mem::take(&mut self.copies);
        let handovers = std::mem::take(&mut self.handovers);
        for claim in &mut self.backlog.claims {
            claim.copies.clear();
        }

        self.early_copy_senders.clear();
        self.backlog.recheck_handovers_from = None;
        let mut former = FormerRecords { copies, handovers, owned: BTreeMap::new() };
        let unknown_standbys = std::mem::take(&mut self.unknown_standbys);
        let mut lost = Vec::new();
        if heir {
            // Sessions from a sender that has no verdict yet are lost to this node: the sender will hand them to
            // another node.
            let is_lost = |nonce: &Nonce| {
                self.owned.get(nonce).is_some_and(|owned| self.succession.owner_of(&owned.record).node != me)
            };
            lost.extend(unknown_standbys.into_iter().filter(is_lost));
            let owned = lost.iter().filter_map(|nonce| Some((*nonce, self.remove_owned(*nonce)?)));
            former.owned = owned.collect();
            self.recheck_owned_from = Some(MIN_NONCE);
        } else {
            former.owned = std::mem::take(&mut self.owned);
            // Stale entries stay in `due`: removing them now would take too long.
            self.recheck_owned_from = None;
        }
        self.backlog.former.push(former);
        lost
    }
}
