//! Tracks whether a session has left anything at its HTTP server. Only then is it [told](crate::sessions::losses) of a loss.

use super::SessionTable;
use super::live::LiveSession;
use proto::id::Nonce;
use proto::wire::{MemoryLoss, Record};
use ringway_os::clock;
use ringway_runtime::MutexExt;
use std::sync::atomic::Ordering::Relaxed;

impl SessionTable {
    /// Lets a session's next owner know that the session is unused, if it is.
    pub(in crate::sessions) fn publish_unused(&self, nonce: Nonce) {
        let mut entries = self.entries.locked();
        let is_unused = entries.live.get(nonce).is_some_and(|live| live.is_unused.load(Relaxed));
        if is_unused && entries.records.record(nonce).is_some_and(|record| !record.is_unused()) {
            entries.records.update(nonce, Record::set_unused, clock::now());
            self.changed.notify_one();
        }
    }

    /// Records that the server of `live` has accepted a call. Returns whether the session's record has changed.
    pub(in crate::sessions) fn mark_used(&self, live: &LiveSession) -> bool {
        let mut entries = self.entries.locked();
        let Some(current) = entries.live.get(live.nonce).cloned() else { return false };
        // The call has ended at a server that the session has left meanwhile.
        if current.renewals != live.renewals {
            current.recovery().set_loss(Some(MemoryLoss::Everything));
            let lose = |record: &mut Record| record.set_unreported_loss(Some(MemoryLoss::Everything));
            entries.records.update(live.nonce, lose, clock::now());
            self.changed.notify_one();
            return true;
        }

        current.is_unused.store(false, Relaxed);
        let is_published = entries.records.record(live.nonce).is_some_and(|record| record.is_unused());
        if is_published {
            entries.records.update(live.nonce, Record::set_used, clock::now());
            self.changed.notify_one();
        }
        is_published
    }
}

/// Gives a session's new upstream session the `loss` of the former one, or an earlier loss that is still untold.
pub(super) fn carry_over(
    former: &LiveSession,
    renewed: &LiveSession,
    loss: Option<MemoryLoss>,
    record: &mut Record,
) {
    let untold = loss.filter(|_| !former.is_unused.load(Relaxed)).or(record.unreported_loss());
    let untold = untold.filter(|_| renewed.route.load().command().is_none());
    record.set_unreported_loss(untold);
    renewed.recovery().set_loss(untold);
    if renewed.is_unused.load(Relaxed) {
        record.set_unused();
    }
}
