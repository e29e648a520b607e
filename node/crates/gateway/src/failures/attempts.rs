//! Keeps each route's latest failures, and the times of its successes. The list of problems compares the two.
//!
//! Nothing is judged here. Successes are frequent, so they take no lock and store only their time, once for each [`Scope`].

use crate::timers::ATTEMPTS_KEPT_MS;
use arc_swap::ArcSwap;
use foldhash::HashMap;
use foldhash::fast::RandomState;
use proto::id::{Principal, RouteId, Tag};
use proto::wire::Ms;
use ringway_log::request_context::Parties;
use ringway_mcp::Method;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

/// Limits on the failures that a route keeps. One caller's retries must not displace the other callers.
const FAILURES_MAX: usize = 64;
pub const KEPT_PER_CALLER_MAX: usize = 16;
/// Limit on the features whose successes a route keeps before they have failed.
const FEATURES_MAX: usize = 256;
const FEATURE_LEN_MAX: usize = 128;

/// What an attempt has tried. Sessions may open while every call fails, and old sessions may work while none opens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Connecting, authenticating, and whatever else every request needs.
    #[default]
    Enter,
    Open,
    List,
    Call,
}

impl Step {
    const ALL: [Self; 4] = [Self::Enter, Self::Open, Self::List, Self::Call];

    pub(crate) fn of(method: Option<&str>) -> Self {
        match method {
            Some(name) if name == Method::Initialize.name() => Self::Open,
            Some(name) if name == Method::ListTools.name() => Self::List,
            Some(name) if name == Method::CallTool.name() => Self::Call,
            Some(_) | None => Self::Enter,
        }
    }

    /// Returns whether a success at the step `success` shows that this step works.
    pub fn is_proved_by(self, success: Self) -> bool {
        match self {
            Self::Enter => true,
            // A merged route may never ask a working member for its list again.
            Self::List => matches!(success, Self::List | Self::Call),
            Self::Open | Self::Call => success == self,
        }
    }
}

/// A part of a route's attempts, which may fail while the rest works. `T` is owned or borrowed text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Scope<T = String> {
    /// A tool, a method such as `resources/read`, or a web application's method and path.
    pub feature: Option<T>,
    pub party: Option<Party<T>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Party<T = String> {
    /// The peer that has served the request, or `None` for the entry node itself.
    Node(Option<Tag>),
    Replica(T),
    Caller(Principal),
}

/// What has happened at one route of one entry node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteAttempts {
    /// `None` for attempts that have reached no route.
    pub route: Option<RouteId>,
    /// With their ages, oldest first.
    pub failures: Vec<(Ms, FailedAttempt)>,
    pub successes: Vec<Success>,
    /// The sessions that were opened since a client last got further than that.
    pub opened_since_request: u32,
    /// The sessions that were opened since the last successful call.
    pub opened_since_call: u32,
}

/// The latest success of a scope at a step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Success {
    pub scope: Scope,
    pub step: Step,
    pub age_ms: Ms,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedAttempt {
    pub step: Step,
    pub feature: Option<String>,
    pub caller: Option<Principal>,
    pub address: Option<IpAddr>,
    /// Whether nothing shows that the client is a user.
    pub is_from_stranger: bool,
    /// The peer that has served the request.
    pub peer: Option<Tag>,
    pub replica: Option<String>,
    pub reason: String,
    pub cause: String,
    pub remedy: String,
    /// The HTTP status of the server's response.
    pub status: Option<u16>,
    /// The common terms in the server's error.
    pub gist: Option<Box<str>>,
    pub unix_ms: u64,
    pub took_ms: Ms,
}

impl FailedAttempt {
    pub fn scopes(&self) -> impl Iterator<Item = Scope<&str>> {
        scopes(self.feature.as_deref(), self.peer, self.replica.as_deref(), self.caller)
    }
}

/// Returns the scopes that include an attempt. Some may repeat.
fn scopes<'a>(
    feature: Option<&'a str>,
    peer: Option<Tag>,
    replica: Option<&'a str>,
    caller: Option<Principal>,
) -> impl Iterator<Item = Scope<&'a str>> {
    let places = [None, Some(Party::Node(peer)), replica.map(Party::Replica)];
    let of_places =
        places.into_iter().flat_map(move |party| [None, feature].map(|feature| Scope { feature, party }));
    of_places.chain(caller.map(|caller| Scope { feature: None, party: Some(Party::Caller(caller)) }))
}

impl Scope {
    pub fn borrowed(&self) -> Scope<&str> {
        let party = self.party.as_ref().map(|party| match party {
            Party::Node(peer) => Party::Node(*peer),
            Party::Replica(name) => Party::Replica(name.as_str()),
            Party::Caller(caller) => Party::Caller(*caller),
        });
        Scope { feature: self.feature.as_deref(), party }
    }
}

impl Scope<&str> {
    pub fn owned(self) -> Scope {
        let party = self.party.map(|party| match party {
            Party::Node(peer) => Party::Node(peer),
            Party::Replica(name) => Party::Replica(name.to_owned()),
            Party::Caller(caller) => Party::Caller(caller),
        });
        Scope { feature: self.feature.map(str::to_owned), party }
    }
}

/// The attempts of all routes at this node.
#[derive(Default)]
pub(super) struct Attempts {
    /// Replaced by a copy for each change of a key, so that a success finds its record without a lock.
    routes: ArcSwap<HashMap<Option<RouteId>, Record>>,
    hasher: RandomState,
}

/// Copies of a record share their times and failures, so nothing that is written to an older copy gets lost.
#[derive(Clone, Default)]
struct Record {
    shared: Arc<SharedRecord>,
    /// The features that have succeeded. Other nodes' failures are compared with these.
    features: Arc<SuccessesByScope>,
    /// The scopes of the kept failures. Usually empty.
    watched: Arc<SuccessesByScope>,
}

/// The keys are hashes, which a borrowed scope can look up.
type SuccessesByScope = HashMap<u64, Arc<(Scope, SuccessTimes)>>;

#[derive(Default)]
struct SharedRecord {
    successes: SuccessTimes,
    opened_since_request: AtomicU32,
    opened_since_call: AtomicU32,
    /// With their times, oldest first. Locked while [`Record::watched`] changes.
    failures: Mutex<Vec<(Ms, FailedAttempt)>>,
}

/// The time of the last success at each step, or 0.
#[derive(Default)]
struct SuccessTimes([AtomicU64; Step::ALL.len()]);

impl Attempts {
    /// `parties` is called only while the route has failures.
    pub(super) fn add_success(
        &self,
        route: RouteId,
        step: Step,
        feature: Option<&str>,
        parties: impl FnOnce() -> Parties,
        now: Ms,
    ) {
        let routes = self.routes.load();
        let Some(record) = routes.get(&Some(route)) else {
            self.update(Some(route), |_| {});
            return self.add_success(route, step, feature, parties, now);
        };
        record.shared.successes.store(step, now);
        record.shared.count_openings(step, feature.is_some());

        if let Some(name) = feature {
            let scope = Scope { feature, party: None };
            if let Some(known) = record.features.get(&self.hasher.hash_one(scope)) {
                known.1.store(step, now);
            } else if record.features.len() < FEATURES_MAX && name.len() <= FEATURE_LEN_MAX {
                self.add_feature(route, scope, step, now);
            }
        }

        if !record.watched.is_empty() {
            let Parties { caller, peer, upstream, .. } = parties();
            for scope in scopes(feature, peer, upstream.as_deref(), caller) {
                if let Some(watched) = record.watched.get(&self.hasher.hash_one(scope)) {
                    watched.1.store(step, now);
                }
            }
        }
    }

    #[cold]
    fn add_feature(&self, route: RouteId, scope: Scope<&str>, step: Step, now: Ms) {
        self.update(Some(route), |record| {
            let entry = Arc::make_mut(&mut record.features).entry(self.hasher.hash_one(scope));
            entry.or_insert_with(|| Arc::new((scope.owned(), SuccessTimes::default()))).1.store(step, now);
        });
    }

    pub(super) fn add_failure(&self, route: Option<RouteId>, failure: FailedAttempt, now: Ms) {
        if !self.routes.load().contains_key(&route) {
            self.update(route, |_| {});
        }
        let shared = self.routes.load()[&route].shared.clone();
        let mut failures = shared.failures.locked();

        let sender = |failure: &FailedAttempt| (failure.caller, failure.is_from_stranger);
        let own = Vec::from_iter(
            (0..failures.len()).filter(|index| sender(&failures[*index].1) == sender(&failure)),
        );
        if own.len() == KEPT_PER_CALLER_MAX {
            failures.remove(own[0]);
        } else if failures.len() == FAILURES_MAX {
            failures.remove(0);
        }

        let routes = self.routes.load();
        let is_watched = |scope| routes[&route].watched.contains_key(&self.hasher.hash_one(scope));
        let has_new_scope = !failure.scopes().all(is_watched);
        failures.push((now, failure));
        if has_new_scope {
            self.watch(route, &failures);
        }
    }

    /// Drops old failures, so that their routes' successes become cheap again.
    pub(super) fn expire(&self, now: Ms) {
        for (route, record) in self.routes.load_full().iter() {
            let mut failures = record.shared.failures.locked();
            let len_before = failures.len();
            failures.retain(|(time, _)| now.saturating_sub(*time) < ATTEMPTS_KEPT_MS);
            if failures.len() < len_before {
                self.watch(*route, &failures);
            }
        }
    }

    pub(super) fn list(&self, now: Ms) -> Vec<RouteAttempts> {
        Vec::from_iter(self.routes.load().iter().map(|(route, record)| record.report(*route, now)))
    }

    /// Returns the failures that no success at their step has followed, with their ages.
    pub(super) fn unresolved(&self, route: RouteId, now: Ms) -> Vec<(Ms, FailedAttempt)> {
        let routes = self.routes.load();
        let Some(Record { shared, .. }) = routes.get(&Some(route)) else { return Vec::new() };
        let failures = shared.failures.locked();
        let unresolved =
            failures.iter().filter(|(time, failure)| *time >= shared.successes.last_proof(failure.step));
        unresolved.map(|(time, failure)| (now.saturating_sub(*time), failure.clone())).collect()
    }

    /// Keeps the successes of exactly the scopes of `failures`.
    fn watch(&self, route: Option<RouteId>, failures: &[(Ms, FailedAttempt)]) {
        self.update(route, |record| {
            let mut watched = SuccessesByScope::default();
            for scope in failures.iter().flat_map(|(_, failure)| failure.scopes()) {
                let hash = self.hasher.hash_one(scope);
                watched.entry(hash).or_insert_with(|| {
                    let known = record.watched.get(&hash).cloned();
                    known.unwrap_or_else(|| Arc::new((scope.owned(), SuccessTimes::default())))
                });
            }
            record.watched = Arc::new(watched);
        });
    }

    #[cold]
    fn update(&self, route: Option<RouteId>, change: impl Fn(&mut Record)) {
        self.routes.rcu(|known| {
            let mut routes = HashMap::clone(known);
            change(routes.entry(route).or_default());
            routes
        });
    }
}

impl Record {
    fn report(&self, route: Option<RouteId>, now: Ms) -> RouteAttempts {
        let mut successes =
            Vec::from_iter(self.shared.successes.list(&Scope { feature: None, party: None }, now));
        for (scope, times) in self.features.values().chain(self.watched.values()).map(AsRef::as_ref) {
            successes.extend(times.list(scope, now).filter(|success| success.age_ms < ATTEMPTS_KEPT_MS));
        }
        let failures = self.shared.failures.locked();
        RouteAttempts {
            route,
            failures: failures
                .iter()
                .map(|(time, failure)| (now.saturating_sub(*time), failure.clone()))
                .collect(),
            successes,
            opened_since_request: self.shared.opened_since_request.load(Relaxed),
            opened_since_call: self.shared.opened_since_call.load(Relaxed),
        }
    }
}

impl SharedRecord {
    fn count_openings(&self, step: Step, is_call: bool) {
        // All cores share these values, so a call only reads them.
        let reset = |count: &AtomicU32| {
            if count.load(Relaxed) != 0 {
                count.store(0, Relaxed);
            }
        };
        if step == Step::Open {
            self.opened_since_request.fetch_add(1, Relaxed);
            self.opened_since_call.fetch_add(1, Relaxed);
            return;
        }
        reset(&self.opened_since_request);
        if is_call {
            reset(&self.opened_since_call);
        }
    }
}

impl SuccessTimes {
    fn store(&self, step: Step, now: Ms) {
        // All cores share this value. Reading first limits the contended writes to about one per millisecond.
        let time = &self.0[step as usize];
        if time.load(Relaxed) < now {
            time.fetch_max(now, Relaxed);
        }
    }

    /// Returns the time of the last success that shows `step` to work.
    fn last_proof(&self, step: Step) -> Ms {
        let proofs = Step::ALL.into_iter().filter(|success| step.is_proved_by(*success));
        proofs.map(|success| self.0[success as usize].load(Relaxed)).max().unwrap_or(0)
    }

    fn list(&self, scope: &Scope, now: Ms) -> impl Iterator<Item = Success> {
        let times = Step::ALL.into_iter().map(|step| (step, self.0[step as usize].load(Relaxed)));
        let times = times.filter(|(_, time)| *time != 0);
        times.map(move |(step, time)| Success {
            scope: scope.clone(),
            step,
            age_ms: now.saturating_sub(time),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTE: RouteId = RouteId(1);

    fn failure(caller: u8) -> FailedAttempt {
        FailedAttempt { step: Step::Call, caller: Some(Principal([caller; 16])), ..FailedAttempt::default() }
    }

    #[test]
    fn callers_successes_are_kept_only_while_the_caller_has_a_failure() {
        let (attempts, ann) = (Attempts::default(), Principal([1; 16]));
        let keeps_success_at = |now| {
            attempts.add_success(
                ROUTE,
                Step::Call,
                None,
                || Parties { caller: Some(ann), ..Parties::default() },
                now,
            );
            attempts.list(now)[0].successes.iter().any(|it| it.scope.party == Some(Party::Caller(ann)))
        };
        assert!(!keeps_success_at(1));
        attempts.add_failure(Some(ROUTE), failure(1), 2);
        attempts.add_failure(Some(ROUTE), failure(2), 2);
        assert!(keeps_success_at(3));
        attempts.expire(2 + ATTEMPTS_KEPT_MS);
        assert!(!keeps_success_at(2 + ATTEMPTS_KEPT_MS));
    }

    #[test]
    fn only_a_success_of_the_same_kind_resolves_a_failure() {
        for (failed, (route, succeeded), left) in [
            (Step::Call, (ROUTE, Step::Call), 0),
            (Step::Call, (ROUTE, Step::Open), 1),
            (Step::Open, (ROUTE, Step::Call), 1),
            (Step::Enter, (ROUTE, Step::List), 0),
            (Step::Enter, (RouteId(2), Step::Call), 1),
        ] {
            let attempts = Attempts::default();
            attempts.add_failure(Some(ROUTE), FailedAttempt { step: failed, ..failure(1) }, 1);
            attempts.add_success(route, succeeded, None, Parties::default, 2);
            assert_eq!(attempts.unresolved(ROUTE, 3).len(), left, "{failed:?}, then {succeeded:?}");
        }
    }

    #[test]
    fn retries_displace_no_other_caller() {
        let attempts = Attempts::default();
        for caller in [1].into_iter().chain([2; 100]) {
            attempts.add_failure(Some(ROUTE), failure(caller), 1);
        }
        assert_eq!(attempts.list(1)[0].failures.len(), 1 + KEPT_PER_CALLER_MAX);
    }
}
