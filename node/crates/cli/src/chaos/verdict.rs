//! Turns observations into problems, which fail the run, and notes. Each names the setting that would help.

use super::preflight::has_sidecar;
use super::tally::{Period, Tally};
use super::web::{SessionCheck, Site};
use crate::survey::Listing;
use crate::timers::SLOW_START;
use proto::protocol::OnLoss;
use ringway_chaos::schedule::FaultKind;
use ringway_config::{Config, Route};
use ringway_text::join_list;
use serde::Serialize;
use std::collections::BTreeSet;

#[derive(Serialize)]
pub(super) struct Finding {
    pub(super) message: String,
    setting: Option<&'static str>,
    pub(super) remedy: Option<&'static str>,
}

/// A setting, and how to change it.
type Advice = (&'static str, &'static str);

const ADD_STATE: Advice = (
    "state",
    "set `state = true` on the route, or `state = \"caller\"` with `auth`, and point the server's files to {state}, as in env = { MEMORY_FILE_PATH = \"{state}/memory.jsonl\" }",
);
const USE_STATE: Advice = (
    "state",
    "`state` saves only the folder {state}: name that folder in the route's `command`, `env` or `cwd`. For data in memory, add `save_state` and `load_state`; if overlapping calls lose writes, `serial_calls = true`. A --read that returns only one page also looks like a loss",
);
const WHOLE_READ: Advice = (
    "serial_calls",
    "if --read returns only one page, raise its limit or look up `{id}`; if overlapping calls lose writes, set `serial_calls = true`",
);
const EXCLUDE_LOCK: Advice =
    ("state_exclude", "name the file in the route's `state_exclude`, so that it is not saved");
const NO_LAG: Advice =
    ("max_state_lag", "remove `max_state_lag`, which acknowledges writes before they are saved");
const NOT_STATELESS: Advice = (
    "stateless",
    "remove `stateless` from the route, which declares that the server keeps nothing in memory",
);
const RATE_LIMIT: Advice =
    ("calls_per_minute", "raise --interval, so that the test stays below the rule's `calls_per_minute`");
const SPARE: Advice = ("spare", "set `spare = 2` on the route to start its processes in advance");
const DRAIN_TIMEOUT: Advice = ("drain_timeout", "set `drain_timeout` 10 s above your longest call");
const TAKEOVER_AFTER: Advice = ("takeover_after", "set `takeover_after` below your clients' timeout");
const ON_LOSS: Advice =
    ("on_loss", "remove `on_loss = \"expire\"`, or set `state`, so that sessions outlive their server");

const REPLICA_COOKIE: Advice = (
    "replica_cookie",
    "if the route's affinity is a cookie or the address, set `replica_cookie = true`, so that each client carries its replica",
);

impl Finding {
    fn new(message: String, advice: Option<Advice>) -> Self {
        let (setting, remedy) = advice.unzip();
        Self { message, setting, remedy }
    }
}

/// What the run has learned before the faults.
#[derive(Default)]
pub(super) struct Baseline {
    pub(super) listings: Vec<Listing>,
    /// The route of the server whose state is read.
    pub(super) checked_path: Option<String>,
    pub(super) is_host_bound: bool,
    pub(super) uses_snapshots: bool,
    pub(super) sites: Vec<Site>,
    /// The web routes that fail without a fault, each with its error.
    pub(super) broken_sites: Vec<(String, String)>,
    /// The routes that get no requests, each with the reason.
    pub(super) untested: Vec<(String, String)>,
}

impl Baseline {
    pub(super) fn failures(&self) -> impl Iterator<Item = String> {
        let of_sites = self.broken_sites.iter().map(|(path, error)| format!("{path}: {error}"));
        self.listings.iter().flat_map(Listing::failures).chain(of_sites)
    }
}

pub(super) struct Evidence<'a> {
    /// `None` for the user's own cluster.
    pub(super) config: Option<&'a Config>,
    pub(super) baseline: &'a Baseline,
    pub(super) tally: &'a Tally,
}

impl Evidence<'_> {
    pub(super) fn problems(&self) -> Vec<Finding> {
        let failures: BTreeSet<_> = self.baseline.failures().collect();
        let errors = failures.iter().chain(&self.tally.errors);
        let mut problems: Vec<_> = errors.map(|error| Finding::new(error.clone(), None)).collect();
        problems.extend(self.find_state_loss());
        problems.extend(self.find_silent_reset());
        problems.extend(self.baseline.sites.iter().filter_map(|site| self.find_lost_visitors(site)));
        problems.extend(self.find_overlong_call());
        for (path, lock) in &self.tally.host_locks {
            let message = format!(
                "{path}: the saved lock {} names this host, and can keep the server from starting on another host",
                lock.display()
            );
            problems.push(Finding::new(message, Some(EXCLUDE_LOCK)));
        }
        for period in self.tally.periods() {
            for (path, error) in &period.errors {
                problems.push(Finding::new(
                    format!("{path}: calls failed {}: {error}", describe_period(period)),
                    self.failure_advice(period, path),
                ));
            }
            if period.fault.is_some() && !period.has_recovered && period.errors.is_empty() {
                problems.push(Finding::new(
                    format!("the cluster did not recover {}", describe_period(period)),
                    None,
                ));
            }
        }
        problems
    }

    /// Returns what keeps a run without problems from passing.
    pub(super) fn unknowns(&self) -> Vec<Finding> {
        let unchecked = self.baseline.sites.iter().filter(|site| site.check == SessionCheck::Impossible);
        let describe = |Site { path, .. }: &Site| {
            format!(
                "{path}: can't tell whether visitors have kept their sessions, because neither a cookie nor `ringway locate` \
                 shows that; --route tests other routes alone"
            )
        };
        unchecked.map(|site| Finding::new(describe(site), Some(REPLICA_COOKIE))).collect()
    }

    pub(super) fn notes(&self) -> Vec<Finding> {
        let mut notes = Vec::new();
        for (path, why) in &self.baseline.untested {
            notes.push(Finding::new(format!("{path} was not tested: {why}"), None));
        }
        for Site { path, check, .. } in &self.baseline.sites {
            if *check == SessionCheck::Needless {
                notes.push(Finding::new(
                    format!("{path} has no affinity, so only its answers were checked"),
                    None,
                ));
            }
            notes.extend(self.route(path).and_then(note_http_server));
        }

        let mut unsaved = Vec::new();
        for Listing { path, start_time, .. } in
            self.baseline.listings.iter().filter(|listing| listing.error.is_none())
        {
            let Some(route) = self.route(path) else { continue };
            if route.has_accounts() {
                notes.push(Finding::new(
                    format!("the servers of {path} that need an account were not tested; --admin tests connected ones"),
                    None,
                ));
            }
            if *start_time >= SLOW_START && can_add_spare_child(route) {
                notes.push(Finding::new(
                    format!("{path} needs {:.1} s to start", start_time.as_secs_f64()),
                    Some(SPARE),
                ));
            }
            let is_checked = self.baseline.checked_path.as_ref() == Some(path);
            notes.extend(note_http_server(route));
            if !is_checked
                && route
                    .command()
                    .is_some_and(|command| command.state.scope.is_none() && command.state_tools.is_none())
            {
                unsaved.push(path);
            }
        }
        let has_sessions = !self.baseline.listings.is_empty();
        if has_sessions && self.baseline.checked_path.is_none() {
            notes.push(Finding::new(
                "state was not checked: name a write with --call and a read with --read".to_owned(),
                None,
            ));
        }
        if self.baseline.uses_snapshots {
            let message =
                "writes during faults were not checked, because --read returns neither the ids nor a counter";
            notes.push(Finding::new(message.to_owned(), None));
        }

        let hit_no_session =
            |period: &&Period| period.hit.iter().all(|index| self.tally.sessions[*index].is_visitor);
        for period in self.tally.periods().filter(|period| has_sessions && hit_no_session(period)) {
            let untested = period
                .fault
                .as_ref()
                .map(|fault| format!("{fault} hit no session, so it tested no takeover"));
            notes.extend(untested.map(|message| Finding::new(message, None)));
        }
        notes.extend(self.tally.first_loss.clone().map(|mismatch| Finding::new(mismatch, None)));
        if !unsaved.is_empty() {
            let message = format!(
                "no `state` on {}: any files of these servers are lost with their host",
                join_list(unsaved)
            );
            notes.push(Finding { message, setting: Some("state"), remedy: None });
        }
        if self.config.is_some() {
            let message = "not tested: your hosts, disks, network, TLS and balancer; `ringway chaos --admin URL` tests a running cluster";
            notes.push(Finding::new(message.to_owned(), None));
        }
        notes
    }

    fn route(&self, path: &str) -> Option<&Route> {
        self.config?.routes.iter().find(|route| route.path == path).map(AsRef::as_ref)
    }

    fn lacks_writes_without_fault(&self) -> bool {
        self.tally.periods().any(|period| period.fault.is_none() && !period.lost_state.is_empty())
    }

    fn find_state_loss(&self) -> Option<Finding> {
        let path = self.baseline.checked_path.as_ref()?;
        let losses: Vec<_> = self
            .tally
            .periods()
            .filter(|period| !period.lost_state.is_empty())
            .map(describe_period)
            .collect();
        if self.lacks_writes_without_fault() {
            return Some(Finding::new(
                format!("{path}: the read lacks writes even before any fault"),
                Some(WHOLE_READ),
            ));
        }

        let message = if self.baseline.is_host_bound {
            format!(
                "{path}: state is lost with its host, because the server keeps its data where Ringway does not save it \
                 (if that is a database that all hosts reach, pass --shared-storage)"
            )
        } else if losses.is_empty() {
            return None;
        } else {
            format!("{path}: state was lost {}", join_list(losses))
        };
        let advice = self.route(path).and_then(Route::command).map(|command| match command.state.scope {
            _ if !command.state.lag.is_zero() && !self.baseline.is_host_bound => NO_LAG,
            Some(_) => USE_STATE,
            None => ADD_STATE,
        });
        Some(Finding::new(message, advice))
    }

    /// Reports the losses that a model would not have learned of before its next call ran.
    fn find_silent_reset(&self) -> Option<Finding> {
        let path = self.baseline.checked_path.as_ref()?;
        if self.lacks_writes_without_fault() {
            return None;
        }
        let silent = self.tally.periods().filter(|period| !period.silent_resets.is_empty());
        let resets = Vec::from_iter(silent.map(describe_period));
        if resets.is_empty() {
            return None;
        }

        let message = format!("{path}: state was reset silently {}: no call was refused", join_list(resets));
        let is_stateless = self.route(path).is_some_and(|route| route.is_stateless);
        Some(Finding::new(message, is_stateless.then_some(NOT_STATELESS)))
    }

    fn find_lost_visitors(&self, site: &Site) -> Option<Finding> {
        let is_own = |visitor: usize| self.tally.sessions[visitor].path == site.path;
        let total = (0..self.tally.sessions.len()).filter(|visitor| is_own(*visitor)).count();
        let mut losses = Vec::new();
        let mut first_evidence = None;
        for period in self.tally.periods() {
            let lost = Vec::from_iter(period.lost_visitors.iter().filter(|(visitor, _)| is_own(**visitor)));
            if let Some((_, evidence)) = lost.first() {
                first_evidence.get_or_insert(*evidence);
                losses.push(format!("{} of {total} {}", lost.len(), describe_period(period)));
            }
        }

        let message = format!(
            "{}: visitors lost their sessions, {}: {}",
            site.path,
            join_list(losses),
            first_evidence?
        );
        Some(Finding::new(message, (!site.has_replica_cookie()).then_some(REPLICA_COOKIE)))
    }

    /// Reports a call that is longer than `drain_timeout`, even if no drain happened to cut it off.
    fn find_overlong_call(&self) -> Option<Finding> {
        let longest = self.tally.periods().next().filter(|healthy| healthy.failed == 0)?.longest_wait;
        let limit = self.config?.drain_timeout;
        let has_drained = self.tally.periods().any(|period| !period.longest_drain.is_zero());
        let message = format!("a call took {longest:.1?}, but a drain cuts off calls after {limit:?}");
        (has_drained && longest > limit).then(|| Finding::new(message, Some(DRAIN_TIMEOUT)))
    }

    fn failure_advice(&self, period: &Period, path: &str) -> Option<Advice> {
        if period.rate_limited.contains(path) {
            return Some(RATE_LIMIT);
        }
        let route = self.route(path).filter(|_| period.fault.is_some())?;
        if !period.lost_sessions.is_empty() && route.on_loss == OnLoss::Expire {
            Some(ON_LOSS)
        } else if period.longest_drain > self.config?.drain_timeout / 2 {
            // A node cuts off calls some time before its deadline.
            Some(DRAIN_TIMEOUT)
        } else if period.has_timeouts && period.has_fault_kind(FaultKind::freezes) {
            Some(TAKEOVER_AFTER)
        } else {
            (period.has_timeouts && can_add_spare_child(route)).then_some(SPARE)
        }
    }
}

fn note_http_server(route: &Route) -> Option<Finding> {
    let is_http_server = route.upstreams.iter().any(|upstream| upstream.server().is_some());
    let risk = if has_sidecar(route) {
        "; on a node's own host, its sessions' state is lost with that host"
    } else {
        ""
    };
    let message = format!("{} is an HTTP server, which the faults did not stop{risk}", route.path);
    is_http_server.then(|| Finding::new(message, None))
}

fn can_add_spare_child(route: &Route) -> bool {
    route.command().is_some_and(|command| command.spare == 0 && command.state.scope.is_none())
}

fn describe_period(period: &Period) -> String {
    period.fault.as_ref().map_or_else(|| "before any fault".to_owned(), |fault| format!("after {fault}"))
}

#[cfg(test)]
mod tests {
    use super::super::tally::{Observation, Seen};
    use super::*;
    use ringway_chaos::schedule::Fault;
    use ringway_client::Error;
    use ringway_config::{Flags, load};
    use std::path::Path;
    use std::time::Duration;
    use tokio::time::Instant;

    #[test]
    fn call_longer_than_a_drain_fails_even_if_not_cut_off() {
        let config = load(None, Flags::default()).expect("valid");
        let mut tally = Tally::default();
        tally.current.longest_wait = config.drain_timeout * 2;
        tally.begin(&Fault { kind: FaultKind::Drain, nodes: vec!["a".to_owned()] });
        (tally.current.longest_drain, tally.current.has_recovered) = (Duration::from_secs(1), true);
        let problems =
            Evidence { config: Some(&config), baseline: &Baseline::default(), tally: &tally }.problems();
        assert_eq!(problems[0].setting, Some("drain_timeout"));
    }

    #[test]
    fn refusal_passes_and_silent_reset_fails() {
        let loss = |is_told| Seen::Loss { mismatch: String::new(), is_told };
        let refusal = |has_session| Seen::Refusal { has_session };
        let lost = "/mcp: state was lost after kill a";
        let silent = "/mcp: state was reset silently after kill a: no call was refused";
        for (observations, told, expected) in [
            (vec![refusal(true)], 1, &[][..]),
            (vec![refusal(true), loss(true)], 1, &[lost]),
            (vec![refusal(true), loss(false)], 1, &[lost, silent]),
            (vec![refusal(false), loss(false)], 1, &[lost]),
            (vec![loss(false), refusal(false)], 1, &[lost]),
            (vec![loss(false)], 0, &[lost, silent]),
        ] {
            let mut tally = Tally::default();
            let (session, now) = (tally.add_session("/mcp", Some("a")), Instant::now());
            tally.begin(&Fault { kind: FaultKind::Kill, nodes: vec!["a".to_owned()] });
            for seen in observations {
                tally.observe(Observation { session, began: now, ended: now, seen });
            }
            tally.mark_recovered();

            let baseline = Baseline { checked_path: Some("/mcp".to_owned()), ..Baseline::default() };
            let problems = Evidence { config: None, baseline: &baseline, tally: &tally }.problems();
            assert_eq!(Vec::from_iter(problems.iter().map(|problem| &problem.message)), expected);
            assert_eq!((tally.current.told, tally.current.failed), (told, 0));
        }
    }

    #[test]
    fn failure_suggests_a_setting_to_change() {
        let text = "[[route]]\npath = '/mcp'\ncommand = ['sh']\non_loss = 'expire'";
        let config = load(Some((Path::new("node.toml"), text)), Flags::default()).expect("valid");
        let status = |status| Error::Status { status, message: String::new() };
        for (kind, drain_s, error, setting) in [
            (FaultKind::Kill, 0, Error::Timeout(SLOW_START), Some("spare")),
            (FaultKind::Freeze, 0, Error::Timeout(SLOW_START), Some("takeover_after")),
            (FaultKind::Kill, 0, status(404), Some("on_loss")),
            (FaultKind::Restart, 29, status(503), Some("drain_timeout")),
            (FaultKind::Kill, 0, Error::RateLimited(String::new()), Some("calls_per_minute")),
            (FaultKind::Restart, 1, status(503), None),
        ] {
            let mut tally = Tally::default();
            let session = tally.add_session("/mcp", Some("a"));
            tally.begin(&Fault { kind, nodes: vec!["a".to_owned()] });
            tally.current.longest_drain = Duration::from_secs(drain_s);
            tally.record_error(session, Instant::now(), "b", &error);
            let problems =
                Evidence { config: Some(&config), baseline: &Baseline::default(), tally: &tally }.problems();
            assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.setting)), [setting]);
        }
    }
}
