//! Drives the handover of a draining node's sessions, and decides when to stop waiting for it.

use crate::membership::effects::EffectRunner;
use crate::timers::{HAND_OVER_EVERY, HANDOVER_STALL_TIME, HOLD_PERIOD, LAST_HOLD_MAX};
use ringway_gateway::front::drain_signal::DrainSchedule;
use ringway_gateway::sessions::table::RemainingSessions;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug)]
pub(super) struct HandoverStatus {
    pub(super) remaining: RemainingSessions,
    /// Whether no session is worth waiting for.
    pub(super) is_done: bool,
}

/// Hands over each session as soon as it can move. Never returns.
pub(super) async fn hand_over_sessions(
    runner: &EffectRunner,
    schedule: &DrainSchedule,
    status: &watch::Sender<Option<HandoverStatus>>,
    abort_at: watch::Receiver<Instant>,
    is_alone: bool,
) {
    let EffectRunner { cluster, sessions, .. } = runner;
    if !is_alone {
        tokio::time::sleep_until(schedule.announced_at).await;
    }
    cluster.freeze_heirs();

    let mut stall = StallDetector::new();
    loop {
        // No session may be handed over before a quorum knows this node's heirs.
        let (heirs, settled) = cluster.heirs();
        let has_active_node = cluster.topology().view.active().next().is_some();
        sessions.takeover.hold_new_calls(has_active_node && holds_new_calls(schedule.began.elapsed()));
        let time_left = abort_at.borrow().saturating_duration_since(Instant::now());
        // Hold no calls in the first half of the drain: clients still connect to this node, and a held call would be
        // cut off.
        let is_near = has_active_node && time_left < LAST_HOLD_MAX.min(schedule.began.elapsed());
        sessions.takeover.set_cutoff_in(is_near.then_some(time_left));
        let remaining = if settled && has_active_node {
            sessions.takeover.set_heirs(heirs);
            sessions.takeover.hand_over()
        } else {
            sessions.takeover.remaining()
        };
        let is_stuck = stall.is_stalled(remaining.all) || !has_active_node;
        let awaited = if is_stuck { remaining.busy } else { remaining.all };
        status.send_replace(Some(HandoverStatus { remaining, is_done: awaited == 0 }));
        tokio::time::sleep(HAND_OVER_EVERY).await;
    }
}

/// Returns whether new calls are held at this time into the drain.
fn holds_new_calls(elapsed: Duration) -> bool {
    (elapsed.as_millis() / HOLD_PERIOD.as_millis()).is_multiple_of(2)
}

/// Detects that the number of remaining sessions has stopped falling.
struct StallDetector {
    remaining: usize,
    fell_at: Instant,
}

impl StallDetector {
    fn new() -> Self {
        Self { remaining: 0, fell_at: Instant::now() }
    }

    fn is_stalled(&mut self, remaining: usize) -> bool {
        if remaining < std::mem::replace(&mut self.remaining, remaining) {
            self.fell_at = Instant::now();
        }
        self.fell_at.elapsed() >= HANDOVER_STALL_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_handovers_are_not_treated_as_stalled() {
        let mut stall = StallDetector::new();
        for remaining in (5..20).rev() {
            assert!(!stall.is_stalled(remaining));
            tokio::time::advance(HANDOVER_STALL_TIME / 2).await;
        }
        assert!(!stall.is_stalled(5));
        tokio::time::advance(HANDOVER_STALL_TIME / 2).await;
        assert!(stall.is_stalled(5));
        assert!(!stall.is_stalled(4));
    }
}
