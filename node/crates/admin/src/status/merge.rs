//! Merges the nodes' lists, so that each problem appears once.

use super::problem::{CRITICAL, Kind};
use ringway_admin_api::{FailureTotal, Problem};
use ringway_gateway::failures::{FailureReason, KEPT_PER_CALLER_MAX};
use ringway_text::join_list;

const NAMED_CALLERS_MAX: usize = 3;
/// Problems that explain all failures of a reason at their nodes.
const CAUSES: [(Kind, FailureReason); 5] = [
    (Kind::NodeOverloaded, FailureReason::Overloaded),
    (Kind::DiskDown, FailureReason::StateUnavailable),
    (Kind::NoKeys, FailureReason::Unauthorized),
    (Kind::IssuerUnknown, FailureReason::KeysUnknown),
    (Kind::CertificateExpired, FailureReason::TlsRefused),
];

/// `is_member` tells whether the second route is a member of the first.
pub(super) fn merge(all: Vec<Problem>, is_member: impl Fn(&str, &str) -> bool) -> Vec<Problem> {
    let mut merged = Vec::<Problem>::new();
    for problem in all {
        let Some(same) = merged.iter_mut().find(|other| identity(other) == identity(&problem)) else {
            merged.push(problem);
            continue;
        };
        if let Some((total, more)) = same.failures.as_mut().zip(problem.failures.as_ref()) {
            total.count += more.count;
            unite(&mut total.callers, more.callers.clone());
        }
        unite(&mut same.nodes, problem.nodes);
    }

    let is_echo = |problem: &&Problem| {
        let Some((route, own)) = route_and_reason(problem) else { return false };
        merged.iter().filter_map(route_and_reason).any(|(other, reason)| {
            // A merged route stops reading a response that it can't use.
            let was_abandoned = (own, reason) == (FailureReason::Unanswered, FailureReason::UpstreamInvalid);
            (is_member(route, other) && own.may_result_from(reason))
                || (is_member(other, route) && was_abandoned)
        })
    };
    let mut problems: Vec<_> = merged.iter().filter(|problem| !is_echo(problem)).cloned().collect();
    problems.retain(|effect| !merged.iter().any(|cause| explains(cause, effect)));
    problems.retain(|effect| !merged.iter().any(|cause| super::nodes::explains(cause, effect)));
    super::conditions::drop_echoes(&mut problems);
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
    let Some(FailureTotal { reason, count, callers, ongoing }) = &mut problem.failures else { return };
    callers.sort();
    let whose = match callers.len() {
        0 => String::new(),
        1..=NAMED_CALLERS_MAX => format!(" of {}", join_list(&*callers)),
        users => format!(" of {users} users"),
    };
    let noun = if *count == 1 { "request" } else { "requests" };
    let when = if *ongoing { ", and none has succeeded since" } else { " in the last minute" };
    // Only a caller's latest failures are kept here. `ringway failures` has their number.
    let is_capped = *ongoing && *count >= KEPT_PER_CALLER_MAX as u64;
    let amount = if is_capped { "many".to_owned() } else { count.to_string() };
    problem.cause = format!("{amount} {noun}{whose} failed{when} ({reason}): {}", problem.cause);
}

fn explains(cause: &Problem, effect: &Problem) -> bool {
    // Clients also get stuck where their requests fail.
    if Kind::ClientsStuck.is(effect) {
        return !Kind::ClientsStuck.is(cause)
            && cause.subject == effect.subject
            && (cause.severity == CRITICAL || cause.failures.is_some());
    }
    if Kind::SourceMissing.is(cause) && Kind::ServerFailing.is(effect) {
        return cause.subject == effect.subject && effect.nodes.iter().all(|node| cause.nodes.contains(node));
    }
    let Some(reason) = effect.failures.as_ref().and_then(|total| FailureReason::from_word(&total.reason))
    else {
        return false;
    };
    // A server's fault shows at whichever nodes its users have called.
    let is_of_server = (Kind::RouteDown.is(cause) && reason.blame().concerns_server())
        || ((Kind::StateUnsaved.is(cause) || Kind::SandboxDenied.is(cause))
            && reason == FailureReason::ToolError)
        || (Kind::StateUnsaved.is(cause) && reason == FailureReason::StateUnavailable);
    let is_of_offer = (Kind::NoTools.is(cause) || Kind::ToolsClash.is(cause))
        && matches!(reason, FailureReason::ToolDenied | FailureReason::InvalidRequest);
    let is_listed = CAUSES.iter().any(|(kind, explained)| kind.is(cause) && *explained == reason);
    // The warning adds nothing if no client is served.
    let is_outage = Kind::RequestsFailing.is(cause)
        && cause.failures.as_ref().is_some_and(|total| total.reason == reason.word());
    ((is_of_server || is_of_offer) && cause.subject == effect.subject)
        || (is_outage && Kind::ProxyRefused.is(effect))
        || (is_listed && effect.nodes.iter().all(|node| cause.nodes.contains(node)))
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
    fn cause_hides_only_the_failures_that_it_explains() {
        for (route, reason, count) in
            [("/a", "upstream_broke", 1), ("/b", "upstream_broke", 2), ("/a", "unauthorized", 2)]
        {
            let mut all = Problems::default();
            all.add(Kind::RouteDown, "", "").subject = Some("/a".into());
            let effect = all.add(Kind::RequestsFailing, "", "");
            effect.subject = Some(route.into());
            effect.failures = Some(FailureTotal { reason: reason.into(), ..FailureTotal::default() });
            assert_eq!(merge(all.0, |_, _| false).len(), count, "{reason} at {route}");
        }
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
                problem.failures = Some(FailureTotal {
                    reason: reason.into(),
                    count: 2,
                    callers: vec!["ann".into()],
                    ongoing: false,
                });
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
