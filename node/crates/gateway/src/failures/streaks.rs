//! Keeps the users' failures that no success has followed. The list of problems is derived from them.
//!
//! A route can be broken in one [`Place`] and work everywhere else, so a failure is filed under each place that may be
//! at fault. It stays open there until a success shows that this place works:
//!
//! | place | closed by |
//! |---|---|
//! | its [`Step`] | a success that [proves](Step::is_proved_by) the step |
//! | its [`Feature`] | a success of the same feature |
//! | its caller, and its replica | a success of the same [party](super::parties) that proves the step |
//!
//! The open failures of one place are a [`Streak`]. Time alone closes none of them, since a broken route is still broken
//! when its users have gone home. But a removed tool or a departed caller never succeeds again, so their failures also
//! close once the route has [worked for long without them](is_abandoned).
//!
//! Successes are frequent and failures are rare. A success therefore only stores its time, and the times are compared
//! when the streaks are listed.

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
        match method {
            Some(name) if name == Method::Initialize.name() => Self::Open,
            Some(name) if name == Method::ListTools.name() => Self::List,
            Some(name) if name == Method::CallTool.name() => Self::Call,
            Some(_) | None => Self::Enter,
        }
    }

    /// Returns whether a success at the step `success` shows that this step works.
    pub(super) fn is_proved_by(self, success: Self) -> bool {
        match self {
            Self::Enter => true,
            // A merged route may never ask a working member for its list again.
            Self::List => matches!(success, Self::List | Self::Call),
            Self::Open | Self::Call => success == self,
        }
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

/// Where in a route the fault behind a failure may lie.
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
    /// The time since the last success, if one is known.
    pub success_age_ms: Option<Ms>,
    /// The failures since that success, with their ages.
    pub failures: Vec<(Ms, UserFailure)>,
}

/// One failed attempt of a user.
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

/// The successes and open failures of all routes at this node.
#[derive(Default)]
pub(super) struct Streaks {
    /// Replaced by a copy for each new route or name, so that a success finds its record without a lock. No entry is
    /// ever removed. The key `None` stands for the attempts that have reached no route.
    routes: ArcSwap<HashMap<Option<RouteId>, RouteRecord>>,
}

/// Copies of a record share their times and failures, so nothing that is written to an older copy gets lost.
#[derive(Clone, Default)]
struct RouteRecord {
    steps: Arc<[StepRecord; Step::ALL.len()]>,
    /// The last success of each [`Feature::Named`].
    names: Arc<HashMap<Box<str>, Arc<LastSuccess>>>,
    /// One list for all features, because clients can make up any number of names.
    feature_failures: Arc<KeptFailures>,
    party_failures: Arc<PartyFailures>,
}

#[derive(Default)]
struct StepRecord {
    last_success: LastSuccess,
    /// Includes closed failures, until newer ones displace them.
    failures: KeptFailures,
}

/// A time that only advances. 0 before the first success.
#[derive(Default)]
struct LastSuccess(AtomicU64);

/// The latest failures, oldest first.
#[derive(Default)]
struct KeptFailures(Mutex<Vec<KeptFailure>>);

struct KeptFailure {
    time: Ms,
    failure: UserFailure,
}

impl Streaks {
    /// Takes no lock, since every call does this. `name` is that of a [`Feature::Named`]. `place_of` identifies the
    /// request's caller or replica, and is called only if such a party has open failures.
    pub(super) fn add_success(
        &self,
        route: RouteId,
        step: Step,
        name: Option<&str>,
        place_of: impl Fn(Party) -> Option<Place>,
        now: Ms,
    ) {
        let route = Some(route);
        if let Some(record) = self.routes.load().get(&route) {
            record.party_failures.add_success(step, place_of);
            let is_stored = record.store_success(step, name, now);
            if is_stored {
                return;
            }
        }

        // This is the first success of the route or of the name.
        self.insert(route, name);
        let routes = self.routes.load();
        routes[&route].store_success(step, name, now);
    }

    /// Files a failure under each of its places.
    pub(super) fn add_failure(&self, route: Option<RouteId>, step: Step, mut failure: UserFailure, now: Ms) {
        if !self.routes.load().contains_key(&route) {
            self.insert(route, None);
        }
        let routes = self.routes.load();
        let record = &routes[&route];

        failure.since_success_ms = age(record.last_proof(step), now);
        if failure.feature.is_some() {
            // Closed failures must make room before an open one is displaced.
            record.drop_closed_feature_failures();
            record.feature_failures.add(failure.clone(), now);
        }
        // Without a route, no success of the same party could ever close the failure.
        if route.is_some() {
            record.party_failures.add(step, &failure, now);
        }
        record.step(step).failures.add(failure, now);
    }

    /// Returns a streak for each place that has a success or an open failure.
    pub(super) fn list(&self, now: Ms) -> Vec<Streak> {
        let routes = self.routes.load();
        let last_success_of_node = routes.values().filter_map(RouteRecord::last_success).max();

        let mut streaks = Vec::new();
        for (&route, record) in routes.iter() {
            for step in Step::ALL {
                // A success at any route shows that clients get as far as the routes.
                let proved_at = if route.is_some() { record.last_proof(step) } else { last_success_of_node };
                let failures = record.step(step).failures.list(now, |kept| is_after(kept.time, proved_at));
                let success_age_ms = age(proved_at, now);
                streaks.push(Streak { route, place: Place::Step(step), success_age_ms, failures });
            }
            streaks.extend(record.feature_streaks(route, now));
            streaks.extend(record.party_streaks(route, now));
        }

        streaks.retain(|streak| streak.success_age_ms.is_some() || !streak.failures.is_empty());
        streaks
    }

    /// Adds a record for `route`, and an entry for `name` if there is room.
    #[cold]
    fn insert(&self, route: Option<RouteId>, name: Option<&str>) {
        self.routes.rcu(|known| {
            let mut routes = HashMap::clone(known);
            // This node's successes also close other nodes' failures without a route, so they are always listed.
            routes.entry(None).or_default();

            let record = routes.entry(route).or_default();
            if let Some(name) = name
                && record.has_room_for(name)
            {
                let names = Arc::make_mut(&mut record.names);
                names.entry(name.into()).or_default();
            }
            routes
        });
    }
}

impl RouteRecord {
    fn step(&self, step: Step) -> &StepRecord {
        &self.steps[step as usize]
    }

    /// Returns `false` if the name must be inserted first.
    fn store_success(&self, step: Step, name: Option<&str>, now: Ms) -> bool {
        self.step(step).last_success.advance_to(now);

        let Some(name) = name else { return true };
        if let Some(last_success) = self.names.get(name) {
            last_success.advance_to(now);
            return true;
        }
        // A name without room never gets an entry, so there is nothing more to store.
        !self.has_room_for(name)
    }

    fn has_room_for(&self, name: &str) -> bool {
        self.names.len() < NAMES_MAX && name.len() <= NAME_LEN_MAX
    }

    /// Returns the time of the route's last success of any kind.
    fn last_success(&self) -> Option<Ms> {
        self.last_proof(Step::Enter)
    }

    /// Returns the time of the last success that shows `step` to work.
    fn last_proof(&self, step: Step) -> Option<Ms> {
        let mut latest = None;
        for success in Step::ALL {
            if step.is_proved_by(success) {
                latest = latest.max(self.step(success).last_success.get());
            }
        }
        latest
    }

    fn last_success_of(&self, feature: &Feature) -> Option<Ms> {
        let name = match feature {
            Feature::Named(name) => name,
            // A request above the limit never succeeds.
            Feature::BodyAbove(_) => return None,
        };

        if let Some(last_success) = self.names.get(name.as_str()) {
            last_success.get()
        } else if self.has_room_for(name) {
            // A success would have added the name.
            None
        } else {
            // The name's own successes are unknown, and any of the route's may have been one.
            self.last_success()
        }
    }

    /// Returns a streak for each feature that has succeeded or has open failures.
    fn feature_streaks(&self, route: Option<RouteId>, now: Ms) -> Vec<Streak> {
        self.drop_closed_feature_failures();

        let mut features = BTreeSet::new();
        for name in self.names.keys() {
            features.insert(Feature::Named(name.to_string()));
        }
        for kept in self.feature_failures.0.locked().iter() {
            if let Some(feature) = &kept.failure.feature {
                features.insert(feature.clone());
            }
        }

        let mut streaks = Vec::new();
        for feature in features {
            let failures =
                self.feature_failures.list(now, |kept| kept.failure.feature.as_ref() == Some(&feature));
            let success_age_ms = age(self.last_success_of(&feature), now);
            streaks.push(Streak { route, place: Place::Feature(feature), success_age_ms, failures });
        }
        streaks
    }

    /// Returns a streak for each caller and each replica with open failures. The times of their successes are not kept.
    fn party_streaks(&self, route: Option<RouteId>, now: Ms) -> Vec<Streak> {
        let last_success = self.last_success();
        self.party_failures.retain(|failed_at| !is_abandoned(failed_at, last_success));

        let mut streaks = Vec::new();
        for (place, failures) in self.party_failures.list(now) {
            streaks.push(Streak { route, place, success_age_ms: None, failures });
        }
        streaks
    }

    /// Drops the failures of features that have worked since, or that users have given up.
    fn drop_closed_feature_failures(&self) {
        let last_success = self.last_success();
        let mut failures = self.feature_failures.0.locked();

        // One recent failure shows that users still want a feature, and so keeps its older failures too.
        let mut in_demand = BTreeSet::new();
        for kept in failures.iter() {
            if let Some(feature) = &kept.failure.feature
                && !is_abandoned(kept.time, last_success)
            {
                in_demand.insert(feature.clone());
            }
        }

        failures.retain(|kept| {
            let Some(feature) = &kept.failure.feature else { return false };
            in_demand.contains(feature) && is_after(kept.time, self.last_success_of(feature))
        });
    }
}

impl LastSuccess {
    fn advance_to(&self, now: Ms) {
        // All cores share this value. Reading first limits the contended writes to about one per millisecond.
        if self.0.load(Relaxed) < now {
            self.0.fetch_max(now, Relaxed);
        }
    }

    fn get(&self) -> Option<Ms> {
        match self.0.load(Relaxed) {
            0 => None,
            time => Some(time),
        }
    }
}

impl KeptFailures {
    /// Adds a failure. A caller that has used up its share displaces only its own oldest failure.
    fn add(&self, failure: UserFailure, now: Ms) {
        let mut failures = self.0.locked();

        let mut own_indexes = Vec::new();
        for (index, kept) in failures.iter().enumerate() {
            if kept.failure.caller == failure.caller {
                own_indexes.push(index);
            }
        }

        if own_indexes.len() == KEPT_PER_CALLER_MAX {
            failures.remove(own_indexes[0]);
        } else if failures.len() == KEPT_MAX {
            failures.remove(0);
        }
        failures.push(KeptFailure { time: now, failure });
    }

    /// Returns the wanted failures with their ages, as a [`Streak`] has them.
    fn list(&self, now: Ms, is_wanted: impl Fn(&KeptFailure) -> bool) -> Vec<(Ms, UserFailure)> {
        let mut listed = Vec::new();
        for kept in self.0.locked().iter() {
            if is_wanted(kept) {
                let age_ms = now.saturating_sub(kept.time);
                listed.push((age_ms, kept.failure.clone()));
            }
        }
        listed
    }
}

/// Returns whether a failure is later than the last success, or there has been no success.
fn is_after(failed_at: Ms, last_success: Option<Ms>) -> bool {
    last_success.is_none_or(|succeeded_at| failed_at > succeeded_at)
}

/// Returns whether the route has had a success [`FEATURE_ABANDONED_MS`] or more after a failure.
fn is_abandoned(failed_at: Ms, last_success: Option<Ms>) -> bool {
    last_success.is_some_and(|succeeded_at| succeeded_at >= failed_at + FEATURE_ABANDONED_MS)
}

fn age(time: Option<Ms>, now: Ms) -> Option<Ms> {
    time.map(|time| now.saturating_sub(time))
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
