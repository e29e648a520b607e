//! `GET /readyz` for balancers and `GET /metrics` for Prometheus.

use super::Admin;
use super::respond::text_response;
use hyper::StatusCode;
use proto::wire::Phase;
use ringway_cluster::Topology;
use ringway_gateway::backends::quorum::ExternalRoutes;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_metrics::{Metrics, MetricsFormat, PhaseLabels, StateLabels};
use ringway_state::restoration::{self, Restoration};
use std::fmt::Display;

pub(super) fn readiness_response(admin: &Admin) -> Response {
    match explain_unready(admin) {
        Some(why) => text_response(StatusCode::SERVICE_UNAVAILABLE, "text/plain", why),
        None => text_response(StatusCode::OK, "text/plain", "ready\n"),
    }
}

/// Returns `None` if the node is ready.
pub(super) fn explain_unready(admin: &Admin) -> Option<String> {
    Some(match admin.cluster.phase() {
        Phase::Active if admin.cluster.is_leased() || admin.backends.is_ready_without_quorum() => {
            match explain_restoration(admin).or_else(|| admin.commands.explain()) {
                Some(why) => why,
                None if admin.cluster.is_learning_verdicts() => {
                    "joining: this node is learning which nodes have inherited the sessions of earlier ones\n"
                        .to_owned()
                }
                None if admin.front.load().is_preparing_lists() => {
                    "preparing: this node is fetching the lists of merged routes' members\n".to_owned()
                }
                None if admin.links.has_successor() => {
                    "replaced: a new process of this node waits at its address; stop this one\n".to_owned()
                }
                None => return None,
            }
        }
        Phase::Active => explain_parked(admin, |missing| format!(" ({})", advise_forgetting(missing))),
        Phase::Joining if admin.cluster.awaits_admission() => {
            explain_parked(admin, |missing| format!(" ({})", advise_forgetting(missing)))
        }
        Phase::Joining => admin.cluster.join_status().borrow().explain(),
        Phase::Draining | Phase::Dead => "draining\n".to_owned(),
    })
}

/// Says which nodes a parked node waits for, and what it still serves. The `advice` follows the nodes' names.
pub(super) fn explain_parked(admin: &Admin, advice: impl FnOnce(&[String]) -> String) -> String {
    let mut message = "parked: this node has no lease, because too few other nodes answer it".to_owned();
    let missed = admin.cluster.missing_nodes();
    if !missed.is_empty() {
        message += &format!("; waiting for {}{}", missed.join(", "), advice(&missed));
    }
    if admin.backends.external_routes() != ExternalRoutes::None {
        message += "; it serves only Streamable HTTP sessions at servers that all nodes reach, and can't reinitialize them";
    }
    message + "\n"
}

/// Returns the remedy for absent nodes that will not return.
pub(super) fn advise_forgetting(names: &[impl Display]) -> String {
    format!("for a node that is gone for good, run {}", ringway_state::forget_command(names))
}

/// Explains why a node that has just started is not ready yet. `None` if the node is ready.
fn explain_restoration(admin: &Admin) -> Option<String> {
    let waits_for = match *admin.restoration.borrow() {
        Restoration::Listing => "the other nodes to list their saved states".to_owned(),
        Restoration::Copying(states) => format!("the missing copies of {states} saved states"),
        Restoration::Ended => return None,
    };
    // Only stdio servers have state.
    let can_have_state = admin.backends.served_routes().iter().any(|route| route.command().is_some());
    can_have_state.then(|| {
        let limit_s = restoration::WAIT_MAX.as_secs();
        format!("restoring: this node has just started, and waits up to {limit_s} s for {waits_for}\n")
    })
}

/// Renders the metrics, after refreshing the gauges that are computed on demand. The list of problems has refreshed those of
/// the states and the backup.
pub(super) fn render_metrics(admin: &Admin, headers: &Headers) -> Response {
    let metrics = &admin.metrics;
    let (live, idle) = admin.sessions.directory.session_counts();
    for (state, count) in [("live", live), ("idle", idle)] {
        let gauge = metrics.sessions.get_or_create(&StateLabels { state }).clone();
        gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
    }
    metrics.record_copies.set(i64::try_from(admin.sessions.directory.copy_count()).unwrap_or(i64::MAX));
    metrics.children.set(i64::try_from(admin.host.children.count()).unwrap_or(i64::MAX));
    update_node_gauges(&admin.cluster.topology(), metrics);

    let (now, serves_until) = admin.cluster.lease();
    metrics.set_lease(now, serves_until);
    let format = MetricsFormat::negotiate(headers);
    text_response(StatusCode::OK, format.content_type(), metrics.render(format))
}

fn update_node_gauges(topology: &Topology, metrics: &Metrics) {
    for phase in Phase::ALL {
        let count = topology.view.nodes().iter().filter(|info| info.phase == phase).count();
        let labels = PhaseLabels { phase: phase.as_str() };
        metrics.nodes.get_or_create(&labels).set(i64::try_from(count).unwrap_or(i64::MAX));
    }
}
