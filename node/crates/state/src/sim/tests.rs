use super::clients::{reset, visit};
use super::history::FIRST_SEED;
use super::membership::STEP;
use super::world::World;
use crate::decide::rules::{DISABLED, Rule};
use crate::rng::{Rng, seeds};
use ringway_runtime::MutexExt;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A faster allocator, since the simulation spends much of its time allocating.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[test]
fn worlds_keep_the_invariant() {
    run_worlds(seeds(0..50));
}

#[test]
fn worlds_with_history_keep_the_invariant() {
    let seeds = seeds(0..16);
    run_worlds(FIRST_SEED + seeds.start % FIRST_SEED..FIRST_SEED + seeds.end % FIRST_SEED);
}

fn run_worlds(seeds: Range<u64>) {
    let is_traced = seeds.end - seeds.start == 1;
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let (mut failed, mut writes) = (0, 0);
        for seed in std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
            .take_while(|seed| *seed < seeds.end)
        {
            let outcome = World::run(seed, is_traced);
            if seed % 1_000 == 999 {
                println!("reached seed {seed}");
            }
            writes += outcome.acknowledged;
            failed += usize::from(!outcome.violations.is_empty());
            for violation in &outcome.violations {
                println!("seed {seed}: {violation}");
            }
        }
        (failed, writes)
    };

    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let results: Vec<_> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join().expect("no panic")).collect()
    });

    let failed: usize = results.iter().map(|(failed, _)| failed).sum();
    let writes: usize = results.iter().map(|(_, writes)| writes).sum();
    println!("seeds {seeds:?}: {writes} acknowledged writes, {failed} failed worlds");
    assert!(failed == 0 && writes > 0);
}

/// Each rule, with a world that fails without it. The other rules have scripted worlds, below and in
/// [`super::rare_worlds`] and [`super::late_holder`].
const COUNTEREXAMPLES: [(Rule, u64); 7] = [
    (Rule::AwaitSeeds, 33),
    (Rule::LapseEndsTenure, 184),
    (Rule::AwaitAnnouncement, 132),
    (Rule::CompareLists, 7),
    (Rule::PointerIsNoCopy, 1329),
    (Rule::TwoCopies, 1),
    (Rule::ExportNewest, 1),
];

/// After a change that alters the worlds, `RINGWAY_WORLDS` finds new counterexamples.
#[test]
fn every_rule_is_needed() {
    let fails = |seed, disabled| {
        DISABLED.set(disabled);
        !World::run(seed, false).violations.is_empty()
    };
    let mut unneeded = Vec::new();
    for (rule, seed) in COUNTEREXAMPLES {
        let found = std::iter::once(seed)
            .chain(seeds(0..0))
            .find(|seed| fails(*seed, Some(rule)) && !fails(*seed, None));
        println!("(Rule::{rule:?}, {found:?})");
        if found.is_none() {
            unneeded.push(rule);
        }
    }
    assert_eq!(unneeded, []);
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in (0..10).chain([FIRST_SEED]) {
        assert_eq!(World::run(seed, false), World::run(seed, false), "seed {seed}");
    }
}

/// Runs a world that seeds almost never produce: the disk of a single node turns read-only, new nodes replace its
/// state, and the first node restarts alone. Returns the violations.
async fn outgrow_read_only_disk(disabled: Option<Rule>) -> Vec<String> {
    DISABLED.set(disabled);
    let world = World::new(Rng::new(0), false);
    world.machines().all.truncate(1);
    let _membership = world.boot().await;
    let try_write = async || {
        sleep(Duration::from_secs(5)).await;
        let (host, states) = world.node(0).expect("a node");
        let _ = visit(&host, &states, 0, 1).await;
    };

    world.machines().all[0].drive.locked().is_read_only = true;
    try_write().await;
    world.machines().add();
    world.machines().add();
    world.start_all();
    sleep(Duration::from_secs(5)).await;
    let (host, states) = world.node(1).expect("a node");
    reset(&host, &states, 0).await;

    for index in 0..3 {
        world.stop(index, false);
    }
    world.start(0);
    try_write().await;
    world.ledger.locked().violations.clone()
}

#[tokio::test(start_paused = true)]
async fn claim_must_reach_a_holders_disk() {
    assert_eq!(outgrow_read_only_disk(None).await, [""; 0]);
    assert_ne!(outgrow_read_only_disk(Some(Rule::StoreClaim)).await, [""; 0]);
}

/// Runs a world that seeds almost never produce: a node creates a state before hearing that two peers have restarted,
/// and only those peers survive. Returns the violations.
async fn create_before_hearing_of_peers(disabled: Option<Rule>) -> Vec<String> {
    const NEW_STATE: usize = 3;
    DISABLED.set(disabled);
    let world = World::new(Rng::new(0), false);
    world.machines().all.truncate(1);
    for _ in 0..3 {
        world.machines().add();
    }
    let membership = world.boot().await;

    let former_peers = world.machines().view(0).peers.clone();
    for index in [2, 3] {
        world.stop(index, false);
        world.start(index);
        sleep(Duration::from_secs(20)).await;
    }

    // Gossip stalls for less than a lease.
    drop(membership);
    world.machines().view_mut(0).peers = former_peers;
    let (host, states) = world.node(0).expect("a node");
    let _ = timeout(STEP * 2, visit(&host, &states, NEW_STATE, 1)).await;

    world.stop(0, false);
    world.stop(1, false);
    for _ in 0..10 {
        world.machines().step_membership();
        sleep(STEP).await;
    }
    let (host, states) = world.node(2).expect("a node");
    let _ = visit(&host, &states, NEW_STATE, 0).await;
    world.ledger.locked().violations.clone()
}

#[tokio::test(start_paused = true)]
async fn claim_awaits_a_node_that_only_peers_know() {
    assert_eq!(create_before_hearing_of_peers(None).await, [""; 0]);
    assert_ne!(create_before_hearing_of_peers(Some(Rule::AwaitUnaskedPeers)).await, [""; 0]);
}
