//! Rate limit for new sessions, with fair queuing. Excess requests wait in one queue per client group; groups take
//! turns, as do the clients within each, so that a client opening thousands at once delays no other. Does no IO:
//! [`super::open_queue`] supplies the time and holds the waiting requests.

use crate::timers::OPEN_QUEUE_TIME_MAX;
use proto::id::Principal;
use std::collections::{HashMap, VecDeque};
use std::num::NonZeroU32;
use std::time::Duration;

/// The burst size is the rate per second divided by this.
const BURST: u32 = 10;

/// Identifies a waiting request.
pub(super) type Ticket = u64;

/// The queue key of a request for a new session. An attacker can invent clients, but not groups.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueKey {
    pub(super) group: Principal,
    pub(super) client: Principal,
}

#[derive(Debug)]
struct QueuedRequest {
    ticket: Ticket,
    client: Principal,
    /// Each client of the group gets one turn per round.
    round: u64,
}

/// A fair-queuing rate limiter. All times are monotonic offsets from one arbitrary start.
#[derive(Debug, Default)]
pub(super) struct FairRateLimiter {
    /// The interval between two sessions.
    interval: Duration,
    burst: u32,
    waiting_max: usize,
    /// When the next session may begin; lies in the past while burst capacity is unused.
    next: Duration,
    /// One queue per group, ordered by round.
    queues: HashMap<Principal, VecDeque<QueuedRequest>>,
    /// Groups with waiting requests, in the order of their turns.
    order: VecDeque<Principal>,
    waiting: usize,
    last_ticket: Ticket,
}

/// The rate limiter's decision on a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RateDecision {
    Now,
    /// The request is queued. If the queues were full, it displaces the last request of the longest queue, or one of a
    /// later round in its own.
    Queued {
        ticket: Ticket,
        displaced: Option<Ticket>,
    },
    /// The queues are full, and no other group has more waiting requests.
    Rejected,
}

impl FairRateLimiter {
    pub(super) fn new(per_second: NonZeroU32) -> Self {
        let mut limiter = Self::default();
        limiter.set_rate(per_second);
        limiter
    }

    /// Changes the rate for all future turns.
    pub(super) fn set_rate(&mut self, per_second: NonZeroU32) {
        let per_second = per_second.get();
        self.interval = Duration::from_secs(1) / per_second;
        self.burst = (per_second / BURST).max(1);
        self.waiting_max = (per_second as usize).saturating_mul(OPEN_QUEUE_TIME_MAX.as_secs() as usize);
    }

    pub(super) fn request(&mut self, QueueKey { group, client }: QueueKey, now: Duration) -> RateDecision {
        if self.waiting == 0 && self.try_acquire(now) {
            return RateDecision::Now;
        }
        let own = self.queues.get(&group);
        let round = own.map_or(0, |queue| next_round(queue, client));
        let mut displaced = None;
        if self.waiting >= self.waiting_max {
            // If every group has only one waiting request, there is no longer queue to evict a request from.
            if self.waiting <= self.order.len() {
                return RateDecision::Rejected;
            }
            let own_len = own.map_or(0, VecDeque::len);
            let is_before_own = own.and_then(VecDeque::back).is_some_and(|last| last.round > round);
            let longest = self.queues.iter().max_by_key(|(_, queue)| queue.len());
            let loser = match longest.map(|(group, queue)| (*group, queue.len())) {
                Some((other, len)) if len > own_len + 1 => other,
                Some(_) | None if is_before_own => group,
                Some(_) | None => return RateDecision::Rejected,
            };
            displaced = self.queues.get_mut(&loser).and_then(VecDeque::pop_back).map(|last| last.ticket);
            self.waiting -= 1;
        }

        self.last_ticket += 1;
        let queue = self.queues.entry(group).or_default();
        if queue.is_empty() {
            self.order.push_back(group);
        }

        let at = queue.partition_point(|other| other.round <= round);
        queue.insert(at, QueuedRequest { ticket: self.last_ticket, client, round });
        self.waiting += 1;
        RateDecision::Queued { ticket: self.last_ticket, displaced }
    }

    /// Dequeues the next request whose turn has come. Call until it returns `None`.
    pub(super) fn pop_due(&mut self, now: Duration) -> Option<Ticket> {
        if self.waiting == 0 || !self.try_acquire(now) {
            return None;
        }
        let group = self.order.pop_front()?;
        let queue = self.queues.get_mut(&group)?;
        let QueuedRequest { ticket, .. } = queue.pop_front()?;
        self.waiting -= 1;
        if queue.is_empty() {
            self.queues.remove(&group);
        } else {
            self.order.push_back(group);
        }
        Some(ticket)
    }

    /// Returns the time of the next turn, or `None` if no request waits.
    pub(super) fn next(&self) -> Option<Duration> {
        (self.waiting > 0).then_some(self.next)
    }

    /// Removes a request that has stopped waiting.
    pub(super) fn cancel(&mut self, QueueKey { group, .. }: QueueKey, ticket: Ticket) {
        let Some(queue) = self.queues.get_mut(&group) else { return };
        let before = queue.len();
        queue.retain(|one| one.ticket != ticket);
        self.waiting -= before - queue.len();
        if queue.is_empty() {
            self.queues.remove(&group);
            self.order.retain(|one| *one != group);
        }
    }

    /// Returns the time until all waiting requests have had their turn.
    pub(super) fn backlog_time(&self) -> Duration {
        let waiting = u32::try_from(self.waiting).unwrap_or(u32::MAX);
        self.interval.saturating_mul(waiting.saturating_add(1))
    }

    fn try_acquire(&mut self, now: Duration) -> bool {
        if now < self.next {
            return false;
        }
        // Unused time accumulates only up to the burst.
        let saved = self.interval * (self.burst - 1);
        self.next = self.next.max(now.saturating_sub(saved)) + self.interval;
        true
    }
}

/// Returns the round for a client's next request: the current one, or the one after its last.
fn next_round(queue: &VecDeque<QueuedRequest>, client: Principal) -> u64 {
    let current_round = queue.front().map_or(0, |first| first.round);
    let last = queue.iter().rev().find(|other| other.client == client);
    last.map_or(current_round, |last| last.round + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn limiter(per_second: u32) -> FairRateLimiter {
        FairRateLimiter::new(NonZeroU32::new(per_second).expect("not zero"))
    }

    fn client(number: u8) -> QueueKey {
        QueueKey { group: Principal([number; 16]), client: Principal([number; 16]) }
    }

    fn ticket(decision: RateDecision) -> Ticket {
        let RateDecision::Queued { ticket, displaced: None } = decision else { panic!("{decision:?}") };
        ticket
    }

    /// Returns all turns up to `until`, with the time of each.
    fn turns(limiter: &mut FairRateLimiter, until: Duration) -> Vec<(Duration, Ticket)> {
        let mut turns = Vec::new();
        while let Some(time) = limiter.next().filter(|time| *time <= until) {
            turns.extend(limiter.pop_due(time).map(|ticket| (time, ticket)));
        }
        turns
    }

    #[test]
    fn burst_is_served_at_configured_rate() {
        let mut limiter = limiter(100);
        let start = 10 * SECOND;
        let mut at_once = 0;
        for _ in 0..500 {
            at_once += usize::from(limiter.request(client(1), start) == RateDecision::Now);
        }
        assert_eq!(at_once, 10, "the burst is a tenth of the rate");

        let turns = turns(&mut limiter, start + 10 * SECOND);
        assert_eq!(turns.len(), 490, "each has its turn");
        assert!(turns.is_sorted_by(|entry, other| entry.1 < other.1), "first in, first out");
        for (time, _) in &turns {
            let second = turns.iter().filter(|(other, _)| *other >= *time && *other < *time + SECOND).count();
            assert!(second <= 100, "{second} in a second");
        }
        let (last, _) = turns[489];
        assert!(last <= start + 5 * SECOND, "{last:?}: it is no slower than asked for");
    }

    #[test]
    fn new_rate_applies_to_queued_requests() {
        let mut limiter = limiter(1);
        assert_eq!(limiter.request(client(1), SECOND), RateDecision::Now);
        for _ in 0..5 {
            ticket(limiter.request(client(1), SECOND));
        }
        limiter.set_rate(NonZeroU32::new(10).expect("not zero"));
        let turns = turns(&mut limiter, SECOND * 3);
        assert_eq!(turns.len(), 5);
        assert!(turns[4].0 <= SECOND * 5 / 2, "{turns:?}");
    }

    #[test]
    fn requests_within_the_rate_never_wait() {
        let mut limiter = limiter(50);
        for number in 0..1_000 {
            assert_eq!(limiter.request(client(1), number * (SECOND / 50)), RateDecision::Now, "{number}");
        }
    }

    #[test]
    fn busy_client_does_not_delay_others() {
        let mut limiter = limiter(10);
        assert_eq!(limiter.request(client(1), SECOND), RateDecision::Now);
        for _ in 0..70 {
            ticket(limiter.request(client(1), SECOND));
        }
        let others = [ticket(limiter.request(client(2), SECOND)), ticket(limiter.request(client(3), SECOND))];
        let first: Vec<_> =
            turns(&mut limiter, SECOND * 2).into_iter().take(3).map(|(_, served)| served).collect();
        assert!(others.iter().all(|other| first.contains(other)), "{first:?}");
    }

    #[test]
    fn full_queue_sheds_busiest_client_first() {
        let mut limiter = limiter(10);
        assert_eq!(limiter.request(client(1), SECOND), RateDecision::Now);
        let all: Vec<_> = (0..80).map(|_| ticket(limiter.request(client(1), SECOND))).collect();
        assert_eq!(limiter.request(client(1), SECOND), RateDecision::Rejected, "8 s are taken");
        assert!(limiter.backlog_time() > OPEN_QUEUE_TIME_MAX);

        let next_decision = limiter.request(client(2), SECOND);
        let RateDecision::Queued { displaced: Some(displaced), .. } = next_decision else {
            panic!("{next_decision:?}")
        };
        assert_eq!(displaced, all[79], "the busiest client's newest request");

        // Displacement continues until both have equal shares.
        for _ in 0..39 {
            let decision = limiter.request(client(2), SECOND);
            assert!(matches!(decision, RateDecision::Queued { displaced: Some(_), .. }));
        }
        assert_eq!(limiter.request(client(2), SECOND), RateDecision::Rejected);
        assert_eq!(turns(&mut limiter, SECOND * 20).len(), 80);
    }

    #[test]
    fn clients_of_one_group_are_admitted_fairly() {
        let mut limiter = limiter(10);
        let of_first_group =
            |client: u8| QueueKey { group: Principal([1; 16]), client: Principal([client; 16]) };
        assert_eq!(limiter.request(of_first_group(1), SECOND), RateDecision::Now);
        let many: Vec<_> = (0..80).map(|_| ticket(limiter.request(of_first_group(1), SECOND))).collect();
        let decision = limiter.request(of_first_group(2), SECOND);
        let RateDecision::Queued { ticket: modest, displaced: Some(displaced) } = decision else {
            panic!("{decision:?}")
        };
        assert_eq!(displaced, many[79]);

        let decision = limiter.request(client(3), SECOND);
        let RateDecision::Queued { ticket: other, displaced: Some(_) } = decision else {
            panic!("{decision:?}")
        };
        let order: Vec<_> = turns(&mut limiter, SECOND * 20).into_iter().map(|(_, served)| served).collect();
        assert_eq!(order[..4], [many[0], other, modest, many[1]]);
        assert_eq!(order.len(), 80);
    }

    #[test]
    fn cancelled_request_leaves_the_queue() {
        let mut limiter = limiter(1);
        assert_eq!(limiter.request(client(1), SECOND), RateDecision::Now);
        let [entry, other] = [1, 2].map(|number| ticket(limiter.request(client(number), SECOND)));
        limiter.cancel(client(1), entry);
        limiter.cancel(client(1), entry);
        assert_eq!(turns(&mut limiter, SECOND * 2), [(SECOND * 2, other)]);
        assert_eq!(limiter.next(), None);
    }
}
