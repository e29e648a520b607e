//! Orders the states that begin in a cluster that [may only appear to be new](super::survey::StateSurvey::is_cluster_pristine).
//!
//! Such a state's history number is below any term, and decreases with time, so that an older copy of the state wins
//! when its holders return. Once a node has been lost, history numbers must increase with time instead, because the lost
//! node may return with an earlier creation that was never acknowledged.

use proto::wire::StateHead;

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
    let created_term = HISTORY_MAX.saturating_sub(head.version.history) * STEP_MS;
    tombstone.root.is_none() && head.root.is_some() && tombstone.version.term < created_term
}
