//! Finds the failures that keep coming in one part of a route, although no check can see their cause.
//!
//! A working service has ordinary failures too, so one of them shows nothing. A *run* is the failures of one reason, in one
//! part of a route, that no success there has followed.

use proto::id::{Principal, Tag};
use proto::wire::Ms;
use ringway_gateway::failures::{FailedAttempt, FailureReason, Party, RouteAttempts, Step};
use std::collections::{BTreeMap, BTreeSet};

/// From this number on, failures in a row are no accident.
pub(super) const REPEATS: usize = 3;
/// The same for the failures that users often cause themselves.
pub(super) const MISTAKES: usize = 2 * REPEATS;

/// Stands for all pages that have not worked since they failed. Each visitor may ask for a page with another path. No
/// feature has this name, and it sorts after those of pages.
const UNPROVEN_PAGES: &str = "~pages";

/// Where the failures of a run have happened. Of two places that explain the same failures, the earlier one is named.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place<'a> {
    Everywhere,
    Link {
        entry: &'a str,
        owner: &'a str,
    },
    /// The node that has served the requests.
    Owner(&'a str),
    Entry(&'a str),
    /// A node learns of a replica's successes only from its own requests.
    Replica {
        entry: &'a str,
        name: &'a str,
    },
    Caller(Principal),
}

/// A feature, or all of them, at a place.
type Part<'a> = (Place<'a>, Option<&'a str>);

#[derive(Clone, Copy, Debug)]
pub(super) struct Seen<'a> {
    pub(super) node: &'a str,
    pub(super) age_ms: Ms,
    pub(super) failure: &'a FailedAttempt,
}

#[derive(Debug)]
pub(super) struct Run<'a> {
    pub(super) reason: FailureReason,
    pub(super) place: Place<'a>,
    feature: Option<&'a str>,
    /// The latest first. Never empty.
    pub(super) failures: Vec<Seen<'a>>,
}

/// The ages of the successes in each part.
#[derive(Default)]
struct Successes<'a>(BTreeMap<Part<'a>, Vec<(Step, Ms)>>);

/// Returns the most telling run of each reason. `reports` has one route's attempts at each node.
pub(super) fn find<'a>(
    reports: &[(&'a str, &'a RouteAttempts)],
    name_of: &impl Fn(Tag) -> &'a str,
    counts: impl Fn(&FailedAttempt) -> bool,
) -> Vec<Run<'a>> {
    let successes = Successes::new(reports, name_of);
    let mut open = BTreeMap::<_, Vec<_>>::new();
    for &(node, report) in reports {
        for (age_ms, failure) in report.failures.iter().filter(|(_, failure)| counts(failure)) {
            let Some(reason) = FailureReason::from_word(&failure.reason) else { continue };
            let seen = Seen { node, age_ms: *age_ms, failure };
            let mut parts = BTreeSet::from_iter(
                failure.scopes().flat_map(|scope| parts(node, scope.party, scope.feature, name_of)),
            );
            // A link can lose an answer, but can't change it.
            parts.retain(|(place, _)| {
                reason == FailureReason::Unanswered || !matches!(place, Place::Link { .. })
            });
            // The entry node turns a caller away, whichever node would have served the request.
            parts.retain(|(place, _)| {
                reason != FailureReason::Unauthorized || !matches!(place, Place::Owner(_))
            });
            parts.retain(|part| !successes.follow(*part, seen));
            if is_error_page(failure) && parts.contains(&(Place::Everywhere, failure.feature.as_deref())) {
                parts.insert((Place::Everywhere, Some(UNPROVEN_PAGES)));
            }
            for part in parts {
                open.entry((reason, failure.is_from_stranger, part)).or_default().push(seen);
            }
        }
    }

    let mut best = BTreeMap::<_, Run<'_>>::new();
    for ((reason, _, (place, feature)), mut failures) in open {
        failures.sort_by_key(|seen| seen.age_ms);
        let run = Run { reason, place, feature, failures };
        if run.is_convincing() && best.get(&reason).is_none_or(|other| run.weight() > other.weight()) {
            best.insert(reason, run);
        }
    }
    best.into_values().collect()
}

fn is_error_page(failure: &FailedAttempt) -> bool {
    failure.reason == FailureReason::ServerError.word() && failure.status.is_some()
}

/// Returns the parts that a scope of the node `entry` belongs to.
fn parts<'a>(
    entry: &'a str,
    party: Option<Party<&'a str>>,
    feature: Option<&'a str>,
    name_of: &impl Fn(Tag) -> &'a str,
) -> Vec<Part<'a>> {
    let places = match party {
        None => vec![Place::Everywhere, Place::Entry(entry)],
        Some(Party::Node(None)) => vec![Place::Owner(entry)],
        Some(Party::Node(Some(peer))) => {
            vec![Place::Link { entry, owner: name_of(peer) }, Place::Owner(name_of(peer))]
        }
        Some(Party::Replica(name)) => vec![Place::Replica { entry, name }],
        Some(Party::Caller(caller)) => vec![Place::Caller(caller)],
    };
    places.into_iter().map(|place| (place, feature)).collect()
}

impl<'a> Successes<'a> {
    fn new(reports: &[(&'a str, &'a RouteAttempts)], name_of: &impl Fn(Tag) -> &'a str) -> Self {
        let mut all = Self::default();
        for &(node, report) in reports {
            for success in &report.successes {
                let scope = success.scope.borrowed();
                let mut parts = parts(node, scope.party, scope.feature, name_of);
                // A node without failures does not note who has served its requests, and may have done so itself.
                if report.failures.is_empty() {
                    parts.push((Place::Owner(node), scope.feature));
                }
                for part in parts {
                    all.0.entry(part).or_default().push((success.step, success.age_ms));
                }
            }
        }
        all
    }

    /// Returns whether a later success in `part` shows that the failure's step works there.
    fn follow(&self, part: Part<'a>, seen: Seen<'_>) -> bool {
        let mut successes = self.0.get(&part).into_iter().flatten();
        successes.any(|(step, age_ms)| *age_ms < seen.age_ms && seen.failure.step.is_proved_by(*step))
    }
}

impl<'a> Run<'a> {
    pub(super) fn latest(&self) -> Seen<'a> {
        self.failures[0]
    }

    pub(super) fn callers(&self) -> BTreeSet<Principal> {
        self.failures.iter().filter_map(|seen| seen.failure.caller).collect()
    }

    pub(super) fn is_of_strangers(&self) -> bool {
        self.latest().failure.is_from_stranger
    }

    /// Returns whether the users have not chosen to fail: several are turned away, whatever they ask for. A tool's error
    /// never shows that, since a node's users may share a mistake.
    pub(super) fn is_imposed(&self) -> bool {
        use FailureReason as Reason;
        let has_several_machines = self.callers().len() > 1 || self.count(|failure| failure.address) > 1;
        let FailedAttempt { step, feature, status, .. } = self.latest().failure;
        let is_imposed = match (self.reason, step) {
            // A server may deny single calls, but no user chooses an invalid credential or a spent quota.
            (Reason::ServerRefused, _) if feature.is_some() => matches!(status, Some(401 | 402 | 429)),
            (Reason::ServerRefused | Reason::ListSlow | Reason::ProxyRefused | Reason::Unauthorized, _)
            | (Reason::ServerError, Step::Open | Step::List) => true,
            // Clients choose their URL and what they trust, so one machine's attempts prove nothing.
            (Reason::NoRoute | Reason::TlsRefused, _) => has_several_machines,
            _ if is_error_page(self.latest().failure) => match self.feature {
                None => has_several_machines || self.count(|failure| failure.feature.as_ref()) > 1,
                Some(UNPROVEN_PAGES) => false,
                Some(_) => has_several_machines,
            },
            _ => false,
        };
        is_imposed && self.has_several_users() && !self.is_of_strangers()
    }

    fn is_convincing(&self) -> bool {
        use FailureReason as Reason;
        if self.is_of_strangers() {
            return self.failures.len() >= MISTAKES
                && self.place == Place::Everywhere
                && self.feature.is_none();
        }
        let may_be_mistake = matches!(
            self.reason,
            Reason::ToolError
                | Reason::ServerError
                | Reason::InvalidRequest
                | Reason::ToolDenied
                | Reason::RateLimited
                | Reason::SessionNotFound
                | Reason::LoginRefused
                | Reason::NoUpstream
        );
        self.is_imposed() || self.failures.len() >= if may_be_mistake { MISTAKES } else { REPEATS }
    }

    /// Users without names can't be told apart, so their attempts count instead.
    fn has_several_users(&self) -> bool {
        let nameless = self.failures.iter().filter(|seen| seen.failure.caller.is_none());
        self.callers().len() > 1 || nameless.count() >= REPEATS
    }

    /// Counts the different values in the run's failures.
    fn count<T: Ord>(&self, value: impl Fn(&'a FailedAttempt) -> Option<T>) -> usize {
        BTreeSet::from_iter(self.failures.iter().filter_map(|seen| value(seen.failure))).len()
    }

    fn weight(&self) -> impl Ord {
        (!self.is_of_strangers(), self.is_imposed(), self.failures.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_gateway::failures::{Scope, Success};

    /// A node's history has a letter for a caller's failed call of one tool, `?` for a nameless user's, `!` for a
    /// stranger's, `+` for a success, `-` for another tool's success, and `.` for a pause. Describes the run.
    fn judge(reason: &str, histories: [&str; 2]) -> String {
        let reports = histories.map(|history| {
            let mut report = RouteAttempts::default();
            for (event, age_ms) in history.bytes().zip((0..100).rev()) {
                let failure = FailedAttempt {
                    step: Step::Call,
                    feature: Some(if event == b'-' { "other" } else { "search" }.into()),
                    caller: event.is_ascii_alphabetic().then_some(Principal([event; 16])),
                    is_from_stranger: event == b'!',
                    reason: reason.into(),
                    ..FailedAttempt::default()
                };
                let to_success =
                    |scope: Scope<&str>| Success { scope: scope.owned(), step: Step::Call, age_ms };
                match event {
                    b'.' => {}
                    b'+' | b'-' => report.successes.extend(failure.scopes().map(to_success)),
                    _ => report.failures.push((age_ms, failure)),
                }
            }
            report
        });
        let runs = find(&[("1", &reports[0]), ("2", &reports[1])], &|_| "peer", |_| true);
        let describe = |run: &Run<'_>| {
            let place =
                if let Place::Caller(_) = run.place { "Caller".into() } else { format!("{:?}", run.place) };
            format!("{} {place}", if run.is_imposed() { "critical" } else { "warning" })
        };
        runs.iter().map(describe).collect()
    }

    #[test]
    fn critical_only_if_users_have_not_chosen_to_fail() {
        for (reason, histories, expected) in [
            ("unanswered", ["a", "b"], ""),
            ("unanswered", ["abc", "abc"], "warning Everywhere"),
            ("unanswered", ["aaa", "...+"], r#"warning Owner("1")"#),
            ("unauthorized", ["a", "b"], "critical Everywhere"),
            ("unauthorized", ["a+", "..b"], ""),
            ("unauthorized", ["aaaaaa", ""], "warning Everywhere"),
            ("unauthorized", ["ab", "..+"], r#"critical Entry("1")"#),
            ("unauthorized", ["a+a+a+", ""], "warning Caller"),
            ("unauthorized", ["!!!!!", ""], ""),
            ("unauthorized", ["!!!", "!!!"], "warning Everywhere"),
            ("unauthorized", ["!!!!!!", "......+"], ""),
            ("forbidden", ["abc", ""], "warning Everywhere"),
            ("no_route", ["??????", ""], "warning Everywhere"),
            ("no_route", ["a", "b"], "critical Everywhere"),
            ("server_refused", ["a", "b"], ""),
            ("server_refused", ["??", "?"], "warning Everywhere"),
            ("proxy_refused", ["??", "?"], "critical Everywhere"),
        ] {
            assert_eq!(judge(reason, histories), expected, "{reason}: {histories:?}");
        }
    }

    #[test]
    fn error_pages_are_critical_only_for_several_visitors_or_a_whole_site() {
        // Each letter is a page, and each digit the address of the visitor before it.
        for (pages, has_success, expected) in [
            ("a1a1a1", false, None),
            ("a1a1a1a1a1a1", false, Some(false)),
            ("a1a1a2", true, Some(true)),
            ("a1b1c1", false, Some(true)),
            ("a1b2c3", true, None),
            ("a1b2c3d4e5f6", true, Some(false)),
        ] {
            let mut report = RouteAttempts::default();
            for visit in pages.as_bytes().chunks(2) {
                let failure = FailedAttempt {
                    feature: Some(format!("GET /{}", char::from(visit[0]))),
                    address: Some([192, 0, 2, visit[1]].into()),
                    reason: "server_error".into(),
                    status: Some(500),
                    ..FailedAttempt::default()
                };
                report.failures.push((1, failure));
            }
            let home_page = FailedAttempt { feature: Some("GET /".into()), ..FailedAttempt::default() };
            let successes = home_page.scopes().map(|scope| Success {
                scope: scope.owned(),
                step: Step::Enter,
                age_ms: 0,
            });
            report.successes.extend(successes.take(if has_success { usize::MAX } else { 0 }));
            let runs = find(&[("1", &report)], &|_| "peer", |_| true);
            assert_eq!(runs.first().map(Run::is_imposed), expected, "{pages}");
        }
    }

    #[test]
    fn tool_errors_are_compared_with_other_nodes_and_tools() {
        for (histories, expected) in [
            (["aaaaa", ""], ""),
            (["abc", "abc"], "warning Everywhere"),
            (["a-b-c-", "a-b-c-"], "warning Everywhere"),
            (["abc+abc", ""], ""),
            (["abcabc", "......+"], r#"warning Owner("1")"#),
            (["a-b-a-b-a-b-", "......+"], r#"warning Owner("1")"#),
            (["aaaaaa", "......+"], r#"warning Owner("1")"#),
        ] {
            assert_eq!(judge("tool_error", histories), expected, "{histories:?}");
        }
    }
}
