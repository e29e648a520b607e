//! Counts calls by tool. Clients can invent tool names, so a name gets its own series only once a server has listed the
//! tool or accepted a call of it, up to [`TOOLS_MAX`] per route. All other names share one label.

use super::call_history::CallHistory;
use super::histograms::{Histograms, coarse_histogram};
use super::labels::{ToolCallLabels, ToolLabels};
use super::recent_calls::{RecentCalls, RouteTotals};
use super::route_family::RouteFamily;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use ringway_text::escape_unprintable;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

/// Limit on tool labels per route. Large servers have about a hundred tools.
const TOOLS_MAX: usize = 200;
/// MCP allows tool names of up to 128 characters.
const NAME_LEN_MAX: usize = 128;
/// The label of all tools without their own series.
const OTHER: &str = "other";

/// How a call ended, as reported in the metrics and the audit trail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    Success,
    /// The tool reported a failure.
    ToolError,
    /// A JSON-RPC error from the server or from Ringway.
    Error,
    /// The response is compressed, or is not JSON-RPC.
    Unread,
    /// The client disconnected, or the stream broke.
    Unanswered,
    /// The server has created a task.
    Task,
    /// The client has to repeat the call with more input.
    InputRequired,
}

impl CallOutcome {
    const ALL: [Self; 7] = [
        Self::Success,
        Self::ToolError,
        Self::Error,
        Self::Unread,
        Self::Unanswered,
        Self::Task,
        Self::InputRequired,
    ];

    pub fn is_error(self) -> bool {
        matches!(self, Self::ToolError | Self::Error | Self::Unanswered)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::ToolError => "tool_error",
            Self::Error => "error",
            Self::Unread => "unread",
            Self::Unanswered => "unanswered",
            Self::Task => "task",
            Self::InputRequired => "input_required",
        }
    }
}

#[derive(derive_more::Debug)]
#[debug("ToolCalls(..)")]
pub struct ToolCalls {
    pub recent: RecentCalls,
    pub history: CallHistory,
    pub(super) calls: RouteFamily<ToolCallLabels>,
    pub(super) seconds: Histograms<ToolLabels>,
    /// The series of each tool, by route and tool name.
    series_by_route: RwLock<BTreeMap<String, BTreeMap<String, Arc<ToolSeries>>>>,
}

#[derive(Debug)]
struct ToolSeries {
    outcomes: [Counter; CallOutcome::ALL.len()],
    seconds: Histogram,
    route_totals: Arc<RouteTotals>,
}

impl Default for ToolCalls {
    fn default() -> Self {
        Self {
            recent: RecentCalls::default(),
            history: CallHistory::default(),
            calls: RouteFamily::default(),
            seconds: Family::new_with_constructor(coarse_histogram),
            series_by_route: RwLock::default(),
        }
    }
}

impl ToolCalls {
    /// Counts a call that has ended.
    pub fn count(&self, route: &str, tool: &str, outcome: CallOutcome, took: Duration) {
        let is_real =
            matches!(outcome, CallOutcome::Success | CallOutcome::Task | CallOutcome::InputRequired);
        let count = |series: &ToolSeries| {
            series.outcomes[outcome as usize].inc();
            series.seconds.observe(took.as_secs_f64());
            series.route_totals.count_call(took, outcome.is_error());
        };
        if self.with_series(route, tool, count) {
            return;
        }

        match is_real.then(|| self.add(route, tool)).flatten() {
            Some(series) => count(&series),
            None if self.with_series(route, OTHER, count) => {}
            None => {
                if let Some(series) = self.add(route, OTHER) {
                    count(&series);
                }
            }
        }
    }

    /// Registers a tool that a server has listed.
    pub fn register(&self, route: &str, tool: &str) {
        if !self.with_series(route, tool, |_| {}) {
            self.add(route, tool);
        }
    }

    pub(super) fn retain_routes(&self, keep: impl Fn(&str) -> bool) {
        let mut series_by_route = self.series_by_route.write().unwrap_or_else(PoisonError::into_inner);
        for (route, tools) in series_by_route.iter().filter(|(route, _)| !keep(route)) {
            for tool in tools.keys() {
                let tool = escape_unprintable(tool).into_owned();
                self.seconds.remove(&ToolLabels { route: route.clone(), tool });
            }
        }
        self.calls.retain(|labels| keep(&labels.route));
        series_by_route.retain(|route, _| keep(route));
    }

    /// Calls `f` with the tool's series, and returns whether it has any.
    fn with_series(&self, route: &str, tool: &str, f: impl FnOnce(&ToolSeries)) -> bool {
        let series_by_route = self.series_by_route.read().unwrap_or_else(PoisonError::into_inner);
        let series = series_by_route.get(route).and_then(|tools| tools.get(tool));
        series.map(|series| f(series)).is_some()
    }

    /// Creates a tool's series. Returns `None` if the route has too many, or the name is invalid.
    fn add(&self, route: &str, tool: &str) -> Option<Arc<ToolSeries>> {
        let mut series_by_route = self.series_by_route.write().unwrap_or_else(PoisonError::into_inner);
        let tools = series_by_route.entry(route.to_owned()).or_default();
        let has_room = tools.len() < TOOLS_MAX && !tool.is_empty() && tool.len() <= NAME_LEN_MAX;
        if !tools.contains_key(tool) && !has_room && tool != OTHER {
            return None;
        }

        let series = tools.entry(tool.to_owned()).or_insert_with(|| {
            // Names that are rendered alike must share their series, since a duplicate is invalid.
            let (route, tool) = (route.to_owned(), escape_unprintable(tool).into_owned());
            let counter = |outcome: CallOutcome| {
                let labels =
                    ToolCallLabels { route: route.clone(), tool: tool.clone(), outcome: outcome.as_str() };
                self.calls.get_or_create(&labels)
            };
            let outcomes = CallOutcome::ALL.map(counter);
            Arc::new(ToolSeries {
                outcomes,
                route_totals: self.recent.totals(&route),
                seconds: self.seconds.get_or_create_owned(&ToolLabels { route, tool }),
            })
        });
        Some(series.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_existing_tools_get_their_own_metric_series() {
        let calls = ToolCalls::default();
        let took = Duration::from_millis(2);
        for number in 0..1_000 {
            calls.count("/x", &format!("made up {number}"), CallOutcome::Error, took);
        }
        calls.count("/x", "echo", CallOutcome::Success, took);
        calls.count("/x", "echo", CallOutcome::Error, took);
        calls.register("/x", "broken");
        calls.count("/x", "broken", CallOutcome::ToolError, took);
        let count = |tool: &str, outcome: CallOutcome| {
            let labels = ToolCallLabels { route: "/x".into(), tool: tool.into(), outcome: outcome.as_str() };
            calls.calls.family.get(&labels).map_or(0, |counter| counter.get())
        };
        assert_eq!(count(OTHER, CallOutcome::Error), 1_000);
        assert_eq!((count("echo", CallOutcome::Success), count("echo", CallOutcome::Error)), (1, 1));
        assert_eq!(count("broken", CallOutcome::ToolError), 1);
        assert_eq!(calls.series_by_route.read().expect("whole")["/x"].len(), 3);
    }

    #[test]
    fn names_that_render_alike_share_a_series() {
        let calls = ToolCalls::default();
        for tool in ["\u{1b}", "\\u{1b}"] {
            calls.count("/x", tool, CallOutcome::Success, Duration::ZERO);
        }
        let labels = ToolCallLabels { route: "/x".into(), tool: "\\u{1b}".into(), outcome: "success" };
        assert_eq!(calls.calls.family.get(&labels).map(|counter| counter.get()), Some(2));
    }

    #[test]
    fn tool_labels_per_route_are_bounded() {
        let calls = ToolCalls::default();
        for number in 0..1_000 {
            calls.count("/x", &number.to_string(), CallOutcome::Success, Duration::ZERO);
        }
        calls.register("/x", &"x".repeat(NAME_LEN_MAX + 1));
        assert_eq!(calls.series_by_route.read().expect("whole")["/x"].len(), TOOLS_MAX + 1);
    }
}
