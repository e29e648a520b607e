//! Decides for how long an acknowledged beat lets a node serve.
//!
//! Each beat carries its sender's `takeover_after`. A witness replies with the silence that it promises to tolerate,
//! and the lease ends shortly before that promise. A later beat replaces the promise, so a node that shortens its
//! `takeover_after` must shorten the leases of its earlier beats first.

use super::{LEASE, Ms, SILENCE_TIMEOUT};

/// A witness's acknowledgement of a beat.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Ack {
    pub(super) sent: Ms,
    /// The silence that the witness tolerates after the beat.
    pub(super) promised: Ms,
    pub(super) arrived: Ms,
}

/// This process's `takeover_after`, and what its witnesses may still remember of earlier values.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct LeaseLength {
    current: Option<Ms>,
    shortest: Option<Ms>,
    changed_at: Ms,
}

impl LeaseLength {
    pub(super) fn set_takeover_after(&mut self, silence: Ms, now: Ms) {
        if self.current.replace(silence) != Some(silence) {
            self.shortest = Some(self.shortest.map_or(silence, |shortest| shortest.min(silence)));
            self.changed_at = now;
        }
    }

    pub(super) fn takeover_after(&self) -> Ms {
        self.current.unwrap_or(SILENCE_TIMEOUT)
    }

    /// Returns the silence that a witness tolerates, whichever of this process's values it has received last.
    fn shortest_takeover_after(&self) -> Ms {
        self.shortest.unwrap_or(SILENCE_TIMEOUT)
    }

    /// Returns until when `ack` counts towards the lease. The margin covers clock rates that differ by 10 %.
    pub(super) fn expiry(&self, ack: Ack) -> Ms {
        let requested =
            if ack.sent > self.changed_at { self.takeover_after() } else { self.shortest_takeover_after() };
        ack.sent + LEASE + ack.promised.min(requested).saturating_sub(SILENCE_TIMEOUT) * 9 / 10
    }
}
