//! Reports the condition of this node's disk, and decides which states should leave that disk.

use super::disk::health::DiskCondition;
use super::states::States;
use super::transfer::{Reply, StoreRequest};
use crate::timers::{RESPONSE_TIMEOUT, TICK};
use proto::id::NodeName;
use ringway_runtime::periodic;
use tokio::task::JoinSet;

/// Never returns.
pub(super) async fn run(states: &States) {
    let mut reported = DiskCondition::Healthy;
    loop {
        periodic::sleep(TICK).await;
        if states.store().needs_probe() {
            states.store().probe().await;
        }
        let condition = states.store().condition();
        if std::mem::replace(&mut reported, condition) != condition {
            log(condition);
            advise_moves(states, &[]);
        }
        match condition {
            DiskCondition::Healthy | DiskCondition::Slow => {}
            DiskCondition::Hanging => yield_to_working_disks(states).await,
            // The servers' own writes may have failed halfway.
            DiskCondition::Failed => states.holder().evict_all(),
        }
    }
}

fn log(condition: DiskCondition) {
    match condition {
        DiskCondition::Healthy => tracing::info!("the disk of state_dir works again"),
        DiskCondition::Slow => {
            tracing::warn!("the disk of state_dir is slow; new servers and copies prefer other nodes")
        }
        DiskCondition::Hanging => {
            tracing::error!("the disk of state_dir hangs; its states wait, or move to nodes whose disks work")
        }
        DiskCondition::Failed => {
            tracing::error!("the disk of state_dir fails; this node gives up its states")
        }
    }
}

async fn yield_to_working_disks(states: &States) {
    if states.holder().ownerships().is_empty() {
        return;
    }
    let working = peers_that_sync(states).await;
    // The volumes of one storage system don't return at the same instant.
    tokio::time::sleep(RESPONSE_TIMEOUT).await;
    advise_moves(states, if states.store().is_down() { &working } else { &[] });
}

/// Tells each server whether it can continue at the `working` peers: a holder must store the claim, and a save needs
/// two disks.
fn advise_moves(states: &States, working: &[NodeName]) {
    let holder = states.holder();
    for id in holder.owned_ids() {
        let Some(ownership) = holder.ownership(id) else { continue };
        let has_holder =
            holder.head(id).is_none_or(|head| head.holders.iter().any(|name| working.contains(name)));
        ownership.should_move.send_replace(has_holder && working.len() >= 2);
    }
}

/// Returns the active peers that sync a file now. An idle peer would not know that its disk hangs too.
async fn peers_that_sync(states: &States) -> Vec<NodeName> {
    let mut checks = JoinSet::new();
    for peer in states.network().others().into_iter().filter(|peer| peer.is_active) {
        let client = states.client.clone();
        checks.spawn(async move {
            let reply = client.request(&peer, &StoreRequest::SyncDisk).await;
            let works = matches!(reply, Ok(Reply::Disk(condition)) if !condition.is_down());
            works.then_some(peer.name)
        });
    }
    checks.join_all().await.into_iter().flatten().collect()
}
