//! Cluster-wide tool rate limits. The ring assigns each caller and tool to one node, which counts their calls. The counts
//! move with the ring, so only a crash resets them.

use crate::timers::CALL_COUNT_TIMEOUT;
use proto::wire::{AcquireCall, AcquireCallResponse, CallCount, CallCountsStored, StoreCallCounts};
use ringway_cluster::Services;
use ringway_cluster::queries::{Nodes, Query, Responder, Wait};
use ringway_cluster::table::{Answer, Entry, Message, Place, Request, Table};
use ringway_decisions::ring::Position;
use ringway_os::clock;
use std::sync::Arc;
use std::time::Duration;

const MINUTE_US: u64 = 60_000_000;

#[derive(Debug)]
pub struct CallLimits {
    nodes: Nodes,
    counts: Arc<Table<Count>>,
}

/// The calls of one caller to one tool.
#[derive(Clone, Copy, Debug)]
pub struct Count {
    key: u64,
    /// When the whole allowance is available again, on this node's clock: GCRA's theoretical arrival time.
    until_us: u64,
}

impl CallLimits {
    pub fn new(nodes: Nodes) -> Self {
        Self { counts: Table::new(nodes.clone()), nodes }
    }

    pub fn offer(self: &Arc<Self>, services: &mut Services) {
        services.add::<AcquireCall>(self);
        services.add_table(&self.counts);
    }

    /// Counts a call of a rate-limited tool. Returns how long it must wait, or zero if it may run now. `key` identifies
    /// the caller and the tool.
    pub(super) async fn acquire(&self, key: &[u8], per_minute: u32) -> Duration {
        let position = Position::for_key(key);
        let call = AcquireCall { key: position.0, per_minute };
        let cluster = self.nodes.cluster();
        let owner = cluster.topology().ring.owner(position);
        let owners_answer = match owner {
            Some(owner) if owner != cluster.me() => {
                self.nodes.ask(owner, &call, Wait::AtMost(CALL_COUNT_TIMEOUT)).await.ok()
            }
            Some(_) | None => None,
        };

        // A silent owner must not stop calls, so this node counts in its place.
        let response = owners_answer.unwrap_or_else(|| self.count_here(call));
        Duration::from_millis(response.wait_ms.into())
    }

    fn count_here(&self, AcquireCall { key, per_minute }: AcquireCall) -> AcquireCallResponse {
        let mut wait_ms = 0;
        self.counts.update(key, |known| {
            let mut count = known.copied().unwrap_or(Count { key, until_us: 0 });
            wait_ms = count.acquire(per_minute, now_us());
            (wait_ms == 0).then_some(count)
        });
        AcquireCallResponse { wait_ms }
    }
}

impl Responder<AcquireCall> for CallLimits {
    async fn respond(&self, call: AcquireCall) -> Option<AcquireCallResponse> {
        Some(self.count_here(call))
    }
}

impl Count {
    /// Counts a call if it may run now. Returns the wait in ms, or else 0.
    fn acquire(&mut self, per_minute: u32, now_us: u64) -> u32 {
        let until_us = self.until_us.max(now_us) + MINUTE_US / u64::from(per_minute.max(1));
        let wait_us = until_us.saturating_sub(now_us + MINUTE_US);
        if wait_us == 0 {
            self.until_us = until_us;
        }
        u32::try_from(wait_us.div_ceil(1_000)).unwrap_or(u32::MAX)
    }

    /// The nodes' clocks differ, so a count travels as a duration.
    fn to_wire(self, now_us: u64) -> CallCount {
        let refill_us = u32::try_from(self.until_us.saturating_sub(now_us)).unwrap_or(u32::MAX);
        CallCount { key: self.key, refill_us }
    }

    fn from_wire(CallCount { key, refill_us }: CallCount, now_us: u64) -> Self {
        Self { key, until_us: now_us + u64::from(refill_us).min(MINUTE_US) }
    }
}

impl Entry for Count {
    type Message = StoreCallCounts;
    const NAME: &'static str = StoreCallCounts::NAME;
    const PLACE: Place = Place::Ring(1);
    /// A count takes about 100 bytes, and lasts at most a minute.
    const LEN_MAX: usize = 1_000_000;

    fn key(&self) -> u64 {
        self.key
    }

    /// The higher count wins.
    fn time(&self) -> u64 {
        self.until_us
    }

    fn is_expired(&self) -> bool {
        self.until_us <= now_us()
    }
}

impl Message<Count> for StoreCallCounts {
    fn from_request(request: Request<Count>) -> Option<Self> {
        let Request::Store(counts) = request else { return None };
        Some(Self { counts: counts.into_iter().map(|count| count.to_wire(now_us())).collect() })
    }

    fn into_request(self) -> Request<Count> {
        Request::Store(self.counts.into_iter().map(|count| Count::from_wire(count, now_us())).collect())
    }
}

impl Answer<Count> for CallCountsStored {
    fn from_entries(_: Vec<Count>) -> Self {
        Self {}
    }

    fn into_entries(self) -> Vec<Count> {
        Vec::new()
    }
}

fn now_us() -> u64 {
    clock::now() * 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    #[test]
    fn allows_full_burst_then_steady_rate() {
        let mut count = Count { key: 1, until_us: 0 };
        let mut acquire = |second: u64| count.acquire(3, (5_000 + second) * SECOND_US);
        assert_eq!([0, 0, 0].map(&mut acquire), [0; 3]);
        assert_eq!([0, 5, 20, 20].map(&mut acquire), [20_000, 15_000, 0, 20_000]);
        assert_eq!((0..4).filter(|_| acquire(200) == 0).count(), 3);
    }

    #[test]
    fn new_owner_continues_the_count() {
        let mut old = Count { key: 1, until_us: 0 };
        old.acquire(3, 0);
        old.acquire(3, 0);
        let sent = old.to_wire(5 * SECOND_US);
        assert_eq!(sent, CallCount { key: 1, refill_us: 35_000_000 });

        let now = 900 * SECOND_US; // the nodes' clocks differ
        let mut new = Count::from_wire(sent, now);
        assert_eq!(new.acquire(3, now), 0);
        assert!(!Count::from_wire(sent, now).replaces(&new), "a repeated message changes nothing");
        assert_eq!(new.acquire(3, now), 15_000);
    }
}
