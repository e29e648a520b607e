//! The schema of all metrics: names, labels and help texts. Only these can be registered; tests compare
//! `deploy/METRICS.md`, the dashboards and the alerts with it.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MetricType {
    Counter,
    Gauge,
    Histogram,
}

/// The description of one metric.
#[derive(Debug)]
pub(super) struct MetricInfo {
    /// The name as Prometheus sees it; a counter's ends in `_total`.
    pub(super) name: &'static str,
    pub(super) kind: MetricType,
    /// The label names, with their values if there are few. Shown in `deploy/METRICS.md` and checked by a test.
    #[cfg_attr(not(test), expect(dead_code))]
    pub(super) labels: &'static str,
    pub(super) help: &'static str,
}

const fn counter(name: &'static str, labels: &'static str, help: &'static str) -> MetricInfo {
    MetricInfo { name, kind: MetricType::Counter, labels, help }
}

const fn gauge(name: &'static str, labels: &'static str, help: &'static str) -> MetricInfo {
    MetricInfo { name, kind: MetricType::Gauge, labels, help }
}

const fn histogram(name: &'static str, labels: &'static str, help: &'static str) -> MetricInfo {
    MetricInfo { name, kind: MetricType::Histogram, labels, help }
}

pub(super) const SCHEMA: [MetricInfo; 81] = [
    counter("ringway_requests_total", "route, outcome, hops", "Requests by route, outcome and peer hops"),
    histogram(
        "ringway_request_seconds",
        "way = local, forwarded, takeover, refused",
        "Time from a request's headers to its response's headers: served by this node, by another node, after \
         the session's owner was lost, or answered without an upstream",
    ),
    counter(
        "ringway_tool_calls_total",
        "route, tool, outcome = success, tool_error, error, unread, unanswered, task, input_required",
        "Calls of tools; those that no server is known to have, and more than 200 of a route, count as other",
    ),
    histogram("ringway_tool_seconds", "route, tool", "Time from a call's headers to its answer"),
    counter(
        "ringway_session_not_found_total",
        "why = forged, other_route, unknown, deleted, expired, lost_upstream, lost_owner, ...",
        "404 responses for sessions, by reason; clients are not told the reason",
    ),
    gauge("ringway_sessions", "state = live, idle", "Sessions that this node owns"),
    gauge("ringway_session_backups", "", "Other nodes' sessions whose record this node keeps as a backup"),
    counter("ringway_sessions_opened_total", "route", "Sessions opened on this node"),
    counter(
        "ringway_sessions_ended_total",
        "why = deleted, expired, lost_upstream, lost_owner, ended_by_operator",
        "Sessions that ended on this node; those that other nodes take over don't count",
    ),
    histogram(
        "ringway_session_open_seconds",
        "",
        "Time to open a session: the upstream's response, and the first backup on another node",
    ),
    counter(
        "ringway_forwards_total",
        "peer, outcome = answered, refused, not_here, unsent",
        "Requests forwarded to the session's owner, by node and outcome",
    ),
    histogram(
        "ringway_forward_seconds",
        "peer",
        "Time from forwarding a request to another node to the response's headers",
    ),
    counter(
        "ringway_takeovers_total",
        "how = reattach, reinitialize; outcome = served, failed, lost, nothing_left",
        "Sessions taken over from nodes that have ended, by method and outcome",
    ),
    histogram(
        "ringway_takeover_seconds",
        "",
        "Time from the first sign that a node has ended until this node served one of its sessions; counted \
         if a client asked for one within a minute",
    ),
    gauge("ringway_members", "phase = joining, active, draining, dead", "Nodes of the cluster by phase"),
    counter("ringway_deaths_total", "", "Incarnations of other nodes that the cluster agreed have ended"),
    counter(
        "ringway_rebirths_total",
        "",
        "Times that the cluster declared this node dead and it continued as a new incarnation",
    ),
    gauge(
        "ringway_config_loaded_timestamp_seconds",
        "",
        "When the configuration in use was loaded, in seconds since the Unix epoch",
    ),
    counter(
        "ringway_config_refused_total",
        "",
        "Reloads of the configuration, or of a file that it names, that found a mistake or an unreadable file",
    ),
    gauge(
        "ringway_problems",
        "kind; severity = warning, critical",
        "The current problems that this node reports to `ringway status`",
    ),
    gauge(
        "ringway_config_differs",
        "part = routes, rules, keys, packages, backups",
        "1 while nodes have differed in this part of their configuration for 5 s or longer",
    ),
    gauge("ringway_lease_held", "", "1 while this node holds its lease and may serve sessions, else 0"),
    gauge(
        "ringway_lease_remaining_seconds",
        "",
        "Seconds left on this node's lease if no further acknowledgement arrives; +Inf if it needs none",
    ),
    gauge("ringway_parked_seconds", "", "Seconds since this node lost its lease; 0 while it holds one"),
    gauge("ringway_streams", "", "Responses in progress to clients"),
    counter(
        "ringway_reattached_total",
        "outcome = resumed, given_up",
        "Event streams of clients whose session's owner was lost, by outcome",
    ),
    gauge("ringway_children", "", "Child processes of stdio servers"),
    gauge(
        "ringway_memory_limit_bytes",
        "",
        "Memory that this node and its stdio servers may use; absent if it is not measured",
    ),
    gauge("ringway_memory_used_bytes", "", "Memory that counts towards the limit of this node"),
    gauge("ringway_servers", "route", "Stdio servers that run on this node"),
    gauge("ringway_server_memory_bytes", "route", "Private memory of stdio servers and their descendants"),
    gauge("ringway_server_cpu_cores", "route", "Recent CPU load of stdio servers and their descendants"),
    counter(
        "ringway_server_stops_total",
        "route, cause = route_memory, node_memory, route_disk, node_disk, node_pids",
        "Stdio servers stopped because they exceeded their route's limit, or to protect the node",
    ),
    counter("ringway_server_evictions_total", "", "Idle stdio servers put to sleep to make room"),
    counter(
        "ringway_server_moves_total",
        "",
        "Stdio servers stopped so that they continue on a node with more room",
    ),
    counter("ringway_server_refusals_total", "", "Starts of stdio servers refused for lack of room"),
    gauge(
        "ringway_sessions_asleep",
        "",
        "Sessions without a child process until their next request (idle, evicted or inherited)",
    ),
    gauge(
        "ringway_backup_lag_seconds",
        "",
        "Age of the oldest change that the backup may lack, or how long its store has failed; only with backup",
    ),
    gauge(
        "ringway_backup_unrestored_states",
        "",
        "States that do not continue the data in the backup; only with backup",
    ),
    counter("ringway_backup_uploaded_bytes_total", "", "Bytes uploaded to the backup; only with backup"),
    counter(
        "ringway_backup_failures_total",
        "",
        "Failed attempts to reach the backup, to upload a state or to delete obsolete objects; only with backup",
    ),
    counter(
        "ringway_backup_restored_states_total",
        "",
        "States restored from the backup because the cluster lacked them or their last changes; only with backup",
    ),
    counter(
        "ringway_backup_repairs_total",
        "",
        "States whose backup was found missing or unreadable, and was repaired; only with backup",
    ),
    gauge(
        "ringway_backup_unerased_states",
        "",
        "States whose obsolete objects the store has refused to delete; only with backup",
    ),
    gauge(
        "ringway_backup_locked_out",
        "",
        "1 while another cluster writes the backup, so that this cluster only reads it; only with backup",
    ),
    gauge(
        "ringway_backup_compared",
        "",
        "1 once the cluster is known to have all states of the backup; only with backup",
    ),
    gauge("ringway_state_bytes", "", "Size of the folders in which stdio servers keep their state"),
    gauge(
        "ringway_state_unsaved_seconds",
        "",
        "Age of the oldest change of a state that this node has not saved",
    ),
    gauge(
        "ringway_state_disk_slow",
        "",
        "1 while the disk of state_dir is slow or down, so that new servers and copies prefer other nodes",
    ),
    gauge("ringway_state_disk_down", "", "1 while the disk of state_dir hangs or refuses all writes"),
    gauge(
        "ringway_state_dead_peers",
        "",
        "Other nodes that have died without a drain, and are neither back, replaced nor forgotten",
    ),
    gauge(
        "ringway_state_copies_min",
        "",
        "Fewest confirmed copies of a state that this node holds; 0 without states",
    ),
    counter(
        "ringway_login_errors_total",
        "route, reason = issuer_unavailable, client_rejected, grant_rejected, login_refused, token_unusable",
        "Logins and refreshes through the login proxy that failed at the issuer",
    ),
    counter(
        "ringway_member_events_total",
        "route, member, event = opened, open_failed, session_lost, stream_lost, list_slow, list_failed, name_conflict, \
         name_too_long, item_omitted, separated",
        "Events at the members of merged routes",
    ),
    counter(
        "ringway_state_losses_total",
        "route, evidence = disowned, unreachable, left_dns, not_configured, retired, exited, slept",
        "Sessions that lost their server's state, and were reinitialized or ended",
    ),
    counter(
        "ringway_saved_states_total",
        "outcome = saved, carried, refused, lost, repaired, damaged",
        "States of stdio servers: newly saved, given to a session's next server, refused by a server or by a limit, \
         missing acknowledged changes, or found damaged on disk and repaired or not",
    ),
    counter(
        "ringway_upstream_errors_total",
        "route, reason",
        "Requests that an upstream did not answer: unreachable, connection broken, or overloaded",
    ),
    counter(
        "ringway_upstream_failures_total",
        "route, upstream, address",
        "The same requests by server: its URL, and the address if that has several",
    ),
    histogram(
        "ringway_upstream_seconds",
        "route, upstream, address",
        "Time from a request to the server until the headers of its response",
    ),
    gauge(
        "ringway_upstream_up",
        "route, upstream, address",
        "1 if the server takes new sessions of this node, 0 if it fails or can't be reached; absent while it is retired",
    ),
    gauge(
        "ringway_upstream_sessions",
        "route, upstream, address",
        "Sessions that this node has at the server",
    ),
    counter("ringway_connections_total", "mouth = clients, operators", "Connections accepted"),
    gauge("ringway_overloaded", "", "1 while clients connect faster than this node serves them"),
    counter("ringway_events_total", "kind", "Events on this node, by kind"),
    gauge(
        "ringway_secrets",
        "fingerprint, role = used, accepted",
        "Cluster secrets of this node: the one it uses, and those it only accepts",
    ),
    counter(
        "ringway_other_secret_uses_total",
        "fingerprint, by = client, node",
        "Session ids (client) and datagrams (node) accepted under a secret that this node no longer or not yet uses",
    ),
    counter(
        "ringway_strangers_total",
        "at",
        "Connections and datagrams rejected because the sender has none of this node's cluster secrets",
    ),
    counter("ringway_peer_sent_bytes_total", "", "Bytes sent to other nodes, in datagrams"),
    counter("ringway_peer_received_bytes_total", "", "Bytes received from other nodes, in datagrams"),
    gauge("ringway_peers_relayed", "", "Peers that this node reaches only through another node"),
    counter("ringway_spans_sent_total", "", "Spans accepted by the collector"),
    counter(
        "ringway_spans_dropped_total",
        "why = full, collector",
        "Spans dropped because the queue was full or the collector did not accept them",
    ),
    counter(
        "ringway_log_lines_dropped_total",
        "",
        "Log lines dropped because the reader was too slow or writing failed",
    ),
    counter(
        "ringway_audit_lines_dropped_total",
        "",
        "Lines of the audit trail dropped because they could not be written in time",
    ),
    gauge(
        "ringway_build_info",
        "version, node",
        "Always 1; the labels hold the program's version and the node's name",
    ),
    counter("process_cpu_seconds_total", "", "User and system CPU time in seconds"),
    gauge("process_resident_memory_bytes", "", "Resident memory in bytes"),
    gauge("process_virtual_memory_bytes", "", "Virtual memory in bytes"),
    gauge("process_open_fds", "", "Open file descriptors"),
    gauge("process_max_fds", "", "Maximum number of open file descriptors"),
    gauge("process_start_time_seconds", "", "Start time of the process in seconds since the Unix epoch"),
];

/// Returns the metric called `name`. Panics if there is none.
pub(super) fn metric_named(name: &str) -> &'static MetricInfo {
    let found = SCHEMA.iter().find(|metric| metric.name == name);
    found.unwrap_or_else(|| panic!("the metric {name} is not listed"))
}
