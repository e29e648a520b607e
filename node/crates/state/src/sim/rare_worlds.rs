//! Scripted worlds that need one safety rule each. Few seeds produce such a world.

use super::callers::state_id;
use super::clients::{check_out, export, visit};
use super::disk::Snapshot;
use super::world::{DAY, RETENTION, World};
use crate::decide::rules::{DISABLED, Rule};
use crate::timers::EXPIRY_GRACE;
use crate::{OpenMode, handover, operations};
use proto::wire::Phase;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

const SECOND: Duration = Duration::from_secs(1);

/// Boots the three holders of the first state, and then a fourth machine.
async fn boot(disabled: Option<Rule>) -> (Arc<World>, AbortOnDropHandle<()>) {
    DISABLED.set(disabled);
    let world = World::scripted("abc");
    let membership = world.boot().await;
    grow(&world).await;
    (world, membership)
}

async fn grow(world: &Arc<World>) {
    let machine = world.machines().add();
    world.start(machine);
    sleep(SECOND * 5).await;
}

/// Crashes machines one by one, so that the others keep their leases.
async fn crash(world: &World, machines: &[usize]) {
    for machine in machines {
        world.stop(*machine, false);
        sleep(SECOND).await;
    }
}

async fn write(world: &Arc<World>, machine: usize) {
    let (host, states) = world.node(machine).expect("a node");
    visit(&host, &states, 0, 1).await.expect("saved");
}

async fn reads_old_copy(world: &Arc<World>, machine: usize) -> bool {
    let (host, states) = world.node(machine).expect("a node");
    export(&host, &states, 0).await;
    !world.ledger.locked().violations.is_empty()
}

/// The holders crash after a claim, the claimant saves elsewhere, and it returns with an empty disk.
async fn wipe_claimant(disabled: Option<Rule>) -> bool {
    let (world, _membership) = boot(disabled).await;
    grow(&world).await;
    let claimed = check_out(&world, 3).await.volume.clone();
    crash(&world, &[0, 1, 2]).await;
    write(&world, 3).await;
    drop(claimed);

    crash(&world, &[3, 4]).await;
    world.machines().all[3].drive.locked().restore(Snapshot::new());
    (0..4).for_each(|machine| world.start(machine));
    sleep(SECOND * 2).await;
    reads_old_copy(&world, 0).await
}

#[tokio::test(start_paused = true)]
async fn wiped_claimant_counts_as_a_lost_holder() {
    assert!(!wipe_claimant(None).await);
    assert!(wipe_claimant(Some(Rule::ClaimantIsHolder)).await);
}

#[tokio::test(start_paused = true)]
async fn loss_of_a_forgotten_claimant_is_reported() {
    let (world, _membership) = boot(None).await;
    grow(&world).await;
    let _claimed = check_out(&world, 3).await.volume.clone();
    crash(&world, &[0, 1, 2]).await;
    write(&world, 3).await;
    let gone = [3, 4].map(|machine| world.machines().view(machine).me);
    crash(&world, &[3, 4]).await;
    for machine in 0..3 {
        world.start(machine);
        world.machines().view_mut(machine).forgotten.extend(gone);
    }
    assert!(check_out(&world, 0).await.is_incomplete);
}

/// An owner crashes in the write that adds a holder, and the next owner never hears of that holder.
async fn hide_new_holder(disabled: Option<Rule>) -> bool {
    let (world, _membership) = boot(disabled).await;
    let _spared_by_repairs =
        [1, 3].map(|machine| world.node(machine).expect("a node").1.holder().copy(state_id(0)));
    let owner = check_out(&world, 0).await;
    crash(&world, &[2]).await;
    owner.maintain(false).await.expect("saved");
    grow(&world).await;
    let _also_spared = world.node(4).expect("a node").1.holder().copy(state_id(0));

    world.machines().cuts.insert((0, 1));
    timeout(SECOND / 5, owner.maintain(false)).await.expect_err("a holder is cut off");
    crash(&world, &[0]).await;
    world.machines().cuts = [(1, 3)].into();
    sleep(SECOND).await;
    write(&world, 1).await;

    crash(&world, &[1, 4]).await;
    world.start(0);
    sleep(SECOND * 2).await;
    reads_old_copy(&world, 3).await
}

#[tokio::test(start_paused = true)]
async fn new_holder_is_current_only_once_the_others_know() {
    assert!(!hide_new_holder(None).await);
    assert!(hide_new_holder(Some(Rule::ConfirmLater)).await);
}

/// A node claims a state before the holders have heard of it, and then a holder claims the state. Counts the owners.
async fn claim_as_stranger(disabled: Option<Rule>) -> usize {
    let (world, membership) = boot(disabled).await;
    drop(membership); // gossip stalls for less than a lease
    for machine in 0..3 {
        world.machines().view_mut(machine).peers.remove(&3);
    }
    let mut owners = Vec::new();
    for machine in [3, 0] {
        let (_, states) = world.node(machine).expect("a node");
        owners.extend(states.try_open(state_id(0), OpenMode::Existing).await);
    }
    owners.len()
}

#[tokio::test(start_paused = true)]
async fn claimant_must_be_known_to_the_holders() {
    assert_eq!(claim_as_stranger(None).await, 1);
    assert_eq!(claim_as_stranger(Some(Rule::ClaimantIsKnown)).await, 2);
}

/// A holder misses a deletion, and returns months later. Returns whether the deleted data is served.
async fn return_long_after_deletion(disabled: Option<Rule>) -> bool {
    let (world, _membership) = boot(disabled).await;
    crash(&world, &[2]).await;
    let (_, states) = world.node(0).expect("a node");
    operations::delete(&states, state_id(0)).await.expect("deleted");
    world.machines().start_date += DAY * 280;
    sleep(SECOND * 60).await;

    world.start(2);
    sleep(SECOND * 5).await;
    check_out(&world, 2).await.text().is_some()
}

#[tokio::test(start_paused = true)]
async fn deletion_outlasts_an_absent_holder() {
    assert!(!return_long_after_deletion(None).await);
    assert!(return_long_after_deletion(Some(Rule::KeepTombstones)).await);
}

/// Two drained nodes return and claim a state just before the others crash, and only those others restart. `delay`
/// shifts the return against the periodic saves of the roster.
async fn return_after_drain(disabled: Option<Rule>, delay: Duration) -> bool {
    let (world, _membership) = boot(disabled).await;
    for machine in [3, 2] {
        world.machines().view_mut(machine).phase = Phase::Draining;
        sleep(SECOND * 2).await;
        handover::finish(&world.node(machine).expect("a node").1).await;
        crash(&world, &[machine]).await;
    }
    sleep(SECOND * 20 + delay).await;

    world.start_all();
    for machine in [2, 3].repeat(3) {
        world.machines().view_mut(machine).phase = Phase::Active;
        world.machines().step_membership();
    }
    let claimed = check_out(&world, 2).await.volume.clone();
    (0..2).for_each(|machine| world.stop(machine, false));
    let (host, states) = world.node(2).expect("a node");
    let _ = visit(&host, &states, 0, 1).await;
    drop(claimed);

    crash(&world, &[2, 3]).await;
    (0..2).for_each(|machine| world.start(machine));
    sleep(SECOND * 2).await;
    reads_old_copy(&world, 0).await
}

#[tokio::test(start_paused = true)]
async fn return_of_a_drained_node_is_saved_before_its_claim() {
    let mut is_needed = false;
    for delay in [Duration::ZERO, SECOND / 4] {
        assert!(!return_after_drain(None, delay).await);
        is_needed |= return_after_drain(Some(Rule::SaveReturns), delay).await;
    }
    assert!(is_needed);
}

/// The clock of the first holder is more than the retention ahead, for longer than the grace period.
async fn run_ahead_of_the_retention(disabled: Option<Rule>) -> bool {
    let (world, _membership) = boot(disabled).await;
    write(&world, 0).await;
    world.machines().all[0].clock_error_ms = (RETENTION + DAY).as_millis() as i64;
    sleep(EXPIRY_GRACE + SECOND * 100).await;
    reads_old_copy(&world, 1).await
}

#[tokio::test(start_paused = true)]
async fn one_wrong_clock_deletes_nothing() {
    assert!(!run_ahead_of_the_retention(None).await);
    assert!(run_ahead_of_the_retention(Some(Rule::ClocksAgree)).await);
}
