//! The problems of a node's files, issuers and servers, and of the requests that fail at the node.

use super::problem::{Kind, Problems};
use crate::admin::Admin;
use crate::failures::{self, FailureCount};
use proto::id::RouteId;
use proto::wire::{ReplicaReport, ReplicaState};
use ringway_cli::api::FailureTotal;
use ringway_config::redacted;
use ringway_os::Fault;

/// Ordinary failures are a problem from this number in a minute on, if there is also one
/// for every [`CALLS_PER_FAILURE_MAX`] calls.
const ORDINARY_FAILURES_MIN: u64 = 5;
const CALLS_PER_FAILURE_MAX: u64 = 3;

pub(super) fn check(admin: &Admin, problems: &mut Problems) {
    for fault in Fault::current() {
        let remedy = "correct the file before you restart the node, which applies the change by itself";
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
        if !route.is_merged() {
            check_replicas(
                &Vec::from_iter(replicas.iter().filter(|it| *it.route == route.path)),
                route.command().is_some(),
                problems,
            );
        }
    }

    let calls = |path: &str| admin.metrics.tool_calls.recent.last_minute(RouteId::from_path(path)).count();
    check_failures(&failures::last_minute(), calls, problems);
}

fn check_replicas(replicas: &[&ReplicaReport], is_stdio: bool, problems: &mut Problems) {
    let is_served = replicas.iter().any(|replica| replica.state == ReplicaState::Up);
    for ReplicaReport { route, upstream, address, state, last_error, .. } in replicas {
        let remedy = match state {
            ReplicaState::Up => continue,
            ReplicaState::Retired if is_served => continue,
            ReplicaState::Retired => "add a server to the route, or run `ringway retire --undo`".to_owned(),
            ReplicaState::Failing | ReplicaState::Unreachable if is_stdio => {
                format!("repair the route's command or its settings; `ringway stderr {route}` has its output")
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

fn check_failures(counts: &[FailureCount], calls: impl Fn(&str) -> u64, problems: &mut Problems) {
    for FailureCount { route, reason, count, callers, cause } in counts {
        let kind = if reason.blame().is_ordinary() { Kind::ManyErrors } else { Kind::RequestsFailing };
        if kind == Kind::ManyErrors {
            let ordinary =
                || counts.iter().filter(|other| other.route == *route && other.reason.blame().is_ordinary());
            let total: u64 = ordinary().map(|other| other.count).sum();
            let is_commonest = ordinary().all(|other| other.count <= *count);
            if !is_commonest
                || total < ORDINARY_FAILURES_MIN
                || total * CALLS_PER_FAILURE_MAX < route.as_deref().map_or(0, &calls)
            {
                continue;
            }
        }
        let filter = route.as_ref().map(|route| format!(" --route {route}")).unwrap_or_default();
        let problem =
            problems.add(kind, cause, format!("{}; see `ringway failures{filter}`", reason.remedy()));
        problem.subject.clone_from(route);
        let callers = callers.iter().map(ToString::to_string).collect();
        problem.failures = Some(FailureTotal { reason: reason.word().to_owned(), count: *count, callers });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failures::FailureReason::{self, CallTimeout, ToolDenied, ToolError};

    fn kinds(failures: &[(FailureReason, u64)], calls: u64) -> Vec<String> {
        let count = |&(reason, count)| FailureCount {
            route: Some("/mcp".into()),
            reason,
            count,
            callers: Vec::new(),
            cause: String::new(),
        };
        let mut problems = Problems::default();
        check_failures(&Vec::from_iter(failures.iter().map(count)), |_| calls, &mut problems);
        problems.0.into_iter().map(|problem| problem.kind).collect()
    }

    #[test]
    fn ordinary_errors_count_only_by_their_share() {
        assert_eq!(kinds(&[(CallTimeout, 1)], 10_000), ["requests_failing"]);
        assert_eq!(kinds(&[(ToolError, 3), (ToolDenied, 2)], 11), ["many_errors"]);
        assert!(kinds(&[(ToolError, 4)], 4).is_empty());
        assert!(kinds(&[(ToolError, 100)], 1_000).is_empty());
    }
}
