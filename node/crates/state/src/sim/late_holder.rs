//! Scripted worlds in which a holder lacks an acknowledged write. Each needs one safety rule.

use super::callers::state_id;
use super::clients::{check_out, export, visit};
use super::disk::Snapshot;
use super::world::World;
use crate::decide::rules::{DISABLED, Rule};
use crate::standby::Fill;
use crate::timers::FRAME_TIMEOUT;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Writes at the first machine, whose frames to the `late` one are lost.
async fn write_without(world: &Arc<World>, late: usize) {
    world.machines().cuts.insert((0, late));
    let (host, states) = world.node(0).expect("a node");
    let _ = timeout(FRAME_TIMEOUT * 2, visit(&host, &states, 0, 1)).await;
}

/// Crashes machines one by one, so that the others keep their leases.
async fn crash(world: &World, machines: &[usize]) {
    for machine in machines {
        world.stop(*machine, false);
        sleep(SECOND).await;
    }
}

async fn reads_old_copy(world: &Arc<World>, machine: usize) -> bool {
    let (host, states) = world.node(machine).expect("a node");
    export(&host, &states, 0).await;
    !world.ledger.locked().violations.is_empty()
}

/// Both holders with the last write crash. The world runs until the second value is dropped.
async fn lose_the_majority(disabled: Option<Rule>) -> (Arc<World>, impl Sized) {
    DISABLED.set(disabled);
    let world = World::scripted("aaa");
    let membership = world.boot().await;
    drop(check_out(&world, 0).await);
    write_without(&world, 2).await;
    crash(&world, &[0, 1]).await;
    (world, membership)
}

async fn outlive_the_majority(disabled: Option<Rule>) -> bool {
    let (world, _membership) = lose_the_majority(disabled).await;
    reads_old_copy(&world, 2).await
}

#[tokio::test(start_paused = true)]
async fn late_holder_alone_proves_nothing() {
    assert!(!outlive_the_majority(None).await);
    assert!(outlive_the_majority(Some(Rule::ReadQuorum)).await);
}

/// A state of two holders gets a third one, while the second holder hears nothing of its owner. That holder then outlives
/// the others.
async fn change_holders_unnoticed(disabled: Option<Rule>) -> bool {
    DISABLED.set(disabled);
    let world = World::scripted("aa");
    let _membership = world.boot().await;
    let owner = check_out(&world, 0).await;
    owner.maintain(false).await.expect("saved");
    let machine = world.machines().add();
    world.start(machine);
    sleep(SECOND * 3).await;
    owner.maintain(false).await.expect("the new node gets its copy");
    sleep(SECOND).await;

    let _volume = owner.volume.clone();
    drop(owner);
    write_without(&world, 1).await;
    // Otherwise the new holder would repair the state before it crashes.
    world.machines().all[2].drive.locked().hangs_since = Some(Instant::now());
    crash(&world, &[0, 2]).await;
    reads_old_copy(&world, 1).await
}

#[tokio::test(start_paused = true)]
async fn change_of_holders_needs_all_of_them() {
    assert!(!change_holders_unnoticed(None).await);
    for rule in [Rule::AwaitRelease, Rule::AgreeOnHolders] {
        assert!(change_holders_unnoticed(Some(rule)).await, "{rule:?}");
    }
}

/// The owner returns with an empty disk, and the late holder refills it. The only copy of the last write is then offline.
async fn refill_from_late_holder(disabled: Option<Rule>) -> bool {
    let (world, _membership) = lose_the_majority(disabled).await;
    world.machines().all[0].drive.locked().restore(Snapshot::new());
    world.machines().cuts.clear();
    world.start(0);
    sleep(SECOND * 2).await;

    // As a relocation does before it learns of the later version.
    let (_, late) = world.node(2).expect("a node");
    let copy = late.holder().copy(state_id(0));
    let head = copy.status().stored.head.expect("a head");
    let peer = late.network().others().remove(0);
    Fill { client: late.client.clone(), copy, peer, head, is_first_version: false }
        .run()
        .await
        .expect("filled");
    reads_old_copy(&world, 2).await
}

#[tokio::test(start_paused = true)]
async fn refilled_holder_proves_nothing() {
    assert!(!refill_from_late_holder(None).await);
    assert!(refill_from_late_holder(Some(Rule::FillIsNoCopy)).await);
}
