//! A node's wall clock, and its readings of the other nodes' clocks. Timeouts use tokio's monotonic clock instead.

use crate::decide::aging::AgingTime;
use crate::network::StatePeer;
use crate::timers::CLOCK_STEADY_MIN;
use proto::id::NodeName;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// The difference between two nodes' clocks above which a warning is logged.
const SKEW_MAX_S: u64 = 600;
/// The error of a clock reading, which is rounded to seconds and delayed by the network. Smaller differences between
/// clocks are ignored.
const READING_ERROR_S: u64 = 5;

pub(crate) trait Clock: Debug + Send + Sync {
    /// Returns the time since the Unix epoch. It may be wrong, and may jump.
    fn now(&self) -> Duration;
}

#[derive(Debug)]
pub(crate) struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

/// The wall clocks of other nodes, each as last read.
#[derive(Debug)]
pub(crate) struct PeerClocks {
    own: Arc<dyn Clock>,
    readings: Mutex<HashMap<NodeName, ClockReading>>,
    /// This node's own clock, as read at the start or after its last jump.
    steady_since: Mutex<ClockReading>,
}

#[derive(Debug)]
struct ClockReading {
    time_s: u64,
    read_at: Instant,
}

impl ClockReading {
    /// Estimates what the peer's clock shows now.
    fn now_s(&self) -> u64 {
        self.time_s + self.read_at.elapsed().as_secs()
    }
}

impl PeerClocks {
    pub(crate) fn new(own: Arc<dyn Clock>) -> Self {
        let steady_since = Mutex::new(ClockReading { time_s: own.now().as_secs(), read_at: Instant::now() });
        Self { own, readings: Mutex::default(), steady_since }
    }

    pub(crate) fn record(&self, node: &NodeName, now_s: u64) {
        let is_skewed = |their_s: u64| their_s.abs_diff(self.own.now().as_secs()) > SKEW_MAX_S;
        let reading = ClockReading { time_s: now_s, read_at: Instant::now() };
        let previous = self.readings.locked().insert(node.clone(), reading);

        if is_skewed(now_s) && !previous.is_some_and(|previous| is_skewed(previous.now_s())) {
            let ahead_s = now_s.cast_signed() - self.own.now().as_secs().cast_signed();
            tracing::warn!(%node, ahead_s, "a node's clock differs from the local clock; a state expires only when all clocks agree");
        }
    }

    pub(crate) fn has_reading_of(&self, node: &NodeName) -> bool {
        self.readings.locked().contains_key(node)
    }

    fn times_s(&self, peers: &[StatePeer]) -> Vec<u64> {
        let readings = self.readings.locked();
        peers.iter().filter_map(|peer| Some(readings.get(&peer.name)?.now_s())).collect()
    }

    /// Returns the time on this node's clock, or the median of all clocks if there are at least three and this node's
    /// clock differs from the median.
    pub(crate) fn likely_time_ms(&self, peers: &[StatePeer]) -> u64 {
        let own = self.own.now();
        let mut times_s = self.times_s(peers);
        times_s.push(own.as_secs());
        times_s.sort_unstable();
        let median_s = times_s[times_s.len() / 2];
        let is_outvoted = times_s.len() > 2 && median_s.abs_diff(own.as_secs()) > READING_ERROR_S;
        if is_outvoted { median_s.saturating_mul(1_000) } else { own.as_millis() as u64 }
    }

    /// Returns the time used to compute the ages of earlier versions. The slowest clock counts, so that one fast clock
    /// can't expire a version.
    pub(crate) fn aging_time(&self, peers: &[StatePeer]) -> AgingTime {
        let own_s = self.own.now().as_secs();
        let times_s = self.times_s(peers);
        let mut steady_since = self.steady_since.locked();
        if steady_since.now_s().abs_diff(own_s) > SKEW_MAX_S {
            *steady_since = ClockReading { time_s: own_s, read_at: Instant::now() };
        }

        let steady_for = steady_since.read_at.elapsed();
        let is_trusted = !times_s.is_empty() || steady_for >= CLOCK_STEADY_MIN;
        AgingTime {
            now_ms: times_s.into_iter().fold(own_s, u64::min) * 1_000,
            age_max_ms: if is_trusted { u64::MAX } else { steady_for.as_millis() as u64 },
        }
    }

    /// Returns the latest time on this node's clock and those of `peers`, so that a slow clock shortens no retention.
    pub(crate) fn latest_time_s(&self, peers: &[StatePeer]) -> u64 {
        let mut readings = self.readings.locked();
        readings.retain(|name, _| peers.iter().any(|peer| peer.name == *name));
        readings.values().map(ClockReading::now_s).fold(self.own.now().as_secs(), u64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::Cluster;

    #[derive(Debug)]
    struct StoppedClock;

    impl Clock for StoppedClock {
        fn now(&self) -> Duration {
            Duration::from_secs(100)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn latest_time_follows_the_fastest_clock() {
        let peers = Cluster::new("abc").node('a').network().others();
        let clocks = PeerClocks::new(Arc::new(StoppedClock));
        clocks.record(&peers[0].name, 50);
        clocks.record(&peers[1].name, 900);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(clocks.latest_time_s(&peers), 905);
        assert_eq!(clocks.latest_time_s(&peers[..1]), 100);
    }
}
