//! Merges the nodes' lists, so that each problem appears once.

use super::problem::{CRITICAL, Kind};
use crate::failures::FailureReason;
use ringway_cli::api::{FailureTotal, Problem};
use ringway_text::join_list;

const NAMED_CALLERS_MAX: usize = 3;

/// `is_member` tells whether the second route is a member of the first.
pub(super) fn merge(all: Vec<Problem>, is_member: impl Fn(&str, &str) -> bool) -> Vec<Problem> {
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

    let is_echo = |problem: &&Problem| {
        let Some((route, own)) = route_and_reason(problem) else { return false };
        merged
            .iter()
            .filter_map(route_and_reason)
            .any(|(member, reason)| is_member(route, member) && own.may_result_from(reason))
    };
    let mut problems: Vec<_> = merged.iter().filter(|problem| !is_echo(problem)).cloned().collect();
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
        let mut merged = merge(all.0, |merged, member| (merged, member) == ("/all", "/notes"));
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
