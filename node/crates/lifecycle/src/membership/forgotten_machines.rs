//! Synchronizes the cluster-wide list of nodes that operators have declared permanently gone.

use super::effects::EffectRunner;
use crate::timers::FORGOTTEN_POLL;
use ringway_cluster::forgotten::Declarations;
use ringway_runtime::periodic;
use std::sync::Arc;

/// Announces the declarations made through this node, and applies those of all nodes.
pub async fn sync(runner: Arc<EffectRunner>) -> anyhow::Result<()> {
    let mut own = runner.cluster.forgotten().watch_local_declarations();
    loop {
        let forgotten = own.borrow_and_update().clone();
        if !forgotten.is_empty() {
            runner.cluster.announce(&Declarations(forgotten));
        }
        let mut all = Vec::new();
        for (_, Declarations(nodes)) in runner.cluster.announced() {
            all.extend(nodes);
        }
        all.sort_unstable();
        all.dedup();
        if !all.is_empty() {
            runner.execute(runner.cluster.forget(&all));
        }
        let _ = periodic::timeout(FORGOTTEN_POLL, own.changed()).await;
    }
}
