//! Decides when a node's silence is evidence that the node has ended.

use super::rules::{LeaseRule, LeaseRules};
use crate::view::View;
use proto::id::Tag;
use proto::protocol::{LEASE, Ms, SILENCE_TIMEOUT};
use std::collections::BTreeMap;

/// A witness that stalled for this long suspects no node of silence during the following [`STALL_GRACE`].
const STALL_THRESHOLD: Ms = 250;
const STALL_GRACE: Ms = 300;
/// A witness that heard from no node for a whole [`LEASE`] may have been cut off itself, or all links were down. When
/// messages arrive again, it gives the other nodes this long to be heard too.
pub(super) const OUTAGE_GRACE: Ms = 1_000;

#[derive(Clone, Debug, Hash)]
pub(super) struct SilenceDetector {
    rules: LeaseRules,
    /// Each node's `takeover_after`: how long the node may be silent before a takeover.
    takeover_delays: BTreeMap<Tag, Ms>,
    last_tick: Ms,
    /// When the last message from any live node arrived.
    last_message: Ms,
    /// Silence is not evidence before this time.
    grace_until: Ms,
    /// Until when messages may have queued up during this node's own stall.
    backlog_until: Ms,
}

impl SilenceDetector {
    pub(super) fn new(now: Ms, rules: LeaseRules) -> Self {
        Self {
            rules,
            takeover_delays: BTreeMap::new(),
            last_tick: now,
            last_message: now,
            grace_until: now + STALL_GRACE,
            backlog_until: 0,
        }
    }

    /// Reads each node's `takeover_after`.
    pub(super) fn set_takeover_delays(&mut self, view: &View) {
        let takeover_delays = view.nodes().iter().filter_map(|info| {
            let ms = Ms::try_from(info.takeover_after?.as_millis()).ok()?;
            Some((info.node.tag, ms))
        });
        self.takeover_delays = takeover_delays.collect();
    }

    /// Returns for how long this node has stalled since the last tick, if it has.
    pub(super) fn on_tick(&mut self, now: Ms) -> Option<Ms> {
        let gap = now.saturating_sub(std::mem::replace(&mut self.last_tick, now));
        let has_stalled = gap > STALL_THRESHOLD && self.rules.enforces(LeaseRule::ObserverGrace);
        if has_stalled {
            self.grace_until = self.grace_until.max(now + STALL_GRACE);
            self.backlog_until = now + STALL_GRACE;
        }
        has_stalled.then_some(gap)
    }

    /// Returns whether a message that was read `at` may be as old as a stall of this node.
    pub(super) fn may_be_backlog(&self, at: Ms) -> bool {
        at < self.backlog_until || at > self.last_tick + STALL_THRESHOLD
    }

    pub(super) fn on_message(&mut self, now: Ms) {
        let ends_outage = now.saturating_sub(self.last_message) > LEASE;
        if ends_outage && self.rules.enforces(LeaseRule::OutageGrace) {
            self.grace_until = now + OUTAGE_GRACE;
        }
        self.last_message = now;
    }

    pub(super) fn on_rebirth(&mut self, now: Ms) {
        self.grace_until = now + STALL_GRACE;
    }

    /// Returns whether more than the silence timeout has passed since `last`, and this node has not stalled recently.
    pub(super) fn is_silent_since(&self, last: Ms, now: Ms) -> bool {
        now >= self.grace_until && now.saturating_sub(last) > self.timeout()
    }

    /// Returns how long a node must be silent to justify a verdict, given the time `promised` to it. Waiting longer is
    /// always safe, so the witnesses need not agree on it.
    pub(super) fn takeover_after(&self, node: Tag, promised: Ms) -> Ms {
        let delay = self.takeover_delays.get(&node).map_or(promised, |announced| promised.max(*announced));
        if delay > SILENCE_TIMEOUT && self.rules.enforces(LeaseRule::TakeoverDelay) {
            delay
        } else {
            self.timeout()
        }
    }

    fn timeout(&self) -> Ms {
        if self.rules.enforces(LeaseRule::SilenceOutlastsLease) { SILENCE_TIMEOUT } else { LEASE / 2 }
    }
}
