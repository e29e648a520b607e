//! Reports what users meet where no check can see a fault: [`runs`] of ordinary failures, and clients that
//! arrive but never make a call.

use super::problem::{Kind, Problems};
use super::runs::{self, MISTAKES, Place, Run};
use proto::id::{Principal, RouteId, Tag};
use proto::wire::Ms;
use ringway_admin_api::{Attribution, FailedRequest, FailureTotal, Problem};
use ringway_auth::jwt::TOKEN_EXPIRED;
use ringway_config::{Auth, Route, ServedRoutes};
use ringway_gateway::failures::{
    Blame, FailedAttempt, FailureReason, PASS_SESSION_ID, RouteAttempts, Scope, Step, Success,
};
use ringway_gateway::timers::FAILURE_WINDOW;
use std::collections::{BTreeMap, BTreeSet};

/// The attempts that the nodes have reported, and what is needed to read them.
pub(super) struct Outcomes<'a> {
    /// Has each report with its node's name.
    pub(super) reports: Vec<(&'a str, &'a RouteAttempts)>,
    pub(super) routes: &'a ServedRoutes,
    pub(super) node_names: BTreeMap<Tag, &'a str>,
    /// Tells whether the operator has taken a caller's access away.
    pub(super) is_dismissed: &'a (dyn Fn(&Route, Principal) -> bool + Sync),
}

#[derive(Default)]
pub(super) struct Findings {
    pub(super) problems: Problems,
    /// Sentences about what may be a problem, but is not known to be one now.
    pub(super) notes: Vec<String>,
}

fn is_recent(age_ms: Ms) -> bool {
    u128::from(age_ms) < FAILURE_WINDOW.as_millis()
}

impl Outcomes<'_> {
    pub(super) fn check(&self) -> Findings {
        let mut findings = Findings::default();
        for route in self.routes.configured() {
            let reports =
                Vec::from_iter(self.reports.iter().copied().filter(|(_, it)| it.route == Some(route.id)));
            self.check_runs(Some(route), &reports, &mut findings);
            // A member's client is its merged route.
            if !self.routes.is_member(route) {
                check_arrivals(route, &reports, &mut findings);
            }
        }

        let unrouted = self.unrouted();
        self.check_runs(
            None,
            &Vec::from_iter(unrouted.iter().map(|(node, report)| (*node, report))),
            &mut findings,
        );
        findings
    }

    /// Returns each node's attempts that have reached no route. A success at any route stands for one of these.
    fn unrouted(&self) -> BTreeMap<&str, RouteAttempts> {
        let mut by_node = BTreeMap::<_, RouteAttempts>::new();
        for (node, report) in &self.reports {
            let own = by_node.entry(*node).or_default();
            if report.route.is_none() {
                own.failures.clone_from(&report.failures);
            }
            for success in report.successes.iter().filter(|success| success.scope.feature.is_none()) {
                own.successes.push(success.clone());
            }
        }
        for RouteAttempts { failures, successes, .. } in by_node.values_mut() {
            // Routes note no parties for another record's failures.
            let Some(latest) = successes.iter().min_by_key(|success| success.age_ms).cloned() else {
                continue;
            };
            let scopes = failures.iter().flat_map(|(_, failure)| failure.scopes()).map(Scope::owned);
            successes.extend(scopes.map(|scope| Success { scope, ..latest }));
        }
        by_node
    }

    fn check_runs(&self, route: Option<&Route>, reports: &[(&str, &RouteAttempts)], findings: &mut Findings) {
        let name_of = |tag| self.node_names.get(&tag).copied().unwrap_or("a former node");
        let of_members = route.map(|route| self.failures_of_members(route)).unwrap_or_default();
        let counts = |failure: &FailedAttempt| {
            let Some(reason) = FailureReason::from_word(&failure.reason) else { return false };
            let is_echo = of_members
                .iter()
                .any(|(caller, own)| *caller == failure.caller && reason.may_result_from(*own));
            self.is_unexpected(reason, failure.caller, route) && !is_echo
        };
        for run in runs::find(reports, &name_of, counts) {
            if is_recent(run.latest().age_ms) {
                self.report(&run, route, &mut findings.problems);
            } else if !run.is_of_strangers() {
                let place = route.map_or("the client port", |route| &route.path);
                let (count, minutes) = (run.failures.len(), run.latest().age_ms / 60_000);
                findings.notes.push(format!(
                    "{count} requests in a row failed at {place} ({}) until {minutes} min ago, and nobody has tried since.",
                    run.reason.word()
                ));
            }
        }
    }

    /// Returns the callers and reasons of the failures at a merged route's members, where they are judged.
    fn failures_of_members(&self, merged: &Route) -> BTreeSet<(Option<Principal>, FailureReason)> {
        let members =
            Vec::from_iter(merged.members.iter().map(|member| Some(RouteId::from_path(&member.route))));
        let reports = self.reports.iter().filter(|(_, report)| members.contains(&report.route));
        let failures = reports.flat_map(|(_, report)| &report.failures);
        failures
            .filter_map(|(_, failure)| Some((failure.caller, FailureReason::from_word(&failure.reason)?)))
            .collect()
    }

    /// Returns whether a failure is neither meant to happen, nor so serious that it is listed by itself.
    fn is_unexpected(&self, reason: FailureReason, caller: Option<Principal>, route: Option<&Route>) -> bool {
        let is_dismissed =
            || route.zip(caller).is_some_and(|(route, caller)| (self.is_dismissed)(route, caller));
        let is_intended = matches!(reason, FailureReason::NotConnected | FailureReason::AccessWithdrawn)
            || (reason == FailureReason::Unauthorized && is_dismissed());
        reason.blame().is_ordinary() && !is_intended
    }

    fn report(&self, run: &Run<'_>, route: Option<&Route>, problems: &mut Problems) {
        let latest = run.latest().failure;
        let (count, cause) = (run.failures.len(), describe(run));
        let remedy = remedy(&self.advise(run, route), route);
        let problem = if run.is_of_strangers() {
            let step = match (route, run.reason) {
                (None, _) => "connecting",
                (Some(_), FailureReason::Unauthorized) => "authentication",
                (Some(_), _) => "their first request",
            };
            let cause =
                format!("{count} clients got only as far as {step}, and none has succeeded since: {cause}");
            problems.add(Kind::ClientsStuck, cause, remedy)
        } else {
            // Editors that were left running keep sending their last token, and a proxy names no user for a monitor.
            let may_be_monitor = run.reason == FailureReason::Unauthorized
                && run.callers().is_empty()
                && route.is_some_and(|route| matches!(route.auth.as_deref(), Some(Auth::Header(_))));
            let is_critical = run.is_imposed() && latest.cause != TOKEN_EXPIRED && !may_be_monitor;
            let problem = problems.add(
                if is_critical { Kind::RequestsFailing } else { Kind::ManyErrors },
                cause,
                remedy,
            );
            problem.failures = Some(FailureTotal {
                reason: latest.reason.clone(),
                count: count as u64,
                callers: run.callers().iter().map(ToString::to_string).collect(),
                ongoing: true,
            });
            problem
        };
        problem.subject = route.map(|route| route.path.clone());
        let nodes = match run.place {
            Place::Owner(owner) => BTreeSet::from([owner]),
            Place::Link { entry, owner } => BTreeSet::from([entry, owner]),
            Place::Everywhere | Place::Entry(_) | Place::Replica { .. } | Place::Caller(_) => {
                run.failures.iter().map(|seen| seen.node).collect()
            }
        };
        problem.nodes = nodes.into_iter().map(str::to_owned).collect();
    }

    fn advise(&self, run: &Run<'_>, route: Option<&Route>) -> String {
        let mut advice = run.latest().failure.remedy.clone();
        if let Place::Owner(node) | Place::Entry(node) | Place::Link { owner: node, .. } = run.place
            && run.reason.blame() == Blame::Call
        {
            advice = format!(
                "compare {node} with the other nodes: its files, programs, environment and network; {advice}"
            );
        }
        // A user's requests often reach only one node, so the place may be a coincidence.
        if run.callers().len() == 1 && run.reason.blame() == Blame::Call {
            let state = if route.is_some_and(Route::keeps_state) {
                " and saved state, which `ringway state` lists"
            } else {
                ""
            };
            advice =
                format!("only one user is concerned, so first check that user's requests{state}; {advice}");
        }
        let Some(route) = route else { return advice };
        if matches!(run.reason, FailureReason::ToolError | FailureReason::InvalidRequest)
            && let Some(member) = restricted_member(route, self.routes)
        {
            advice += &format!("; the require of {member} hides its tools from users without those claims");
        }
        let has_bare_member =
            |merged: &Route| merged.members.iter().any(|it| it.prefix.is_empty() && it.route == route.path);
        if run.reason == FailureReason::InvalidRequest
            && let Some(merged) = self.routes.configured().iter().find(|merged| has_bare_member(merged))
        {
            advice += &format!(
                "; {} also sends unknown names here, as after a member was removed or got another prefix",
                merged.path
            );
        }
        advice
    }

    /// Returns the kept failures with the route and reason of `problem`, with their entry nodes and ages.
    fn failures_of(&self, problem: &Problem) -> Vec<(&str, Ms, &FailedAttempt)> {
        let Some((path, total)) = problem.subject.as_ref().zip(problem.failures.as_ref()) else {
            return Vec::new();
        };
        let reports =
            self.reports.iter().filter(|(_, report)| report.route == Some(RouteId::from_path(path)));
        let all = reports
            .flat_map(|(node, report)| report.failures.iter().map(|(age_ms, it)| (*node, *age_ms, it)));
        all.filter(|(.., failure)| failure.reason == total.reason).collect()
    }

    /// Returns the node that has served all of the problem's recent failures, if they have entered at several nodes.
    pub(super) fn sole_owner(&self, problem: &Problem) -> Option<&str> {
        let mut failures = self.failures_of(problem);
        failures.retain(|(_, age_ms, _)| is_recent(*age_ms));
        let owners = failures
            .iter()
            .map(|(entry, _, it)| it.peer.map_or(Some(*entry), |peer| self.node_names.get(&peer).copied()));
        let mut owners = BTreeSet::from_iter(owners);
        if owners.len() == 1 && problem.nodes.len() > 1 { owners.pop_first()? } else { None }
    }

    /// Returns the latest of the failed requests that make up `problem`.
    pub(super) fn example(&self, problem: &Problem) -> Option<FailedRequest> {
        let (.., latest) = self.failures_of(problem).into_iter().min_by_key(|(_, age_ms, _)| *age_ms)?;
        let attribution = Attribution {
            caller: latest.caller.map(|caller| caller.to_string()),
            route: problem.subject.clone(),
            tool: latest.feature.clone(),
            ..Attribution::default()
        };
        Some(FailedRequest {
            at: latest.unix_ms,
            ms: latest.took_ms,
            attribution,
            reason: latest.reason.clone(),
            ..FailedRequest::default()
        })
    }
}

/// Says what the run's failures have in common.
fn describe(run: &Run<'_>) -> String {
    let FailedAttempt { cause, feature, gist, took_ms, .. } = run.latest().failure;
    let mut text = match run.place {
        Place::Everywhere | Place::Caller(_) => String::new(),
        Place::Link { entry, owner } => format!("only on the way from {entry} to {owner}: "),
        Place::Owner(node) => format!("only at the node {node}: "),
        Place::Entry(node) => format!("only for the clients of the node {node}: "),
        Place::Replica { name, .. } => format!("only at the replica {name}: "),
    };
    match feature {
        Some(name) if run.failures.iter().all(|seen| seen.failure.feature == *feature) => {
            text += &format!("{name}: ")
        }
        Some(name) => text += &format!("such as {name}: "),
        None => {}
    }
    text += cause;
    // Failures that all take long suggest a timeout.
    if run.reason == FailureReason::Unanswered
        || run.failures.iter().all(|seen| seen.failure.took_ms >= 1_000)
    {
        text += &format!(", after {:.1} s", *took_ms as f64 / 1e3);
    }
    // Terms that recur describe the fault rather than one request.
    if let Some(terms) =
        gist.as_ref().filter(|_| run.failures[1..].iter().any(|seen| seen.failure.gist == *gist))
    {
        text += &format!("; the server says \"{terms}\"");
    }
    text
}

/// Compares the sessions that keep being opened with the requests that follow.
fn check_arrivals(route: &Route, reports: &[(&str, &RouteAttempts)], findings: &mut Findings) {
    let has_recently = |report: &RouteAttempts, is_wanted: fn(Step) -> bool| {
        report.successes.iter().any(|success| is_wanted(success.step) && is_recent(success.age_ms))
    };
    let arriving =
        Vec::from_iter(reports.iter().filter(|(_, report)| has_recently(report, |step| step == Step::Open)));
    let count = |opened: fn(&RouteAttempts) -> u32| {
        arriving.iter().map(|(_, report)| opened(report) as usize).sum::<usize>()
    };
    let (stuck, idle) =
        (count(|report| report.opened_since_request), count(|report| report.opened_since_call));

    if stuck >= MISTAKES {
        let problem = findings.problems.add(
            Kind::ClientsStuck,
            format!("{stuck} clients got as far as opening a session, and none has sent another request"),
            remedy(&format!("{PASS_SESSION_ID}, and not buffer responses"), Some(route)),
        );
        problem.subject = Some(route.path.clone());
        let nodes = arriving.iter().filter(|(_, report)| report.opened_since_request > 0);
        problem.nodes = nodes.map(|(node, _)| (*node).to_owned()).collect();
    } else if idle >= MISTAKES
        && !reports.iter().any(|(_, report)| has_recently(report, |step| step == Step::Call))
    {
        // Editors connect long before their users need a tool.
        let has_listed = reports.iter().any(|(_, report)| has_recently(report, |step| step == Step::List));
        let step = if has_listed { "the list of tools" } else { "an open session" };
        findings.notes.push(format!(
            "{idle} clients of {} got as far as {step}, but made no successful call.",
            route.path
        ));
    }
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
