//! Polls this node's replicas, emits an event when one goes down or comes back, and updates their metrics.

use super::{Event, Events};
use crate::backends::Backends;
use crate::timers::{REPLICA_EVENT_PAUSE, STATUS_INTERVAL};
use proto::wire::{ReplicaKey, ReplicaReport, ReplicaState};
use ringway_metrics::{Metrics, UpstreamLabels};
use ringway_runtime::periodic;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

pub async fn watch(
    backends: Arc<Backends>,
    events: Arc<Events>,
    metrics: Arc<Metrics>,
) -> anyhow::Result<()> {
    let mut reported = ReportedStates::default();
    let mut measured = BTreeSet::new();
    loop {
        let replicas = backends.replicas();
        for change_event in reported.detect_changes(&replicas, Instant::now()) {
            events.emit(change_event);
        }
        measured = update_metrics(&metrics, &replicas, &measured);
        periodic::sleep(STATUS_INTERVAL).await;
    }
}

/// The last reported state of each replica, and when it was reported. A replica without an entry counts as up.
#[derive(Debug, Default)]
struct ReportedStates(BTreeMap<ReplicaKey, (ReplicaState, Instant)>);

impl ReportedStates {
    fn detect_changes(&mut self, replicas: &[ReplicaReport], now: Instant) -> Vec<Event> {
        let current_keys: BTreeSet<_> = replicas.iter().map(ReplicaReport::key).collect();
        self.0.retain(|key, _| current_keys.contains(key));
        // Retirement is reported by the code that retires the replica.
        let in_service = replicas.iter().filter(|replica| replica.state != ReplicaState::Retired);
        let mut events = Vec::new();
        for replica in in_service {
            let (state, is_due) = match self.0.get(&replica.key()) {
                Some((state, reported_at)) => {
                    (*state, now.duration_since(*reported_at) >= REPLICA_EVENT_PAUSE)
                }
                None => (ReplicaState::Up, true),
            };
            if is_due && state != replica.state {
                self.0.insert(replica.key(), (replica.state, now));
                events.push(change_event(replica));
            }
        }
        events
    }
}

fn change_event(replica: &ReplicaReport) -> Event {
    let ReplicaReport { route, upstream, address, state, last_error, .. } = replica;
    let error = last_error.as_ref().filter(|_| *state != ReplicaState::Up);
    Event::UpstreamChanged {
        route: route.to_string(),
        upstream: upstream.to_string(),
        address: *address,
        state: *state,
        error: error.map(|error| error.what.to_string()),
    }
}

/// Updates the metrics of `replicas` and removes those of vanished replicas. Returns the keys that now have metrics.
fn update_metrics(
    metrics: &Metrics,
    replicas: &[ReplicaReport],
    before: &BTreeSet<ReplicaKey>,
) -> BTreeSet<ReplicaKey> {
    let current_keys: BTreeSet<_> = replicas.iter().map(ReplicaReport::key).collect();
    for gone in before.difference(&current_keys).map(replica_labels) {
        metrics.upstream_up.remove(&gone);
        metrics.upstream_sessions.remove(&gone);
        metrics.upstream_failures.remove(&gone);
        metrics.upstream_seconds.remove(&gone);
    }

    for replica in replicas {
        let labels = replica_labels(&replica.key());
        metrics.upstream_sessions.get_or_create(&labels).set(i64::from(replica.sessions));
        let is_up = match replica.state {
            ReplicaState::Up => 1,
            ReplicaState::Failing | ReplicaState::Unreachable => 0,
            ReplicaState::Retired => {
                metrics.upstream_up.remove(&labels);
                continue;
            }
        };
        metrics.upstream_up.get_or_create(&labels).set(is_up);
    }
    current_keys
}

fn replica_labels((route, upstream, address): &ReplicaKey) -> UpstreamLabels {
    let address = address.map(|address| address.to_string()).unwrap_or_default();
    UpstreamLabels { route: route.to_string(), upstream: upstream.to_string(), address }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn replica_status(upstream: &str, state: ReplicaState) -> ReplicaReport {
        ReplicaReport {
            route: "/mcp".into(),
            upstream: upstream.into(),
            address: None,
            state,
            sessions: 2,
            last_error: None,
        }
    }

    #[test]
    fn reports_change_once_and_rate_limits_flapping() {
        let mut reported = ReportedStates::default();
        let begin = Instant::now();
        let mut changes = |state, after_s| {
            let now = begin + Duration::from_secs(after_s);
            let events = reported.detect_changes(&[replica_status("u", state)], now);
            events.iter().map(Event::kind).collect::<Vec<_>>()
        };
        assert!(changes(ReplicaState::Up, 0).is_empty(), "a new replica counts as up");
        assert_eq!(changes(ReplicaState::Unreachable, 1), ["upstream_unreachable"]);

        for second in 2..11 {
            let state = if second % 2 == 0 { ReplicaState::Up } else { ReplicaState::Unreachable };
            assert!(changes(state, second).is_empty(), "{second}");
        }
        assert!(changes(ReplicaState::Retired, 11).is_empty());
        assert_eq!(changes(ReplicaState::Up, 12), ["upstream_back"]);
        assert_eq!(changes(ReplicaState::Failing, 30), ["upstream_failing"]);
        assert!(reported.detect_changes(&[], begin).is_empty() && reported.0.is_empty());
    }

    #[test]
    fn drops_metrics_of_retired_and_removed_replicas() {
        let metrics = Metrics::new();
        let mut measured = BTreeSet::new();
        let mut shown = |replicas: &[ReplicaReport]| {
            measured = update_metrics(&metrics, replicas, &measured);
            let text = metrics.render(ringway_metrics::MetricsFormat::Plain);
            let value = |name: &str| {
                let line = text.lines().find(|line| line.starts_with(&format!("ringway_upstream_{name}{{")));
                line.and_then(|line| line.rsplit(' ').next()?.parse::<u32>().ok())
            };
            (value("up"), value("sessions"))
        };
        assert_eq!(shown(&[replica_status("u", ReplicaState::Up)]), (Some(1), Some(2)));
        assert_eq!(shown(&[replica_status("u", ReplicaState::Failing)]), (Some(0), Some(2)));
        assert_eq!(shown(&[replica_status("u", ReplicaState::Retired)]), (None, Some(2)));
        assert_eq!(shown(&[]), (None, None));
    }
}
