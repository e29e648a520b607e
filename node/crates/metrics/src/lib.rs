//! Keeps a node's Prometheus metrics.
//!
//! [`schema`] lists all of them.

pub mod call_history;
mod deaths;
mod histograms;
mod labels;
mod metrics;
mod peers;
mod process;
mod recent_calls;
mod requests;
mod route_family;
mod schema;
mod servers;
mod text;
mod timers;
mod tool_calls;

pub use labels::*;
pub use metrics::Metrics;
pub use peers::ForwardStatus;
pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::gauge::Gauge;
pub use prometheus_client::metrics::histogram::Histogram;
pub use recent_calls::{MINUTES_MAX, RecentCalls, current_minute};
pub use requests::{ANSWERED, RequestCounters, ServedBy};
pub use servers::{RouteUsage, ServerMetrics, ServerTotals};
pub use text::MetricsFormat;
pub use tool_calls::CallOutcome;
