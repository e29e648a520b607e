//! Measures takeovers: the time from the first sign that a node has ended until this node serves one of its sessions.

use super::metrics::Metrics;
use crate::timers::MEASURE_WITHIN;
use proto::id::NodeRef;
use ringway_runtime::MutexExt;
use std::sync::Mutex;
use std::time::Instant;

/// Limit on tracked deaths; each expires after [`MEASURE_WITHIN`].
const TRACKED_MAX: usize = 64;

/// Dead or suspected nodes, each tracked until this node serves the first of its sessions.
#[derive(Debug, Default)]
pub(super) struct RecentDeaths(Mutex<Vec<(NodeRef, Instant)>>);

impl Metrics {
    /// Records the first sign that a node has ended.
    pub fn record_suspected_death(&self, node: NodeRef) {
        let mut deaths = self.deaths.0.locked();
        deaths.retain(|(_, since)| since.elapsed() < MEASURE_WITHIN);
        if deaths.len() < TRACKED_MAX && !deaths.iter().any(|(other, _)| *other == node) {
            deaths.push((node, Instant::now()));
        }
    }

    /// Forgets a suspected node that turned out to be alive.
    pub fn clear_suspected_death(&self, node: NodeRef) {
        self.deaths.0.locked().retain(|(other, _)| *other != node);
    }

    /// Records that this node served an inherited session whose opener is `opener`. Only the first session after a death
    /// counts. If the opener has not just died, the session is attributed to the latest death.
    pub fn record_takeover_time(&self, opener: NodeRef) {
        let mut deaths = self.deaths.0.locked();
        deaths.retain(|(_, since)| since.elapsed() < MEASURE_WITHIN);
        let index = deaths.iter().position(|(node, _)| *node == opener);
        let Some(index) = index.or(deaths.len().checked_sub(1)) else { return };
        let (_, since) = deaths.remove(index);
        self.takeover_seconds.observe(since.elapsed().as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, Tag};

    #[test]
    fn takeover_time_is_measured_once_per_node_death() {
        let metrics = Metrics::new();
        let node = |tag| NodeRef { tag: Tag(tag), inc: Incarnation(1) };
        let counted = |count: u32| {
            let line = format!("ringway_takeover_seconds_count {count}\n");
            metrics.render(crate::MetricsFormat::Plain).contains(&line)
        };
        metrics.record_takeover_time(node(1));
        assert!(counted(0), "nothing has ended");
        metrics.record_suspected_death(node(1));
        metrics.record_suspected_death(node(1));
        metrics.record_suspected_death(node(2));
        metrics.clear_suspected_death(node(2));
        for _ in 0..3 {
            metrics.record_takeover_time(node(1));
        }
        assert!(counted(1));
        metrics.record_suspected_death(node(3));
        metrics.record_takeover_time(node(1));
        assert!(counted(2), "it was node 3's in between");
    }
}
