//! Replica selection and load accounting for one route.

use super::remote::Offers;
use proto::wire::Ms;
use ringway_config::Route;
use ringway_decisions::ring::Position;
use ringway_upstream::account::AccountSource;
use ringway_upstream::{Replica, Replicas};
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The replicas of one route.
#[derive(Debug)]
pub struct Backend {
    pub(crate) replicas: Replicas,
    pub(super) offers: Offers,
    /// Round-robin counter that breaks ties between equally loaded replicas.
    turn: AtomicUsize,
}

impl Backend {
    #[cfg(test)]
    pub(crate) fn for_route(route: &Route) -> Self {
        Self::new(route, None)
    }

    pub(super) fn new(route: &Route, accounts: Option<Arc<dyn AccountSource>>) -> Self {
        Self {
            replicas: Replicas::new(&route.upstreams, ringway_host::stdio::output::run_command, accounts),
            offers: Offers::default(),
            turn: AtomicUsize::default(),
        }
    }

    pub(super) fn next_round_robin_index(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns all replicas in service, starting at index `first`. Fallbacks come last.
    pub(super) fn rotated_from(&self, first: usize) -> Vec<Arc<Replica>> {
        let replicas = self.replicas.current();
        if replicas.iter().any(|replica| replica.priority() > 0) {
            let mut all: Vec<_> = replicas.iter().filter(|replica| !replica.is_retired()).cloned().collect();
            all.sort_by_cached_key(|replica| replica.priority());
            rotate_within_priorities(&mut all, first);
            return all;
        }
        let (before, from) = replicas.split_at(first.checked_rem(replicas.len()).unwrap_or(0));
        from.iter().chain(before).filter(|replica| !replica.is_retired()).cloned().collect()
    }

    /// Returns all replicas in service, such that those that take new work lead in turn. Failing ones come last.
    ///
    /// Calls `now` only for a replica that has failed, so that most requests read no clock.
    pub(crate) fn order_by_turn(&self, now: impl Fn() -> Ms) -> Vec<Arc<Replica>> {
        self.order_from(self.next_round_robin_index(), now)
    }

    fn order_from(&self, turn: usize, now: impl Fn() -> Ms) -> Vec<Arc<Replica>> {
        let takes_work = |replica: &Arc<Replica>| replica.is_healthy() || !replica.is_excluded(now());
        let (mut order, mut failing): (Vec<_>, Vec<_>) =
            self.rotated_from(0).into_iter().partition(takes_work);
        rotate_within_priorities(&mut order, turn);
        rotate_within_priorities(&mut failing, turn);
        order.extend(failing);
        order
    }

    /// Returns all replicas in service, in the order in which an affinity key tries them. Fallbacks come last.
    ///
    /// This is rendezvous hashing: a replica's rank depends only on the key and on the replica's own URL and address.
    /// Adding or removing a replica therefore moves only the keys that rank it first.
    ///
    /// A key can move between nodes at any time, so all nodes must agree on its replica.
    pub(crate) fn order_for_key(&self, key: Position) -> Vec<Arc<Replica>> {
        let mut order = self.rotated_from(key.0 as usize);
        if order.len() > 1 {
            order.sort_by_cached_key(|replica| {
                (replica.priority(), Reverse(xxh3_64_with_seed(&replica.tag().0.to_be_bytes(), key.0)))
            });
        }
        order
    }

    /// Returns whether any replica in service is healthy or due for a retry.
    pub(crate) fn can_open_session(&self, now: Ms) -> bool {
        self.replicas.current().iter().any(|replica| !replica.is_retired() && !replica.is_excluded(now))
    }

    /// Picks the replica for a session that has none yet.
    pub(crate) fn least_loaded(&self) -> Option<Arc<Replica>> {
        let replicas = self.rotated_from(self.next_round_robin_index()).into_iter();
        replicas.min_by_key(|replica| {
            (!replica.is_healthy(), !replica.is_responsive(), replica.priority(), replica.load())
        })
    }

    /// Picks the next replica to open a session at, skipping those in `tried`, and recently failed ones unless
    /// `allow_failed`. Offsetting by this node's `rank` keeps the first sessions of all nodes from landing on the same
    /// replicas.
    pub(super) fn next_to_open(
        &self,
        rank: usize,
        tried: &[Arc<Replica>],
        allow_failed: bool,
        now: Ms,
    ) -> Option<(Arc<Replica>, Choice)> {
        let mut others = self.order_from(self.next_round_robin_index().wrapping_add(rank), || now);
        others.retain(|replica| !tried.iter().any(|other| Arc::ptr_eq(other, replica)));
        if let Some(due) = others.iter().find(|replica| replica.try_claim_trial(now)) {
            return Some((due.clone(), Choice::Trial));
        }
        let load_of = |replica: &&Arc<Replica>| replica.load();
        let healthy = others.iter().filter(|replica| replica.is_healthy());
        let healthy =
            healthy.min_by_key(|replica| (!replica.is_responsive(), replica.priority(), replica.load()));
        let last_resort = || others.iter().filter(|_| allow_failed).min_by_key(load_of);
        let chosen = healthy.map(|replica| (replica, Choice::Healthy));
        let (replica, choice) = chosen.or_else(|| Some((last_resort()?, Choice::LastResort)))?;
        Some((replica.clone(), choice))
    }
}

/// Rotates the replicas of each priority separately, so that they get equal shares.
fn rotate_within_priorities(sorted: &mut [Arc<Replica>], first: usize) {
    for equals in sorted.chunk_by_mut(|other, next| other.priority() == next.priority()) {
        equals.rotate_left(first % equals.len());
    }
}

/// Removes the first replica from `order` that takes new work: a healthy one, or a failed one that is due for a trial. The
/// remaining replicas are a last resort.
pub(crate) fn take_next(order: &mut Vec<Arc<Replica>>, now: impl Fn() -> Ms) -> Option<Arc<Replica>> {
    let index = order.iter().position(|replica| replica.is_healthy() || replica.try_claim_trial(now()))?;
    Some(order.remove(index))
}

/// Counts a session toward its replica's load until released or dropped. It is released when the session ends, since
/// requests may hold an ended session for longer.
#[derive(Debug)]
pub(crate) struct SessionCountGuard {
    pub(super) replica: Arc<Replica>,
    is_released: AtomicBool,
}

impl SessionCountGuard {
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        replica.add_session();
        Self { replica, is_released: AtomicBool::new(false) }
    }

    pub(crate) fn release(&self) {
        if !self.is_released.swap(true, Ordering::Relaxed) {
            self.replica.remove_session();
        }
    }
}

impl Drop for SessionCountGuard {
    fn drop(&mut self) {
        self.release();
    }
}

/// Counts a pending `initialize` toward a replica's load until dropped.
#[derive(Debug)]
pub(crate) struct OpeningGuard(pub(crate) Arc<Replica>);

impl OpeningGuard {
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        replica.begin_opening();
        Self(replica)
    }
}

impl Drop for OpeningGuard {
    fn drop(&mut self) {
        self.0.end_opening();
    }
}

/// Marks a replica that is slow to open a session, until dropped.
#[derive(Debug)]
pub(crate) struct OverdueGuard(Arc<Replica>);

impl OverdueGuard {
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        replica.begin_overdue_open();
        Self(replica)
    }
}

impl Drop for OverdueGuard {
    fn drop(&mut self) {
        self.0.end_overdue_open();
    }
}

/// Why a replica was chosen for a new session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// The least loaded healthy replica.
    Healthy,
    /// A failed replica that is due for a retry.
    Trial,
    /// A recently failed replica, for lack of a better one.
    LastResort,
}

#[cfg(test)]
mod key_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::Protocol;
    use ringway_config::test_util::route;

    const NOW: Ms = 1_000_000;

    fn backend(replicas: usize) -> Backend {
        let route = route(Protocol::Mcp, None);
        let upstreams = vec![route.upstreams[0].clone(); replicas];
        Backend::for_route(&Route { upstreams, ..route })
    }

    #[test]
    fn concurrent_opens_spread_evenly() {
        let backend = backend(10);
        let opening: Vec<_> = (0..200)
            .map(|_| {
                let (replica, choice) = backend.next_to_open(0, &[], false, NOW).expect("all are healthy");
                assert_eq!(choice, Choice::Healthy);
                OpeningGuard::new(replica)
            })
            .collect();
        assert!(backend.replicas.current().iter().all(|replica| replica.load() == 20));
        drop(opening);
        assert!(backend.replicas.current().iter().all(|replica| replica.load() == 0));
    }

    #[test]
    fn first_sessions_of_many_nodes_spread_evenly() {
        let nodes: Vec<_> = (0..9).map(|_| backend(10)).collect();
        for number in 0..30 {
            let chosen = nodes[number % 9].next_to_open(number % 9, &[], false, NOW);
            chosen.expect("all are healthy").0.add_session();
        }
        let load = |index: usize| {
            nodes.iter().map(|backend| backend.replicas.current()[index].load()).sum::<usize>()
        };
        let loads: Vec<_> = (0..10).map(load).collect();
        assert!(loads.iter().all(|load| *load <= 2 * 3), "{loads:?}");
    }

    #[test]
    fn slow_replica_is_tried_last_and_retired_one_is_skipped() {
        let backend = backend(2);
        let all = backend.replicas.current();
        all[0].add_session();
        let next = || {
            let (next, _) = backend.next_to_open(0, &[], true, NOW)?;
            all.iter().position(|replica| Arc::ptr_eq(replica, &next))
        };
        assert_eq!(next(), Some(1));

        let overdue = OverdueGuard::new(all[1].clone());
        assert_eq!(next(), Some(0));
        all[0].set_retired(true);
        assert_eq!(next(), Some(1));
        drop(overdue);
        all[1].set_retired(true);
        assert_eq!(next(), None);
        assert!(!backend.can_open_session(NOW));
    }

    #[test]
    fn failed_replica_is_only_a_last_resort() {
        let backend = backend(3);
        let all = backend.replicas.current();
        let next = |tried: &[usize], allow_failed, now| {
            let tried: Vec<_> = tried.iter().map(|index| all[*index].clone()).collect();
            let (next, choice) = backend.next_to_open(0, &tried, allow_failed, now)?;
            Some((all.iter().position(|replica| Arc::ptr_eq(replica, &next))?, choice))
        };

        all[1].record_failure(NOW);
        all[0].add_session();
        assert_eq!(next(&[], true, NOW), Some((2, Choice::Healthy)));
        assert_eq!(next(&[2], true, NOW), Some((0, Choice::Healthy)));
        assert_eq!(next(&[2, 0], false, NOW), None);
        assert_eq!(next(&[2, 0], true, NOW), Some((1, Choice::LastResort)));
        assert_eq!(next(&[2, 0, 1], true, NOW), None);
        assert!(backend.can_open_session(NOW));

        for replica in all.iter() {
            replica.record_failure(NOW);
        }
        assert!(!backend.can_open_session(NOW));
        let later = NOW + 3_600_000;
        assert!(backend.can_open_session(later));
        assert!(matches!(next(&[], false, later), Some((_, Choice::Trial))));
    }

    #[test]
    fn healthy_replicas_share_the_turns_of_a_failed_one() {
        let backend = backend(3);
        let all = backend.replicas.current();
        all[0].record_unreachable(NOW);
        let shares = |now| {
            let chosen: Vec<_> =
                (0..6).filter_map(|_| take_next(&mut backend.order_by_turn(|| now), || now)).collect();
            [0, 1, 2].map(|index| chosen.iter().filter(|replica| Arc::ptr_eq(replica, &all[index])).count())
        };
        assert_eq!(shares(NOW), [0, 3, 3]);
        assert_eq!(shares(NOW + 3_600_000)[0], 1, "one trial");

        all.iter().for_each(|replica| replica.record_unreachable(NOW));
        let last_resorts = [(); 2].map(|()| backend.order_by_turn(|| NOW).remove(0));
        assert!(!Arc::ptr_eq(&last_resorts[0], &last_resorts[1]));
    }

    #[test]
    fn choice_among_healthy_replicas_reads_no_clock() {
        let now = || panic!("the clock was read");
        assert!(take_next(&mut backend(3).order_by_turn(now), now).is_some());
    }

    #[test]
    fn fallback_is_used_only_while_preferred_replicas_fail() {
        let backend = backend(2);
        let [fallback, preferred] = &*backend.replicas.current() else { panic!("two replicas") };
        fallback.set_priority(10);
        preferred.add_session();
        assert!((0..2).all(|turn| Arc::ptr_eq(&backend.rotated_from(turn)[0], preferred)));
        let next = || backend.next_to_open(0, &[], false, NOW).expect("one is healthy").0;
        assert!(Arc::ptr_eq(&next(), preferred));
        preferred.record_unreachable(NOW);
        assert!(Arc::ptr_eq(&next(), fallback));
    }
}
