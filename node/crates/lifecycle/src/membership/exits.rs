//! Shares between gossip and the lease which processes have exited, so that neither keeps using their addresses.

use super::effects::EffectRunner;
use crate::timers::GOSSIP_SYNC_INTERVAL;
use proto::wire::Phase;
use ringway_gossip::Gossip;
use ringway_runtime::periodic;

/// Never returns.
pub(super) async fn sync(gossip: &Gossip, runner: &EffectRunner) -> anyhow::Result<()> {
    let cluster = &runner.cluster;
    let mut topology_rx = cluster.watch_topology();
    loop {
        gossip.mark_gone(|node| node.tag != cluster.me().tag && cluster.is_gone(node));
        // A lifeline proves a drained node's exit sooner, unless the address has vanished or was reused. The lease of a
        // joining node must not run yet.
        if cluster.phase() != Phase::Joining {
            record_exits(gossip, runner);
        }
        let _ = periodic::timeout(GOSSIP_SYNC_INTERVAL, topology_rx.changed()).await;
    }
}

fn record_exits(gossip: &Gossip, runner: &EffectRunner) {
    let cluster = &runner.cluster;
    for node in gossip.exited_nodes() {
        if node.tag != cluster.me().tag && !cluster.is_gone(node) {
            cluster.sync_lease_nodes(); // this node may have become active since the last tick
            runner.handle_exit(node);
        }
    }
}
