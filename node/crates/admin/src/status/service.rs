//! The problems of a node's servers, and of the requests that fail at the node.

use super::outcomes;
use super::problem::{Kind, Problems};
use crate::Admin;
use proto::wire::{ReplicaReport, ReplicaState};
use ringway_admin_api::FailureTotal;
use ringway_config::{Route, ServedRoutes};
use ringway_gateway::failures::{FailureCount, FailureReason};

pub(super) fn check(admin: &Admin, problems: &mut Problems) {
    let front = admin.front.load();
    let replicas = admin.backends.replicas();
    for route in front.routes().configured() {
        if let Some(command) = route.command() {
            for denial in admin.host.children.health(&route.path, command).recent_denials() {
                problems.add(Kind::SandboxDenied, denial.cause, denial.remedy).subject =
                    Some(route.path.clone());
            }
        }
        // One user's wrong token can make a process exit.
        let depends_on_token = route.command().is_some_and(|command| command.account.is_some());
        if !route.is_merged() && (!depends_on_token || admin.failures.refuses_several_users(route.id)) {
            check_replicas(
                admin,
                &Vec::from_iter(replicas.iter().filter(|it| *it.route == route.path)),
                route,
                problems,
            );
        }
    }

    check_failures(&admin.failures.last_minute(), front.routes(), problems);
}

fn check_replicas(admin: &Admin, replicas: &[&ReplicaReport], route: &Route, problems: &mut Problems) {
    let is_stdio = route.command().is_some();
    let is_up = |replica: &ReplicaReport| replica.state == ReplicaState::Up;
    let is_served = replicas.iter().any(|replica| is_up(replica));
    for report in replicas {
        let ReplicaReport { state, last_error, .. } = report;
        let remedy = match state {
            ReplicaState::Up => continue,
            ReplicaState::Retired if is_served => continue,
            ReplicaState::Retired => {
                "check the name in the route's upstream, add a server, or run `ringway retire --undo`"
                    .to_owned()
            }
            ReplicaState::Failing | ReplicaState::Unreachable if is_stdio => {
                "repair the route's command or its settings; a successful start ends this problem".to_owned()
            }
            ReplicaState::Failing | ReplicaState::Unreachable => admin
                .backends
                .diagnosed_remedy(route, report)
                .unwrap_or(
                    "repair the server, or correct the route's upstream, upstream_tls or the outgoing_proxy",
                )
                .to_owned(),
        };
        let error = last_error.as_ref().map(|error| format!(": {}", error.what)).unwrap_or_default();
        let error = error.trim_end_matches(&format!("; {remedy}"));
        let kind = if is_served { Kind::ServerFailing } else { Kind::RouteDown };
        problems
            .add(kind, format!("{} is {}{error}", name_replica(report), state.as_str()), remedy)
            .subject = Some(route.path.clone());
    }
}

pub(super) fn name_replica(ReplicaReport { upstream, address, .. }: &ReplicaReport) -> String {
    match address.filter(|address| !upstream.contains(&address.to_string())) {
        Some(address) => format!("{upstream} at {address}"),
        None => upstream.to_string(),
    }
}

/// Lists the last minute's failures that a working service never has, whatever has succeeded since.
fn check_failures(counts: &[FailureCount], routes: &ServedRoutes, problems: &mut Problems) {
    for FailureCount { route, reason, count, callers, cause } in counts {
        let kind = if !reason.blame().is_ordinary() {
            Kind::RequestsFailing
        } else if *reason == FailureReason::ProxyRefused && *count >= super::runs::REPEATS as u64 {
            // The sender may be one of several balancers, or only a stranger.
            Kind::ProxyRefused
        } else {
            continue;
        };
        let settings = routes.iter().find(|served| Some(&served.path) == route.as_ref()).map(AsRef::as_ref);
        let problem = problems.add(kind, cause, outcomes::remedy(reason.remedy_for(settings), settings));
        problem.subject.clone_from(route);
        let callers = callers.iter().map(ToString::to_string).collect();
        problem.failures =
            Some(FailureTotal { reason: reason.word().to_owned(), count: *count, callers, ongoing: false });
    }
}
