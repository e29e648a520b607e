//! Counts the last minute's failures by route and reason.

use super::{Failure, FailureReason};
use crate::timers::FAILURE_WINDOW;
use proto::id::Principal;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Limit on the log lines in one window for a caller, route and reason, so that one client's retries don't displace the
/// history of the others.
const LINES_MAX: u32 = 30;
/// Further callers share the limit of the anonymous ones.
const CALLERS_MAX: usize = 1_000;

#[derive(Default)]
pub(super) struct RecentFailures(BTreeMap<(Option<String>, FailureReason), Tally>);

#[derive(Default)]
struct Tally {
    /// The failures of each second, oldest first.
    seconds: VecDeque<(Instant, u64)>,
    callers: BTreeMap<Option<Principal>, CallerTally>,
    cause: String,
}

struct CallerTally {
    latest: Instant,
    counted_since: Instant,
    lines: u32,
}

#[derive(Debug, PartialEq)]
pub struct FailureCount {
    pub route: Option<String>,
    pub reason: FailureReason,
    pub count: u64,
    pub callers: Vec<Principal>,
    /// The cause of the latest failure.
    pub cause: String,
}

impl RecentFailures {
    /// Counts a failure, and returns whether it gets a log line.
    pub(super) fn add(
        &mut self,
        route: Option<String>,
        caller: Option<Principal>,
        failure: &Failure,
        now: Instant,
    ) -> bool {
        let tally = self.0.entry((route, failure.reason)).or_default();
        tally.cause.clone_from(&failure.cause);
        match tally.seconds.back_mut() {
            Some((second, count)) if now - *second < Duration::from_secs(1) => *count += 1,
            Some(_) | None => {
                tally.expire(now);
                tally.seconds.push_back((now, 1));
            }
        }

        let caller =
            caller.filter(|_| tally.callers.len() < CALLERS_MAX || tally.callers.contains_key(&caller));
        let own =
            tally.callers.entry(caller).or_insert(CallerTally { latest: now, counted_since: now, lines: 0 });
        if now - own.counted_since >= FAILURE_WINDOW {
            (own.counted_since, own.lines) = (now, 0);
        }
        (own.latest, own.lines) = (now, own.lines.saturating_add(1));
        own.lines <= LINES_MAX
    }

    pub(super) fn list(&mut self, now: Instant) -> Vec<FailureCount> {
        self.0.retain(|_, tally| {
            tally.expire(now);
            !tally.seconds.is_empty()
        });
        let counts = self.0.iter().map(|((route, reason), tally)| FailureCount {
            route: route.clone(),
            reason: *reason,
            count: tally.seconds.iter().map(|(_, count)| count).sum(),
            callers: tally.callers.keys().flatten().copied().collect(),
            cause: tally.cause.clone(),
        });
        counts.collect()
    }
}

impl Tally {
    fn expire(&mut self, now: Instant) {
        self.seconds.retain(|(second, _)| now - *second < FAILURE_WINDOW);
        self.callers.retain(|_, caller| now - caller.latest < FAILURE_WINDOW);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: Principal = Principal([1; 16]);
    const BOB: Principal = Principal([2; 16]);

    fn add(recent: &mut RecentFailures, caller: Principal, now: Instant) -> bool {
        recent.add(Some("/mcp".into()), Some(caller), &Failure::new(FailureReason::CallTimeout, "slow"), now)
    }

    #[test]
    fn failures_count_for_a_minute() {
        let (mut recent, start) = (RecentFailures::default(), Instant::now());
        add(&mut recent, ANN, start);
        add(&mut recent, BOB, start + FAILURE_WINDOW / 2);
        let mut after = |halves| {
            Vec::from_iter(
                recent.list(start + FAILURE_WINDOW / 2 * halves).into_iter().map(|it| (it.count, it.callers)),
            )
        };
        assert_eq!([after(1), after(2), after(3)], [vec![(2, vec![ANN, BOB])], vec![(1, vec![BOB])], vec![]]);
    }

    #[test]
    fn one_callers_flood_is_counted_but_not_logged() {
        let (mut recent, start) = (RecentFailures::default(), Instant::now());
        assert_eq!((0..1_000).filter(|_| add(&mut recent, ANN, start)).count(), LINES_MAX as usize);
        assert!(add(&mut recent, BOB, start) && !add(&mut recent, ANN, start + FAILURE_WINDOW / 2));
        assert_eq!(recent.list(start)[0].count, 1_002);
        assert!(add(&mut recent, ANN, start + FAILURE_WINDOW));
    }
}
