//! The problems of servers that are not up at this node.

use super::problem::{Kind, Problems};
use crate::Admin;
use crate::timers::REMOTE_SERVER_TIMEOUT;
use futures_util::future::join_all;
use proto::wire::{ReplicaReport, ReplicaState};
use ringway_admin_api::Problem;
use ringway_config::{Route, ServedRoutes};
use ringway_gateway::backends::{Obstacle, RetiredUpstream, ServerCondition};
use ringway_gateway::checks::can_check;
use ringway_gateway::failures::FailureReason;
use ringway_gateway::timers::FAILURE_WINDOW;
use std::collections::BTreeMap;
use tokio::time::timeout;

const REPAIR_COMMAND: &str = "repair the route's command or its settings";
const REPAIR_SERVER: &str =
    "repair the server, or correct the route's upstream, upstream_tls or the outgoing_proxy";
const REPAIR_NAME: &str = "repair the name's DNS record or these nodes' resolver, or correct the route's upstream; \
    a headless Service needs a ready pod";

/// Why the last start of each route's command has failed at one node, by the route's path.
pub(super) type StartErrors = BTreeMap<String, String>;

pub(super) async fn check(admin: &Admin, routes: &[&Route], problems: &mut Problems) {
    let lacks_file = |route: &Route| {
        problems.0.iter().any(|it| Kind::RestartWouldFail.is(it) && it.subject.as_ref() == Some(&route.path))
    };
    let found = join_all(routes.iter().map(|route| check_replicas(admin, route, lacks_file(route)))).await;
    problems.0.extend(found.into_iter().flat_map(|of_route| of_route.0));
}

/// A command that fails beside its running copy may only collide with that copy. A node that has the same error without a
/// copy rules that out, and its problem replaces the other node's. `errors` has those of each node.
pub(super) fn rule_out_copies(problems: &mut [Problem], errors: &BTreeMap<String, StartErrors>) {
    let error_of = |problem: &Problem| errors.get(problem.nodes.first()?)?.get(problem.subject.as_ref()?);
    let outages = Vec::from_iter(problems.iter().filter(|problem| Kind::RouteDown.is(problem)).cloned());
    for problem in problems.iter_mut().filter(|problem| Kind::ServerFailing.is(problem)) {
        let Some(error) = error_of(problem) else { continue };
        let is_same =
            |outage: &&Problem| outage.subject == problem.subject && error_of(outage) == Some(error);
        if let Some(outage) = outages.iter().find(is_same) {
            *problem = Problem { nodes: problem.nodes.clone(), ..outage.clone() };
        }
    }
}

/// Returns why a node may not get its running servers back after a restart. `problems` are that node's.
pub(super) fn doubt_restart(
    pending: &[String],
    problems: &[Problem],
    errors: &StartErrors,
) -> Option<String> {
    let mut beside_copies = problems.iter().filter(|problem| Kind::ServerFailing.is(problem));
    if let Some(route) =
        beside_copies.find_map(|it| it.subject.as_ref().filter(|route| errors.contains_key(*route)))
    {
        return Some(format!(
            "the command of {route} fails to start there, and only earlier servers still run"
        ));
    }
    Some(format!("the command of {} has not started there yet", pending.first()?))
}

/// Makes one problem of a command that fails beside its running copies, and of the requests that fail as a result. That
/// problem is critical, and has the command's cause and remedy.
pub(super) fn explain_failed_starts(problems: &mut Vec<Problem>, routes: &ServedRoutes) {
    for route in routes.configured().iter().filter(|route| route.command().is_some()) {
        let is_of_route = |problem: &Problem| problem.subject.as_ref() == Some(&route.path);
        let is_cause = |problem: &Problem| is_of_route(problem) && Kind::ServerFailing.is(problem);
        let is_effect = |problem: &Problem| {
            let reason = problem.failures.as_ref().and_then(|total| FailureReason::from_word(&total.reason));
            let lacks_server =
                matches!(reason, Some(FailureReason::UpstreamUnreachable | FailureReason::UpstreamBroke));
            is_of_route(problem) && Kind::RequestsFailing.is(problem) && lacks_server
        };

        let Some(cause) = problems.iter().find(|problem| is_cause(problem)).cloned() else { continue };
        let Some(effect) = problems.iter_mut().find(|problem| is_effect(problem)) else { continue };
        effect.cause = cause.cause;
        effect.remedy = cause.remedy;
        problems.retain(|problem| !is_cause(problem));
    }
}

pub(super) fn name_replica(ReplicaReport { upstream, address, .. }: &ReplicaReport) -> String {
    match address.filter(|address| !upstream.contains(&address.to_string())) {
        Some(address) => format!("{upstream} at {address}"),
        None => upstream.to_string(),
    }
}

/// `lacks_file` is whether the command's program or script is missing, so that no copy is to blame for a failed start.
async fn check_replicas(admin: &Admin, route: &Route, lacks_file: bool) -> Problems {
    let servers = admin.backends.server_conditions(route);
    let copies = if lacks_file { None } else { admin.host.children.copies_at_failed_start(route).await };
    let is_served = copies.is_some()
        || servers.iter().any(|server| server.serves)
        || timeout(REMOTE_SERVER_TIMEOUT, admin.backends.is_served_remotely(route)).await == Ok(true);
    let kind = if is_served { Kind::ServerFailing } else { Kind::RouteDown };

    let mut problems = Problems::default();
    for ServerCondition { report, obstacle, .. } in servers {
        let Some(obstacle) = obstacle else { continue };
        if is_past(admin, route, &report) {
            continue;
        }
        let (name, state) = (name_replica(&report), report.state.as_str());
        let error = report.last_error.map(|error| format!(": {}", error.what)).unwrap_or_default();
        let problem = match (obstacle, route.command(), &copies) {
            (Obstacle::Retired(_), ..) if is_served => continue,
            (Obstacle::Retired(retired), ..) => {
                problems.add(kind, format!("{name} is {state}"), undo(&retired))
            }
            (Obstacle::NameUnknown, ..) => {
                problems.add(kind, format!("the name in {} does not resolve", report.upstream), REPAIR_NAME)
            }
            (Obstacle::Fault { .. }, Some(command), Some(copies)) => {
                let remedy = copies.remedy(command).unwrap_or_else(|| REPAIR_COMMAND.to_owned());
                problems.add(kind, format!("{name} {}{error}", copies.describe()), remedy)
            }
            (Obstacle::Fault { .. }, Some(_), None) => {
                problems.add(kind, format!("{name} is {state}{error}"), REPAIR_COMMAND)
            }
            (Obstacle::Fault { remedy }, None, _) => {
                let remedy = remedy.unwrap_or(REPAIR_SERVER);
                let error = error.trim_end_matches(&format!("; {remedy}"));
                problems.add(kind, format!("{name} is {state}{error}"), remedy)
            }
        };
        problem.subject = Some(route.path.clone());
    }
    problems
}

/// Returns whether only a user could tell if the server still fails, and none has tried lately.
fn is_past(admin: &Admin, route: &Route, report: &ReplicaReport) -> bool {
    let is_old =
        report.last_error.as_ref().is_none_or(|error| u64::from(error.age_s) >= FAILURE_WINDOW.as_secs());
    report.state == ReplicaState::Failing && is_old && !can_check(route, &admin.host)
}

fn undo(RetiredUpstream { url, address, .. }: &RetiredUpstream) -> String {
    let address = address.map(|address| format!(" --address {address}")).unwrap_or_default();
    format!("run `ringway retire {url}{address} --undo`, or add a server to the route's upstream")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_error_without_a_copy_rules_the_copy_out() {
        let mut problems = Problems::default();
        let mut errors = BTreeMap::new();
        for (node, kind, error) in [
            ("a", Kind::ServerFailing, "syntax error"),
            ("b", Kind::ServerFailing, "port in use"),
            ("c", Kind::RouteDown, "syntax error"),
        ] {
            let problem = problems.add(kind, error, format!("remedy of {node}"));
            problem.subject = Some("/mcp".to_owned());
            problem.nodes = vec![node.to_owned()];
            errors.insert(node.to_owned(), StartErrors::from([("/mcp".to_owned(), error.to_owned())]));
        }
        assert!(doubt_restart(&[], &problems.0[..1], &errors["a"]).is_some());
        assert!(doubt_restart(&[], &problems.0[2..], &errors["c"]).is_none());

        rule_out_copies(&mut problems.0, &errors);
        let found =
            Vec::from_iter(problems.0.iter().map(|it| format!("{} {} {}", it.nodes[0], it.kind, it.remedy)));
        assert_eq!(
            found,
            ["a route_down remedy of c", "b server_failing remedy of b", "c route_down remedy of c"]
        );
    }
}
