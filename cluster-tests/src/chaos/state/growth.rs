//! The fault in which the cluster grows, loses its original nodes for a while, and shrinks again.

use anyhow::Context as _;
use libc::{SIGKILL, SIGTERM};

use super::faults::{BURST_MAX, Injector};
use crate::dice::SeededRng;

/// Returns the names of the nodes that a cluster of `nodes` grows by. They are a majority of the grown cluster.
pub(super) fn newcomers(nodes: u8) -> Vec<String> {
    (0..=nodes).map(|number| format!("new{number}")).collect()
}

impl Injector {
    pub(super) async fn grow_and_shrink(&mut self, victim: &str, mut rng: SeededRng) -> anyhow::Result<()> {
        if self.absent.is_none() {
            // After a join, the cluster has an extra node, and the newcomers would not be a majority.
            self.retire(victim).await?;
        }
        let (original, newcomers) = (self.cluster.names(), self.newcomers.clone());
        for name in &newcomers {
            self.start(name).await?;
        }
        self.wait_until_grown_cluster_settles().await.context("after growing")?;

        self.workload.burst(rng.duration(BURST_MAX)).await;
        self.stop(&original, SIGKILL).await?;
        self.probe_outage().await.context("while the original nodes are down")?;
        self.start_shuffled(original, SeededRng::new(rng.next_u64())).await?;
        self.wait_until_grown_cluster_settles().await.context("after the original nodes have returned")?;
        self.workload.verify().await.context("after the original nodes have returned")?;

        for group in newcomers.chunks(1 + rng.below(newcomers.len())) {
            self.workload.burst(rng.duration(BURST_MAX)).await;
            self.stop(group, SIGTERM).await.context("while shrinking")?;
        }
        // A drained node's disk may be discarded, and the next growth needs nodes that know nothing.
        for name in &newcomers {
            self.cluster.discard_disk(name)?;
        }
        Ok(())
    }

    /// Allows twice the usual time for the nodes to agree, since twice as many share the cores.
    async fn wait_until_grown_cluster_settles(&self) -> anyhow::Result<()> {
        if self.cluster.settled().await.is_ok() {
            return Ok(());
        }
        self.cluster.settled().await
    }
}
