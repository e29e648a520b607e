//! The rule that judges by outcome: users fail at a step, and none has succeeded there since.
//!
//! The rule knows no cause, so it also finds the faults that no other check knows.

use super::problem::{Kind, Problems};
use proto::wire::Ms;
use ringway_admin_api::FailureTotal;
use ringway_config::{Route, ServedRoutes};
use ringway_gateway::failures::{Blame, FailureReason, Step, Streak, UserFailure};
use std::collections::{BTreeMap, BTreeSet};

/// From this number on, failures in a row are no accident.
const REPEATS: usize = 3;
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
}

/// `streaks` has each node's name and report.
pub(super) fn check(streaks: &[(String, Streak)], routes: &ServedRoutes, problems: &mut Problems) {
    let mut places = BTreeMap::<_, Vec<_>>::new();
    for (node, streak) in streaks {
        places.entry((streak.route, streak.step)).or_default().push((node.as_str(), streak));
    }
    for ((id, _), reports) in places {
        let route = routes.configured().iter().find(|route| Some(route.id) == id);
        // No success can follow at a removed route.
        if id.is_none() || route.is_some() {
            report(&convincing_failures(&reports), route.map(AsRef::as_ref), problems);
        }
    }
}

/// Returns the failures that show a problem, at single nodes or in the whole cluster.
fn convincing_failures<'a>(reports: &[(&'a str, &'a Streak)]) -> Vec<Seen<'a>> {
    let by_node = Vec::from_iter(reports.iter().map(|(node, streak)| read(node, streak)));

    // A small team's few attempts are spread over the nodes.
    let success_age_ms =
        reports.iter().filter_map(|(_, streak)| streak.success_age_ms).min().unwrap_or(Ms::MAX);
    let is_latest = |seen: &Seen<'_>| seen.age_ms < success_age_ms;
    let latest = Vec::from_iter(by_node.iter().flatten().copied().filter(is_latest));
    let fails_everywhere = judge(&latest).is_some();

    let mut convincing = Vec::new();
    for failures in by_node {
        // Mistakes have nothing to do with the node that received them.
        if judge(&failures) > Some(Evidence::Mistake) {
            convincing.extend(failures);
        } else if fails_everywhere {
            convincing.extend(failures.into_iter().filter(is_latest));
        }
    }
    convincing
}

fn read<'a>(node: &'a str, streak: &'a Streak) -> Vec<Seen<'a>> {
    let mut all = Vec::new();
    for (age_ms, failure) in &streak.failures {
        let reason = FailureReason::from_word(&failure.reason).unwrap_or(FailureReason::NotServed);
        all.push(Seen { node, age_ms: *age_ms, failure, reason, evidence: weigh(reason, streak.step) });
    }
    all
}

fn weigh(reason: FailureReason, step: Step) -> Evidence {
    use FailureReason as Reason;
    match (reason.blame(), reason) {
        (Blame::Gateway | Blame::Server, _) => Evidence::Proof,
        (_, Reason::NotConnected) => Evidence::None,
        (_, Reason::ServerError) if matches!(step, Step::Open | Step::List) => Evidence::Hint,
        (_, Reason::ServerRefused) => Evidence::Refusal,
        (_, Reason::Unanswered | Reason::ListSlow) => Evidence::Hint,
        (_, Reason::Unauthorized | Reason::Forbidden | Reason::NoRoute | Reason::TlsRefused) => {
            Evidence::Refusal
        }
        (Blame::Call | Blame::Caller, _) => Evidence::Mistake,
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
            Evidence::Mistake | Evidence::None => has_several_users && callers.len() >= MISTAKES,
        }
    })
}

fn report(failures: &[Seen<'_>], route: Option<&Route>, problems: &mut Problems) {
    let Some(evidence) = judge(failures) else { return };
    let least = evidence.min(Evidence::Refusal);
    let failures = Vec::from_iter(failures.iter().filter(|seen| seen.evidence >= least));
    let Some(latest) = failures.iter().min_by_key(|seen| seen.age_ms) else { return };

    let kind = if evidence == Evidence::Mistake { Kind::ManyErrors } else { Kind::RequestsFailing };
    let callers =
        BTreeSet::from_iter(failures.iter().filter_map(|seen| Some(seen.failure.caller?.to_string())));
    let problem = problems.add(kind, &latest.failure.cause, remedy(latest.reason, route));
    problem.subject = route.map(|route| route.path.clone());
    problem.nodes = Vec::from_iter(BTreeSet::from_iter(failures.iter().map(|seen| seen.node.to_owned())));
    problem.failures = Some(FailureTotal {
        reason: latest.failure.reason.clone(),
        count: failures.len() as u64,
        callers: Vec::from_iter(callers),
        ongoing: true,
    });
}

pub(super) fn remedy(reason: FailureReason, route: Option<&Route>) -> String {
    let filter = route.map(|route| format!(" --route {}", route.path)).unwrap_or_default();
    format!("{}; see `ringway failures{filter}`", reason.remedy_for(route))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::Principal;

    /// A node's history has a letter for a caller's failure, `?` for an anonymous one, `+` for a success, and `.` for a
    /// pause. Returns the nodes that have a problem.
    fn failing_nodes(reason: &str, histories: [&str; 2]) -> String {
        let streaks = histories.map(|history| {
            let mut streak =
                Streak { route: None, step: Step::Call, success_age_ms: None, failures: Vec::new() };
            for (event, age_ms) in history.bytes().zip((0..100).rev()) {
                let caller = (event != b'?').then_some(Principal([event; 16]));
                match event {
                    b'.' => {}
                    b'+' => streak.success_age_ms = Some(age_ms),
                    _ => streak
                        .failures
                        .push((age_ms, UserFailure { caller, reason: reason.into(), cause: String::new() })),
                }
            }
            streak
        });
        let mut problems = Problems::default();
        report(&convincing_failures(&[("1", &streaks[0]), ("2", &streaks[1])]), None, &mut problems);
        problems.0.into_iter().flat_map(|problem| problem.nodes).collect()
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
