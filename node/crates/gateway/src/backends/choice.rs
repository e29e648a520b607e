//! Chooses among the replicas of one route, and counts their sessions.

use super::remote::Offers;
use proto::wire::Ms;
use ringway_config::Route;
use ringway_decisions::ring::Position;
use ringway_resolver::OwnIp;
use ringway_upstream::account::AccountSource;
use ringway_upstream::{Replica, Replicas};
use smallvec::SmallVec;
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The replicas of one route.
#[derive(Debug)]
pub struct Backend {
    pub(crate) replicas: Replicas,
    pub(super) offers: Offers,
    /// Round-robin counters. Sessions have their own, so that other requests don't distort their shares.
    turn: AtomicUsize,
    session_turn: AtomicUsize,
}

impl Backend {
    #[cfg(test)]
    pub(crate) fn for_route(route: &Route) -> Self {
        Self::new(route, None, OwnIp::default())
    }

    pub(super) fn new(route: &Route, accounts: Option<Arc<dyn AccountSource>>, own_ip: OwnIp) -> Self {
        Self {
            replicas: Replicas::new(
                &route.upstreams,
                ringway_host::stdio::output::run_command,
                accounts,
                own_ip,
            ),
            offers: Offers::default(),
            turn: AtomicUsize::default(),
            session_turn: AtomicUsize::default(),
        }
    }

    pub(super) fn next_round_robin_index(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn next_session_turn(&self) -> usize {
        self.session_turn.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns all replicas in service, starting at index `first`. Fallbacks come last.
    pub(super) fn rotated_from(&self, first: usize) -> Vec<Arc<Replica>> {
        let replicas = self.replicas.current();
        let mut all: Vec<_> = replicas.iter().filter(|replica| !replica.is_retired()).cloned().collect();
        if !all.is_sorted_by_key(|replica| tier(replica)) {
            all.sort_by_cached_key(|replica| tier(replica));
        }
        for equals in all.chunk_by_mut(|one, next| tier(one) == tier(next)) {
            equals.rotate_left(first % equals.len());
        }
        all
    }

    /// Returns all replicas in service, such that those that take new work lead in turn. Failing ones come last.
    ///
    /// Calls `now` only for a replica that has failed, so that most requests read no clock.
    pub(crate) fn order_by_turn(&self, now: impl Fn() -> Ms) -> Vec<Arc<Replica>> {
        let mut order = self.rotated_from(0);
        // A replica that is due for a trial leads, since no turn would come to it.
        let trial =
            order.iter().position(|replica| !replica.takes_new_work(&now) && replica.is_due_for_trial(now()));
        let trial = trial.map(|index| order.remove(index));
        take_turns(&mut order, self.next_round_robin_index(), |replica| !replica.takes_new_work(&now));
        order.splice(0..0, trial);
        order
    }

    /// Returns all replicas in service, in the order in which an affinity key tries them. Fallbacks come last.
    ///
    /// This is weighted rendezvous hashing: a replica's rank depends only on the key and on the replica's own URL, address
    /// and weight.
    /// Adding or removing a replica therefore moves only the keys that rank it first.
    ///
    /// A key can move between nodes at any time, so all nodes must agree on its replica.
    pub(crate) fn order_for_key(&self, key: Position) -> Vec<Arc<Replica>> {
        let mut order = self.rotated_from(key.0 as usize);
        if order.len() > 1 {
            order.sort_by_cached_key(|replica| {
                let hash = xxh3_64_with_seed(&replica.tag().0.to_be_bytes(), key.0);
                // The smallest of several exponential variables is each one's in proportion to its rate.
                let delay = (u64::MAX as f64 / hash as f64).ln() / f64::from(replica.weight().max(1));
                (tier(replica), delay.to_bits(), Reverse(hash))
            });
        }
        order
    }

    /// Returns whether any replica in service is healthy or due for a retry.
    pub(crate) fn can_open_session(&self, now: Ms) -> bool {
        self.replicas.current().iter().any(|replica| !replica.is_retired() && !replica.is_excluded(now))
    }

    /// Picks the replica for a session that has none yet.
    pub(crate) fn next_for_reservation(&self, now: Ms) -> Option<Arc<Replica>> {
        self.order_for_session(self.session_turn.load(Ordering::Relaxed), now).into_iter().next()
    }

    /// Picks the next replica to open a session at, among those that are not skipped. A recently failed one needs
    /// `allow_failed`. All attempts for one session have the same `turn`.
    pub(super) fn next_to_open(
        &self,
        turn: usize,
        is_skipped: impl Fn(&Arc<Replica>) -> bool,
        allow_failed: bool,
        now: Ms,
    ) -> Option<(Arc<Replica>, Choice)> {
        let mut others = self.order_for_session(turn, now);
        others.retain(|replica| !is_skipped(replica));
        if let Some(due) = others.iter().find(|replica| replica.try_claim_trial(now)) {
            return Some((due.clone(), Choice::Trial));
        }
        let replica = others.into_iter().next()?;
        let choice = if replica.is_healthy() { Choice::Healthy } else { Choice::LastResort };
        (allow_failed || choice == Choice::Healthy).then_some((replica, choice))
    }

    fn order_for_session(&self, turn: usize, now: Ms) -> Vec<Arc<Replica>> {
        let mut order = self.rotated_from(0);
        // A slow replica gives way only to one with at least its weight, and so not to a canary.
        let responsive = order.iter().filter(|replica| replica.is_responsive());
        let responsive_weight_max = responsive.map(|replica| replica.weight()).max();
        take_turns(&mut order, turn, |replica| {
            let gives_way = !replica.is_responsive() && Some(replica.weight()) <= responsive_weight_max;
            (!replica.is_healthy(), !replica.takes_new_work(|| now), gives_way)
        });
        order
    }
}

/// Returns the group of a replica. A group is used only while the lower ones fail.
fn tier(replica: &Replica) -> (bool, u16) {
    (replica.weight() == 0, replica.priority())
}

/// Sorts replicas by their `flaws` and tiers, and lets equal ones lead in turn, as often as their weights say.
fn take_turns<F: Ord + Copy>(replicas: &mut Vec<Arc<Replica>>, turn: usize, flaws: impl Fn(&Replica) -> F) {
    // Each rank is read once, since it may change during the sort.
    let mut ranked: SmallVec<_, 8> =
        replicas.drain(..).map(|replica| ((flaws(&replica), tier(&replica)), replica)).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    for equals in ranked.chunk_by_mut(|(one, _), (next, _)| one == next) {
        let weights: SmallVec<u16, 8> = equals.iter().map(|(_, replica)| replica.weight()).collect();
        equals.rotate_left(index_for_turn(&weights, turn));
    }
    replicas.extend(ranked.into_iter().map(|(_, replica)| replica));
}

fn index_for_turn(weights: &[u16], turn: usize) -> usize {
    /// The golden ratio's fraction. Its multiples cover a range evenly, however few of them are taken.
    const STRIDE: u64 = 0x9E37_79B9_7F4A_7C15;
    if weights.iter().all(|weight| *weight == weights[0]) {
        return turn % weights.len();
    }
    let total: u128 = weights.iter().copied().map(u128::from).sum();
    let point = (u128::from((turn as u64).wrapping_mul(STRIDE)) * total) >> u64::BITS;
    let ends = weights.iter().scan(0, |end, weight| {
        *end += u128::from(*weight);
        Some(*end)
    });
    ends.take_while(|end| *end <= point).count()
}

/// Removes the first replica from `order` that takes new work: a healthy one, or a failed one that is due for a trial. The
/// remaining replicas are a last resort.
pub(crate) fn take_next(order: &mut Vec<Arc<Replica>>, now: impl Fn() -> Ms) -> Option<Arc<Replica>> {
    let index =
        order.iter().position(|replica| replica.takes_new_work(&now) || replica.try_claim_trial(now()))?;
    Some(order.remove(index))
}

/// Counts a session at its replica until released or dropped. It is released when the session ends, since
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
    /// A replica without a recent failure to open a session.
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
    use proto::wire::ReplicaState;
    use ringway_config::test_util::route;
    use ringway_config::{HttpServer, Protocol, ServerSettings, Upstream, UpstreamUrl};
    use ringway_os::clock;

    const NOW: Ms = 1_000_000;

    fn backend(replicas: usize) -> Backend {
        let route = route(Protocol::Mcp, None);
        let upstreams = vec![route.upstreams[0].clone(); replicas];
        Backend::for_route(&Route { upstreams, ..route })
    }

    /// Returns how many of the sessions each replica gets, if `nodes` nodes open them in turn.
    fn session_shares(weights: &[u16], nodes: usize, sessions: usize) -> Vec<usize> {
        let backend = weighted(weights);
        let all = backend.replicas.current();
        let mut shares = vec![0; weights.len()];
        for number in 0..sessions {
            let turn = number / nodes + number % nodes;
            let (chosen, _) = backend.next_to_open(turn, |_| false, false, NOW).expect("all are healthy");
            shares[all.iter().position(|replica| Arc::ptr_eq(replica, &chosen)).expect("a replica")] += 1;
        }
        shares
    }

    fn weighted(weights: &[u16]) -> Backend {
        let upstream = |(port, weight): (u16, &u16)| {
            let url = UpstreamUrl::parse(&format!("http://127.0.0.1:{port}/mcp")).expect("a URL");
            let settings = ServerSettings { weight: *weight, ..ServerSettings::default() };
            Upstream::Http(HttpServer { url, settings: settings.into() })
        };
        Backend::for_route(&Route {
            upstreams: (1..).zip(weights).map(upstream).collect(),
            ..route(Protocol::Mcp, None)
        })
    }

    #[test]
    fn sessions_follow_the_weights() {
        assert_eq!(session_shares(&[100; 3], 1, 30), [10, 10, 10]);
        assert_eq!(session_shares(&[100; 3], 3, 3), [1, 1, 1], "the nodes begin at different replicas");
        assert_eq!(session_shares(&[100, 0, 100], 1, 30), [15, 0, 15]);
        for (sessions, nodes) in [(20, 1), (60, 3), (1_000, 1)] {
            let canary = session_shares(&[45, 45, 10], nodes, sessions)[2];
            assert!(canary.abs_diff(sessions / 10) <= nodes, "{canary} of {sessions}");
        }
    }

    #[test]
    fn keys_follow_the_weights() {
        let backend = weighted(&[100, 80, 20, 0]);
        let firsts: Vec<_> = (0..10_000_u32)
            .map(|key| backend.order_for_key(Position::for_key(&key.to_le_bytes())).remove(0))
            .collect();
        for (replica, expected) in backend.replicas.current().iter().zip([5_000, 4_000, 1_000, 0]) {
            let share = firsts.iter().filter(|first| Arc::ptr_eq(first, replica)).count();
            assert!(share.abs_diff(expected) <= expected / 10, "{share} instead of {expected}");
        }
    }

    #[test]
    fn replica_that_operators_see_as_failing_gets_only_trials() {
        let faults: [fn(&Replica); 2] = [
            |replica| replica.set_faulty(true),
            |replica| (0..2).for_each(|_| replica.record_lost_session(clock::now())),
        ];
        for (fault, has_trial) in faults.into_iter().zip([true, false]) {
            let backend = backend(2);
            let failing = backend.replicas.current()[0].clone();
            fault(&failing);
            let now = clock::now();
            assert_eq!(failing.state(now), ReplicaState::Failing);

            let sessions = |now| {
                let chosen = (0..6).filter_map(|turn| backend.next_to_open(turn, |_| false, false, now));
                chosen.filter(|(replica, _)| Arc::ptr_eq(replica, &failing)).count()
            };
            let calls = (0..6).filter_map(|_| take_next(&mut backend.order_by_turn(|| now), || now));
            assert_eq!(calls.filter(|replica| Arc::ptr_eq(replica, &failing)).count(), 0);
            assert_eq!([sessions(now), sessions(now + 30_000)], [0, usize::from(has_trial)]);
        }
    }

    #[test]
    fn slow_replica_is_tried_last_and_retired_one_is_skipped() {
        let backend = backend(2);
        let all = backend.replicas.current();
        let next = || {
            let (next, _) = backend.next_to_open(1, |_| false, true, NOW)?;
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
    fn slow_replica_keeps_its_turns_beside_a_canary() {
        let backend = weighted(&[90, 10]);
        let _overdue = OverdueGuard::new(backend.replicas.current()[0].clone());
        let chosen = (0..100).filter_map(|turn| backend.next_to_open(turn, |_| false, false, NOW));
        assert_eq!(chosen.filter(|(replica, _)| replica.weight() == 10).count(), 10);
    }

    #[test]
    fn failed_replica_is_only_a_last_resort() {
        let backend = backend(3);
        let all = backend.replicas.current();
        let next = |tried: &[usize], allow_failed, now| {
            let is_tried =
                |replica: &Arc<Replica>| tried.iter().any(|index| Arc::ptr_eq(&all[*index], replica));
            let (next, choice) = backend.next_to_open(0, is_tried, allow_failed, now)?;
            Some((all.iter().position(|replica| Arc::ptr_eq(replica, &next))?, choice))
        };

        all[1].record_failure(NOW);
        assert_eq!(next(&[], true, NOW), Some((0, Choice::Healthy)));
        assert_eq!(next(&[0], true, NOW), Some((2, Choice::Healthy)));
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
        assert!((0..2).all(|turn| Arc::ptr_eq(&backend.rotated_from(turn)[0], preferred)));
        let next = || backend.next_to_open(0, |_| false, false, NOW).expect("one is healthy").0;
        assert!(Arc::ptr_eq(&next(), preferred));
        preferred.record_unreachable(NOW);
        assert!(Arc::ptr_eq(&next(), fallback));
    }
}
