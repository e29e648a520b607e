//! Logs ([`logging`]), metrics ([`metrics`], all listed in [`catalog`]), spans of sampled requests ([`traces`]) and the
//! audit trail ([`audit`]). [`request_context`] holds the current request's log fields.

mod audit;
mod catalog;
mod deaths;
mod histograms;
mod history;
mod labels;
mod log_writer;
mod logging;
mod metrics;
mod otlp;
mod otlp_client;
mod peers;
mod process;
mod recent_calls;
pub mod request_context;
mod requests;
mod span;
mod targets;
mod text;
mod tool_calls;
mod traceparent;
mod traces;

pub use audit::{AuditLine, AuditTrail};
pub use history::{SESSION, session_history};
pub use labels::*;
pub use logging::{change_logging, flush_log, print_stderr, start_logging};
pub use metrics::Metrics;
pub use opentelemetry::trace::SpanKind;
pub use otlp::{SpanExport, SpanQueue, span_export};
pub use peers::ForwardStatus;
pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::gauge::Gauge;
pub use prometheus_client::metrics::histogram::Histogram;
pub use recent_calls::RecentCalls;
pub use request_context::RequestContext;
pub use requests::{ANSWERED, RequestCounters, ServedBy};
pub use span::Span;
pub use text::MetricsFormat;
pub use tool_calls::CallOutcome;
pub use traceparent::TRACEPARENT;
pub use traces::trace_id;
