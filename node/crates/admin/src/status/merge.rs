//! Merges the nodes' lists, so that each problem appears once.

use super::problem::{CRITICAL, Kind};
use ringway_admin_api::{FailureTotal, Problem};
use ringway_gateway::failures::FailureReason;
use ringway_text::join_list;
use std::collections::BTreeMap;

const NAMED_CALLERS_MAX: usize = 3;
/// Ordinary failures are a problem from this number in a minute on, if there is also one
/// for every [`CALLS_PER_FAILURE_MAX`] calls.
const ORDINARY_FAILURES_MIN: u64 = 5;
const CALLS_PER_FAILURE_MAX: u64 = 3;

/// The last minute's tool calls, by route.
pub(super) type CallCounts = BTreeMap<String, u64>;

/// `is_member` tells whether the second route is a member of the first.
pub(super) fn merge(
    all: Vec<Problem>,
    calls: &CallCounts,
    is_member: impl Fn(&str, &str) -> bool,
) -> Vec<Problem> {
    let mut merged = Vec::<Problem>::new();
    for problem in all {
        let Some(same) = merged.iter_mut().find(|other| identity(other) == identity(&problem)) else {
            merged.push(problem);
            continue;
        };
        unite(&mut same.nodes, problem.nodes);
        if let Some((total, more)) = same.failures.as_mut().zip(problem.failures) {
            total.count += more.count;
            unite(&mut total.callers, more.callers);
        }
    }

    let merged = Vec::from_iter(merged.iter().filter(|problem| !is_usual(problem, &merged, calls)).cloned());
    let is_echo = |problem: &&Problem| {
        let Some((route, own)) = route_and_reason(problem) else { return false };
        merged
            .iter()
            .filter_map(route_and_reason)
            .any(|(member, reason)| is_member(route, member) && own.may_result_from(reason))
    };
    let mut problems: Vec<_> = merged.iter().filter(|problem| !is_echo(problem)).cloned().collect();
    // Users are told how to connect, and operators have nothing to repair.
    problems
        .retain(|it| route_and_reason(it).is_none_or(|(_, reason)| reason != FailureReason::NotConnected));
    problems.sort_by_key(|it| {
        (
            it.severity != CRITICAL,
            Kind::ALL.iter().position(|kind| kind.word() == it.kind),
            it.subject.clone(),
        )
    });
    problems
}

/// Adds the number of failures and their callers to the cause.
pub(super) fn describe_failures(problem: &mut Problem) {
    let Some(FailureTotal { reason, count, callers }) = &mut problem.failures else { return };
    callers.sort();
    let whose = match callers.len() {
        0 => String::new(),
        1..=NAMED_CALLERS_MAX => format!(" of {}", join_list(&*callers)),
        users => format!(" of {users} users"),
    };
    let noun = if *count == 1 { "request" } else { "requests" };
    problem.cause = format!("{count} {noun}{whose} failed in the last minute ({reason}): {}", problem.cause);
}

/// Returns whether these are ordinary failures that are rare, or not the route's commonest.
fn is_usual(problem: &Problem, all: &[Problem], calls: &CallCounts) -> bool {
    let count =
        |it: &Problem| Some(it.failures.as_ref()?.count).filter(|_| it.kind == Kind::ManyErrors.word());
    let Some(own) = count(problem) else { return false };
    let of_route = || all.iter().filter(|other| other.subject == problem.subject).filter_map(count);
    let (total, calls) =
        (of_route().sum::<u64>(), problem.subject.as_ref().and_then(|route| calls.get(route)));
    of_route().any(|other| other > own)
        || total < ORDINARY_FAILURES_MIN
        || Some(&(total * CALLS_PER_FAILURE_MAX)) < calls
}

fn identity(problem: &Problem) -> impl PartialEq {
    (
        &problem.kind,
        &problem.subject,
        problem.failures.as_ref().map_or(&problem.cause, |failures| &failures.reason),
    )
}

fn route_and_reason(problem: &Problem) -> Option<(&str, FailureReason)> {
    Some((problem.subject.as_deref()?, FailureReason::from_word(&problem.failures.as_ref()?.reason)?))
}

fn unite(names: &mut Vec<String>, more: Vec<String>) {
    names.extend(more);
    names.sort();
    names.dedup();
}

#[cfg(test)]
mod tests {
    use super::super::problem::Problems;
    use super::*;

    #[test]
    fn ordinary_errors_count_by_their_share_in_the_cluster() {
        let count_problems = |kind, failures: &[(&str, u64)], calls| {
            let mut all = Problems::default();
            for &(reason, count) in failures {
                let problem = all.add(kind, "", "");
                problem.subject = Some("/mcp".into());
                problem.failures = Some(FailureTotal { reason: reason.into(), count, callers: Vec::new() });
            }
            merge(all.0, &[("/mcp".into(), calls)].into(), |_, _| false).len()
        };
        assert_eq!(count_problems(Kind::RequestsFailing, &[("call_timeout", 1)], 10_000), 1);
        assert_eq!(count_problems(Kind::ManyErrors, &[("tool_error", 3), ("tool_denied", 2)], 11), 1);
        assert_eq!(count_problems(Kind::ManyErrors, &[("server_refused", 2); 3], 0), 1, "two at each node");
        assert_eq!(count_problems(Kind::ManyErrors, &[("tool_error", 4)], 4), 0);
        assert_eq!(count_problems(Kind::ManyErrors, &[("tool_error", 100)], 1_000), 0);
    }

    #[test]
    fn each_fault_appears_once_with_the_worst_first() {
        let mut all = Problems::default();
        for node in ["b", "a"] {
            all.add(Kind::FileRefused, "line 3", "").nodes = vec![node.into()];
            for (route, reason) in
                [("/all", "upstream_broke"), ("/notes", "upstream_broke"), ("/all", "owner_lost")]
            {
                let problem = all.add(Kind::RequestsFailing, node, "");
                (problem.subject, problem.nodes) = (Some(route.into()), vec![node.into()]);
                problem.failures =
                    Some(FailureTotal { reason: reason.into(), count: 2, callers: vec!["ann".into()] });
            }
        }
        let mut merged =
            merge(all.0, &CallCounts::new(), |merged, member| (merged, member) == ("/all", "/notes"));
        merged.iter_mut().for_each(describe_failures);
        assert!(merged.iter().all(|problem| problem.nodes == ["a", "b"]));
        let expected = [
            (Some("/all"), "4 requests of ann failed in the last minute (owner_lost): b"),
            (Some("/notes"), "4 requests of ann failed in the last minute (upstream_broke): b"),
            (None, "line 3"),
        ];
        assert_eq!(
            Vec::from_iter(merged.iter().map(|it| (it.subject.as_deref(), it.cause.as_str()))),
            expected
        );
    }
}
