//! Tracks the next deadline of a process. The durations are in [`crate::timers`].

use std::cell::Cell;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// The time of the current event, and the next deadline. Each event arms the timers anew, so none can be stale.
pub(crate) struct Timers {
    pub(super) now: Instant,
    pub(super) wall: SystemTime,
    next: Cell<Option<Instant>>,
}

impl Timers {
    pub(super) fn new(now: Instant) -> Self {
        Self { now, wall: SystemTime::UNIX_EPOCH, next: Cell::new(None) }
    }

    pub(super) fn restart(&mut self, (now, wall): (Instant, SystemTime)) {
        *self = Self { wall, ..Self::new(now) };
    }

    /// Returns whether `duration` has passed since `since`, and otherwise arms a timer for that moment.
    pub(crate) fn has_passed(&self, since: Instant, duration: Duration) -> bool {
        let Some(deadline) = since.checked_add(duration) else { return false };
        if deadline > self.now {
            self.next.set(Some(self.next.get().map_or(deadline, |next| next.min(deadline))));
        }
        deadline <= self.now
    }

    pub(super) fn wake_after(&self, duration: Duration) {
        self.has_passed(self.now, duration);
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.next.get()
    }
}
