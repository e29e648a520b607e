//! Queues finished spans and exports them in batches. If the collector is slow or absent, spans are dropped and
//! counted; nothing waits for it. The SDK's batch processor is not used, because it does not expose these counts.

use super::otlp_client::{collector_from_env, exporter};
use crate::timers::{EXPORT_RETRY, FLUSH_TIMEOUT};
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use ringway_config::{Collector, otel_variable};
use ringway_metrics::{Metrics, WhyLabels};
use ringway_os::{Condition, ConditionKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Default capacity of the span queue. A span takes about 1 KiB.
const QUEUE_LEN: u32 = 4_096;
/// Default limit on spans per request, and on the milliseconds that the first waits for others.
const BATCH_LEN: u32 = 512;
const BATCH_DELAY_MS: u32 = 1_000;

/// The non-blocking sender of finished spans.
#[derive(Clone, Debug)]
pub struct SpanQueue {
    spans: mpsc::Sender<SpanData>,
    pub(super) counts: Arc<SpanCounters>,
}

/// Counters of sent and dropped spans.
#[derive(Debug)]
pub(super) struct SpanCounters {
    pub(super) sent: Counter,
    pub(super) dropped: Family<WhyLabels, Counter>,
    /// Spans dropped because the queue was full.
    full: Counter,
    /// Spans dropped because the collector did not accept them.
    refused: Counter,
}

impl Default for SpanCounters {
    fn default() -> Self {
        let dropped = Family::<WhyLabels, Counter>::default();
        let [full, refused] =
            ["full", "collector"].map(|why| dropped.get_or_create_owned(&WhyLabels { why }));
        Self { sent: Counter::default(), dropped, full, refused }
    }
}

impl SpanQueue {
    pub(super) fn new(capacity: usize) -> (Self, mpsc::Receiver<SpanData>) {
        let (spans, receiver) = mpsc::channel(capacity);
        (Self { spans, counts: Arc::default() }, receiver)
    }

    /// Adds the counters of sent and dropped spans to `metrics`.
    pub fn register(&self, metrics: &mut Metrics) {
        metrics.add_span_counters(self.counts.sent.clone(), self.counts.dropped.clone());
    }

    pub(super) fn put(&self, span: SpanData) {
        if self.spans.try_send(span).is_err() {
            self.counts.full.inc();
        }
    }
}

/// The task that exports the queued spans.
#[derive(Debug)]
pub struct SpanExport {
    /// Dropped to stop the task.
    running: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl SpanExport {
    /// Exports the remaining spans without delay, and stops.
    pub async fn flush(self) {
        drop(self.running);
        if tokio::time::timeout(FLUSH_TIMEOUT, self.task).await.is_err() {
            tracing::warn!("the collector did not accept the last spans within {FLUSH_TIMEOUT:?}");
        }
    }
}

/// Starts exporting spans, if `collector` or the environment names a collector.
///
/// Invalid `OTEL_*` variables only turn tracing off, since they may be meant for other programs on the host.
pub fn span_export(collector: Option<Collector>, node: &str) -> Option<(SpanQueue, SpanExport)> {
    let collector = collector.map(Ok).or_else(|| collector_from_env().transpose())?;
    let exporter = collector.and_then(|collector| exporter(collector, node));
    let report = |error: &anyhow::Error| {
        let remedy = "correct the OTEL_* variables or set OTEL_SDK_DISABLED=true, and restart the node";
        Condition::begin(ConditionKind::Other, "otlp", format!("traces are not exported: {error:#}"), remedy)
            .keep_until_exit();
    };
    let exporter = exporter.inspect_err(report).ok()?;
    let (queue, spans) = SpanQueue::new(batch_option("MAX_QUEUE_SIZE", QUEUE_LEN) as usize);
    let (running, stopped) = watch::channel(());
    let task = ringway_runtime::spawn(export(exporter, spans, queue.counts.clone(), stopped));
    Some((queue, SpanExport { running, task }))
}

fn batch_option(name: &str, default: u32) -> u32 {
    let value = otel_variable(&format!("BSP_{name}")).and_then(|value| value.parse().ok());
    value.filter(|value| *value > 0).unwrap_or(default)
}

/// Waits for the next span. After a stop, returns only spans that are already queued.
async fn next_span(
    spans: &mut mpsc::Receiver<SpanData>,
    stopped: &mut watch::Receiver<()>,
) -> Option<SpanData> {
    tokio::select! {
        span = spans.recv() => span,
        _ = stopped.changed() => spans.try_recv().ok(),
    }
}

async fn export(
    exporter: impl SpanExporter,
    mut spans: mpsc::Receiver<SpanData>,
    counts: Arc<SpanCounters>,
    mut stopped: watch::Receiver<()>,
) {
    let len_max = batch_option("MAX_EXPORT_BATCH_SIZE", BATCH_LEN) as usize;
    let delay = Duration::from_millis(batch_option("SCHEDULE_DELAY", BATCH_DELAY_MS).into());
    let mut is_failing = false;
    loop {
        let first = tokio::select! {
            span = next_span(&mut spans, &mut stopped) => span,
            () = tokio::time::sleep(EXPORT_RETRY), if is_failing => {
                is_failing = exporter.export(Vec::new()).await.is_err();
                continue;
            }
        };
        let Some(first) = first else { return };
        let mut batch = vec![first];
        let deadline = Instant::now() + delay;
        while batch.len() < len_max
            && let Ok(Some(span)) =
                tokio::time::timeout_at(deadline, next_span(&mut spans, &mut stopped)).await
        {
            batch.push(span);
        }
        let count = batch.len() as u64;
        is_failing = exporter.export(batch).await.is_err();
        let counter = if is_failing { &counts.refused } else { &counts.sent };
        counter.inc_by(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traces::Traces;
    use hyper::Method;
    use ringway_http::headers::Headers;

    #[test]
    fn full_queue_drops_and_counts_spans() {
        let (queue, mut receiver) = SpanQueue::new(2);
        let counts = queue.counts.clone();
        let traces = Traces::new(queue, 1.0);
        for _ in 0..5 {
            drop(traces.start_request_span(&mut Headers::new(), &Method::GET));
        }
        assert_eq!(counts.full.get(), 3);
        assert!(receiver.try_recv().is_ok() && receiver.try_recv().is_ok() && receiver.try_recv().is_err());
    }

    #[tokio::test]
    async fn unreachable_collector_only_loses_spans() {
        let gone = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", gone.local_addr().expect("bound"));
        drop(gone);
        let (queue, exporting) = span_export(Collector::parse(&url).ok(), "a").expect("a collector");
        let counts = queue.counts.clone();
        let traces = Traces::new(queue, 1.0);
        drop(traces.start_request_span(&mut Headers::new(), &Method::GET));
        drop(traces);
        exporting.task.await.expect("no panic");
        assert_eq!((counts.refused.get(), counts.sent.get(), counts.full.get()), (1, 0, 0));
    }
}
