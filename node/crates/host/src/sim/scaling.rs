//! A scenario with many [users](user) on unequal nodes, which join, drain, die and run out of disk space.

use super::checker::{Checker, Invariant};
use super::node::{Capacity, Node};
use super::world::{Era, Phase, SETTLE_TIMEOUT, Settings, World, server_size};
use super::{PlantedFault, user};
use ringway_config::StateScope::{Caller, Session};
use ringway_state::rng::Rng;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const BALANCE_TIME_MAX: Duration = Duration::from_secs(120);
/// Well above the time for which the balancer waits before it acts.
const OBSERVATION_TIME: Duration = Duration::from_secs(25);
/// The memory that saved and unsaved servers need, in percent of the first three nodes' budgets. In the last mix, the
/// new nodes fill up too.
const DEMANDS: [(u64, u64); 3] = [(45, 10), (60, 20), (15, 200)];

pub(super) fn run(seed: u64, planted: Option<PlantedFault>) -> Checker {
    let rng = &Rng::new(seed);
    let settings = Settings {
        planted,
        server_eras: &[Era::Sessions],
        overstates_room: seed % 6 == 5,
        ..Settings::default()
    };
    World::run(seed, settings, async |world| {
        world.set_phase(Phase::Steady);
        add_nodes(world, rng, (0..3).map(|_| pick_budget(rng))).await;
        let users = add_users(world, rng, DEMANDS[seed as usize % DEMANDS.len()]).await;
        for _ in 0..2 {
            sleep(rng.millis(1_000..15_000)).await;
            disturb(world, rng).await;
        }

        sleep(OBSERVATION_TIME).await; // servers that wake later would spread without the balancer
        let budgets = [900, pick_budget(rng), pick_budget(rng)];
        tokio::join!(add_nodes(world, rng, budgets), sleep(BALANCE_TIME_MAX));
        check_balance(world);
        check_calm(world).await;

        world.set_phase(Phase::Idle);
        let have_left = timeout(SETTLE_TIMEOUT, users.join_all()).await.is_ok();
        world.checker().check(Invariant::OneAnswer, have_left, "a user still waits");
    })
}

fn pick_budget(rng: &Rng) -> u64 {
    rng.pick(&[300, 300, 450, 900]).expect("a budget")
}

async fn add_nodes(world: &Arc<World>, rng: &Rng, budgets: impl IntoIterator<Item = u64>) {
    for budget in budgets {
        world.add_node(Capacity { permits: 1_000, cores: 1 << rng.below(5), budget });
    }
    world.maintain_states().await;
}

/// The users arrive all at once, or one by one.
async fn add_users(world: &Arc<World>, rng: &Rng, (saved, unsaved): (u64, u64)) -> JoinSet<()> {
    let budget: u64 = world.nodes().iter().map(|node| node.capacity.budget).sum();
    let mut scopes = Vec::new();
    for (scope, percent) in [(Some(Caller), saved / 2), (Some(Session), saved / 2), (None, unsaved)] {
        for _ in 0..(budget * percent / 100).div_ceil(server_size(scope)) {
            scopes.insert(rng.below(scopes.len() + 1), scope);
        }
    }

    let (mut users, gap) = (JoinSet::new(), rng.millis(0..2) * 300);
    for (scope, caller) in scopes.into_iter().zip(1..) {
        users.spawn(user::run(world.clone(), scope, caller));
        sleep(gap).await;
    }
    users
}

async fn disturb(world: &Arc<World>, rng: &Rng) {
    let node = world.pick_node(rng);
    match rng.below(4) {
        0 => node.kill(world),
        1 => return fill_disk(world, &node).await,
        _ => node.drain(world, SETTLE_TIMEOUT).await,
    }
    add_nodes(world, rng, [node.capacity.budget]).await;
}

async fn fill_disk(world: &World, node: &Node) {
    world.record(format_args!("the disk of {} is full", node.name));
    node.launcher.permits.set_disk_full(true);
    sleep(OBSERVATION_TIME).await;
    world.record(format_args!("the disk of {} has space", node.name));
    node.launcher.permits.set_disk_full(false);
    world.checker().record_use(node.name, node.capacity.budget);
}

/// A node may exceed its bound only if no node below its share has room for a move.
fn check_balance(world: &World) {
    let (nodes, mut checker) = (world.serving_nodes(), world.checker());
    let movable = |node: &Arc<Node>| {
        checker.processes_at(node.name).filter(|process| process.state.is_some()).count() as f64
    };
    let budgets: u64 = nodes.iter().map(|node| node.capacity.budget).sum();
    let servers: f64 = nodes.iter().map(movable).sum();
    let share = |node: &Arc<Node>| servers * node.capacity.budget as f64 / budgets as f64;

    let has_room = |node: &Arc<Node>| {
        checker.used(node.name) + server_size(Some(Caller)) < node.capacity.budget * 7 / 10
    };
    let has_target = nodes.iter().any(|node| movable(node) < share(node) && has_room(node));
    let is_balanced = nodes.iter().all(|node| movable(node) <= (1.25 * share(node)).ceil());
    let counts = Vec::from_iter(nodes.iter().map(|node| (node.name, movable(node), share(node))));
    checker.check(
        Invariant::Balance,
        is_balanced || !has_target,
        format_args!("servers and shares: {counts:.1?}"),
    );
    checker.delivered.extend(has_target.then(|| "balanced cluster".to_owned()));
}

async fn check_calm(world: &World) {
    let moves = || world.nodes().iter().map(|node| node.launcher.permits.counters().moved).sum::<u64>();
    let before = moves();
    sleep(OBSERVATION_TIME).await;
    world.checker().check(Invariant::Calm, moves() == before, "servers still move");
}
