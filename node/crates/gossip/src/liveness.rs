//! Decides when a node that chitchat suspects counts as dead. This node's own stalls don't count as silence.

use crate::timers::{NEWCOMER_GRACE, SILENCE_MIN};
use ringway_runtime::awake::Instant;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    Alive,
    Dead,
    /// The node is too new to tell: chitchat suspects every node until it has received a few heartbeats.
    Unknown,
}

/// What this node has seen of another node's heartbeats.
#[derive(Debug)]
pub(super) struct Observation {
    first_seen: Instant,
    heartbeat: u64,
    /// When the heartbeat last advanced; `None` unless the node counts as alive.
    heard: Option<Instant>,
}

impl Observation {
    pub(super) fn new(now: Instant) -> Self {
        Self { first_seen: now, heartbeat: 0, heard: None }
    }

    /// A live node stays alive until it is suspected and has also been silent for its `takeover_after`. A dead node
    /// stays dead while it is suspected, since its last heartbeats may arrive late through other nodes.
    pub(super) fn update(
        &mut self,
        heartbeat: u64,
        is_suspected: bool,
        takeover_after: Option<Duration>,
        now: Instant,
    ) -> Liveness {
        let has_advanced = std::mem::replace(&mut self.heartbeat, heartbeat) != heartbeat;
        let silence_max = SILENCE_MIN.max(takeover_after.unwrap_or_default());
        self.heard = match self.heard {
            None => (!is_suspected).then_some(now),
            Some(_) if has_advanced => Some(now),
            Some(heard) => (!is_suspected || now - heard < silence_max).then_some(heard),
        };
        match self.heard {
            Some(_) => Liveness::Alive,
            None if now - self.first_seen < NEWCOMER_GRACE => Liveness::Unknown,
            None => Liveness::Dead,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Liveness::{Alive, Dead, Unknown};
    use super::*;

    /// Checks steps of a time in seconds, a heartbeat, chitchat's suspicion and the expected result.
    fn check(takeover_after_s: Option<u64>, steps: &[(u64, u64, bool, Liveness)]) {
        let start = Instant::now();
        let mut observation = Observation::new(start);
        for (second, heartbeat, is_suspected, expected) in steps {
            let now = start + Duration::from_secs(*second);
            let found =
                observation.update(*heartbeat, *is_suspected, takeover_after_s.map(Duration::from_secs), now);
            assert_eq!(found, *expected, "after {second} s");
        }
    }

    #[test]
    fn suspected_node_stays_alive_until_takeover_after() {
        check(None, &[(0, 1, false, Alive), (7, 1, true, Alive), (8, 1, true, Dead), (9, 5, false, Alive)]);
        check(Some(30), &[(0, 1, false, Alive), (29, 1, true, Alive), (30, 1, true, Dead)]);
    }

    #[test]
    fn short_silences_do_not_add_up() {
        check(None, &[(0, 1, false, Alive), (6, 1, true, Alive), (7, 2, true, Alive), (14, 2, true, Alive)]);
    }

    #[test]
    fn late_heartbeats_do_not_revive_a_node() {
        check(Some(30), &[(0, 1, true, Unknown), (2, 1, true, Dead), (3, 2, true, Dead)]);
    }
}
