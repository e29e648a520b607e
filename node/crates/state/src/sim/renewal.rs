//! Scripted worlds in which a server's node is cut off for so long that the others replace its copy.

use super::callers::state_id;
use super::clients::{check_out, visit};
use super::world::World;
use crate::decide::rules::{DISABLED, Rule};
use crate::{Checkout, Result, StateError};
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Longer than the silence that ends a node, and shorter than the wait for a restart after it.
const CUT: Duration = Duration::from_secs(14);
const SETTLING: Duration = Duration::from_secs(3);

async fn write(checkout: &Checkout, text: &str) -> Result<()> {
    checkout.begin_save().await.commit(Some(text.into()), false).await
}

/// Cuts the first machine off, and waits until another holder has repaired the state.
async fn repair_without_owner(world: &Arc<World>) {
    let count = world.machines().all.len();
    world.machines().cuts.extend((1..count).flat_map(|other| [(0, other), (other, 0)]));
    sleep(CUT).await;
    let holder = |machine| world.node(machine).expect("a node").1.holder().head(state_id(0));
    let newest = (1..count).filter_map(holder).max_by_key(|head| head.version).expect("a head");
    assert!(!newest.holders.contains(&world.machines().all[0].name), "{newest:?}");
}

async fn heal(world: &World) {
    world.machines().cuts.clear();
    sleep(SETTLING).await;
}

#[tokio::test(start_paused = true)]
async fn server_continues_after_repairs() {
    // A large state is repaired by an owner, and a small one in a batch.
    for (zones, len) in [("aaa", 1), ("aaaa", 1), ("aaaa", 1_000_000), ("abcab", 1)] {
        let world = World::scripted(zones);
        let _membership = world.boot().await;
        let owner = check_out(&world, 0).await;
        write(&owner, &"1".repeat(len)).await.expect("saved");
        for text in ["2", "3"] {
            repair_without_owner(&world).await;
            heal(&world).await;
            write(&owner, &text.repeat(len)).await.unwrap_or_else(|error| panic!("{zones}: {error}"));
        }

        drop(owner);
        let next = check_out(&world, 1).await;
        assert!(next.text().as_deref() == Some(&"3".repeat(len)) && !next.is_incomplete, "{zones}");
    }
}

#[tokio::test(start_paused = true)]
async fn save_outlasts_a_repair() {
    let world = World::scripted("aaa");
    let _membership = world.boot().await;
    let owner = check_out(&world, 0).await;
    write(&owner, "1").await.expect("saved");
    let saving = async {
        sleep(SETTLING).await;
        while let Err(error) = write(&owner, "2").await {
            assert!(error.is_silence(), "{error}");
        }
    };
    let cutting = async {
        repair_without_owner(&world).await;
        heal(&world).await;
    };
    tokio::join!(saving, cutting);

    drop(owner);
    assert_eq!(check_out(&world, 1).await.text().as_deref(), Some("2"));
}

/// Another node uses the state during the cut, and a repair follows. Returns what the former owner learns.
async fn return_after_use(writes: usize, disabled: Option<Rule>) -> Result<()> {
    DISABLED.set(disabled);
    let world = World::scripted("aaa");
    let _membership = world.boot().await;
    let owner = check_out(&world, 0).await;
    owner.maintain(false).await.expect("saved");
    repair_without_owner(&world).await;

    let (host, states) = world.node(1).expect("a node");
    visit(&host, &states, 0, writes).await.expect("served");
    let newcomer = world.machines().add();
    world.machines().cuts.extend([(0, newcomer), (newcomer, 0)]);
    world.start(newcomer);
    sleep(CUT).await;
    assert!(states.holder().head(state_id(0)).is_some_and(|head| head.repaired_after.is_some()));

    heal(&world).await;
    assert_eq!(world.ledger.locked().violations, [""; 0]);
    owner.check_ownership().await
}

#[tokio::test(start_paused = true)]
async fn server_stops_after_another_has_run() {
    for writes in [0, 1] {
        assert!(matches!(return_after_use(writes, None).await, Err(StateError::Fenced)));
        assert!(return_after_use(writes, Some(Rule::RenewOnlyUnused)).await.is_ok());
    }
}
