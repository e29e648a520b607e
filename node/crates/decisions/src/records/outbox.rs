//! Builds the store's outgoing messages: copies for standbys, handovers for next owners, and end notices.

use super::state::{OwnedRecord, RecordStore, STANDBYS};
use super::timed_map::RESEND_INTERVAL;
use crate::lease::Ms;
use proto::id::{NodeRef, Nonce};
use proto::wire::{RECORDS_LEN_MAX, RECORDS_PER_MESSAGE, Record, RecordUpdate, Verdict};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Delay after a standby's acknowledgement before checking for copies that are no longer needed.
const CLEANUP_DELAY: Ms = 200;
/// Sessions checked per step, at about a microsecond each. After a change of heirs, most keep their standbys and need
/// no message.
const CHECKS_PER_STEP: usize = 512;
/// Limit on the expected verdicts in one handover, at about 100 bytes each.
const EXPECTED_PER_MESSAGE: usize = 64;

/// A message that the record store needs to have sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordMessage {
    Keep { to: NodeRef, items: Vec<RecordUpdate> },
    Give { to: NodeRef, record: Arc<Record>, expected: Vec<Verdict> },
}

#[derive(Default)]
struct MessageBatch {
    updates: BTreeMap<NodeRef, Vec<RecordUpdate>>,
    handovers: Vec<RecordMessage>,
    /// The number of sessions included, and the approximate size of their records.
    count: usize,
    len: usize,
}

/// The kinds of scheduled work, each of which has its own queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecordTask {
    Replicate,
    HandOver,
    NotifyEnd,
    Correct,
}

/// Returns the next session of a scan over `owned`, or ends the scan.
fn next_to_recheck(owned: &BTreeMap<Nonce, OwnedRecord>, cursor: &mut Option<Nonce>) -> Option<Nonce> {
    let next = owned.range((*cursor)?..).next().map(|(nonce, _)| *nonce);
    if next.is_none() {
        *cursor = None;
    }
    next
}

impl RecordStore {
    /// Takes the messages that are due, with at most one `StoreRecords` per node.
    pub fn take_messages(&mut self, now: Ms) -> Vec<RecordMessage> {
        let mut batch = MessageBatch::default();
        for _ in 0..CHECKS_PER_STEP {
            let due = self.due_task(now);
            let ended = if due.is_none() { self.ended.next_to_recheck() } else { None };
            let next = due
                .map(|(nonce, _)| nonce)
                .or(ended)
                .or_else(|| next_to_recheck(&self.owned, &mut self.recheck_owned_from));
            let Some(nonce) = next else { break };
            let len = self.owned.get(&nonce).map_or(0, |owned| owned.record.wire_len())
                + self.corrections.get(nonce).map_or(0, |copy| copy.wire_len());
            let is_full = batch.count > 0 && batch.len + len > RECORDS_LEN_MAX;
            if batch.count == RECORDS_PER_MESSAGE || is_full {
                break;
            }
            match due {
                Some((_, RecordTask::Replicate)) => _ = self.due.pop_first(),
                Some((_, RecordTask::HandOver)) => self.handovers.pop_due(),
                Some((_, RecordTask::NotifyEnd)) => self.ended.pop_due(),
                Some((_, RecordTask::Correct)) => self.corrections.pop_due(),
                None if ended.is_some() => self.ended.mark_rechecked(nonce),
                None => self.recheck_owned_from = nonce.next(),
            }
            if self.collect_for_session(nonce, &mut batch, now) {
                batch.count += 1;
                batch.len += len;
            }
        }
        let updates = batch.updates.into_iter().map(|(to, items)| RecordMessage::Keep { to, items });
        updates.chain(batch.handovers).collect()
    }

    /// Returns whether more work is due now.
    pub fn is_due(&self, now: Ms) -> bool {
        self.recheck_owned_from.is_some() || self.ended.is_rechecking() || self.due_task(now).is_some()
    }

    /// Returns the earliest scheduled work, if it is due.
    fn due_task(&self, now: Ms) -> Option<(Nonce, RecordTask)> {
        let heads = [
            (self.due.first().copied(), RecordTask::Replicate),
            (self.handovers.next_due(), RecordTask::HandOver),
            (self.ended.next_due(), RecordTask::NotifyEnd),
            (self.corrections.next_due(), RecordTask::Correct),
        ];
        let ((due, nonce), task) = heads.into_iter().filter_map(|(head, task)| Some((head?, task))).min()?;
        (due <= now).then_some((nonce, task))
    }

    /// Adds a session's due messages to the batch, and returns whether there were any.
    fn collect_for_session(&mut self, nonce: Nonce, batch: &mut MessageBatch, now: Ms) -> bool {
        if self.owned.contains_key(&nonce) {
            return self.collect_for_owned(nonce, batch, now);
        }

        let mut has_messages = false;
        if let Some((to, record)) = self.handovers.next_message(nonce, now) {
            // Send the recipient the expected verdicts on this node, and on the draining nodes that owned its sessions
            // earlier.
            let own = Verdict { over: self.me, heirs: self.heirs.nodes().to_vec() };
            let expected =
                std::iter::once(own).chain(self.expected.iter()).take(EXPECTED_PER_MESSAGE).collect();
            batch.handovers.push(RecordMessage::Give { to, record, expected });
            has_messages = true;
        }

        if let Some((unacked, notice)) = self.ended.next_notice(nonce, self.me, &self.succession, now) {
            for node in unacked {
                batch.updates.entry(node).or_default().push(notice.clone());
            }
            has_messages = true;
        }

        // If the recipient has ended, the next owner will send its version, which triggers a new correction.
        if let Some((to, copy)) = self.corrections.next_message(nonce, now)
            && to != self.me
            && !self.succession.has_verdict(to)
        {
            batch.updates.entry(to).or_default().push(RecordUpdate::Live(copy));
            has_messages = true;
        }
        has_messages
    }

    fn collect_for_owned(&mut self, nonce: Nonce, batch: &mut MessageBatch, now: Ms) -> bool {
        self.update_epoch(nonce);
        if self.unknown_standbys.contains(&nonce) {
            self.find_earlier_standbys(nonce);
        }
        let standbys = self.standbys(nonce);
        let Some(owned) = self.owned.get_mut(&nonce) else { return false };
        self.due.remove(&(owned.due, nonce));
        if owned.record.ttl_s == 0 {
            return false; // the session ends with its owner
        }

        owned.merge_base.take_if(|merge_base| now >= merge_base.until);
        owned.standbys.mark_dropped(|node| self.succession.has_verdict(node));
        let lacks_changes = |node: &NodeRef| !owned.standbys.has_latest(*node);
        let mut missing: Vec<_> = standbys.iter().copied().filter(lacks_changes).collect();
        // Once all current standbys have the record, former standbys must drop it, or they could later revive a stale
        // version. With too few standbys, they keep it.
        let is_replicated = missing.is_empty() && standbys.len() == STANDBYS;
        let former =
            owned.standbys.possible_holders().filter(|node| is_replicated && !standbys.contains(node));
        let former: Vec<_> = former.collect();
        let is_due = owned.due <= now;
        if !is_due {
            // This check was triggered only by a change of heirs, so don't retransmit before the due time.
            missing.retain(|node| !owned.standbys.is_awaiting_ack(*node));
        }

        let is_quiet = missing.is_empty() && former.is_empty();
        if !is_quiet {
            owned.due = now + RESEND_INTERVAL;
        } else if is_due {
            // Refresh the copies periodically, so that they don't expire.
            owned.standbys.schedule_refresh();
            owned.due = now + Ms::from(owned.record.ttl_s) * 1_000 / 4;
        }
        if missing.iter().any(|node| owned.standbys.is_dismissed(*node)) {
            // A dismissed standby is needed again. Bump the sequence number, so that a delayed dismissal can't drop the new
            // copy.
            Arc::make_mut(&mut owned.record).rev += 1;
            owned.standbys.invalidate();
            owned.due = now;
            self.due.insert((now, nonce));
            return false;
        }

        self.due.insert((owned.due, nonce));
        for node in missing {
            owned.standbys.mark_sent(node);
            batch.updates.entry(node).or_default().push(RecordUpdate::Live(owned.record.clone()));
        }

        for node in former {
            owned.standbys.dismiss(node);
            let version = owned.record.version();
            batch.updates.entry(node).or_default().push(RecordUpdate::Elsewhere { nonce, version });
        }
        !is_quiet
    }

    /// Handles a standby's acknowledgement of `items`.
    pub fn on_standby_ack(&mut self, sender: NodeRef, items: &[RecordUpdate], now: Ms) {
        for item in items {
            match item {
                RecordUpdate::Live(record) => {
                    self.corrections.on_ack(record, sender, &self.succession);
                    let Some(owned) = self.owned.get_mut(&record.nonce) else { continue };
                    owned.standbys.mark_possible_holder(sender); // a late retransmission may have followed its dismissal
                    let is_new_ack =
                        !owned.standbys.has_latest(sender) && !owned.standbys.is_dismissed(sender);
                    if owned.record.version() == record.version() && is_new_ack {
                        owned.standbys.mark_acked(sender);
                        self.due.remove(&(owned.due, record.nonce));
                        owned.due = owned.due.min(now + CLEANUP_DELAY);
                        self.due.insert((owned.due, record.nonce));
                    }
                }
                RecordUpdate::Elsewhere { nonce, .. } => {
                    let Some(owned) = self.owned.get_mut(nonce) else { continue };
                    owned.standbys.mark_dropped(|node| node == sender);
                }
                RecordUpdate::Ended { nonce, .. } => self.ended.on_ack(*nonce, sender),
            }
        }
    }
}
