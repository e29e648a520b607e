//! Counts client requests. The counters of answered requests are looked up in advance, so each costs two atomic
//! additions and a histogram's short lock, without allocating. Failed requests cost more.

use super::labels::{RequestLabels, WayLabels};
use super::metrics::Metrics;
use super::recent_calls::RouteTotals;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How a request was served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServedBy {
    /// This node served the request.
    Local,
    /// Another node served the request.
    Forwarded,
    /// This node or another served the request, after it had waited for the takeover of its session.
    Takeover,
    /// Ringway answered the request itself, without an upstream.
    Refused,
}

impl ServedBy {
    const ALL: [Self; 4] = [Self::Local, Self::Forwarded, Self::Takeover, Self::Refused];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Forwarded => "forwarded",
            Self::Takeover => "takeover",
            Self::Refused => "refused",
        }
    }
}

/// The outcome label of a request that got an upstream's response.
pub const ANSWERED: &str = "answered";
const HOPS: [&str; 2] = ["0", "1"];

/// Cached handles of the per-request metrics.
#[derive(derive_more::Debug)]
#[debug("Requests(of {} routes)", self.routes.len())]
pub struct RequestCounters {
    metrics: Arc<Metrics>,
    /// The counters of each route, in configuration order.
    routes: Vec<RouteCounters>,
    seconds: [Histogram; 4],
}

struct RouteCounters {
    path: String,
    /// The counters of answered requests, indexed by the number of hops.
    answered: [Counter; 2],
    totals: Arc<RouteTotals>,
}

impl Metrics {
    /// Returns the total number of client requests.
    pub fn all_requests(&self) -> u64 {
        self.requests_all.load(Ordering::Relaxed)
    }
}

impl RequestCounters {
    /// Takes each route's path.
    pub fn new<'a>(metrics: &Arc<Metrics>, routes: impl IntoIterator<Item = &'a str>) -> Self {
        let answered = |path: &str| {
            let count = |hops| {
                let labels = RequestLabels { route: path.to_owned(), outcome: ANSWERED, hops };
                metrics.requests.get_or_create(&labels)
            };
            RouteCounters {
                path: path.to_owned(),
                answered: HOPS.map(count),
                totals: metrics.tool_calls.recent.totals(path),
            }
        };
        let seconds = ServedBy::ALL.map(|served_by| {
            metrics.request_seconds.get_or_create_owned(&WayLabels { way: served_by.as_str() })
        });
        Self { metrics: metrics.clone(), routes: routes.into_iter().map(answered).collect(), seconds }
    }

    /// Counts a request of a plain HTTP route as a call, since such a route has no tools.
    pub fn count_plain_call(&self, route: usize, took: Duration, has_failed: bool) {
        if let Some(route) = self.routes.get(route) {
            route.totals.count_call(took, has_failed);
        }
    }

    /// Counts a request; `route` is its index in the configuration.
    #[inline]
    pub fn count(
        &self,
        route: Option<usize>,
        outcome: &'static str,
        was_forwarded: bool,
        served_by: ServedBy,
        took: Duration,
    ) {
        let route = route.and_then(|index| self.routes.get(index));
        let hops = usize::from(was_forwarded);
        match route {
            Some(route) if outcome == ANSWERED => drop(route.answered[hops].inc()),
            Some(_) | None => {
                if let Some(route) = route {
                    route.totals.count_refusal();
                }
                let route = route.map(|route| route.path.clone()).unwrap_or_default();
                let labels = RequestLabels { route, outcome, hops: HOPS[hops] };
                self.metrics.requests.get_or_create(&labels).inc();
            }
        }
        self.metrics.requests_all.fetch_add(1, Ordering::Relaxed);
        self.seconds[served_by as usize].observe(took.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests() -> (Arc<Metrics>, RequestCounters) {
        let metrics = Arc::new(Metrics::new());
        let requests = RequestCounters::new(&metrics, ["/x"]);
        (metrics, requests)
    }

    #[test]
    fn counts_requests_by_all_labels() {
        let (metrics, requests) = requests();
        let took = Duration::from_millis(3);
        requests.count(Some(0), "answered", false, ServedBy::Local, took);
        requests.count(Some(0), "answered", true, ServedBy::Forwarded, took);
        requests.count(Some(0), "answered", true, ServedBy::Takeover, took);
        requests.count(Some(0), "gone", false, ServedBy::Refused, took);
        requests.count(None, "bad_request", false, ServedBy::Refused, took);
        let text = metrics.render(crate::MetricsFormat::Plain);
        for line in [
            r#"ringway_requests_total{route="/x",outcome="answered",hops="0"} 1"#,
            r#"ringway_requests_total{route="/x",outcome="answered",hops="1"} 2"#,
            r#"ringway_requests_total{route="/x",outcome="gone",hops="0"} 1"#,
            r#"ringway_requests_total{route="",outcome="bad_request",hops="0"} 1"#,
            r#"ringway_request_seconds_count{way="local"} 1"#,
            r#"ringway_request_seconds_count{way="forwarded"} 1"#,
            r#"ringway_request_seconds_count{way="takeover"} 1"#,
            r#"ringway_request_seconds_count{way="refused"} 2"#,
            r#"ringway_request_seconds_bucket{le="0.004",way="local"} 1"#,
            r#"ringway_request_seconds_bucket{le="0.002",way="local"} 0"#,
        ] {
            assert!(text.lines().any(|rendered| rendered == line), "{line}\n{text}");
        }
    }
}
