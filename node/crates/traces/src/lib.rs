//! Exports OpenTelemetry spans of sampled requests.
//!
//! [`traces`] creates the spans, and [`otlp`] sends them to a collector.

mod otlp;
mod otlp_client;
mod span;
mod timers;
mod traceparent;
mod traces;

pub use opentelemetry::trace::SpanKind;
pub use otlp::{SpanExport, SpanQueue, span_export};
pub use span::Span;
pub use traceparent::TRACEPARENT;
pub use traces::{Traces, trace_id};
