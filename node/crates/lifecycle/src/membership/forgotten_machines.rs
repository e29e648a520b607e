//! Synchronizes the cluster-wide list of nodes that operators have declared permanently gone.

use super::effects::EffectRunner;
use crate::timers::FORGOTTEN_POLL;
use ringway_gossip::Gossip;
use ringway_runtime::periodic;
use std::sync::Arc;

/// Announces the declarations made through this node, and applies those of all nodes.
pub async fn sync(gossip: Arc<Gossip>, runner: Arc<EffectRunner>) -> anyhow::Result<()> {
    let mut own = runner.cluster.forgotten().watch_local_declarations();
    loop {
        let forgotten = own.borrow_and_update().clone();
        if !forgotten.is_empty() {
            gossip.announce_forgotten(&forgotten).await;
        }
        let all = gossip.forgotten().await;
        if !all.is_empty() {
            runner.execute(runner.cluster.forget(&all));
        }
        let _ = periodic::timeout(FORGOTTEN_POLL, own.changed()).await;
    }
}
