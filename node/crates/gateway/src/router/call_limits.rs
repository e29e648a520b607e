//! Cluster-wide tool rate limits. The ring assigns each caller and tool to one node, which counts their calls. When the
//! ring changes, that node copies its counts to their new owners. Only a crash resets counts.

use crate::timers::{COUNTS_SCAN_PAUSE, COUNTS_TIMEOUT};
use proto::id::NodeRef;
use proto::wire::{CallCount, Ms, StoreCallCounts};
use ringway_cluster::Cluster;
use ringway_decisions::ring::Position;
use ringway_os::clock;
use ringway_peer::Peers;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const MINUTE_US: u64 = 60_000_000;
/// Expired entries are pruned once there are this many, or twice as many as after the last pruning.
const PRUNE_LEN_MIN: usize = 1_024;
/// Counts per message, at up to 14 bytes each.
const BATCH_LEN: usize = 2_048;

#[derive(Debug, Default)]
pub(super) struct CallLimits {
    state: Mutex<RateState>,
    /// Notify this after changing a count that another node owns.
    pub(super) misplaced: Notify,
}

#[derive(Debug, Default)]
struct RateState {
    /// The counts, keyed by caller and tool.
    counts: HashMap<u64, Count>,
    prune_at: usize,
}

#[derive(Debug)]
struct Count {
    /// Theoretical arrival time, in microseconds (GCRA).
    until_us: u64,
    /// The node that this value was last sent to.
    sent_to: Option<NodeRef>,
}

impl RateState {
    fn until_us(&self, key: u64, now_us: u64) -> u64 {
        self.counts.get(&key).map_or(now_us, |count| now_us.max(count.until_us))
    }

    fn set(&mut self, key: u64, until_us: u64, now_us: u64) {
        if self.counts.len() >= self.prune_at.max(PRUNE_LEN_MIN) {
            self.counts.retain(|_, count| count.until_us > now_us);
            self.prune_at = 2 * self.counts.len();
        }
        self.counts.insert(key, Count { until_us, sent_to: None });
    }
}

impl CallLimits {
    /// Counts a call. Returns the wait in ms, or 0 if it may run now.
    pub(super) fn acquire(&self, key: u64, per_minute: u32, now: Ms) -> u32 {
        let now_us = now * 1_000;
        let mut state = self.state.locked();
        let until_us = state.until_us(key, now_us) + MINUTE_US / u64::from(per_minute.max(1));
        let wait_us = until_us.saturating_sub(now_us + MINUTE_US);
        if wait_us == 0 {
            state.set(key, until_us, now_us);
        }
        u32::try_from(wait_us.div_ceil(1_000)).unwrap_or(u32::MAX)
    }

    /// Merges another node's counts. The higher count wins, so a repeated message changes nothing.
    pub(super) fn merge(&self, counts: &[CallCount], now: Ms) {
        let now_us = now * 1_000;
        let mut state = self.state.locked();
        for CallCount { key, refill_us } in counts {
            let until_us = now_us + u64::from(*refill_us).min(MINUTE_US);
            if until_us > state.until_us(*key, now_us) {
                state.set(*key, until_us, now_us);
            }
        }
    }

    /// Returns the counts that their owners lack, and marks them as sent. `owner` gives `None` for this node's keys.
    fn take_unsent(
        &self,
        owner: impl Fn(u64) -> Option<NodeRef>,
        now: Ms,
    ) -> HashMap<NodeRef, Vec<CallCount>> {
        let mut unsent = HashMap::<_, Vec<_>>::new();
        for (&key, count) in &mut self.state.locked().counts {
            let refill_us = u32::try_from(count.until_us.saturating_sub(now * 1_000)).unwrap_or(u32::MAX);
            if let Some(owner) = owner(key).filter(|owner| refill_us > 0 && count.sent_to != Some(*owner)) {
                count.sent_to = Some(owner);
                unsent.entry(owner).or_default().push(CallCount { key, refill_us });
            }
        }
        unsent
    }

    fn mark_unsent(&self, counts: &[CallCount]) {
        let mut state = self.state.locked();
        for CallCount { key, .. } in counts {
            state.counts.entry(*key).and_modify(|count| count.sent_to = None);
        }
        self.misplaced.notify_one();
    }

    /// Copies counts to their owners on the ring. This node keeps its own, for nodes that still ask it.
    pub(super) async fn copy_to_owners(&self, cluster: &Cluster, peers: &Arc<Peers>) {
        let mut topology_rx = cluster.watch_topology();
        let mut copies = JoinSet::<Option<Vec<CallCount>>>::new();
        loop {
            tokio::select! {
                Ok(()) = topology_rx.changed() => {}
                () = self.misplaced.notified() => {}
                Some(copy) = copies.join_next() => {
                    if let Ok(Some(unsent)) = copy {
                        self.mark_unsent(&unsent);
                    }
                    continue;
                }
            }

            let topology = cluster.topology();
            let owner = |key| topology.ring.owner(Position(key)).filter(|owner| *owner != cluster.me());
            for (node, counts) in self.take_unsent(owner, clock::now()) {
                let Some(addr) = topology.view.get(node).map(|info| info.peer) else { continue };
                for batch in counts.chunks(BATCH_LEN) {
                    let (peers, message) = (peers.clone(), StoreCallCounts { counts: batch.to_vec() });
                    copies.spawn(async move {
                        let sent =
                            timeout(COUNTS_TIMEOUT, peers.store_call_counts(node, addr, &message)).await;
                        if sent == Ok(true) {
                            return None;
                        }
                        sleep(COUNTS_TIMEOUT).await;
                        Some(message.counts)
                    });
                }
            }
            sleep(COUNTS_SCAN_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_full_burst_then_steady_rate() {
        let limits = CallLimits::default();
        let now = 5_000_000;
        assert_eq!((0..3).map(|_| limits.acquire(1, 3, now)).collect::<Vec<_>>(), [0; 3]);
        assert_eq!(limits.acquire(1, 3, now), 20_000);
        assert_eq!(limits.acquire(1, 3, now + 5_000), 15_000);
        assert_eq!(limits.acquire(2, 3, now), 0, "another caller");
        assert_eq!(limits.acquire(1, 3, now + 20_000), 0);
        assert_eq!(limits.acquire(1, 3, now + 20_000), 20_000);
        assert_eq!((0..4).filter(|_| limits.acquire(1, 3, now + 200_000) == 0).count(), 3);
    }

    #[test]
    fn new_owner_continues_the_count() {
        let (old, new) = (CallLimits::default(), CallLimits::default());
        let node = NodeRef { tag: proto::id::Tag(1), inc: proto::id::Incarnation(1) };
        let unsent = |now| old.take_unsent(|key| (key == 1).then_some(node), now).remove(&node);
        for key in [1, 1, 2] {
            old.acquire(key, 3, 0);
        }

        let counts = unsent(5_000).expect("one key has moved");
        assert_eq!(counts, [CallCount { key: 1, refill_us: 35_000_000 }]);
        assert_eq!(unsent(5_000), None);
        old.mark_unsent(&counts);
        assert_eq!(unsent(5_000).as_ref(), Some(&counts));

        let now = 900_000; // the nodes' clocks differ
        new.merge(&counts, now);
        assert_eq!(new.acquire(1, 3, now), 0);
        new.merge(&counts, now);
        assert_eq!(new.acquire(1, 3, now), 15_000);

        old.acquire(1, 3, 5_000);
        assert!(unsent(5_000).is_some(), "a call that was counted late is copied too");
    }

    #[test]
    fn expired_entries_are_pruned() {
        let limits = CallLimits::default();
        for key in 0..100_000 {
            limits.acquire(key, 60, key * 100); // each entry expires after a second
        }
        assert!(limits.state.locked().counts.len() <= 2 * PRUNE_LEN_MIN);
    }
}
