//! The standard `process_*` metrics of Prometheus' client libraries, on systems that report them.

use super::schema;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;

#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(usage) = ringway_os::sys::current().process_usage() else { return Ok(()) };
        let help = |name| format!("{}.", schema::metric_named(name).help); // as the registry does
        let cpu = ConstCounter::new(usage.cpu_s);
        // The encoder adds `_total`.
        let named = help("process_cpu_seconds_total");
        cpu.encode(encoder.encode_descriptor("process_cpu_seconds", &named, None, cpu.metric_type())?)?;
        let started = ConstGauge::new(usage.started_s);
        let name = "process_start_time_seconds";
        started.encode(encoder.encode_descriptor(name, &help(name), None, started.metric_type())?)?;
        for (name, value) in [
            ("process_resident_memory_bytes", usage.resident),
            ("process_virtual_memory_bytes", usage.virtual_len),
            ("process_open_fds", usage.open_files),
            ("process_max_fds", usage.files_max),
        ] {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, &help(name), None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}
