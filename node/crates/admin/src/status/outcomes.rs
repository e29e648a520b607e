//! The rule that judges by outcome: users fail at a step, and none has succeeded there since.
//!
//! The rule knows no cause, so it also finds the faults that no other check knows.

use super::problem::{Kind, Problems};
use proto::id::{Principal, RouteId};
use proto::wire::Ms;
use ringway_admin_api::{FailedRequest, FailureTotal};
use ringway_config::{Route, ServedRoutes};
use ringway_gateway::failures::{
    Blame, FailureReason, Feature, Place, Step, Streak, UserFailure, remedy_for_status,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// From this number on, failures in a row are no accident.
pub(super) const REPEATS: usize = 3;
/// The same for the errors that users often cause themselves.
const MISTAKES: usize = 6;

/// What one failure says about the service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// The user is told what to do.
    None,
    /// The request itself may be wrong.
    Mistake,
    /// This user may be unwelcome.
    Refusal,
    /// This user may be impatient or unlucky.
    Hint,
    /// A working service never does this.
    Proof,
}

#[derive(Clone, Copy)]
struct Seen<'a> {
    node: &'a str,
    age_ms: Ms,
    failure: &'a UserFailure,
    reason: FailureReason,
    evidence: Evidence,
    is_one_users_streak: bool,
}

type Reports<'a> = [(&'a str, &'a Streak)];

/// `streaks` has each node's name and report. Returns the problems, and the latest failure of each.
pub(super) fn check(
    streaks: &[(String, Streak)],
    routes: &ServedRoutes,
    has_key: impl Fn(&Route, Principal) -> bool,
) -> (Problems, Vec<FailedRequest>) {
    let mut places = BTreeMap::<_, Vec<_>>::new();
    for (node, streak) in streaks {
        places.entry((streak.route, &streak.place)).or_default().push((node.as_str(), streak));
    }

    let has_worked_since = |id, seen: &Seen<'_>| {
        let Some(place) = seen.failure.feature.clone().map(Place::Feature) else { return false };
        let mut reports = places.get(&(id, &place)).into_iter().flatten();
        reports.any(|(_, streak)| streak.success_age_ms.is_some_and(|age_ms| age_ms < seen.age_ms))
    };

    let is_open_at_its_node = |id, seen: &Seen<'_>| {
        let of_node = streaks.iter().filter(|(node, streak)| node == seen.node && streak.route == id);
        let of_steps = of_node.filter(|(_, streak)| matches!(streak.place, Place::Step(_)));
        of_steps.flat_map(|(_, streak)| &streak.failures).any(|(age_ms, _)| *age_ms == seen.age_ms)
    };

    let mut problems = Problems::default();
    let mut examples = Vec::new();
    // A route's steps come before its features and callers, which have the same failures.
    let mut reported = BTreeSet::new();
    for ((id, place), mut reports) in places.clone() {
        let route = routes.configured().iter().find(|route| Some(route.id) == id).map(AsRef::as_ref);
        // No success can follow at a removed route.
        if id.is_some() && route.is_none() {
            continue;
        }
        if let Place::Replica(_) = place {
            // Nodes don't report a replica's successes, so one node's failures must suffice.
            reports.retain(|(node, streak)| {
                let own = read(node, streak, false);
                judge(&own).is_some() && span_a_success(&own)
            });
        }
        let mut failures = convincing_failures(&reports);
        if !matches!(place, Place::Step(_)) {
            failures.retain(|seen| !reported.contains(&(id, seen.reason)));
        }
        if let Place::Feature(feature) = place {
            let is_raised = matches!(feature, Feature::BodyAbove(len) if route.is_some_and(|route| route.request_len_max().is_none_or(|max| max > *len)));
            if is_raised || !span_a_success(&failures) {
                continue;
            }
        }
        if let Place::Caller(caller) = place {
            // A key's holder is meant to have access. Other failures count unless they may stem from an outage that is over.
            let is_welcome = route.is_some_and(|route| has_key(route, *caller));
            let is_own =
                span_a_success(&failures) || failures.iter().any(|seen| is_open_at_its_node(id, seen));
            let works_for_others = failures.iter().any(|seen| has_worked_since(id, seen));
            failures.retain(|seen| {
                let is_suspect = is_own && (works_for_others || !may_be_by_design(seen.reason));
                if seen.reason == FailureReason::Unauthorized { is_welcome } else { is_suspect }
            });
            examples.extend(report(&failures, place, route, routes, &mut problems));
            continue;
        }
        reported.extend(failures.iter().map(|seen| (id, seen.reason)));
        examples.extend(report(&failures, place, route, routes, &mut problems));
    }
    (problems, examples)
}

/// Returns whether the route has worked between a feature's failures. If not, they may stem from an outage that is over.
fn span_a_success(failures: &[Seen<'_>]) -> bool {
    let first_age_ms = failures.iter().map(|seen| seen.age_ms).max().unwrap_or(0);
    failures
        .iter()
        .any(|seen| seen.failure.since_success_ms.is_some_and(|gap| seen.age_ms + gap < first_age_ms))
}

/// Returns the failures that show a problem, at single nodes or in the whole cluster.
fn convincing_failures<'a>(reports: &Reports<'a>) -> Vec<Seen<'a>> {
    let has_worked = reports.iter().any(|(_, streak)| streak.success_age_ms.is_some());
    let by_node = Vec::from_iter(reports.iter().map(|(node, streak)| read(node, streak, has_worked)));

    // A small team's few attempts are spread over the nodes.
    let success_age_ms =
        reports.iter().filter_map(|(_, streak)| streak.success_age_ms).min().unwrap_or(Ms::MAX);
    let is_latest = |seen: &Seen<'_>| seen.age_ms < success_age_ms;
    let latest = Vec::from_iter(by_node.iter().flatten().copied().filter(is_latest));
    let fails_everywhere = judge(&latest).is_some();

    let mut convincing = Vec::new();
    for failures in by_node {
        // Mistakes have nothing to do with the node that received them.
        let serious =
            Vec::from_iter(failures.iter().copied().filter(|seen| seen.evidence > Evidence::Mistake));
        if judge(&serious).is_some() {
            convincing.extend(failures);
        } else if fails_everywhere {
            convincing.extend(failures.into_iter().filter(is_latest));
        }
    }
    convincing
}

fn read<'a>(node: &'a str, streak: &'a Streak, has_worked: bool) -> Vec<Seen<'a>> {
    let mut all = Vec::new();
    for (age_ms, failure) in &streak.failures {
        let reason = FailureReason::from_word(&failure.reason).unwrap_or(FailureReason::NotServed);
        let evidence = match streak.place {
            Place::Step(step) => weigh(reason, step),
            Place::Feature(Feature::BodyAbove(_)) => Evidence::Refusal,
            // A replica's own state covers the other failures.
            Place::Replica(_) if reason.blame() == Blame::Call => Evidence::Mistake,
            Place::Replica(_) => Evidence::None,
            Place::Caller(_) => weigh_for_caller(reason),
            Place::Feature(Feature::Named(_)) => weigh_for_tool(reason, has_worked),
        };
        // Attempts that reach no route have no list for each caller.
        let is_one_users_streak =
            matches!(streak.place, Place::Caller(_)) || reason == FailureReason::NoRoute;
        all.push(Seen { node, age_ms: *age_ms, failure, reason, evidence, is_one_users_streak });
    }
    all
}

fn weigh(reason: FailureReason, step: Step) -> Evidence {
    use FailureReason as Reason;
    match (reason.blame(), reason) {
        (Blame::Gateway | Blame::Server, _) => Evidence::Proof,
        (_, Reason::NotConnected | Reason::AccessWithdrawn) => Evidence::None,
        (_, Reason::ServerError) if matches!(step, Step::Open | Step::List) => Evidence::Hint,
        (_, Reason::ServerRefused | Reason::ProxyRefused) => Evidence::Refusal,
        (_, Reason::Unanswered | Reason::ListSlow) => Evidence::Hint,
        (_, Reason::Unauthorized | Reason::Forbidden | Reason::NoRoute | Reason::TlsRefused) => {
            Evidence::Refusal
        }
        (Blame::Call | Blame::Caller, _) => Evidence::Mistake,
    }
}

/// A tool may not exist, or may always report an error.
fn may_be_by_design(reason: FailureReason) -> bool {
    matches!(reason, FailureReason::ToolError | FailureReason::InvalidRequest)
}

fn weigh_for_tool(reason: FailureReason, has_worked: bool) -> Evidence {
    use FailureReason as Reason;
    match (reason.blame(), reason) {
        // These have nothing to do with the tool.
        (Blame::Gateway, _) | (_, Reason::Unauthorized | Reason::SessionNotFound | Reason::SessionLost) => {
            Evidence::None
        }
        _ if may_be_by_design(reason) && !has_worked => Evidence::None,
        _ => weigh(reason, Step::Call).min(Evidence::Hint),
    }
}

fn weigh_for_caller(reason: FailureReason) -> Evidence {
    use FailureReason as Reason;
    match (reason.blame(), reason) {
        (_, Reason::Unauthorized | Reason::ServerRefused | Reason::Unanswered) => Evidence::Hint,
        (_, Reason::Overloaded | Reason::StateUnavailable | Reason::CallerUnknown) => Evidence::Hint,
        // A lost node or session has nothing to do with the caller.
        (Blame::Gateway, _) | (_, Reason::SessionLost) => Evidence::None,
        (Blame::Server, _) => Evidence::Hint,
        (Blame::Call | Blame::Caller, _) => weigh(reason, Step::Call).min(Evidence::Mistake),
    }
}

/// Returns the strongest kind of evidence of which there is enough.
fn judge(failures: &[Seen<'_>]) -> Option<Evidence> {
    [Evidence::Proof, Evidence::Hint, Evidence::Refusal, Evidence::Mistake].into_iter().find(|least| {
        let callers = Vec::from_iter(
            failures.iter().filter(|seen| seen.evidence >= *least).map(|seen| seen.failure.caller),
        );
        // Users without names can't be told apart.
        let has_several_users = BTreeSet::from_iter(callers.iter().flatten()).len() > 1
            || callers.iter().filter(|caller| caller.is_none()).count() >= REPEATS;
        match least {
            Evidence::Proof => !callers.is_empty(),
            Evidence::Hint => has_several_users || callers.len() >= REPEATS,
            Evidence::Refusal => has_several_users,
            Evidence::Mistake | Evidence::None => {
                callers.len() >= MISTAKES && (has_several_users || failures[0].is_one_users_streak)
            }
        }
    })
}

fn report(
    failures: &[Seen<'_>],
    place: &Place,
    route: Option<&Route>,
    routes: &ServedRoutes,
    problems: &mut Problems,
) -> Option<FailedRequest> {
    let evidence = judge(failures)?;
    let least = evidence.min(Evidence::Refusal);
    let failures = Vec::from_iter(failures.iter().filter(|seen| seen.evidence >= least));
    let latest = failures.iter().min_by_key(|seen| seen.age_ms)?;

    let is_minor = evidence == Evidence::Mistake || matches!(place, Place::Caller(_));
    let kind = if is_minor { Kind::ManyErrors } else { Kind::RequestsFailing };
    let callers =
        BTreeSet::from_iter(failures.iter().filter_map(|seen| Some(seen.failure.caller?.to_string())));
    let UserFailure { cause, status, feature, .. } = latest.failure;
    let cause =
        match feature.as_ref().filter(|_| failures.iter().all(|seen| seen.failure.feature == *feature)) {
            Some(Feature::Named(name)) => format!("{name}: {cause}"),
            Some(Feature::BodyAbove(_)) | None => cause.clone(),
        };
    let cause =
        if let Place::Replica(name) = place { format!("only at the replica {name}: {cause}") } else { cause };
    let cause = if matches!(latest.reason, FailureReason::Unanswered | FailureReason::UpstreamBroke) {
        format!("{cause}, after {:.1} s", latest.failure.took_ms as f64 / 1e3)
    } else {
        cause
    };
    // Terms that recur describe the fault rather than one request.
    let recurs =
        |gist: &&str| failures.iter().filter(|seen| seen.failure.gist.as_deref() == Some(gist)).count() > 1;
    let cause = match latest.failure.gist.as_deref().filter(recurs) {
        Some(gist) => format!("{cause}; the server says \"{gist}\""),
        None => cause,
    };
    let advice = match feature {
        Some(Feature::BodyAbove(_)) => Some("raise the route's max_body_bytes"),
        Some(Feature::Named(_)) | None => {
            status.zip(route).and_then(|(status, route)| remedy_for_status(status, route))
        }
    };
    let mut advice = advice.unwrap_or(latest.reason.remedy_for(route)).to_owned();
    if may_be_by_design(latest.reason)
        && let Some(member) = route.and_then(|route| restricted_member(route, routes))
    {
        advice += &format!("; the require of {member} hides its tools from users without those claims");
    }
    let is_bare_member = |merged: &&Arc<Route>| {
        merged
            .members
            .iter()
            .any(|it| it.prefix.is_empty() && route.is_some_and(|route| route.path == it.route))
    };
    if latest.reason == FailureReason::InvalidRequest
        && let Some(merged) = routes.configured().iter().find(is_bare_member)
    {
        advice += &format!(
            "; {} also sends unknown names here, as after a member was removed or got another prefix",
            merged.path
        );
    }
    let problem = problems.add(kind, cause, remedy(&advice, route));
    problem.subject = route.map(|route| route.path.clone());
    problem.nodes = Vec::from_iter(BTreeSet::from_iter(failures.iter().map(|seen| seen.node.to_owned())));
    problem.failures = Some(FailureTotal {
        reason: latest.failure.reason.clone(),
        count: failures.len() as u64,
        callers: Vec::from_iter(callers),
        ongoing: true,
    });

    Some(FailedRequest {
        at: latest.failure.unix_ms,
        ms: latest.failure.took_ms,
        caller: latest.failure.caller.map(|caller| caller.to_string()),
        route: problem.subject.clone(),
        reason: latest.failure.reason.clone(),
        ..FailedRequest::default()
    })
}

/// Returns a member with `require`, for whose hidden tools `route` gets the calls: as the merged route, or as a member
/// without a prefix.
fn restricted_member<'a>(route: &Route, routes: &'a ServedRoutes) -> Option<&'a str> {
    let merged = routes.configured().iter().filter(|merged| {
        merged.id == route.id
            || merged.members.iter().any(|it| it.route == route.path && it.prefix.is_empty())
    });
    let mut members = merged
        .flat_map(|merged| &merged.members)
        .filter_map(|it| routes.by_id(RouteId::from_path(&it.route)));
    Some(&members.find(|member| member.id != route.id && !member.required_claims.is_empty())?.path)
}

pub(super) fn remedy(advice: &str, route: Option<&Route>) -> String {
    let filter = route.map(|route| format!(" --route {}", route.path)).unwrap_or_default();
    format!("{advice}; see `ringway failures{filter}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node's history has a letter for a caller's failure, `?` for an anonymous one, `+` for a success, and `.` for a
    /// pause. Returns the nodes that have a problem.
    fn failing_nodes(reason: &str, histories: [&str; 2]) -> String {
        let streaks = histories.map(|history| {
            let mut streak = Streak {
                route: None,
                place: Place::Step(Step::Call),
                success_age_ms: None,
                failures: Vec::new(),
            };
            for (event, age_ms) in history.bytes().zip((0..100).rev()) {
                let caller = (event != b'?').then_some(Principal([event; 16]));
                match event {
                    b'.' => {}
                    b'+' => streak.success_age_ms = Some(age_ms),
                    _ => streak.failures.push((
                        age_ms,
                        UserFailure { caller, reason: reason.into(), ..UserFailure::default() },
                    )),
                }
            }
            streak
        });
        let mut problems = Problems::default();
        report(
            &convincing_failures(&[("1", &streaks[0]), ("2", &streaks[1])]),
            &streaks[0].place,
            None,
            &ServedRoutes::default(),
            &mut problems,
        );
        problems.0.into_iter().flat_map(|problem| problem.nodes).collect()
    }

    #[test]
    fn past_outage_blames_no_tool() {
        for (gaps, expected) in [([5, 15], false), ([5, 5], true)] {
            let failures = [20, 10].into_iter().zip(gaps).map(|(age, gap)| {
                (age, UserFailure { since_success_ms: Some(gap), ..UserFailure::default() })
            });
            let place = Place::Feature(Feature::Named("search".into()));
            let streak = Streak { route: None, place, success_age_ms: None, failures: failures.collect() };
            assert_eq!(span_a_success(&read("1", &streak, true)), expected);
        }
    }

    #[test]
    fn users_fail_and_none_succeeds() {
        for (reason, histories, expected) in [
            ("call_timeout", ["a", ".+"], "1"),
            ("a_later_reason", ["a", ""], "1"),
            ("unanswered", ["a", ""], ""),
            ("unanswered", ["aaa", ""], "1"),
            ("unanswered", ["+a", "..b"], "12"),
            ("unanswered", ["a", ".+b"], ""),
            ("unauthorized", ["aaaaaa", "aaaaaa"], ""),
            ("unauthorized", ["ab", "..+"], "1"),
            ("server_refused", ["aaa", ""], ""),
            ("no_route", ["aaaaa", "......+"], ""),
            ("no_route", ["aaaaaa", "......+"], "1"),
            ("tls_refused", ["??", "?"], "12"),
            ("tool_error", ["aaaaaa", ""], ""),
            ("tool_error", ["abc", "abc"], "12"),
            ("tool_error", ["abcabc", "......+"], ""),
            ("not_connected", ["abc", "abc"], ""),
        ] {
            assert_eq!(failing_nodes(reason, histories), expected, "{reason}: {histories:?}");
        }
    }
}
