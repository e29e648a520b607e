//! Keeps the users' failures that no success has followed, for each step, feature and party of a route. Time alone closes none of them.

use super::parties::{Party, PartyFailures};
use crate::timers::FEATURE_ABANDONED_MS;
use arc_swap::ArcSwap;
use foldhash::HashMap;
use proto::id::{Principal, RouteId};
use proto::wire::Ms;
use ringway_mcp::Method;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

/// Limits on the failures that one list keeps. One caller's retries must not displace the other callers.
const KEPT_MAX: usize = 24;
pub const KEPT_PER_CALLER_MAX: usize = 6;
/// Limits on the names whose successes a route keeps. Further names are judged only with their step.
const NAMES_MAX: usize = 256;
const NAME_LEN_MAX: usize = 128;

/// What an attempt has tried. Sessions may open while every call fails, and old sessions may work while none opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Connecting, authenticating, and whatever else every request needs.
    Enter,
    Open,
    List,
    Call,
}

impl Step {
    const ALL: [Self; 4] = [Self::Enter, Self::Open, Self::List, Self::Call];

    pub(crate) fn of(method: Option<&str>) -> Self {
        let steps = [
            (Method::Initialize, Self::Open),
            (Method::ListTools, Self::List),
            (Method::CallTool, Self::Call),
        ];
        steps
            .into_iter()
            .find(|(known, _)| method == Some(known.name()))
            .map_or(Self::Enter, |(_, step)| step)
    }

    pub(super) fn is_proved_by(self, success: Self) -> bool {
        // A merged route may never ask a working member for its list again.
        self == success || self == Self::Enter || (self, success) == (Self::List, Self::Call)
    }
}

/// A part of a route's service that can fail while its step works.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Feature {
    /// A tool, or a method such as `resources/read`.
    Named(String),
    /// Requests that exceed this `max_body_bytes`.
    BodyAbove(usize),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    Step(Step),
    Feature(Feature),
    /// One user may be locked out while the others work.
    Caller(Principal),
    /// One HTTP replica may answer every call with an error.
    Replica(String),
}

/// What has happened at one place of a route, at one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Streak {
    /// `None` for attempts that have reached no route.
    pub route: Option<RouteId>,
    pub place: Place,
    pub success_age_ms: Option<Ms>,
    /// The failures since that success, with their ages.
    pub failures: Vec<(Ms, UserFailure)>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UserFailure {
    pub caller: Option<Principal>,
    /// Known if this node has called an HTTP replica itself.
    pub replica: Option<String>,
    pub reason: String,
    pub cause: String,
    /// The HTTP status of the server's response.
    pub status: Option<u16>,
    pub feature: Option<Feature>,
    /// The common terms in the server's error.
    pub gist: Option<Box<str>>,
    pub unix_ms: u64,
    pub took_ms: Ms,
    /// The time from the last success at the same step to this failure.
    pub since_success_ms: Option<Ms>,
}

#[derive(Default)]
pub(super) struct Streaks(ArcSwap<HashMap<Option<RouteId>, RouteRecord>>);

#[derive(Clone, Default)]
struct RouteRecord {
    steps: Arc<[(LastSuccess, KeptFailures); Step::ALL.len()]>,
    names: Arc<HashMap<Box<str>, Arc<LastSuccess>>>,
    of_features: Arc<KeptFailures>,
    of_parties: Arc<PartyFailures>,
}

/// 0 before the first success.
#[derive(Default)]
struct LastSuccess(AtomicU64);

/// Oldest first, with their times.
#[derive(Default)]
struct KeptFailures(Mutex<Vec<(Ms, UserFailure)>>);

impl Streaks {
    /// Takes no lock, since every call does this. `name` is that of a [`Feature::Named`].
    pub(super) fn add_success(
        &self,
        route: RouteId,
        step: Step,
        name: Option<&str>,
        place_of: impl Fn(Party) -> Option<Place>,
        now: Ms,
    ) {
        if let Some(record) = self.0.load().get(&Some(route)) {
            record.of_parties.add_success(step, place_of);
            if record.add_success(step, name, now) {
                return;
            }
        }
        self.insert(Some(route), name);
        self.0.load()[&Some(route)].add_success(step, name, now);
    }

    pub(super) fn add_failure(&self, route: Option<RouteId>, step: Step, mut failure: UserFailure, now: Ms) {
        if !self.0.load().contains_key(&route) {
            self.insert(route, None);
        }
        let record = &self.0.load()[&route];
        failure.since_success_ms = record.last_proof(step).map(|time| now.saturating_sub(time));
        if failure.feature.is_some() {
            record.close_features();
            record.of_features.add(failure.clone(), now);
        }
        if route.is_some() {
            record.of_parties.add(step, &failure, now);
        }
        record.steps[step as usize].1.add(failure, now);
    }

    pub(super) fn list(&self, now: Ms) -> Vec<Streak> {
        let routes = self.0.load();
        let any_success = routes.values().filter_map(|record| record.last_proof(Step::Enter)).max();
        let mut streaks = Vec::new();
        for (route, record) in routes.iter() {
            let mut add = |place, succeeded_at: Option<Ms>, failures| {
                let success_age_ms = succeeded_at.map(|time| now.saturating_sub(time));
                streaks.push(Streak { route: *route, place, success_age_ms, failures });
            };
            for step in Step::ALL {
                let succeeded_at = if route.is_some() { record.last_proof(step) } else { any_success };
                let failures = record.steps[step as usize].1.list(now, |time, _| Some(time) > succeeded_at);
                add(Place::Step(step), succeeded_at, failures);
            }

            record.close_features();
            for feature in record.features() {
                let failures =
                    record.of_features.list(now, |_, failure| failure.feature.as_ref() == Some(&feature));
                let succeeded_at = record.last_use(&feature);
                add(Place::Feature(feature), succeeded_at, failures);
            }

            let any_success = record.last_proof(Step::Enter);
            record.of_parties.retain(|time| Some(time + FEATURE_ABANDONED_MS) > any_success);
            for (place, failures) in record.of_parties.list(now) {
                add(place, None, failures);
            }
        }
        streaks.retain(|streak| streak.success_age_ms.is_some() || !streak.failures.is_empty());
        streaks
    }

    #[cold]
    fn insert(&self, route: Option<RouteId>, name: Option<&str>) {
        self.0.rcu(|known| {
            let mut routes = HashMap::clone(known);
            routes.entry(None).or_default();
            let record = routes.entry(route).or_default();
            if let Some(name) = name
                && record.has_room_for(name)
            {
                Arc::make_mut(&mut record.names).entry(name.into()).or_default();
            }
            routes
        });
    }
}

impl RouteRecord {
    /// Returns `false` if the name must be inserted first.
    fn add_success(&self, step: Step, name: Option<&str>, now: Ms) -> bool {
        self.steps[step as usize].0.set(now);
        let Some(name) = name else { return true };
        let Some(success) = self.names.get(name) else { return !self.has_room_for(name) };
        success.set(now);
        true
    }

    fn has_room_for(&self, name: &str) -> bool {
        self.names.len() < NAMES_MAX && name.len() <= NAME_LEN_MAX
    }

    fn last_proof(&self, step: Step) -> Option<Ms> {
        let proofs = Step::ALL.into_iter().filter(|success| step.is_proved_by(*success));
        proofs.filter_map(|success| self.steps[success as usize].0.get()).max()
    }

    fn last_use(&self, feature: &Feature) -> Option<Ms> {
        let Feature::Named(name) = feature else { return None };
        match self.names.get(name.as_str()) {
            Some(success) => success.get(),
            None if self.has_room_for(name) => None,
            None => self.last_proof(Step::Enter),
        }
    }

    fn features(&self) -> BTreeSet<Feature> {
        let mut features =
            BTreeSet::from_iter(self.names.keys().map(|name| Feature::Named(name.to_string())));
        features
            .extend(self.of_features.0.locked().iter().filter_map(|(_, failure)| failure.feature.clone()));
        features
    }

    /// Drops the failures of features that have worked since, or that users have given up.
    fn close_features(&self) {
        let any_success = self.last_proof(Step::Enter);
        let mut kept = self.of_features.0.locked();
        let recent = kept.iter().filter(|(time, _)| Some(time + FEATURE_ABANDONED_MS) > any_success);
        let in_demand = BTreeSet::from_iter(recent.filter_map(|(_, failure)| failure.feature.clone()));
        kept.retain(|(time, failure)| {
            failure
                .feature
                .as_ref()
                .is_some_and(|feature| in_demand.contains(feature) && Some(*time) > self.last_use(feature))
        });
    }
}

impl LastSuccess {
    fn set(&self, now: Ms) {
        if self.0.load(Relaxed) < now {
            self.0.fetch_max(now, Relaxed);
        }
    }

    fn get(&self) -> Option<Ms> {
        Some(self.0.load(Relaxed)).filter(|time| *time > 0)
    }
}

impl KeptFailures {
    fn add(&self, failure: UserFailure, now: Ms) {
        let mut kept = self.0.locked();
        let own = Vec::from_iter((0..kept.len()).filter(|index| kept[*index].1.caller == failure.caller));
        if own.len() == KEPT_PER_CALLER_MAX {
            kept.remove(own[0]);
        } else if kept.len() == KEPT_MAX {
            kept.remove(0);
        }
        kept.push((now, failure));
    }

    /// Returns the wanted failures with their ages.
    fn list(&self, now: Ms, is_wanted: impl Fn(Ms, &UserFailure) -> bool) -> Vec<(Ms, UserFailure)> {
        let kept = self.0.locked();
        let wanted = kept.iter().filter(|(time, failure)| is_wanted(*time, failure));
        wanted.map(|(time, failure)| (now.saturating_sub(*time), failure.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTE: RouteId = RouteId(1);

    fn failure(caller: u8) -> UserFailure {
        UserFailure { caller: Some(Principal([caller; 16])), ..UserFailure::default() }
    }

    fn open_failures(streaks: &Streaks) -> usize {
        let shared =
            streaks.list(Ms::MAX).into_iter().filter(|streak| !matches!(streak.place, Place::Caller(_)));
        shared.map(|streak| streak.failures.len()).sum()
    }

    #[test]
    fn only_the_callers_own_success_closes_the_callers_failures() {
        let streaks = Streaks::default();
        streaks.add_failure(Some(ROUTE), Step::Call, failure(1), 1);
        for (step, caller, is_open) in [(Step::Call, 65, true), (Step::Open, 1, true), (Step::Call, 1, false)]
        {
            streaks.add_success(ROUTE, step, None, |_| failure(caller).caller.map(Place::Caller), 2);
            assert_eq!(streaks.list(3).iter().any(|it| matches!(it.place, Place::Caller(_))), is_open);
        }
    }

    #[test]
    fn only_a_success_of_the_same_kind_closes_a_failure() {
        for (failed, succeeded, left) in [
            ((Some(ROUTE), Step::Call), (ROUTE, Step::Call), 0),
            ((Some(ROUTE), Step::Call), (ROUTE, Step::Open), 1),
            ((Some(ROUTE), Step::Open), (ROUTE, Step::Call), 1),
            ((Some(ROUTE), Step::Enter), (ROUTE, Step::List), 0),
            ((Some(ROUTE), Step::Enter), (RouteId(2), Step::Call), 1),
            ((None, Step::Enter), (ROUTE, Step::Open), 0),
        ] {
            let streaks = Streaks::default();
            streaks.add_failure(failed.0, failed.1, failure(1), 1);
            assert_eq!(open_failures(&streaks), 1);
            streaks.add_success(succeeded.0, succeeded.1, None, |_| None, 2);
            assert_eq!(open_failures(&streaks), left, "{failed:?}, then {succeeded:?}");
        }
    }

    #[test]
    fn failure_of_a_tool_outlasts_successes_of_others() {
        let untracked = "x".repeat(NAME_LEN_MAX + 1);
        for (failed, succeeded, time, left) in [
            ("a", "b", 2, 1),
            ("a", "a", 2, 0),
            ("a", "b", 1 + FEATURE_ABANDONED_MS, 0),
            (&untracked, "b", 2, 0),
        ] {
            let streaks = Streaks::default();
            let feature = Some(Feature::Named(failed.into()));
            streaks.add_failure(Some(ROUTE), Step::Call, UserFailure { feature, ..failure(1) }, 1);
            streaks.add_success(ROUTE, Step::Call, Some(succeeded), |_| None, time);
            assert_eq!(open_failures(&streaks), left, "{failed}, then {succeeded} at {time}");
        }
    }

    #[test]
    fn retries_displace_no_other_caller() {
        let streaks = Streaks::default();
        for caller in [1].into_iter().chain([2; 100]) {
            streaks.add_failure(Some(ROUTE), Step::Call, failure(caller), 1);
        }
        assert_eq!(open_failures(&streaks), 1 + KEPT_PER_CALLER_MAX);
    }
}
