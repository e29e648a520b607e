//! Synchronizes the cluster-wide list of nodes that operators have declared permanently gone.

use super::effects::EffectRunner;
use ringway_gossip::Gossip;
use ringway_runtime::periodic;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Announces the declarations made through this node, and applies those of all nodes.
pub(crate) async fn sync(gossip: Arc<Gossip>, runner: Arc<EffectRunner>) -> anyhow::Result<()> {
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
        let _ = periodic::timeout(POLL_INTERVAL, own.changed()).await;
    }
}
