//! All metrics of a node, and the text of `/metrics`. Per-request counters are used through cached handles
//! ([`super::requests`], [`super::peers`]); rarer ones are looked up by their labels.

use super::deaths::RecentDeaths;
use super::histograms::{Histograms, coarse_histogram, fine_histogram};
use super::peers::PeerMetrics;
use super::process::ProcessCollector;
use super::route_family::RouteFamily;
use super::schema::{self, MetricType};
use super::servers::ServerMetrics;
use super::text::MetricsFormat;
use super::tool_calls::ToolCalls;
use crate::labels::{
    BuildLabels, EndedLabels, ForwardLabels, ListenerLabels, LossLabels, MemberLabels, PartLabels,
    PeerLabels, ProblemLabels, RequestLabels, WayLabels,
};
use crate::{
    ErrorLabels, EventLabels, OutcomeLabels, PhaseLabels, RouteLabels, SecretLabels, SecretUseLabels,
    StateLabels, StrangerLabels, TakeoverLabels, UpstreamLabels, WhyLabels,
};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry};
use proto::id::NodeName;
use std::sync::atomic::AtomicU64;

pub(crate) type Seconds = Gauge<f64, AtomicU64>;

/// All metrics of a node.
#[derive(derive_more::Debug)]
#[debug("Metrics(..)")]
pub struct Metrics {
    registry: Registry,
    pub(super) requests: RouteFamily<RequestLabels>,
    /// The sum of `requests`, which `Family` does not provide.
    pub(super) requests_all: AtomicU64,
    pub(super) request_seconds: Histograms<WayLabels>,
    pub tool_calls: ToolCalls,
    pub sessions_not_found: Family<WhyLabels, Counter>,
    pub(super) forwards: Family<ForwardLabels, Counter>,
    pub(super) forward_seconds: Histograms<PeerLabels>,
    pub(super) peers: PeerMetrics,
    pub(crate) takeovers: Family<TakeoverLabels, Counter>,
    pub(super) takeover_seconds: Histogram,
    pub(super) deaths: RecentDeaths,
    pub verdicts: Counter,
    pub reborn: Counter,
    pub sessions: Family<StateLabels, Gauge>,
    pub record_copies: Gauge,
    pub opened: RouteFamily<RouteLabels>,
    pub open_seconds: Histogram,
    pub(crate) ended: Family<EndedLabels, Counter>,
    pub nodes: Family<PhaseLabels, Gauge>,
    pub streams: Gauge,
    pub children: Gauge,
    pub servers: ServerMetrics,
    pub asleep: Gauge,
    pub backup_lag: Gauge,
    pub backup_unrestored: Gauge,
    pub backup_uploaded: Counter,
    pub backup_failures: Counter,
    pub backup_restored: Counter,
    pub backup_repairs: Counter,
    pub backup_unerased: Gauge,
    pub backup_locked_out: Gauge,
    pub backup_complete: Gauge,
    pub state_len: Gauge,
    pub state_unsaved: Gauge,
    pub state_copies_min: Gauge,
    pub state_dead_peers: Gauge,
    pub state_disk_slow: Gauge,
    pub state_disk_down: Gauge,
    pub saved_states: Family<OutcomeLabels, Counter>,
    pub login_errors: RouteFamily<ErrorLabels>,
    pub member_events: RouteFamily<MemberLabels>,
    pub state_losses: RouteFamily<LossLabels>,
    pub reattached: Family<OutcomeLabels, Counter>,
    pub upstream_errors: RouteFamily<ErrorLabels>,
    pub upstream_failures: Family<UpstreamLabels, Counter>,
    pub upstream_seconds: Histograms<UpstreamLabels>,
    pub upstream_up: Family<UpstreamLabels, Gauge>,
    pub upstream_sessions: Family<UpstreamLabels, Gauge>,
    connections: Family<ListenerLabels, Counter>,
    pub overloaded: Gauge,
    pub audit_lines_dropped: Counter,
    pub events: Family<EventLabels, Counter>,
    pub secrets: Family<SecretLabels, Gauge>,
    pub secret_uses: Family<SecretUseLabels, Counter>,
    pub strangers: Family<StrangerLabels, Counter>,
    /// When the configuration in use was loaded, in seconds since the Unix epoch.
    pub config_loaded: Gauge,
    pub config_refused: Counter,
    pub problems: Family<ProblemLabels, Gauge>,
    pub config_differs: Family<PartLabels, Gauge>,
    pub(crate) lease_held: Gauge,
    pub(crate) lease_remaining: Seconds,
    pub(crate) parked: Seconds,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    pub fn new() -> Self {
        let mut metrics = Self {
            registry: Registry::default(),
            requests: RouteFamily::default(),
            requests_all: AtomicU64::new(0),
            request_seconds: Family::new_with_constructor(fine_histogram),
            tool_calls: ToolCalls::default(),
            sessions_not_found: Family::default(),
            forwards: Family::default(),
            forward_seconds: Family::new_with_constructor(coarse_histogram),
            peers: PeerMetrics::default(),
            takeovers: Family::default(),
            takeover_seconds: fine_histogram(),
            deaths: RecentDeaths::default(),
            verdicts: Counter::default(),
            reborn: Counter::default(),
            sessions: Family::default(),
            record_copies: Gauge::default(),
            opened: RouteFamily::default(),
            open_seconds: fine_histogram(),
            ended: Family::default(),
            nodes: Family::default(),
            streams: Gauge::default(),
            children: Gauge::default(),
            servers: ServerMetrics::default(),
            asleep: Gauge::default(),
            backup_lag: Gauge::default(),
            backup_unrestored: Gauge::default(),
            backup_uploaded: Counter::default(),
            backup_failures: Counter::default(),
            backup_restored: Counter::default(),
            backup_repairs: Counter::default(),
            backup_unerased: Gauge::default(),
            backup_locked_out: Gauge::default(),
            backup_complete: Gauge::default(),
            state_len: Gauge::default(),
            state_unsaved: Gauge::default(),
            state_copies_min: Gauge::default(),
            state_dead_peers: Gauge::default(),
            state_disk_slow: Gauge::default(),
            state_disk_down: Gauge::default(),
            saved_states: Family::default(),
            login_errors: RouteFamily::default(),
            member_events: RouteFamily::default(),
            state_losses: RouteFamily::default(),
            reattached: Family::default(),
            upstream_errors: RouteFamily::default(),
            upstream_failures: Family::default(),
            upstream_seconds: Family::new_with_constructor(coarse_histogram),
            upstream_up: Family::default(),
            upstream_sessions: Family::default(),
            connections: Family::default(),
            overloaded: Gauge::default(),
            audit_lines_dropped: Counter::default(),
            events: Family::default(),
            secrets: Family::default(),
            secret_uses: Family::default(),
            strangers: Family::default(),
            config_loaded: Gauge::default(),
            config_refused: Counter::default(),
            problems: Family::default(),
            config_differs: Family::default(),
            lease_held: Gauge::default(),
            lease_remaining: Seconds::default(),
            parked: Seconds::default(),
        };
        metrics.register();
        metrics
    }

    fn register(&mut self) {
        self.add("ringway_requests_total", self.requests.family.clone());
        self.add("ringway_request_seconds", self.request_seconds.clone());
        self.add("ringway_tool_calls_total", self.tool_calls.calls.family.clone());
        self.add("ringway_tool_seconds", self.tool_calls.seconds.clone());
        self.add("ringway_session_not_found_total", self.sessions_not_found.clone());
        self.add("ringway_forwards_total", self.forwards.clone());
        self.add("ringway_forward_seconds", self.forward_seconds.clone());
        self.add("ringway_takeovers_total", self.takeovers.clone());
        self.add("ringway_takeover_seconds", self.takeover_seconds.clone());
        self.add("ringway_deaths_total", self.verdicts.clone());
        self.add("ringway_rebirths_total", self.reborn.clone());
        self.add("ringway_sessions", self.sessions.clone());
        self.add("ringway_session_backups", self.record_copies.clone());
        self.add("ringway_sessions_opened_total", self.opened.family.clone());
        self.add("ringway_session_open_seconds", self.open_seconds.clone());
        self.add("ringway_sessions_ended_total", self.ended.clone());
        self.add("ringway_members", self.nodes.clone());
        self.add("ringway_streams", self.streams.clone());
        self.add("ringway_children", self.children.clone());
        self.add("ringway_sessions_asleep", self.asleep.clone());
        self.add("ringway_state_bytes", self.state_len.clone());
        self.add("ringway_state_unsaved_seconds", self.state_unsaved.clone());
        self.add("ringway_state_copies_min", self.state_copies_min.clone());
        self.add("ringway_state_dead_peers", self.state_dead_peers.clone());
        self.add("ringway_state_disk_slow", self.state_disk_slow.clone());
        self.add("ringway_state_disk_down", self.state_disk_down.clone());
        self.add("ringway_saved_states_total", self.saved_states.clone());
        self.add("ringway_login_errors_total", self.login_errors.family.clone());
        self.add("ringway_member_events_total", self.member_events.family.clone());
        self.add("ringway_state_losses_total", self.state_losses.family.clone());
        self.add("ringway_reattached_total", self.reattached.clone());
        self.add("ringway_upstream_errors_total", self.upstream_errors.family.clone());
        self.add("ringway_upstream_failures_total", self.upstream_failures.clone());
        self.add("ringway_upstream_seconds", self.upstream_seconds.clone());
        self.add("ringway_upstream_up", self.upstream_up.clone());
        self.add("ringway_upstream_sessions", self.upstream_sessions.clone());
        self.add("ringway_connections_total", self.connections.clone());
        self.add("ringway_overloaded", self.overloaded.clone());
        self.add("ringway_events_total", self.events.clone());
        self.add("ringway_secrets", self.secrets.clone());
        self.add("ringway_other_secret_uses_total", self.secret_uses.clone());
        self.add("ringway_strangers_total", self.strangers.clone());
        self.add("ringway_config_loaded_timestamp_seconds", self.config_loaded.clone());
        self.add("ringway_config_refused_total", self.config_refused.clone());
        self.add("ringway_problems", self.problems.clone());
        self.add("ringway_config_differs", self.config_differs.clone());
        self.add("ringway_lease_held", self.lease_held.clone());
        self.add("ringway_lease_remaining_seconds", self.lease_remaining.clone());
        self.add("ringway_parked_seconds", self.parked.clone());
        self.add("ringway_audit_lines_dropped_total", self.audit_lines_dropped.clone());
        self.registry.register_collector(Box::new(self.servers.clone()));
        self.registry.register_collector(Box::new(ProcessCollector));
    }

    /// Creates the metrics of a running node. Takes the metrics that its peer socket and its log keep.
    pub fn for_node(
        name: &NodeName,
        [sent, received]: [Counter; 2],
        relayed_peers: Gauge,
        log_lines_dropped: Counter,
    ) -> Self {
        let mut metrics = Self::new();
        let build = Family::<BuildLabels, Gauge>::default();
        let labels = BuildLabels { version: env!("CARGO_PKG_VERSION"), node: name.to_string() };
        build.get_or_create(&labels).set(1);
        metrics.add("ringway_build_info", build);
        metrics.add("ringway_peer_sent_bytes_total", sent);
        metrics.add("ringway_peer_received_bytes_total", received);
        metrics.add("ringway_peers_relayed", relayed_peers);
        metrics.add("ringway_log_lines_dropped_total", log_lines_dropped);
        metrics
    }

    /// Adds the series that exist only while traces are exported.
    pub fn add_span_counters(&mut self, sent: Counter, dropped: Family<WhyLabels, Counter>) {
        self.add("ringway_spans_sent_total", sent);
        self.add("ringway_spans_dropped_total", dropped);
    }

    /// Only a node that uploads has these metrics, so that a lag of zero always means a complete backup.
    pub fn add_backup_metrics(&mut self) {
        self.add("ringway_backup_lag_seconds", self.backup_lag.clone());
        self.add("ringway_backup_unrestored_states", self.backup_unrestored.clone());
        self.add("ringway_backup_uploaded_bytes_total", self.backup_uploaded.clone());
        self.add("ringway_backup_failures_total", self.backup_failures.clone());
        self.add("ringway_backup_restored_states_total", self.backup_restored.clone());
        self.add("ringway_backup_repairs_total", self.backup_repairs.clone());
        self.add("ringway_backup_unerased_states", self.backup_unerased.clone());
        self.add("ringway_backup_locked_out", self.backup_locked_out.clone());
        self.add("ringway_backup_compared", self.backup_complete.clone());
    }

    /// Returns the counter of a listener's accepted connections.
    pub fn connections(&self, mouth: &'static str) -> Counter {
        self.connections.get_or_create_owned(&ListenerLabels { mouth })
    }

    pub fn count_takeover(&self, how: &'static str, outcome: &'static str) {
        self.takeovers.get_or_create(&TakeoverLabels { how, outcome }).inc();
    }

    pub fn count_session_end(&self, why: &'static str) {
        self.ended.get_or_create(&EndedLabels { why }).inc();
    }

    /// A lease without an end has `u64::MAX` as `serves_until_ms`.
    pub fn set_lease(&self, now_ms: u64, serves_until_ms: u64) {
        let seconds = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e3;
        let remaining =
            if serves_until_ms == u64::MAX { f64::INFINITY } else { seconds(now_ms, serves_until_ms) };
        self.lease_held.set(i64::from(now_ms < serves_until_ms));
        self.lease_remaining.set(remaining);
        // A node that never had a lease is joining, not parked.
        self.parked.set(if serves_until_ms == 0 { 0.0 } else { seconds(serves_until_ms, now_ms) });
    }

    /// Renders the body of `/metrics`.
    pub fn render(&self, format: MetricsFormat) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to memory can't fail");
        format.convert(text)
    }

    fn add(&mut self, name: &'static str, metric: impl Metric) {
        let info = schema::metric_named(name);
        // The library adds `_total` to counters itself.
        let name =
            if info.kind == MetricType::Counter { name.strip_suffix("_total").unwrap_or(name) } else { name };
        self.registry.register(name, info.help, metric);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::SCHEMA;
    use crate::{RequestCounters, RouteUsage, ServerTotals};
    use proto::wire::MemoryUsage;
    use std::collections::BTreeSet;
    use std::fmt::Write as _;
    use std::path::Path;
    use std::sync::Arc;

    /// Returns a node's metrics with at least one sample each, since empty families are not rendered.
    fn populated() -> Arc<Metrics> {
        let name = "a".parse().expect("a plain name");
        let mut metrics = Metrics::for_node(&name, Default::default(), Gauge::default(), Counter::default());
        let dropped_spans = Family::<WhyLabels, Counter>::default();
        dropped_spans.get_or_create(&WhyLabels { why: "full" }).inc();
        metrics.add_span_counters(Counter::default(), dropped_spans);
        metrics.add_backup_metrics();
        let metrics = Arc::new(metrics);
        let route = || "/x".to_owned();
        drop(RequestCounters::new(&metrics, ["/x"]));
        metrics.tool_calls.register("/x", "echo");
        metrics.sessions_not_found.get_or_create(&WhyLabels { why: "forged" }).inc();
        metrics.forwards.get_or_create(&ForwardLabels { peer: "b".into(), outcome: "answered" }).inc();
        metrics.forward_seconds.get_or_create(&PeerLabels { peer: "b".into() }).observe(0.1);
        metrics.takeovers.get_or_create(&TakeoverLabels { how: "reattach", outcome: "served" }).inc();
        metrics.sessions.get_or_create(&StateLabels { state: "live" }).set(1);
        metrics.nodes.get_or_create(&PhaseLabels { phase: "active" }).set(1);
        metrics.opened.get_or_create(&RouteLabels { route: route() }).inc();
        metrics.count_session_end("deleted");
        metrics.problems.get_or_create(&ProblemLabels { kind: "node_dead", severity: "warning" }).set(0);
        metrics.config_differs.get_or_create(&PartLabels { part: "keys" }).set(0);
        metrics.saved_states.get_or_create(&OutcomeLabels { outcome: "saved" }).inc();
        metrics
            .member_events
            .get_or_create(&MemberLabels { route: route(), member: route(), event: "lost" })
            .inc();
        metrics.login_errors.get_or_create(&ErrorLabels { route: route(), reason: "login_refused" }).inc();
        metrics.state_losses.get_or_create(&LossLabels { route: route(), evidence: "disowned" }).inc();
        metrics.reattached.get_or_create(&OutcomeLabels { outcome: "resumed" }).inc();
        metrics.upstream_errors.get_or_create(&ErrorLabels { route: route(), reason: "overloaded" }).inc();
        let upstream =
            UpstreamLabels { route: route(), upstream: "http://u/".into(), address: String::new() };
        metrics.upstream_failures.get_or_create(&upstream).inc();
        metrics.upstream_seconds.get_or_create(&upstream).observe(0.1);
        metrics.upstream_up.get_or_create(&upstream).set(1);
        metrics.upstream_sessions.get_or_create(&upstream).set(1);
        metrics.connections("clients").inc();
        metrics.servers.set(ServerTotals {
            memory: Some(MemoryUsage { used_bytes: 1, limit_bytes: 2, source: String::new() }),
            routes: [(route(), RouteUsage { servers: 3, memory_bytes: 4, cores: 0.5 })].into(),
            stops: vec![(route(), "node_memory", 6)],
            evicted: 7,
            moved: 8,
            refused: 9,
        });
        metrics.events.get_or_create(&EventLabels { kind: "joined" }).inc();
        let fingerprint = || "01234567".to_owned();
        metrics.secrets.get_or_create(&SecretLabels { fingerprint: fingerprint(), role: "used" }).set(1);
        let labels = SecretUseLabels { fingerprint: fingerprint(), by: "client" };
        metrics.secret_uses.get_or_create(&labels).inc();
        metrics.strangers.get_or_create(&StrangerLabels { at: "datagram" }).inc();
        metrics
    }

    /// Returns the schema's metrics that this platform provides.
    fn available() -> impl Iterator<Item = &'static schema::MetricInfo> {
        let is_linux = ringway_os::sys::current().name() == "linux";
        SCHEMA.iter().filter(move |info| is_linux || !info.name.starts_with("process_"))
    }

    #[test]
    fn rendered_metrics_match_schema() {
        let text = populated().render(MetricsFormat::Plain);
        let type_name = |type_name| match type_name {
            MetricType::Counter => "counter",
            MetricType::Gauge => "gauge",
            MetricType::Histogram => "histogram",
        };
        let described = |info: &schema::MetricInfo| {
            let schema::MetricInfo { name, kind, help, .. } = info;
            format!("# HELP {name} {help}.\n# TYPE {name} {}\n", type_name(*kind))
        };
        for info in available() {
            assert!(text.contains(&described(info)), "{}\n{text}", described(info));
        }
        let shown = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
        let shown: BTreeSet<_> = shown.collect();
        assert_eq!(shown, available().map(|info| info.name).collect::<BTreeSet<_>>());
        assert!(populated().render(MetricsFormat::OpenMetrics).ends_with("# EOF\n"));
    }

    #[test]
    fn rendered_labels_match_schema() {
        let text = populated().render(MetricsFormat::Plain);
        for info in available() {
            let samples = text.lines().filter(|line| {
                line.strip_prefix(info.name).is_some_and(|rest| {
                    rest.starts_with(['{', ' ']) || rest.starts_with("_bucket") || rest.starts_with("_sum")
                })
            });
            let samples: Vec<_> = samples.collect();
            assert!(!samples.is_empty(), "{}: no sample\n{text}", info.name);
            let expected =
                info.labels.split([',', ';']).map(|label| label.split('=').next().unwrap_or_default().trim());
            let expected: Vec<_> = expected.collect();
            let values = ["local", "forwarded", "takeover", "refused"];
            for sample in samples {
                let labels = sample.split_once('{').map_or("", |(_, rest)| rest);
                let named = labels.split("\",").filter_map(|label| Some(label.split_once("=\"")?.0));
                for label in named.filter(|label| *label != "le") {
                    let known = expected.contains(&label) && !values.contains(&label);
                    assert!(known, "{sample}: {label} is not listed as one of {expected:?}");
                }
            }
        }
    }

    #[test]
    fn server_metrics_show_the_latest_totals() {
        let metrics = populated();
        let before = metrics.render(MetricsFormat::Plain);
        metrics.servers.set(ServerTotals::default());
        let after = metrics.render(MetricsFormat::Plain);
        for sample in [
            "ringway_memory_used_bytes 1",
            "ringway_memory_limit_bytes 2",
            r#"ringway_servers{route="/x"} 3"#,
            r#"ringway_server_memory_bytes{route="/x"} 4"#,
            r#"ringway_server_cpu_cores{route="/x"} 0.5"#,
            r#"ringway_server_stops_total{route="/x",cause="node_memory"} 6"#,
            "ringway_server_evictions_total 7",
            "ringway_server_moves_total 8",
            "ringway_server_refusals_total 9",
        ] {
            assert!(before.contains(sample) && !after.contains(sample), "{sample}\n{before}");
        }
    }

    fn read_deploy_file(file: &str) -> String {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy").join(file);
        std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    #[test]
    fn metrics_md_matches_schema() {
        let mut text = String::from(
            "# Metrics\n\nWhat `GET /metrics` on the admin address shows, in Prometheus' text format or in \
             OpenMetrics, as is asked for.\nThis is written by the test that compares it with the program; \
             labels never hold anything that a client chooses.\n\n| name | type | labels | what it is |\n\
             |---|---|---|---|\n",
        );
        for schema::MetricInfo { name, kind, labels, help } in &SCHEMA {
            let kind = format!("{kind:?}").to_lowercase();
            writeln!(text, "| `{name}` | {kind} | {labels} | {help} |")
                .expect("writing to memory can't fail");
        }
        if std::env::var_os("RINGWAY_WRITE_METRICS").is_some() {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/METRICS.md");
            std::fs::write(path, &text).expect("the folder is there");
        }

        let how = "RINGWAY_WRITE_METRICS=1 cargo test -p ringway-metrics metrics_md_matches_schema writes it";
        assert!(read_deploy_file("METRICS.md") == text, "deploy/METRICS.md is not the list: {how}");
    }

    #[test]
    fn dashboards_and_alerts_use_existing_metrics() {
        for file in ["grafana/ringway.json", "prometheus/alerts.yml", "prometheus/alerts_test.yml"] {
            let text = read_deploy_file(file);
            let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
            let words = text.split(|c| !is_word(c));
            let used: BTreeSet<_> =
                words.filter(|word| word.starts_with("ringway_") || word.starts_with("process_")).collect();
            assert!(used.len() >= 5, "{file}: {used:?}");
            for word in used {
                let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| word.strip_suffix(end));
                let matches = |info: &schema::MetricInfo| {
                    info.name == word || (info.kind == MetricType::Histogram && base == Some(info.name))
                };
                assert!(SCHEMA.iter().any(matches), "{file} asks for {word}");
            }
        }
    }

    #[test]
    fn lease_gauges_track_remaining_and_parked_time() {
        let metrics = Metrics::new();
        let seen = |now, until| {
            metrics.set_lease(now, until);
            (metrics.lease_held.get(), metrics.lease_remaining.get(), metrics.parked.get())
        };
        assert_eq!(seen(5_000, 0), (0, 0.0, 0.0), "it joins");
        assert_eq!(seen(5_000, 6_200), (1, 1.2, 0.0));
        assert_eq!(seen(9_200, 6_200), (0, 0.0, 3.0));
        assert_eq!(seen(9_200, u64::MAX), (1, f64::INFINITY, 0.0));
    }

    #[test]
    fn endless_lease_is_rendered_as_infinity() {
        let metrics = Metrics::new();
        metrics.set_lease(5_000, u64::MAX);
        for format in [MetricsFormat::Plain, MetricsFormat::OpenMetrics] {
            let text = metrics.render(format);
            assert!(text.contains("\nringway_lease_remaining_seconds +Inf\n"), "{text}");
        }
    }
}
