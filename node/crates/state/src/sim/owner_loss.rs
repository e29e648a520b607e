//! Checks that an owner can die at any moment of a change of holders, and that a failed claim costs no owner its state.

use super::callers::state_id;
use super::clients::{check_out, visit};
use super::world::World;
use crate::StateError;
use crate::decide::survey::OwnershipClaim;
use proto::wire::Phase;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const NEW_STATE: usize = 3;
const SETTLING: Duration = Duration::from_secs(3);

/// Kills the first machine after `millis` of `work`, and checks that the second one serves the state. Returns whether
/// the work had finished.
async fn interrupt(world: &Arc<World>, state: usize, millis: u64, work: impl Future) -> bool {
    let has_finished = timeout(Duration::from_millis(millis), work).await.is_ok();
    world.stop(0, false);
    sleep(SETTLING).await;
    let (host, states) = world.node(1).expect("a node");
    visit(&host, &states, state, 1).await.unwrap_or_else(|error| panic!("killed after {millis} ms: {error}"));
    assert_eq!(world.ledger.locked().violations, [""; 0]);
    let running = world.machines().running();
    running.into_iter().for_each(|machine| world.stop(machine, false));
    has_finished
}

#[tokio::test(start_paused = true)]
async fn state_survives_its_owner_during_the_first_write() {
    for millis in (0..).step_by(2) {
        let world = World::scripted("aaa");
        let _membership = world.boot().await;
        let (host, states) = world.node(0).expect("a node");
        if interrupt(&world, NEW_STATE, millis, visit(&host, &states, NEW_STATE, 0)).await {
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn state_survives_its_owner_while_the_last_standby_drains() {
    for millis in (0..).step_by(2) {
        let world = World::scripted("aa");
        let _membership = world.boot().await;
        let owner = check_out(&world, 0).await;
        let mut draft = owner.volume.draft().await;
        draft.save_head().await.expect("saved");
        for _ in 0..2 {
            let machine = world.machines().add();
            world.start(machine);
        }
        sleep(SETTLING).await;
        world.machines().view_mut(1).phase = Phase::Draining;
        sleep(SETTLING).await;
        if interrupt(&world, 0, millis, draft.replenish_standbys(SETTLING)).await {
            assert!(!draft.head.holders.contains(&world.machines().all[1].name));
            break;
        }
    }
}

/// Has a new node accept a claim of the second machine, which then gives up or dies. Returns the number of holders.
async fn write_after_failed_claim(does_claimant_die: bool) -> Result<usize, StateError> {
    let world = World::scripted("aa");
    let _membership = world.boot().await;
    let owner = check_out(&world, 0).await;
    let mut draft = owner.volume.draft().await;
    draft.save_head().await?;
    let newcomer = world.machines().add();
    world.start(newcomer);
    sleep(SETTLING).await;

    let [claimant, newcomer] = [1, newcomer].map(|machine| world.node(machine).expect("a node").1);
    let term = draft.head.version.term + 1;
    let claim =
        OwnershipClaim { term, by: claimant.network().me().name, store_id: Some(claimant.store().id) };
    newcomer.holder().copy(state_id(0)).accept_claim_in_memory(claim, term)?;
    if does_claimant_die {
        world.stop(1, false);
    }
    for _ in 0..4 {
        sleep(SETTLING).await;
        draft.replenish_standbys(SETTLING).await?;
    }
    Ok(draft.head.holders.len())
}

#[tokio::test(start_paused = true)]
async fn only_a_claim_that_may_have_succeeded_fences_the_owner() {
    assert!(matches!(write_after_failed_claim(false).await, Ok(3)));
    assert!(matches!(write_after_failed_claim(true).await, Err(StateError::Fenced)));
}
