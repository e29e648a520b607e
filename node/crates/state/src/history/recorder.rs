//! The owner's part of the history: timestamps each change, and records the version that the change replaces.

use crate::holder::Holder;
use proto::wire::{PastVersion, StateHead, StateTimeline, TimelineId};
use std::sync::Arc;
use std::time::Duration;

/// Versions keep their order if a former owner's clock was ahead by up to this much.
const SKEW_MAX_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// The last version that this owner has saved or taken over. A failed save never enters the history.
    confirmed: Option<PastVersion>,
    /// The route's `state_history`.
    pub(crate) window: Option<Duration>,
    /// Whether an operator makes the next change.
    pub(crate) is_replacing: bool,
}

impl Recorder {
    pub(crate) fn new(head: &StateHead) -> Self {
        let mut recorder = Self::default();
        recorder.confirm(head);
        recorder
    }

    pub(crate) fn confirm(&mut self, head: &StateHead) {
        self.confirmed = head.root.filter(|_| head.changes > 0).map(|root| PastVersion {
            root,
            len: head.len,
            saved_ms: head.saved_ms(),
            ..PastVersion::default()
        });
    }

    /// Returns the timeline of a change to `head` that is saved now.
    pub(crate) fn next_timeline(&self, holder: &Holder, head: &StateHead) -> Option<Arc<StateTimeline>> {
        if !holder.store.histories.is_enabled() && head.timeline.is_none() {
            return None;
        }

        let peers = holder.network.others();
        let mut saved_ms = holder.clocks.likely_time_ms(&peers);
        if (saved_ms..saved_ms + SKEW_MAX_MS).contains(&head.saved_ms()) {
            saved_ms = head.saved_ms() + 1;
        }

        let keep_s = self.window.unwrap_or_default().as_secs();
        let previous =
            self.confirmed.filter(|_| keep_s > 0 || self.is_replacing).map(|confirmed| PastVersion {
                ended_ms: saved_ms,
                ages_from_ms: saved_ms.max(holder.clocks.latest_time_s(&peers).saturating_mul(1_000)),
                keep_s,
                is_replaced: self.is_replacing,
                ..confirmed
            });
        let id = head.timeline_id().unwrap_or(TimelineId(head.version));
        Some(Arc::new(StateTimeline { id, saved_ms, previous }))
    }
}
