//! A scenario with three nodes and a few erratic [clients](client), in which processes, links and nodes fail.

use super::checker::{Checker, Invariant};
use super::node::Capacity;
use super::world::{CALLERS, Era, Phase, SETTLE_TIMEOUT, Settings, World};
use super::{PlantedFault, client};
use proto::id::RouteId;
use ringway_config::StateScope;
use ringway_state::rng::Rng;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const CLIENTS: usize = 5;
const SCOPES: [StateScope; 3] = [StateScope::Shared, StateScope::Caller, StateScope::Session];
const SLEEP_AFTER: Duration = Duration::from_secs(20);

pub(super) fn run(seed: u64, planted: Option<PlantedFault>) -> Checker {
    let rng = &Rng::new(seed);
    let capacity = Capacity { permits: 1 + rng.below(2), cores: 1, budget: 1_000 };
    let settings = Settings {
        is_pinned: false,
        ends_sessions: false,
        planted,
        server_eras: rng.pick(&[&Era::BOTH[..], &[Era::Sessions], &[Era::Sessionless]]).expect("eras"),
        is_serial: rng.percent(50),
        refuses_unattributed: rng.percent(30),
        has_faults: rng.percent(65),
        sleep_after: Some(SLEEP_AFTER),
        overstates_room: false,
    };
    World::run(seed, settings, async |world| {
        (0..3).for_each(|_| world.add_node(capacity));
        world.maintain_states().await;
        run_phases(world, seed, rng).await;
    })
}

async fn run_phases(world: &Arc<World>, seed: u64, rng: &Rng) {
    // Some worlds have one scope, for denser traffic, or one caller, who then gets a shared server's log messages.
    let scopes = [&SCOPES[..1], &SCOPES[1..2], &SCOPES][seed as usize % 3];
    let callers = if seed.is_multiple_of(4) { 1 } else { CALLERS };
    let mut clients = JoinSet::new();
    for &scope in scopes.iter().cycle().take(CLIENTS) {
        clients.spawn(client::run(world.clone(), world.new_rng(), scope, 1 + rng.below(callers) as u8));
    }
    for _ in 0..10 {
        sleep(rng.millis(1..6_000)).await;
        move_idle_servers(world);
        if world.settings.has_faults {
            inject_fault(world, rng).await;
        }
    }

    world.cluster().network_state().slow.clear();
    world.set_phase(Phase::Idle);
    world.settle(Invariant::OneAnswer, |checker| checker.awaited.first().copied()).await;

    // Restart all servers, since each start checks its state's writes.
    world.fail("all processes crash");
    world.checker().processes.values().for_each(|process| process.killed.cancel());
    world.set_phase(Phase::Verify);
    let has_written = timeout(SETTLE_TIMEOUT, clients.join_all()).await.is_ok();
    world.checker().check(Invariant::Liveness, has_written, "a client can't write");
    world.settle(Invariant::Liveness, |checker| checker.processes.keys().next().copied()).await;
}

/// Acts as the balancer, which has little to do among so few servers.
fn move_idle_servers(world: &World) {
    for node in world.serving_nodes() {
        for scope in [StateScope::Caller, StateScope::Session] {
            if node.launcher.permits.move_away(RouteId::from_path(&world.launch(Some(scope), 0).route)) {
                world.record(format_args!("{} moves a {scope:?} server", node.name));
            }
        }
    }
}

async fn inject_fault(world: &World, rng: &Rng) {
    let node = world.pick_node(rng);
    // A state has two copies, so only one node may leave.
    let may_leave = world.nodes().iter().all(|node| !node.dead.is_cancelled());
    match rng.below(12) {
        0..3 => {
            world.fail(format_args!("the processes of {} crash", node.name));
            for process in world.checker().processes.values().filter(|process| process.node == node.name) {
                process.killed.cancel();
            }
        }
        3..5 => {
            world.fail("the links to servers break");
            world.breaks_links.notify_waiters();
        }
        5..7 => {
            world.record(format_args!("the store of {} is slow", node.name));
            world.cluster().network_state().slow = node.name.into();
        }
        7 => {
            world.set_phase(Phase::Idle);
            sleep(SLEEP_AFTER + rng.millis(0..50_000)).await;
            world.set_phase(Phase::Work);
        }
        8 if may_leave => node.kill(world),
        9 if may_leave => node.drain(world, Duration::from_secs(15)).await,
        _ => world.cluster().network_state().slow.clear(),
    }
}
