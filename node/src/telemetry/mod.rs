//! Logs on stderr ([`logging`], filtered by [`mod@log_filter`]), metrics for `/metrics` ([`metrics`]), and spans of sampled requests for a collector
//! ([`traces`]).
//!
//! [`listed`] lists all metrics. [`requests`] and [`peers`] count the most frequent events without looking up labels,
//! [`process`] reads the metrics of the process, and [`text`] has the two formats. [`traceparent`] parses the header of
//! a trace, and [`otlp`] sends the spans. [`request_context`] tells what a request is about.

mod audit;
mod deaths;
mod histograms;
mod history;
mod labels;
mod listed;
mod log_filter;
mod log_writer;
mod logging;
mod metrics;
mod otlp;
mod peers;
mod process;
pub(crate) mod request_context;
mod requests;
mod text;
mod tool_calls;
mod traceparent;
mod traces;

pub(crate) use audit::{AuditLine, AuditTrail};
pub(crate) use history::{SESSION, history_of};
pub(crate) use labels::{
    ErrorLabels, EventLabels, LossLabels, OutcomeLabels, PhaseLabels, RouteLabels, SecretLabels,
    SecretUseLabels, StateLabels, StrangerLabels, TakeoverLabels, UpstreamLabels, WhyLabels,
};
pub(crate) use log_filter::log_filter;
pub(crate) use logging::{change_logging, flush_log, say, start_logging};
pub(crate) use metrics::Metrics;
pub(crate) use otlp::{Outbox, WAITING_MAX, export};
pub(crate) use peers::Forwarded;
pub(crate) use prometheus_client::metrics::{counter::Counter, gauge::Gauge, histogram::Histogram};
pub(crate) use request_context::RequestContext;
pub(crate) use requests::{ANSWERED, Requests, Way};
pub(crate) use text::Format;
pub(crate) use tool_calls::CallOutcome;
pub(crate) use traceparent::TRACEPARENT;
pub(crate) use traces::{Kind, trace_id};
