//! Checks that service returns: a majority that has only stalled serves again without an operator, each state
//! that has lost at most one holder.

use super::callers::STATES;
use super::clients::{visit, work};
use super::world::World;
use crate::StateError;
use crate::rng::{Rng, seeds};
use proto::id::NodeName;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

const TAKEOVER_AFTER: Duration = Duration::from_secs(10);

/// Silences each of `machines` for its own time, which is too short for a verdict.
async fn stall(world: &World, machines: &[usize]) {
    let mut stalled = machines.to_vec();
    loop {
        let links = stalled.iter().flat_map(|from| machines.iter().map(|to| [(*from, *to), (*to, *from)]));
        world.machines().cuts = links.flatten().filter(|(from, to)| from != to).collect();
        if stalled.is_empty() {
            return;
        }
        sleep(world.rng.millis(0..8_000) / machines.len() as u32).await;
        stalled.swap_remove(world.rng.below(stalled.len()));
    }
}

/// Loses a minority for good while the other nodes stall, and then writes to every state, old or new.
async fn lose_minority_during_stalls(world: &Arc<World>) {
    let rng = &world.rng;
    world.machines().silence_timeout = TAKEOVER_AFTER;
    while world.machines().all.len() < 3 {
        world.machines().add();
    }
    let _membership = world.boot().await;
    let mut workers: JoinSet<_> = (0..rng.below(3)).map(|_| work(world.clone())).collect();
    sleep(rng.millis(3_000..6_000)).await;

    let mut survivors = world.machines().running();
    let lost: Vec<_> =
        (0..(survivors.len() - 1) / 2).map(|_| survivors.swap_remove(rng.below(survivors.len()))).collect();
    let losing = async {
        for machine in &lost {
            world.stop(*machine, true);
        }
        // The host may return, and prove the death by refusing connections.
        for machine in &lost {
            sleep(rng.millis(0..4_000)).await;
            world.machines().all[*machine].is_powered = rng.percent(80);
        }
    };
    tokio::join!(stall(world, &survivors), losing);
    sleep(TAKEOVER_AFTER * 2).await;
    workers.shutdown().await;

    for state in 0..STATES {
        let (host, states) = world.any_node().expect("a survivor");
        let visited = visit(&host, &states, state, 1).await;
        let is_lost =
            |name: &NodeName| lost.iter().any(|machine| world.machines().all[*machine].name == *name);
        if let Err(StateError::AwaitingNodes(nodes)) = &visited
            && nodes.len() > 1
            && nodes.iter().all(is_lost)
        {
            continue;
        }
        if let Err(error) = visited {
            world.ledger.locked().fail(format!("unavailable: s{state} at n{}: {error}", host.machine));
        }
    }
}

#[test]
fn stalled_majority_serves_again_without_an_operator() {
    let seeds = seeds(0..30);
    let is_traced = seeds.end - seeds.start == 1;
    let violations = seeds.filter_map(|seed| {
        let outcome = World::run_script(Rng::new(seed), is_traced, lose_minority_during_stalls);
        Some(format!("seed {seed}: {}", outcome.violations.first()?))
    });
    assert_eq!(violations.collect::<Vec<_>>(), [""; 0]);
}
