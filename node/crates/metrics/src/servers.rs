//! The metrics of a node's memory and of its stdio servers. They come from a snapshot, so that a scrape sees consistent
//! figures, and the series of a route disappear with the route.

use super::schema;
use crate::labels::{RouteLabels, StopLabels};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use proto::wire::MemoryUsage;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

#[derive(Debug, Default)]
pub struct ServerTotals {
    /// `None` if the node can't measure its memory.
    pub memory: Option<MemoryUsage>,
    pub routes: BTreeMap<String, RouteUsage>,
    /// The route, the cause, and the number of servers that were stopped for it.
    pub stops: Vec<(String, &'static str, u64)>,
    pub evicted: u64,
    pub moved: u64,
    pub refused: u64,
}

/// The sum over the running servers of a route.
#[derive(Debug, Default)]
pub struct RouteUsage {
    pub servers: u32,
    pub memory_bytes: u64,
    pub cores: f64,
}

#[derive(Clone, Debug, Default)]
pub struct ServerMetrics(Arc<Mutex<ServerTotals>>);

impl ServerMetrics {
    pub fn set(&self, totals: ServerTotals) {
        *self.0.locked() = totals;
    }
}

impl Collector for ServerMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut encode = |name: &str, metric: &dyn EncodeMetric| {
            // The registry ends each help text with a period, and the encoder adds `_total`.
            let help = format!("{}.", schema::metric_named(name).help);
            let name = name.trim_end_matches("_total");
            metric.encode(encoder.encode_descriptor(name, &help, None, metric.metric_type())?)
        };
        let totals = self.0.locked();

        if let Some(memory) = &totals.memory {
            encode("ringway_memory_limit_bytes", &ConstGauge::new(memory.limit_bytes as f64))?;
            encode("ringway_memory_used_bytes", &ConstGauge::new(memory.used_bytes as f64))?;
        }
        encode("ringway_servers", &totals.by_route(|usage| usage.servers.into()))?;
        encode("ringway_server_memory_bytes", &totals.by_route(|usage| usage.memory_bytes as f64))?;
        encode("ringway_server_cpu_cores", &totals.by_route(|usage| usage.cores))?;
        encode("ringway_server_stops_total", &totals.stops_by_cause())?;
        encode("ringway_server_evictions_total", &ConstCounter::new(totals.evicted))?;
        encode("ringway_server_moves_total", &ConstCounter::new(totals.moved))?;
        encode("ringway_server_refusals_total", &ConstCounter::new(totals.refused))
    }
}

impl ServerTotals {
    fn by_route(&self, value: fn(&RouteUsage) -> f64) -> impl EncodeMetric {
        let family = Family::<RouteLabels, Gauge<f64, AtomicU64>>::default();
        for (route, usage) in &self.routes {
            family.get_or_create(&RouteLabels { route: route.clone() }).set(value(usage));
        }
        family
    }

    fn stops_by_cause(&self) -> impl EncodeMetric {
        let family = Family::<StopLabels, Counter>::default();
        for (route, cause, count) in &self.stops {
            family.get_or_create(&StopLabels { route: route.clone(), cause }).inc_by(*count);
        }
        family
    }
}
