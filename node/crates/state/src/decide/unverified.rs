//! Orders the states that begin in a cluster that [may only appear to be new](super::survey::StateSurvey::is_cluster_pristine).
//!
//! Such a state's history number is below any term, and decreases with time, so that an older copy of the state wins
//! when its holders return. Once a node has been lost, history numbers must increase with time instead, because the lost
//! node may return with an earlier creation that was never acknowledged.

use proto::wire::{StateHead, StateVersion};

/// A time in 2001. Terms are Unix times in milliseconds, so all other history numbers are higher.
const HISTORY_MAX: u64 = 1_000_000_000_000;
/// The milliseconds per history number, with which the numbers last for three centuries.
const STEP_MS: u64 = 10;

/// Returns the history number of a state that is created in `term`.
pub(crate) fn history(term: u64) -> u64 {
    HISTORY_MAX.saturating_sub(term / STEP_MS).max(1)
}

/// Returns whether `tombstone` has deleted an older copy before the state of `head` was created. The tombstone has the
/// higher version, but must not delete that state.
pub(super) fn is_deletion_before(tombstone: &StateHead, head: &StateHead) -> bool {
    let is_later = |created: u64| tombstone.version.term < created;
    tombstone.root.is_none() && head.root.is_some() && creation_term(head.version).is_some_and(is_later)
}

/// Inverts [`history`]. Returns `None` for an ordinary history, also for one from a clock that was set to 1970.
fn creation_term(version: StateVersion) -> Option<u64> {
    let term = HISTORY_MAX.checked_sub(version.history)? * STEP_MS;
    (version.history < term && term <= version.term).then_some(term)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unverified_histories_have_a_creation_term() {
        const NOW: u64 = 1_800_000_000_000;
        for (history, expected) in [(history(NOW), Some(NOW)), (NOW, None), (60_000, None), (0, None)] {
            assert_eq!(creation_term(StateVersion { history, term: NOW + 5, seq: 1 }), expected);
        }
    }
}
