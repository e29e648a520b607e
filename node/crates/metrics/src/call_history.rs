//! Remembers recent calls by caller, tool and replica, for operators. As labels of a metric, these would have no bound.
//!
//! Calls with the same [`CallKey`] form a *series*, which has the figures of its last minutes and its latest calls. Each core
//! has its own series, so a call costs one hash and an uncontended lock.

use crate::recent_calls::{bucket_of, middle_us};
use foldhash::quality::RandomState;
use lru::LruCache;
use proto::id::{Principal, Tag};
use proto::wire::RouteCalls;
use ringway_runtime::MutexExt;
use ringway_runtime::cores::PerCore;
use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The figures cover the running minute, and so many before it.
const EARLIER_MINUTES: u64 = 10;
const MINUTE_MS: u64 = 60_000;
/// The latest calls that a series keeps. A list of this length is therefore always complete.
pub const LATEST_MAX: usize = 20;
/// Limit on a node's series, of up to 2 kB each. The least recently used one makes room.
const SERIES_MAX: usize = 16_384;
/// Clients choose the names of tools and paths. MCP allows 128 characters.
const TEXT_LEN_MAX: usize = 200;

/// What the calls of a series have in common. `Text` is borrowed to record a call, and owned in the series.
#[derive(Clone, Copy, Debug, Hash)]
pub struct CallKey<Text> {
    pub route: Text,
    /// The merged route through which the call has come.
    pub via: Option<Text>,
    pub caller: Option<Principal>,
    /// Stands for a client without a caller.
    pub client: Option<IpAddr>,
    pub operation: Operation<Text>,
    pub replica: Option<Text>,
    /// The node that has served the call, unless that is this one.
    pub peer: Option<Tag>,
}

#[derive(Clone, Copy, Debug, Hash)]
pub enum Operation<Text> {
    Tool(Text),
    /// Another method of MCP.
    Method(Text),
    Http {
        method: Text,
        /// The start of the path.
        section: Text,
    },
}

pub type SeriesKey = CallKey<Box<str>>;

impl From<&CallKey<&str>> for SeriesKey {
    fn from(key: &CallKey<&str>) -> Self {
        let own = |text: &str| Box::from(&text[..text.floor_char_boundary(TEXT_LEN_MAX)]);
        let operation = match key.operation {
            Operation::Tool(name) => Operation::Tool(own(name)),
            Operation::Method(name) => Operation::Method(own(name)),
            Operation::Http { method, section } => {
                Operation::Http { method: own(method), section: own(section) }
            }
        };
        Self {
            route: key.route.into(),
            via: key.via.map(Box::from),
            caller: key.caller,
            client: key.client,
            operation,
            replica: key.replica.map(Box::from),
            peer: key.peer,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedCall {
    /// Unix time.
    pub at_ms: u64,
    pub took: Duration,
    pub outcome: &'static str,
    pub has_failed: bool,
}

/// The latest calls of some series.
#[derive(Debug, Default)]
pub struct LatestCalls {
    pub calls: Vec<(Arc<SeriesKey>, EndedCall)>,
    /// The time of the latest call that may be missing.
    pub missing_until_ms: Option<u64>,
}

/// The figures of all series since [`period_start_ms`].
#[derive(Debug, Default)]
pub struct PeriodFigures {
    pub series: Vec<(Arc<SeriesKey>, RouteCalls)>,
    /// Whether a series of this period had to make room.
    pub is_capped: bool,
}

#[derive(derive_more::Debug)]
#[debug("CallHistory(..)")]
pub struct CallHistory {
    /// A series is known by its key's hash alone. The seed is random, so clients can't make keys collide.
    hasher: RandomState,
    series_max_per_core: usize,
    cores: PerCore<Mutex<CoreHistory>>,
}

struct CoreHistory {
    series: LruCache<u64, Series>,
    /// The time of the latest call whose series had to make room.
    evicted_until_ms: Option<u64>,
}

struct Series {
    key: Arc<SeriesKey>,
    /// Oldest first, like `latest`.
    minutes: VecDeque<Minute>,
    latest: VecDeque<EndedCall>,
    /// The time of the last call that has left `latest`.
    dropped_until_ms: Option<u64>,
}

struct Minute {
    start_ms: u64,
    errors: u32,
    /// The number of calls in each bucket that has any. A tool's durations fall into few.
    durations: Vec<(u8, u32)>,
}

/// Returns the time since which figures count.
pub fn period_start_ms(now_ms: u64) -> u64 {
    (now_ms / MINUTE_MS).saturating_sub(EARLIER_MINUTES) * MINUTE_MS
}

/// Returns the figures of a single call that has not failed.
pub fn figures_of_call(took: Duration) -> RouteCalls {
    RouteCalls { durations: [(middle_us(bucket_of(took)), 1)].into(), ..RouteCalls::default() }
}

impl Default for CallHistory {
    fn default() -> Self {
        // Created unbounded, because a bounded `LruCache` would allocate its whole table at once.
        let empty = || Mutex::new(CoreHistory { series: LruCache::unbounded(), evicted_until_ms: None });
        let cores = PerCore::new(empty);
        Self { hasher: RandomState::default(), series_max_per_core: SERIES_MAX / cores.iter().count(), cores }
    }
}

impl CallHistory {
    pub fn record(&self, key: &CallKey<&str>, call: EndedCall) {
        let hash = self.hasher.hash_one(key);
        let mut core = self.cores.local().locked();
        core.series.get_or_insert_mut(hash, || Series::new(key)).add(call);
        if core.series.len() > self.series_max_per_core
            && let Some((_, evicted)) = core.series.pop_lru()
        {
            core.evicted_until_ms = evicted.latest_ms();
        }
    }

    /// Returns calls of the wanted series, in no order. They include the latest `count` that are kept.
    pub fn latest(&self, count: usize, is_wanted: impl Fn(&SeriesKey) -> bool) -> LatestCalls {
        let mut found = LatestCalls::default();
        for core in self.cores.iter() {
            let core = core.locked();
            // The most recently used come first, and each has at least one call.
            let mut wanted = core.series.iter().map(|(_, series)| series).filter(|it| is_wanted(&it.key));
            for series in wanted.by_ref().take(count) {
                found.calls.extend(series.latest.iter().map(|call| (series.key.clone(), *call)));
                found.missing_until_ms = found.missing_until_ms.max(series.dropped_until_ms);
            }
            let skipped_until_ms = wanted.next().and_then(Series::latest_ms);
            found.missing_until_ms = found.missing_until_ms.max(skipped_until_ms).max(core.evicted_until_ms);
        }
        found
    }

    pub fn figures(&self, now_ms: u64) -> PeriodFigures {
        let since_ms = period_start_ms(now_ms);
        let mut figures = PeriodFigures::default();
        for core in self.cores.iter() {
            let core = core.locked();
            let all = core.series.iter().map(|(_, series)| series);
            let active = all.filter(|series| series.latest_ms() >= Some(since_ms));
            figures.series.extend(active.map(|series| (series.key.clone(), series.calls_since(since_ms))));
            figures.is_capped |= core.evicted_until_ms >= Some(since_ms);
        }
        figures
    }
}

impl Series {
    #[cold]
    fn new(key: &CallKey<&str>) -> Self {
        let key = SeriesKey::from(key);
        Self { key: key.into(), minutes: VecDeque::new(), latest: VecDeque::new(), dropped_until_ms: None }
    }

    fn add(&mut self, call: EndedCall) {
        if self.latest.len() == LATEST_MAX {
            self.dropped_until_ms = self.latest.pop_front().map(|dropped| dropped.at_ms);
        }
        self.latest.push_back(call);

        let start_ms = call.at_ms - call.at_ms % MINUTE_MS;
        if self.minutes.back().is_none_or(|minute| minute.start_ms != start_ms) {
            // The upper bound matters after the clock was set back.
            self.minutes.retain(|minute| (period_start_ms(start_ms)..start_ms).contains(&minute.start_ms));
            self.minutes.push_back(Minute { start_ms, errors: 0, durations: Vec::new() });
        }
        self.minutes.back_mut().expect("just ensured").add(call);
    }

    fn latest_ms(&self) -> Option<u64> {
        self.latest.back().map(|call| call.at_ms)
    }

    fn calls_since(&self, since_ms: u64) -> RouteCalls {
        let mut calls = RouteCalls::default();
        for minute in self.minutes.iter().filter(|minute| minute.start_ms >= since_ms) {
            calls.errors += u64::from(minute.errors);
            for (bucket, count) in &minute.durations {
                *calls.durations.entry(middle_us(*bucket)).or_default() += u64::from(*count);
            }
        }
        calls
    }
}

impl Minute {
    fn add(&mut self, call: EndedCall) {
        self.errors += u32::from(call.has_failed);
        let bucket = bucket_of(call.took);
        match self.durations.iter_mut().find(|(other, _)| *other == bucket) {
            Some((_, count)) => *count += 1,
            None => self.durations.push((bucket, 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(history: &CallHistory, tool: &str, at_ms: u64, has_failed: bool) {
        let operation = Operation::Tool(tool);
        let key = CallKey {
            route: "/a",
            via: None,
            caller: None,
            client: None,
            operation,
            replica: None,
            peer: None,
        };
        history.record(&key, EndedCall { at_ms, took: Duration::from_millis(1), outcome: "", has_failed });
    }

    fn is_rare(key: &SeriesKey) -> bool {
        matches!(&key.operation, Operation::Tool(name) if &**name == "rare")
    }

    #[test]
    fn figures_cover_the_period() {
        let history = CallHistory::default();
        for (minute, has_failed) in [(100, true), (101, true), (101, false), (111, false)] {
            record(&history, "add", minute * MINUTE_MS + 7, has_failed);
        }
        let at = |minute| {
            let series = history.figures(minute * MINUTE_MS).series.into_iter();
            Vec::from_iter(series.map(|(_, calls)| (calls.count(), calls.errors)))
        };
        assert_eq!([at(111), at(112), at(122)], [vec![(3, 1)], vec![(1, 0)], vec![]]);
    }

    #[test]
    fn busy_series_displaces_no_other_and_names_its_gap() {
        let history = CallHistory::default();
        record(&history, "rare", 1, false);
        (2..=1_000).for_each(|at_ms| record(&history, "busy", at_ms, false));

        let rare = history.latest(LATEST_MAX, is_rare);
        assert_eq!((rare.calls.len(), rare.missing_until_ms), (1, None));
        let all = history.latest(LATEST_MAX, |_| true);
        assert_eq!((all.calls.len(), all.missing_until_ms), (1 + LATEST_MAX, Some(980)));
    }

    #[test]
    fn series_are_bounded_and_the_cap_is_reported() {
        let history = CallHistory { series_max_per_core: 10, ..CallHistory::default() };
        (0..10).for_each(|number| record(&history, &number.to_string(), 5, false));
        assert!(!history.figures(5).is_capped);

        record(&history, &"x".repeat(1_000), 9, false);
        let figures = history.figures(9);
        assert_eq!((figures.series.len(), figures.is_capped), (10, true));
        assert!(
            matches!(&figures.series[0].0.operation, Operation::Tool(name) if name.len() == TEXT_LEN_MAX)
        );
        assert_eq!(history.latest(LATEST_MAX, is_rare).missing_until_ms, Some(5));
        assert!(!history.figures(11 * MINUTE_MS).is_capped);
    }
}
