//! Keeps the failures of each caller and each replica of a route that no success of the same party has followed.

use super::streaks::{Place, Step, UserFailure};
use proto::wire::Ms;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use xxhash_rust::xxh3::xxh3_64;

const KEPT_MAX: usize = 96;
const KEPT_PER_PARTY_MAX: usize = 12;

#[derive(Clone, Copy)]
pub(super) enum Party {
    Caller,
    Replica,
}

#[derive(Default)]
pub(super) struct PartyFailures {
    /// Oldest first.
    kept: Mutex<Vec<Entry>>,
    /// Has the [`bit`] of each entry, so that other parties' successes take no lock.
    filter: AtomicU64,
}

struct Entry {
    place: Place,
    step: Step,
    time: Ms,
    failure: UserFailure,
}

impl PartyFailures {
    pub(super) fn add(&self, step: Step, failure: &UserFailure, time: Ms) {
        let places = [failure.caller.map(Place::Caller), failure.replica.clone().map(Place::Replica)];
        for place in places.into_iter().flatten() {
            self.update(|kept| {
                let own = Vec::from_iter((0..kept.len()).filter(|index| kept[*index].place == place));
                if own.len() == KEPT_PER_PARTY_MAX {
                    kept.remove(own[0]);
                } else if kept.len() == KEPT_MAX {
                    kept.remove(0);
                }
                kept.push(Entry { place, step, time, failure: failure.clone() });
            });
        }
    }

    pub(super) fn add_success(&self, step: Step, place_of: impl Fn(Party) -> Option<Place>) {
        let filter = self.filter.load(Relaxed);
        for (party, bits) in [(Party::Caller, filter << 32), (Party::Replica, filter >> 32)] {
            if bits != 0
                && let Some(place) = place_of(party)
                && filter & bit(&place) != 0
            {
                self.update(|kept| {
                    kept.retain(|entry| entry.place != place || !entry.step.is_proved_by(step))
                });
            }
        }
    }

    pub(super) fn retain(&self, is_recent: impl Fn(Ms) -> bool) {
        self.update(|kept| kept.retain(|entry| is_recent(entry.time)));
    }

    /// Returns the failures with their ages.
    pub(super) fn list(&self, now: Ms) -> BTreeMap<Place, Vec<(Ms, UserFailure)>> {
        let mut by_place = BTreeMap::<_, Vec<_>>::new();
        for Entry { place, time, failure, .. } in self.kept.locked().iter() {
            by_place.entry(place.clone()).or_default().push((now.saturating_sub(*time), failure.clone()));
        }
        by_place
    }

    fn update(&self, change: impl FnOnce(&mut Vec<Entry>)) {
        let mut kept = self.kept.locked();
        change(&mut kept);
        self.filter.store(kept.iter().fold(0, |bits, entry| bits | bit(&entry.place)), Relaxed);
    }
}

/// Callers share the lower half of the filter, and replicas the upper half.
fn bit(place: &Place) -> u64 {
    match place {
        Place::Caller(caller) => 1 << (caller.0[0] % 32),
        Place::Replica(name) => 1 << (32 + xxh3_64(name.as_bytes()) % 32),
        Place::Step(_) | Place::Feature(_) => 0,
    }
}
