//! Counts the calls of a rate-limited tool at the node that owns the caller's key on the ring.

use super::Router;
use crate::timers::CALL_COUNT_TIMEOUT;
use proto::wire::{AcquireCall, AcquireCallResponse, CallCountsStored, Phase, StoreCallCounts};
use ringway_decisions::ring::Position;
use ringway_os::clock;
use std::sync::Arc;
use std::time::Duration;

impl Router {
    /// Counts a call of a rate-limited tool. Returns how long it must wait, or zero if it may run now. `key` identifies
    /// the caller and the tool.
    pub(crate) async fn acquire_call(&self, key: &[u8], per_minute: u32) -> Duration {
        let position = Position::for_key(key);
        let topology = self.cluster.topology();
        let owner = topology.ring.owner(position).filter(|owner| *owner != self.cluster.me());
        let info = owner.and_then(|owner| topology.view.get(owner));
        let call = AcquireCall { key: position.0, per_minute };
        let remote_response = match info {
            Some(info) => {
                let asking = self.peers.reserve_call(info.node, info.peer, call);
                tokio::time::timeout(CALL_COUNT_TIMEOUT, asking).await.ok().flatten()
            }
            None => None,
        };

        // A silent owner must not stop calls, so this node counts in its place.
        let response = remote_response.unwrap_or_else(|| self.count_call(call));
        Duration::from_millis(response.wait_ms.into())
    }

    /// Counts a call of a rate-limited tool on this node.
    pub(crate) fn count_call(&self, call: AcquireCall) -> AcquireCallResponse {
        let AcquireCall { key, per_minute } = call;
        let wait_ms = self.call_limits.acquire(key, per_minute, clock::now());
        if wait_ms == 0 && self.cluster.topology().ring.owner(Position(key)) != Some(self.cluster.me()) {
            self.call_limits.misplaced.notify_one();
        }
        AcquireCallResponse { wait_ms }
    }

    /// Accepts rate-limit counts from their former owner.
    pub(crate) fn store_call_counts(&self, message: &StoreCallCounts) -> CallCountsStored {
        self.call_limits.merge(&message.counts, clock::now());
        if self.cluster.phase() == Phase::Draining {
            self.call_limits.misplaced.notify_one();
        }
        CallCountsStored {}
    }

    /// Moves rate-limit counts whenever the ring changes. Never returns.
    pub async fn move_call_counts(self: Arc<Self>) {
        self.call_limits.copy_to_owners(&self.cluster, &self.peers).await;
    }
}
