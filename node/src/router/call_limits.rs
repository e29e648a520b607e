//! Cluster-wide tool rate limits. The ring assigns each caller and tool to one node, which counts their calls. A ring
//! change resets some counts.

use proto::wire::Ms;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::Mutex;

const MINUTE_US: u64 = 60_000_000;
/// Expired entries are pruned once there are this many, or twice as many as after the last pruning.
const PRUNE_LEN_MIN: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct CallLimits(Mutex<RateState>);

#[derive(Debug, Default)]
struct RateState {
    /// Theoretical arrival time per caller and tool, in microseconds (GCRA).
    until_us: HashMap<u64, u64>,
    prune_at: usize,
}

impl CallLimits {
    /// Counts a call. Returns the wait in ms, or 0 if it may run now.
    pub(super) fn acquire(&self, key: u64, per_minute: u32, now: Ms) -> u32 {
        let now_us = now * 1_000;
        let step_us = MINUTE_US / u64::from(per_minute.max(1));
        let mut state = self.0.locked();
        if state.until_us.len() >= state.prune_at.max(PRUNE_LEN_MIN) {
            state.until_us.retain(|_, until_us| *until_us > now_us);
            state.prune_at = 2 * state.until_us.len();
        }
        let until_us = state.until_us.get(&key).map_or(now_us, |until_us| now_us.max(*until_us)) + step_us;
        let wait_us = until_us.saturating_sub(now_us + MINUTE_US);
        if wait_us == 0 {
            state.until_us.insert(key, until_us);
        }
        u32::try_from(wait_us.div_ceil(1_000)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_full_burst_then_steady_rate() {
        let limits = CallLimits::default();
        let now = 5_000_000;
        assert_eq!((0..3).map(|_| limits.acquire(1, 3, now)).collect::<Vec<_>>(), [0; 3]);
        assert_eq!(limits.acquire(1, 3, now), 20_000);
        assert_eq!(limits.acquire(1, 3, now + 5_000), 15_000);
        assert_eq!(limits.acquire(2, 3, now), 0, "another caller");
        assert_eq!(limits.acquire(1, 3, now + 20_000), 0);
        assert_eq!(limits.acquire(1, 3, now + 20_000), 20_000);
        assert_eq!((0..4).filter(|_| limits.acquire(1, 3, now + 200_000) == 0).count(), 3);
    }

    #[test]
    fn expired_entries_are_pruned() {
        let limits = CallLimits::default();
        for key in 0..100_000 {
            limits.acquire(key, 60, key * 100); // each entry expires after a second
        }
        assert!(limits.0.locked().until_us.len() <= 2 * PRUNE_LEN_MIN);
    }
}
