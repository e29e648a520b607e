//! Copies bindings to the nodes that become their holders.

use super::outbox::BATCH_LEN;
use super::{BindingQuery, Bindings, PendingAnswers, holders};
use crate::events::now_ms;
use crate::timers::REPLICA_CHECK_INTERVAL;
use futures_util::StreamExt;
use proto::id::NodeRef;
use ringway_cluster::Topology;
use ringway_decisions::ring::Position;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Bindings {
    /// Follows the changes of the ring. Never returns.
    pub async fn keep_copies(self: Arc<Self>) {
        let mut topology_rx = self.cluster.watch_topology();
        let mut copied_for = self.cluster.topology();
        loop {
            let topology = topology_rx.borrow_and_update().clone();
            if topology.ring.nodes() == copied_for.ring.nodes() {
                let _ = topology_rx.changed().await;
            } else if self.copy(Some(&copied_for), &topology).await {
                copied_for = topology;
            } else {
                tokio::time::sleep(REPLICA_CHECK_INTERVAL).await;
            }
        }
    }

    /// Gives all bindings to their holders, before this node leaves.
    pub async fn hand_over(&self) {
        if !self.copy(None, &self.cluster.topology()).await {
            tracing::warn!(
                "not all holders have confirmed this node's affinity keys; web sessions may lose their replicas"
            );
        }
    }

    /// Sends each binding to those of its holders that were none `before`. Returns whether all have confirmed.
    async fn copy(&self, before: Option<&Topology>, now: &Topology) -> bool {
        let all = self.table.locked().list(now_ms());
        let mut is_confirmed = all.is_empty() || !now.ring.nodes().is_empty();
        for batch in all.chunks(BATCH_LEN) {
            let mut by_holder = BTreeMap::<NodeRef, Vec<_>>::new();
            for binding in batch {
                let position = Position(binding.position);
                let former = Vec::from_iter(before.into_iter().flat_map(|before| holders(before, position)));
                for holder in holders(now, position).filter(|holder| !former.contains(holder)) {
                    by_holder.entry(holder).or_default().push(*binding);
                }
            }

            let mut answers = PendingAnswers::new();
            for (holder, bindings) in by_holder {
                answers.extend(self.ask(std::iter::once(holder), &BindingQuery::StoreBindings(bindings)));
            }
            while let Some(answer) = answers.next().await {
                is_confirmed &= matches!(answer, Ok(Some(_)));
            }
            tokio::task::yield_now().await;
        }
        is_confirmed
    }
}
