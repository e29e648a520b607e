//! The problems of a node's files, issuers and servers, and of the requests that fail at the node.

use super::problem::{Kind, Problems};
use crate::Admin;
use proto::wire::{ReplicaReport, ReplicaState};
use ringway_admin_api::FailureTotal;
use ringway_config::{Route, redacted};
use ringway_gateway::failures::{self, FailureCount};
use ringway_gateway::timers::FAILURE_WINDOW;
use ringway_os::Fault;

pub(super) fn check(admin: &Admin, problems: &mut Problems) {
    for fault in Fault::current() {
        let remedy = "correct the file, which the node then reloads; don't restart the node before";
        problems.add(Kind::FileRefused, fault.why(), remedy).subject = Some(fault.setting().to_owned());
    }

    let front = admin.front.load();
    let replicas = admin.backends.replicas();
    for route in front.routes().configured() {
        let failure = front.auth().token_verifier(route).and_then(|tokens| tokens.keys.fetch_failure());
        if let Some(((cause, has_keys), jwt)) = failure.zip(route.jwt()) {
            let (kind, effect) = if has_keys {
                (Kind::IssuerUnreachable, "only tokens of its known keys work")
            } else {
                (Kind::IssuerUnknown, "all tokens are refused")
            };
            let cause =
                format!("the keys of {} can't be fetched, so {effect}: {cause}", redacted(&jwt.issuer));
            problems.add(kind, cause, failures::FailureReason::KeysUnknown.remedy());
        }
        if let Some(keys) =
            front.auth().api_keys(route).filter(|keys| keys.snapshot().is_empty() && route.jwt().is_none())
        {
            let cause = format!("{} has no keys, so all callers are refused", keys.file().display());
            problems.add(Kind::NoKeys, cause, "restore the file, or add a key with `ringway api-key`");
        }
        if let Some(command) = route.command() {
            for denial in admin.host.children.health(&route.path, command).recent_denials() {
                problems.add(Kind::SandboxDenied, denial.cause, denial.remedy).subject =
                    Some(route.path.clone());
            }
        }
        // One user's wrong token can make a process exit, so only the failed requests tell of such a route.
        if !route.is_merged() && route.command().is_none_or(|command| command.account.is_none()) {
            check_replicas(
                &Vec::from_iter(replicas.iter().filter(|it| *it.route == route.path)),
                route,
                problems,
            );
        }
    }

    check_failures(&failures::last_minute(), problems);
}

fn check_replicas(replicas: &[&ReplicaReport], route: &Route, problems: &mut Problems) {
    let is_stdio = route.command().is_some();
    // Without a health check, only a request shows that an HTTP server works again, so its error counts like a request's.
    let is_unchecked =
        route.upstreams.iter().filter_map(|it| it.server()).any(|it| it.settings.health_check.is_none());
    let is_up = |replica: &ReplicaReport| {
        let is_old = replica
            .last_error
            .as_ref()
            .is_some_and(|error| u64::from(error.age_s) >= FAILURE_WINDOW.as_secs());
        replica.state == ReplicaState::Up
            || (replica.state != ReplicaState::Retired && is_unchecked && is_old)
    };
    let is_served = replicas.iter().any(|replica| is_up(replica));
    for ReplicaReport { route, upstream, address, state, last_error, .. } in
        replicas.iter().filter(|it| !is_up(it))
    {
        let remedy = match state {
            ReplicaState::Up => continue,
            ReplicaState::Retired if is_served => continue,
            ReplicaState::Retired => "add a server to the route, or run `ringway retire --undo`".to_owned(),
            ReplicaState::Failing | ReplicaState::Unreachable if is_stdio => {
                format!(
                    "repair the route's command or its settings; `ringway stderr {route}` has its output, and a successful start ends this problem"
                )
            }
            ReplicaState::Failing | ReplicaState::Unreachable => {
                "repair the server, or correct the route's upstream".to_owned()
            }
        };
        let address = address
            .filter(|it| !upstream.contains(&it.to_string()))
            .map(|it| format!(" at {it}"))
            .unwrap_or_default();
        let error = last_error.as_ref().map(|error| format!(": {}", error.what)).unwrap_or_default();
        let kind = if is_served { Kind::ServerFailing } else { Kind::RouteDown };
        problems.add(kind, format!("{upstream}{address} is {}{error}", state.as_str()), remedy).subject =
            Some(route.to_string());
    }
}

/// Also lists the ordinary failures, since only their share in the whole cluster tells whether they are a problem.
fn check_failures(counts: &[FailureCount], problems: &mut Problems) {
    for FailureCount { route, reason, count, callers, cause } in counts {
        let kind = if reason.blame().is_ordinary() { Kind::ManyErrors } else { Kind::RequestsFailing };
        let filter = route.as_ref().map(|route| format!(" --route {route}")).unwrap_or_default();
        let problem =
            problems.add(kind, cause, format!("{}; see `ringway failures{filter}`", reason.remedy()));
        problem.subject.clone_from(route);
        let callers = callers.iter().map(ToString::to_string).collect();
        problem.failures = Some(FailureTotal { reason: reason.word().to_owned(), count: *count, callers });
    }
}
