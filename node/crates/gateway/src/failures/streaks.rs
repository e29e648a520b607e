//! Keeps the users' failures that no success has followed, for each route and step. Time closes none of them.

use arc_swap::ArcSwap;
use foldhash::HashMap;
use proto::id::{Principal, RouteId};
use proto::wire::Ms;
use ringway_mcp::Method;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

/// Limits on the failures that one step keeps. One caller's retries must not displace the other callers.
const KEPT_MAX: usize = 24;
const KEPT_PER_CALLER_MAX: usize = 6;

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

    fn is_proved_by(self, success: Self) -> bool {
        // A merged route may never ask a working member for its list again.
        self == success || self == Self::Enter || (self, success) == (Self::List, Self::Call)
    }
}

/// What has happened at one step of a route, at one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Streak {
    /// `None` for attempts that have reached no route.
    pub route: Option<RouteId>,
    pub step: Step,
    pub success_age_ms: Option<Ms>,
    /// The failures since that success, with their ages.
    pub failures: Vec<(Ms, UserFailure)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UserFailure {
    pub caller: Option<Principal>,
    pub reason: String,
    pub cause: String,
}

#[derive(Default)]
pub(super) struct Streaks(ArcSwap<HashMap<Option<RouteId>, Arc<RouteRecord>>>);

type RouteRecord = [StepRecord; Step::ALL.len()];

#[derive(Default)]
struct StepRecord {
    /// 0 before the first success.
    succeeded_at: AtomicU64,
    /// Oldest first, with their times.
    failures: Mutex<Vec<(Ms, UserFailure)>>,
}

impl Streaks {
    /// Takes no lock, since every call does this.
    pub(super) fn add_success(&self, route: RouteId, step: Step, now: Ms) {
        self.with_record(Some(route), step, |record| {
            if record.succeeded_at.load(Relaxed) < now {
                record.succeeded_at.fetch_max(now, Relaxed);
            }
        });
    }

    pub(super) fn add_failure(&self, route: Option<RouteId>, step: Step, failure: UserFailure, now: Ms) {
        self.with_record(route, step, |record| {
            let mut kept = record.failures.locked();
            let own = Vec::from_iter((0..kept.len()).filter(|index| kept[*index].1.caller == failure.caller));
            if own.len() == KEPT_PER_CALLER_MAX {
                kept.remove(own[0]);
            } else if kept.len() == KEPT_MAX {
                kept.remove(0);
            }
            kept.push((now, failure));
        });
    }

    pub(super) fn list(&self, now: Ms) -> Vec<Streak> {
        let routes = self.0.load();
        let any_success = routes.values().map(|records| last_proof(records, Step::Enter)).max().unwrap_or(0);
        let mut streaks = Vec::new();
        for (route, records) in routes.iter() {
            for step in Step::ALL {
                let succeeded_at = if route.is_some() { last_proof(records, step) } else { any_success };
                let mut kept = records[step as usize].failures.locked();
                kept.retain(|(time, _)| *time > succeeded_at);
                streaks.push(Streak {
                    route: *route,
                    step,
                    success_age_ms: (succeeded_at > 0).then(|| now.saturating_sub(succeeded_at)),
                    failures: kept
                        .iter()
                        .map(|(time, failure)| (now.saturating_sub(*time), failure.clone()))
                        .collect(),
                });
            }
        }
        streaks.retain(|streak| streak.success_age_ms.is_some() || !streak.failures.is_empty());
        streaks
    }

    fn with_record(&self, route: Option<RouteId>, step: Step, update: impl FnOnce(&StepRecord)) {
        if let Some(records) = self.0.load().get(&route) {
            return update(&records[step as usize]);
        }
        self.0.rcu(|known| {
            let mut routes = HashMap::clone(known);
            routes.entry(route).or_default();
            routes.entry(None).or_default();
            routes
        });
        update(&self.0.load()[&route][step as usize]);
    }
}

fn last_proof(records: &RouteRecord, step: Step) -> Ms {
    let proofs = Step::ALL.into_iter().filter(|success| step.is_proved_by(*success));
    proofs.map(|success| records[success as usize].succeeded_at.load(Relaxed)).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTE: RouteId = RouteId(1);

    fn failure(caller: u8) -> UserFailure {
        UserFailure { caller: Some(Principal([caller; 16])), reason: String::new(), cause: String::new() }
    }

    fn open_failures(streaks: &Streaks) -> usize {
        streaks.list(Ms::MAX).iter().map(|streak| streak.failures.len()).sum()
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
            streaks.add_success(succeeded.0, succeeded.1, 2);
            assert_eq!(open_failures(&streaks), left, "{failed:?}, then {succeeded:?}");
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
