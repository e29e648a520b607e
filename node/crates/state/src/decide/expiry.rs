//! Decides when a state, a tombstone or a pointer may be removed. No single wall clock deletes data.

use super::rules::Rule;
use crate::timers::{EXPIRY_GRACE, EXPIRY_GRACE_WITH_ONE_CLOCK};
use proto::wire::{StateContent, StateHead};
use ringway_config::StatePolicy;
use std::time::Duration;

const MONTH_S: u64 = 30 * 24 * 3_600;
/// How long a session's tombstone is retained if every node that ever had a copy was notified.
const TOMBSTONE_WITHOUT_STRAYS_S: u64 = 10;

/// Returns whether a state has expired by all `clocks_s`. `unused_for` is measured by this node's monotonic clock.
pub(crate) fn is_expired(
    head: &StateHead,
    policy: Option<StatePolicy>,
    clocks_s: &[u64],
    unused_for: Duration,
) -> bool {
    let now_s = if Rule::ClocksAgree.is_enabled() { clocks_s.iter().min() } else { clocks_s.iter().max() };
    let unused_s = now_s.map_or(0, |now_s| now_s.saturating_sub(head.used_s));
    let grace = if clocks_s.len() > 1 { EXPIRY_GRACE } else { EXPIRY_GRACE_WITH_ONE_CLOCK };
    retention_s(head, policy).is_some_and(|retention_s| {
        unused_s > retention_s && unused_for >= grace.min(Duration::from_secs(retention_s))
    })
}

/// Returns a state's retention, or `None` if the state never expires. A state never expires if its route or `state`
/// setting was removed, since the removal may be accidental.
fn retention_s(head: &StateHead, policy: Option<StatePolicy>) -> Option<u64> {
    if head.label.content == StateContent::RecordOnly {
        return Some(if head.label.is_account() { 3 * MONTH_S } else { MONTH_S });
    }
    let policy =
        policy.filter(|policy| policy.scope.is_some() || head.label.content == StateContent::Text)?;
    let retention = if head.label.session.is_some() { policy.session_retention() } else { policy.retention };
    let configured_s = retention?.as_secs();
    let is_shared = head.label.caller == Some(crate::SHARED_CALLER);
    let has_same_scope = if is_shared { policy.is_shared() } else { policy.is_per_caller() };
    if head.label.session.is_some() || has_same_scope {
        return Some(configured_s);
    }
    // The route has changed its scope, so its retention is meant for other states.
    Some(configured_s.max(head.retention_s?))
}

/// Returns whether a tombstone or pointer is old enough to remove.
///
/// Tombstones and pointers of a caller's state are never removed: the state's id is reused, and a node may return with
/// an old copy at any time. A session's tombstone is kept longer than the state's retention, so any copy that returns
/// after its removal has expired.
pub(crate) fn is_outdated(head: &StateHead, now_s: u64) -> bool {
    let is_tombstone = head.root.is_none();
    if head.label.session.is_none() && (!is_tombstone || Rule::KeepTombstones.is_enabled()) {
        return false;
    }

    let keep_s = if is_tombstone && !head.has_strays {
        TOMBSTONE_WITHOUT_STRAYS_S
    } else if is_tombstone
        && head.label.content != StateContent::RecordOnly
        && Rule::KeepTombstones.is_enabled()
    {
        head.retention_s.map_or(u64::MAX, |retention_s| retention_s.saturating_add(MONTH_S))
    } else {
        MONTH_S
    };
    now_s > head.saved_s.saturating_add(keep_s)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, NodeRef, Nonce, Tag};
    use ringway_config::StateScope;

    const DAY_S: u64 = 24 * 3_600;

    fn expires(clocks_days: &[u64], observed_hours: u64) -> bool {
        let retention = Some(Duration::from_secs(7 * DAY_S));
        let policy = StatePolicy { scope: Some(StateScope::Caller), retention, ..StatePolicy::default() };
        let clocks_s: Vec<_> = clocks_days.iter().map(|days| days * DAY_S).collect();
        let unused_for = Duration::from_secs(observed_hours * 3_600);
        is_expired(&StateHead::default(), Some(policy), &clocks_s, unused_for)
    }

    #[test]
    fn expiry_needs_all_clocks_and_the_grace_period() {
        assert!(expires(&[8, 8], 1));
        assert!(!expires(&[400, 6, 400], 100));
        assert!(!expires(&[8, 8], 0));
    }

    #[test]
    fn session_tombstone_is_kept_until_old_copies_expire() {
        let opener = NodeRef { tag: Tag(1), inc: Incarnation(1) };
        let mut head = StateHead { has_strays: true, retention_s: Some(90 * DAY_S), ..StateHead::default() };
        head.label.session = Some((Nonce([0; 12]), opener));
        head.label.content = StateContent::Folder;
        assert!(!is_outdated(&head, 119 * DAY_S));
        assert!(is_outdated(&head, 121 * DAY_S));
        assert!(!is_outdated(&StateHead { retention_s: None, ..head }, 10_000 * DAY_S));
    }

    #[test]
    fn expiry_by_a_single_clock_needs_a_day_of_uptime() {
        assert!(!expires(&[400], 23));
        assert!(expires(&[400], 24));
    }
}
