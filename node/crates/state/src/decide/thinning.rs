//! Thins the earlier versions of a state with age.
//!
//! A version stays if it was current at a multiple of the step for its age. Each step divides the next, so repeated
//! thinning gives the same result as thinning once. A version that was current for a whole step always stays.

use std::ops::Range;
use std::time::Duration;

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Pairs of an age limit and the interval between the versions kept up to that age. Thirty days of constant writes
/// leave 600 + 110 + 132 + 144 + 23 versions.
const STEPS: [(u64, u64); 4] =
    [(10 * MINUTE, SECOND), (2 * HOUR, MINUTE), (DAY, 10 * MINUTE), (7 * DAY, HOUR)];

/// The number of most recent versions that are exempt from thinning.
pub(crate) const RECENT_VERSIONS: usize = 16;

/// Returns whether to keep a version that was current during `current_ms` and was replaced `age_ms` ago.
pub(crate) fn spans_step(current_ms: Range<u64>, age_ms: u64) -> bool {
    let step = STEPS.iter().find(|(age_max, _)| age_ms < *age_max).map_or(DAY, |(_, step)| *step);
    current_ms.start.div_ceil(step) != current_ms.end.div_ceil(step)
}

/// Returns whether to keep each version, given the ascending Unix times at which the versions were saved.
///
/// The last version always stays, and so does the version that was current at the start of the `window`.
pub fn thin(saved_ms: &[u64], now_ms: u64, window: Duration) -> Vec<bool> {
    let start_ms = now_ms.saturating_sub(window.as_millis().try_into().unwrap_or(u64::MAX));
    let is_kept = |(index, &saved): (usize, &u64)| {
        let Some(&ended) = saved_ms.get(index + 1) else { return true };
        let is_exempt = saved <= start_ms || saved_ms.len() - index <= RECENT_VERSIONS;
        ended > start_ms && (is_exempt || spans_step(saved..ended, now_ms.saturating_sub(ended)))
    };
    saved_ms.iter().enumerate().map(is_kept).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(saved_ms: &[u64], now_ms: u64, window_ms: u64) -> Vec<u64> {
        let flags = thin(saved_ms, now_ms, Duration::from_millis(window_ms));
        saved_ms.iter().zip(flags).filter(|(_, is_kept)| *is_kept).map(|(saved, _)| *saved).collect()
    }

    #[test]
    fn recent_versions_are_thinned_least() {
        let saved: Vec<_> = (0..2 * DAY).step_by(1_700).collect();
        let kept = kept(&saved, 2 * DAY, 30 * DAY);
        assert!(kept.ends_with(&saved[saved.len() - 350..]));
        assert!(kept.len() < 650, "{}", kept.len());
        assert!(kept.windows(2).all(|pair| pair[1] - pair[0] <= HOUR + 1_700));
    }

    #[test]
    fn keeps_long_lived_versions_and_the_version_at_window_start() {
        let saved: Vec<_> =
            [1, 2, 3 * DAY + 1, 3 * DAY + 2].into_iter().chain(4 * DAY..4 * DAY + 20).collect();
        assert_eq!(kept(&saved, 5 * DAY, 3 * DAY)[..3], [2, 3 * DAY + 2, 4 * DAY]);
        assert_eq!(kept(&saved, 50 * DAY, DAY), [4 * DAY + 19]);
    }
}
