//! Compares the nodes' clocks, which decide when tokens and saved states expire.

use super::problem::{Kind, Problems};
use crate::timers::CLOCK_DIFFERENCE_MAX;
use std::ops::RangeInclusive;
use std::time::UNIX_EPOCH;

pub(super) fn now_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// `readings` has each node's time, which it has read during `asked`, by this node's clock.
pub(super) fn check(mut readings: Vec<(u64, String)>, asked: RangeInclusive<u64>, problems: &mut Problems) {
    readings.sort();
    // Most clocks are probably right.
    let Some((usual_s, reference)) = readings.get(readings.len() / 2).cloned() else { return };
    let allowed_s = CLOCK_DIFFERENCE_MAX.as_secs() + asked.end().saturating_sub(*asked.start());
    for (time_s, node) in readings.into_iter().filter(|(time_s, _)| time_s.abs_diff(usual_s) > allowed_s) {
        let direction = if time_s > usual_s { "ahead of" } else { "behind" };
        let cause = format!("the clock is {} s {direction} that of {reference}", time_s.abs_diff(usual_s));
        let problem = problems.add(Kind::NodesDiffer, cause, "synchronize the hosts' clocks, as with NTP");
        problem.subject = Some("clock".to_owned());
        problem.nodes = vec![node];
    }
}

#[test]
fn names_the_clock_that_differs_from_most() {
    for (times, asked, expected) in [
        ([900, 901, 960], 900..=901, ""),
        ([100, 900, 901], 100..=101, "a"),
        ([900, 901, 990], 900..=940, ""),
    ] {
        let mut problems = Problems::default();
        check(times.into_iter().zip(["a", "b", "c"].map(str::to_owned)).collect(), asked, &mut problems);
        assert_eq!(problems.0.into_iter().flat_map(|problem| problem.nodes).collect::<String>(), expected);
    }
}
