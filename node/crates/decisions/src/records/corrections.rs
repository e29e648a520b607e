//! Corrections: a standby sends its newer copy to an owner that continued from an older one, and the owner merges the
//! changes that it missed.

use super::timed_map::{RESEND_INTERVAL, TimedMap};
use crate::lease::Ms;
use crate::succession::Succession;
use proto::id::{NodeRef, Nonce};
use proto::wire::Record;
use std::collections::BTreeSet;
use std::sync::Arc;

/// How long a correction is retransmitted.
const CORRECTION_TTL: Ms = 10_000;

/// The corrections that this node is sending, at most one per session.
#[derive(Clone, Debug, Default)]
pub(super) struct Corrections(TimedMap<Correction>);

/// A newer copy being sent to an owner that lacks its changes.
#[derive(Clone, Debug)]
struct Correction {
    to: NodeRef,
    copy: Arc<Record>,
    until: Ms,
}

impl Corrections {
    pub(super) fn get(&self, nonce: Nonce) -> Option<&Arc<Record>> {
        self.0.get(nonce).map(|correction| &correction.copy)
    }

    /// Starts sending `copy`, or the copy already queued if that has a higher sequence number.
    pub(super) fn queue(&mut self, to: NodeRef, copy: Arc<Record>, now: Ms) {
        let nonce = copy.nonce;
        let copy = self.remove(nonce).filter(|queued| queued.rev > copy.rev).unwrap_or(copy);
        self.0.insert(nonce, Correction { to, copy, until: now + CORRECTION_TTL }, now);
    }

    pub(super) fn remove(&mut self, nonce: Nonce) -> Option<Arc<Record>> {
        self.0.remove(nonce).map(|correction| correction.copy)
    }

    /// Returns the recipient and the copy of a correction, and schedules its retransmission.
    pub(super) fn next_message(&mut self, nonce: Nonce, now: Ms) -> Option<(NodeRef, Arc<Record>)> {
        if now >= self.0.get(nonce)?.until {
            self.remove(nonce);
            return None;
        }

        let correction = self.0.reschedule(nonce, now + RESEND_INTERVAL)?;
        Some((correction.to, correction.copy.clone()))
    }

    /// Handles the acknowledgement of a correction. Ignored if `sender` has ended, since its next incarnation
    /// acknowledges without merging.
    pub(super) fn on_ack(&mut self, copy: &Record, sender: NodeRef, succession: &Succession) {
        let is_acked = |sent: &Correction| sent.to == sender && sent.copy.version() == copy.version();
        if self.0.get(copy.nonce).is_some_and(is_acked) && !succession.has_verdict(sender) {
            self.remove(copy.nonce);
        }
    }

    pub(super) fn next_due(&self) -> Option<(Ms, Nonce)> {
        self.0.next_due()
    }

    pub(super) fn pop_due(&mut self) {
        self.0.pop_due();
    }
}

/// The record that an owner started from: the base for merging corrections.
#[derive(Clone, Debug)]
pub(super) struct MergeBase {
    pub(super) record: Arc<Record>,
    pub(super) until: Ms,
}

impl MergeBase {
    pub(super) fn new(record: Arc<Record>, now: Ms) -> Self {
        Self { record, until: now + 2 * CORRECTION_TTL }
    }
}

/// Three-way merge: applies the changes from `base` to `later`, except where `mine` has changed too.
pub(super) fn three_way_merge(mine: &Record, base: &Record, later: &Record) -> Record {
    let stays_subscribed = |uri: &Arc<str>| {
        let was_subscribed = base.subscriptions.contains(uri);
        let is_subscribed = mine.subscriptions.contains(uri);
        if is_subscribed == was_subscribed { later.subscriptions.contains(uri) } else { is_subscribed }
    };
    let subscriptions: BTreeSet<_> =
        mine.subscriptions.union(&later.subscriptions).filter(|uri| stays_subscribed(uri)).cloned().collect();
    let log_level = if mine.log_level == base.log_level { &later.log_level } else { &mine.log_level };
    Record { log_level: log_level.clone(), subscriptions, ..mine.clone() }
}
