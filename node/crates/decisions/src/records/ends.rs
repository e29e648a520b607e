//! Propagates the end of a session to all nodes that may have a copy, and to any node that inherits it soon after.
//! Every informed node takes part, since the last owner may be gone by then.

use super::timed_map::{MIN_NONCE, RESEND_INTERVAL, TimedMap};
use crate::lease::Ms;
use crate::ring::Position;
use crate::succession::Succession;
use proto::id::{NodeRef, Nonce};
use proto::wire::{GoneReason, Record, RecordUpdate};
use std::collections::{BTreeMap, VecDeque};

/// How long an end is propagated; after that, copies expire by themselves.
const END_NOTICE_TTL: Ms = 10_000;
/// How much longer, and how often, an unacknowledged end is resent. Otherwise a session that was ended at a cut-off node
/// would continue at its heir.
const OVERDUE_MAX: Ms = 600_000;
const OVERDUE_INTERVAL: Ms = 5_000;
/// Limit on the tombstones that distinguish ended sessions from unknown ones: 40 bytes each, 4 MB in total.
pub const TOMBSTONES_MAX: usize = 100_000;

#[derive(Clone, Debug, Default)]
pub(super) struct EndedSessions {
    tombstones: BTreeMap<Nonce, GoneReason>,
    /// The keys of `tombstones`, oldest first.
    tombstone_order: VecDeque<Nonce>,
    notices: TimedMap<EndNotice>,
    /// The cursor of a scan over `notices`, whose sessions' owners may have changed.
    recheck_from: Option<Nonce>,
}

/// An ended session whose end is still being propagated.
#[derive(Clone, Debug)]
struct EndNotice {
    why: GoneReason,
    /// The session's opener, from which the verdicts determine its owners.
    opener: NodeRef,
    /// Nodes that may have a copy and have not acknowledged the end.
    unacked: Vec<NodeRef>,
    acked: Vec<NodeRef>,
    until: Ms,
}

impl EndedSessions {
    /// Returns why a session has ended, if it has a tombstone.
    #[inline]
    pub(super) fn reason(&self, nonce: Nonce) -> Option<GoneReason> {
        self.tombstones.get(&nonce).copied()
    }

    pub(super) fn contains(&self, nonce: Nonce) -> bool {
        self.tombstones.contains_key(&nonce)
    }

    pub(super) fn add_tombstone(&mut self, nonce: Nonce, why: GoneReason) {
        if self.tombstones.insert(nonce, why).is_none() {
            self.tombstone_order.push_back(nonce);
        }
        if self.tombstone_order.len() > TOMBSTONES_MAX
            && let Some(oldest) = self.tombstone_order.pop_front()
        {
            self.tombstones.remove(&oldest);
        }
    }

    /// Starts notifying the `unacked` nodes and the session's next owners.
    pub(super) fn start_notices(
        &mut self,
        nonce: Nonce,
        why: GoneReason,
        opener: NodeRef,
        unacked: Vec<NodeRef>,
        now: Ms,
    ) {
        let notice = EndNotice { why, opener, unacked, acked: Vec::new(), until: now + END_NOTICE_TTL };
        self.notices.insert(nonce, notice, now);
    }

    /// Notifies an owner that is still serving an ended session.
    pub(super) fn notify_owner(&mut self, owner: NodeRef, copy: &Record, now: Ms) {
        let nonce = copy.nonce;
        let Some(why) = self.reason(nonce) else { return };
        let Some(notice) = self.notices.reschedule(nonce, now) else {
            return self.start_notices(nonce, why, copy.birth.opener, vec![owner], now);
        };

        notice.until = now + END_NOTICE_TTL;
        notice.acked.retain(|node| *node != owner);
        if !notice.unacked.contains(&owner) {
            notice.unacked.push(owner);
        }
    }

    /// Returns the nodes to notify of an end now, with the notice, and schedules the retransmission.
    pub(super) fn next_notice(
        &mut self,
        nonce: Nonce,
        me: NodeRef,
        succession: &Succession,
        now: Ms,
    ) -> Option<(Vec<NodeRef>, RecordUpdate)> {
        let notice = self.notices.get_mut(nonce)?;
        let is_overdue = now >= notice.until;
        if is_overdue && (notice.unacked.is_empty() || now >= notice.until + OVERDUE_MAX) {
            self.notices.remove(nonce);
            return None;
        }

        let owner = succession.owner(notice.opener, Position::for_session(nonce)).node;
        if owner != me && !notice.acked.contains(&owner) && !notice.unacked.contains(&owner) {
            notice.unacked.push(owner);
        }
        notice.unacked.retain(|node| !succession.has_verdict(*node));

        let interval = if is_overdue { OVERDUE_INTERVAL } else { RESEND_INTERVAL };
        let due = if notice.unacked.is_empty() { notice.until } else { now + interval };
        let notice = self.notices.reschedule(nonce, due)?;
        let update = RecordUpdate::Ended { nonce, why: notice.why };
        (!notice.unacked.is_empty()).then(|| (notice.unacked.clone(), update))
    }

    /// Records that `sender` knows of the session's end.
    pub(super) fn on_ack(&mut self, nonce: Nonce, sender: NodeRef) {
        let Some(notice) = self.notices.get_mut(nonce) else { return };
        notice.unacked.retain(|node| *node != sender);
        if !notice.acked.contains(&sender) {
            notice.acked.push(sender);
        }
    }

    /// Returns the nodes that may have a copy and have not acknowledged the end.
    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn unacked(&self, nonce: Nonce) -> &[NodeRef] {
        self.notices.get(nonce).map_or(&[], |notice| &notice.unacked)
    }

    /// Starts a scan over the recently ended sessions, whose owners may have changed.
    pub(super) fn start_recheck(&mut self) {
        self.recheck_from = (!self.notices.is_empty()).then_some(MIN_NONCE);
    }

    pub(super) fn is_rechecking(&self) -> bool {
        self.recheck_from.is_some()
    }

    /// Returns the scan's next session, or ends the scan.
    pub(super) fn next_to_recheck(&mut self) -> Option<Nonce> {
        let next = self.notices.iter_from(self.recheck_from?).next().map(|(nonce, _)| *nonce);
        if next.is_none() {
            self.recheck_from = None;
        }
        next
    }

    pub(super) fn mark_rechecked(&mut self, nonce: Nonce) {
        self.recheck_from = nonce.next();
    }

    pub(super) fn next_due(&self) -> Option<(Ms, Nonce)> {
        self.notices.next_due()
    }

    pub(super) fn pop_due(&mut self) {
        self.notices.pop_due();
    }
}
