//! Counts each route's calls of the last hour, for operators without Prometheus. A call costs one atomic addition;
//! the last minute is the difference from an earlier sample of the totals.

use crate::timers::SAMPLE_INTERVAL;
use proto::id::RouteId;
use proto::wire::RouteCalls;
use ringway_runtime::MutexExt;
use ringway_runtime::periodic;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const SAMPLES_MAX: usize = 61;
/// The length of a route's series.
pub const MINUTES_MAX: u32 = 60;
/// Four buckets for each power of two of microseconds, so a bucket's middle is within 12.5 % of its durations.
const BUCKETS: usize = 4 * 32;

#[derive(Debug, Default)]
pub struct RecentCalls(Mutex<BTreeMap<RouteId, RouteHistory>>);

#[derive(Debug)]
struct RouteHistory {
    totals: Arc<RouteTotals>,
    /// The sampled call counts, oldest first. Never empty.
    samples: VecDeque<RouteCalls>,
    /// The calls by the minute of Unix time, on which all nodes agree. Lacks the minutes without calls.
    minutes: BTreeMap<u32, RouteCalls>,
}

/// A route's calls since the node started.
#[derive(Debug)]
pub(crate) struct RouteTotals {
    durations: [AtomicU64; BUCKETS],
    errors: AtomicU64,
    refused: AtomicU64,
}

impl RecentCalls {
    pub fn last_minute(&self, route: RouteId) -> RouteCalls {
        let routes = self.0.locked();
        routes.get(&route).map(|history| history.totals.calls_since(&history.samples[0])).unwrap_or_default()
    }

    pub fn by_minute(&self, route: RouteId) -> BTreeMap<u32, RouteCalls> {
        self.0.locked().get(&route).map(|history| history.minutes.clone()).unwrap_or_default()
    }

    /// Samples the totals. Never returns.
    pub async fn run(&self) {
        let mut ticks = periodic::interval(SAMPLE_INTERVAL);
        loop {
            ticks.tick().await;
            self.sample(current_minute());
        }
    }

    pub(crate) fn totals(&self, path: &str) -> Arc<RouteTotals> {
        let new_history = || {
            let durations = [const { AtomicU64::new(0) }; BUCKETS];
            let totals = Arc::new(RouteTotals { durations, errors: 0.into(), refused: 0.into() });
            RouteHistory { totals, samples: [RouteCalls::default()].into(), minutes: BTreeMap::new() }
        };
        self.0.locked().entry(RouteId::from_path(path)).or_insert_with(new_history).totals.clone()
    }

    pub(crate) fn retain_routes(&self, keep: impl Fn(RouteId) -> bool) {
        self.0.locked().retain(|route, _| keep(*route));
    }

    fn sample(&self, minute: u32) {
        for RouteHistory { totals, samples, minutes } in self.0.locked().values_mut() {
            if samples.len() == SAMPLES_MAX {
                samples.pop_front();
            }
            let mut sample = samples.back().cloned().unwrap_or_default();
            let added = totals.calls_since(&sample);
            sample.merge(&added);
            samples.push_back(sample);
            if added != RouteCalls::default() {
                minutes.entry(minute).or_default().merge(&added);
            }
            minutes.retain(|earlier, _| earlier.abs_diff(minute) < MINUTES_MAX);
        }
    }
}

/// Returns the Unix time in minutes.
pub fn current_minute() -> u32 {
    (std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 60) as u32
}

/// Returns the index of a duration among the [`BUCKETS`].
pub(crate) fn bucket_of(took: Duration) -> u8 {
    let micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX).max(8);
    let power = micros.ilog2();
    let quarter = (micros >> (power - 2)) % 4;
    (4 * power + quarter) as u8
}

pub(crate) fn middle_us(bucket: u8) -> u32 {
    let eighth = (1u32 << (bucket / 4)) / 8;
    eighth * u32::from(9 + 2 * (bucket % 4))
}

impl RouteTotals {
    pub(crate) fn count_call(&self, took: Duration, is_error: bool) {
        self.durations[usize::from(bucket_of(took))].fetch_add(1, Relaxed);
        if is_error {
            self.errors.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn count_refusal(&self) {
        self.refused.fetch_add(1, Relaxed);
    }

    fn calls_since(&self, earlier: &RouteCalls) -> RouteCalls {
        let mut durations = BTreeMap::new();
        for (bucket, total) in (0..).zip(&self.durations) {
            let middle_us = middle_us(bucket);
            let count = total.load(Relaxed) - earlier.durations.get(&middle_us).unwrap_or(&0);
            if count > 0 {
                durations.insert(middle_us, count);
            }
        }
        RouteCalls {
            durations,
            errors: self.errors.load(Relaxed) - earlier.errors,
            refused: self.refused.load(Relaxed) - earlier.refused,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_keeps_an_hour() {
        let recent = RecentCalls::default();
        let totals = recent.totals("/mcp");
        for minute in [7, 8, 8, 7 + MINUTES_MAX] {
            totals.count_call(Duration::from_millis(1), minute == 8);
            recent.sample(minute);
        }
        let series = recent.by_minute(RouteId::from_path("/mcp")).into_iter();
        let counts: Vec<_> = series.map(|(minute, calls)| (minute, calls.count(), calls.errors)).collect();
        assert_eq!(counts, [(8, 2, 2), (67, 1, 0)]);
    }

    #[test]
    fn calls_expire_after_a_minute() {
        let recent = RecentCalls::default();
        let counts = || {
            let calls = recent.last_minute(RouteId::from_path("/a"));
            [calls.count(), calls.errors, calls.refused]
        };
        recent.totals("/a").count_call(Duration::ZERO, true);
        recent.totals("/a").count_refusal();
        for _ in 0..60 {
            recent.sample(0);
        }
        recent.totals("/a").count_call(Duration::MAX, false);
        assert_eq!(counts(), [2, 1, 1]);
        recent.sample(0);
        assert_eq!(counts(), [1, 0, 0]);
    }

    #[test]
    fn percentile_error_is_at_most_an_eighth() {
        for micros in [8u32, 100, 1_023, 1_024, 15_000_000, 3_600_000_000] {
            let totals = RecentCalls::default().totals("/a");
            totals.count_call(Duration::from_micros(micros.into()), false);
            let median = totals.calls_since(&RouteCalls::default()).percentile_us(50).expect("one call");
            assert!(median.abs_diff(micros) <= micros / 8, "{median} for {micros}");
        }
    }
}
