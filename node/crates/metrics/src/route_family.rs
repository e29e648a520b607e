//! Metric families whose series are removed with their route.

use super::metrics::Metrics;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use proto::id::RouteId;
use ringway_runtime::MutexExt;
use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Mutex;

/// Counters with a `route` label.
#[derive(Debug)]
pub struct RouteFamily<L> {
    pub(super) family: Family<L, Counter>,
    /// The labels of all series, which `Family` can't list. Locked while series are added or removed.
    labels: Mutex<HashSet<L>>,
}

impl<L: Clone + Eq + Hash> Default for RouteFamily<L> {
    fn default() -> Self {
        Self { family: Family::default(), labels: Mutex::default() }
    }
}

impl<L: Clone + Eq + Hash> RouteFamily<L> {
    pub fn get_or_create(&self, labels: &L) -> Counter {
        let mut known = self.labels.locked();
        if !known.contains(labels) {
            known.insert(labels.clone());
        }
        self.family.get_or_create_owned(labels)
    }

    pub(super) fn retain(&self, keep: impl Fn(&L) -> bool) {
        for labels in self.labels.locked().extract_if(|labels| !keep(labels)) {
            self.family.remove(&labels);
        }
    }
}

impl Metrics {
    /// Removes the series of the routes that are no longer served.
    pub fn retain_routes(&self, is_served: impl Fn(RouteId) -> bool) {
        // Requests without a route are counted under the empty path.
        let keep = |path: &str| path.is_empty() || is_served(RouteId::from_path(path));
        self.requests.retain(|labels| keep(&labels.route));
        self.opened.retain(|labels| keep(&labels.route));
        self.login_errors.retain(|labels| keep(&labels.route));
        self.member_events.retain(|labels| keep(&labels.route) && keep(&labels.member));
        self.state_losses.retain(|labels| keep(&labels.route));
        self.upstream_errors.retain(|labels| keep(&labels.route));
        self.tool_calls.retain_routes(keep);
        self.tool_calls.recent.retain_routes(is_served);
    }
}
