//! Decides from a node's heartbeat whether the node is alive. Silence is counted in rounds, so this node's own stalls
//! don't count.

use crate::timers::{GOSSIP_INTERVAL, LISTED_FOR, SILENCE_MIN, SILENT_AFTER};
use std::time::Duration;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    Alive,
    Dead,
    /// The node is too new to tell, since its first heartbeat may be stale.
    Unknown,
}

/// What this node has seen of a node's heartbeat counter.
#[derive(Debug)]
pub(super) struct Heartbeat {
    /// 0 before the first observation.
    value: u64,
    /// When the node stops being listed, unless its heartbeat advances.
    listed_until: Instant,
    quiet_rounds: u32,
    liveness: Liveness,
}

impl Heartbeat {
    pub(super) fn new(now: Instant) -> Self {
        Self { value: 0, listed_until: now + LISTED_FOR, quiet_rounds: 0, liveness: Liveness::Unknown }
    }

    /// Records that `value` is at least `age` old.
    pub(super) fn observe(&mut self, value: u64, age: Duration, now: Instant) {
        let until = now + LISTED_FOR.saturating_sub(age);
        if value == self.value {
            self.listed_until = self.listed_until.min(until);
        } else if value > self.value {
            // One advance does not revive a node, since its last heartbeats may arrive late through other nodes.
            if self.value > 0 && !self.is_silent() {
                self.liveness = Liveness::Alive;
            }
            self.value = value;
            self.listed_until = until;
            self.quiet_rounds = 0;
        }
    }

    pub(super) fn finish_round(&mut self, takeover_after: Duration) {
        let has_ended = match self.liveness {
            Liveness::Alive => GOSSIP_INTERVAL * self.quiet_rounds >= SILENCE_MIN.max(takeover_after),
            Liveness::Unknown | Liveness::Dead => self.is_silent(),
        };
        if has_ended {
            self.liveness = Liveness::Dead;
        }
        self.quiet_rounds = self.quiet_rounds.saturating_add(1);
    }

    pub(super) fn value(&self) -> u64 {
        self.value
    }

    pub(super) fn liveness(&self) -> Liveness {
        self.liveness
    }

    pub(super) fn is_silent(&self) -> bool {
        self.quiet_rounds >= const { (SILENT_AFTER.as_millis() / GOSSIP_INTERVAL.as_millis()) as u32 }
    }

    /// Returns whether the node is alive, or has just been heard. A node that others have long missed is new to this
    /// node too, so its rounds don't suffice.
    pub(super) fn may_be_alive(&self, now: Instant) -> bool {
        self.liveness == Liveness::Alive || (!self.is_silent() && self.silence(now) < SILENT_AFTER)
    }

    /// Returns the time since any node last heard the node, up to [`LISTED_FOR`].
    pub(super) fn silence(&self, now: Instant) -> Duration {
        LISTED_FOR.saturating_sub(self.listed_until.saturating_duration_since(now))
    }

    pub(super) fn is_listed(&self, now: Instant) -> bool {
        now < self.listed_until
    }
}

#[cfg(test)]
mod tests {
    use super::Liveness::{Alive, Dead, Unknown};
    use super::*;

    /// Checks steps of a heartbeat, the rounds that follow it, and the expected result.
    fn check(takeover_after_s: u64, steps: &[(u64, u32, Liveness)]) -> Heartbeat {
        let now = Instant::now();
        let mut heartbeat = Heartbeat::new(now);
        for step @ (value, rounds, expected) in steps {
            heartbeat.observe(*value, Duration::ZERO, now);
            (0..*rounds).for_each(|_| heartbeat.finish_round(Duration::from_secs(takeover_after_s)));
            assert_eq!(heartbeat.liveness(), *expected, "{step:?}");
        }
        heartbeat
    }

    #[test]
    fn silent_node_stays_alive_until_takeover_after() {
        check(0, &[(1, 1, Unknown), (2, 40, Alive), (2, 1, Dead), (5, 1, Dead), (6, 1, Alive)]);
        check(30, &[(1, 1, Unknown), (2, 150, Alive), (2, 1, Dead)]);
    }

    #[test]
    fn short_silences_do_not_add_up() {
        check(0, &[(1, 1, Unknown), (2, 35, Alive), (3, 35, Alive)]);
    }

    #[test]
    fn late_heartbeats_do_not_revive_a_node() {
        check(30, &[(1, 10, Unknown), (1, 1, Dead), (2, 10, Dead), (3, 1, Dead)]);
    }

    #[test]
    fn next_heartbeat_ends_a_silence() {
        let steps = [(1, 1, Unknown), (2, 9, Alive), (2, 1, Alive), (3, 0, Alive)];
        assert_eq!([1, 2, 3, 4].map(|len| check(0, &steps[..len]).is_silent()), [false, false, true, false]);
    }
}
