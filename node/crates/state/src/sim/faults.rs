//! Injects overlapping faults and operations. Each world uses a random subset of their kinds (swarm testing).

use super::callers::{STATES, state_id};
use super::clients::export;
use super::disk::Snapshot;
use super::ledger::{Destruction, stored};
use super::world::{DAY, World};
use crate::handover;
use proto::wire::{Phase, StateHead};
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const FAULTS: usize = 14;
const MACHINES_MAX: usize = 9;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    CrashMany,
    /// See [`ambush`].
    Ambush,
    PowerLoss,
    PowerLossInWrite,
    ZoneLoss,
    Start,
    StartAll,
    Isolate,
    Split,
    CutOneWay,
    Heal,
    SlowDisk,
    HangingDisk,
    FullDisk,
    ReadOnlyDisk,
    Damage,
    Wipe,
    Rollback,
    Grow,
    Drain,
    /// The three oldest machines drain at once.
    DrainMany,
    Rename,
    Forget,
    WrongClock,
    /// All wall clocks advance by 70 days.
    Months,
    /// All monotonic clocks advance too, which ends grace periods.
    Hours,
}

pub(super) async fn inject(world: &Arc<World>) {
    use Fault::*;
    let mut kinds = vec![
        Crash,
        CrashMany,
        PowerLoss,
        PowerLossInWrite,
        ZoneLoss,
        StartAll,
        Isolate,
        Split,
        CutOneWay,
        SlowDisk,
        HangingDisk,
        FullDisk,
        ReadOnlyDisk,
        Damage,
        Wipe,
        Rollback,
        Grow,
        Drain,
        DrainMany,
        Rename,
        Forget,
        WrongClock,
        Months,
        Hours,
    ];
    kinds.retain(|_| world.rng.percent(30));
    kinds.extend([Start, Heal, Crash]);
    if world.rng.percent(40) {
        world.machines().cuts_after_claim = world.rng.percent(30);
        let companion = world.rng.pick(&[Isolate, CutOneWay, Grow]).expect("a kind");
        kinds.extend([Ambush, Ambush, StartAll, companion]);
    }

    let mut drains = JoinSet::new();
    for _ in 0..FAULTS {
        sleep(world.rng.millis(0..world.rng.pick(&[300, 3_000, 3_000, 15_000]).expect("a pause"))).await;
        let fault = world.rng.pick(&kinds).expect("a kind");
        let present = world.machines().present();
        let target = world.rng.pick(&present).expect("a machine");
        world.trace(format_args!("{fault:?} n{target}"));
        if let Drain = fault {
            drains.spawn(drain(world.clone(), target));
        }
        if let DrainMany = fault {
            drains.extend(present.iter().take(3).map(|target| drain(world.clone(), *target)));
        }
        if let Hours = fault {
            tokio::time::advance(DAY / 16).await;
        }

        apply_to_processes(world, fault, target, &present);
        apply_to_network(world, fault, target, &present);
        apply_to_disk(world, fault, target);
    }

    sleep(world.rng.millis(0..10_000)).await;
    drains.join_all().await;
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other faults are applied elsewhere")]
fn apply_to_processes(world: &Arc<World>, fault: Fault, target: usize, present: &[usize]) {
    let rng = &world.rng;
    let has_room = || world.machines().all.len() < MACHINES_MAX;
    match fault {
        Fault::Crash => world.stop(target, false),
        Fault::CrashMany => {
            // Crash the oldest machines, the machines that are cut off from the target, or a random set.
            let (oldest, choice) = (rng.below(present.len() + 1), rng.below(3));
            let is_hit = |other: &&usize| match choice {
                0 => **other < oldest,
                1 if !world.machines().cuts.is_empty() => !world.machines().is_linked(target, **other),
                _ => rng.percent(60),
            };
            for other in present.iter().filter(is_hit) {
                world.stop(*other, false);
            }
        }
        Fault::Ambush => world.machines().is_ambushed = true,
        Fault::PowerLoss => world.stop(target, true),
        Fault::ZoneLoss => {
            for other in present.iter().filter(|other| *other % 3 == target % 3) {
                world.stop(*other, true);
            }
        }
        Fault::Start => {
            let stopped = world.machines().stopped();
            if let Some(machine) = rng.pick(&stopped) {
                world.start(machine);
            }
        }
        Fault::StartAll => world.start_all(),
        Fault::Grow => {
            for _ in (0..=rng.below(4)).take_while(|_| has_room()) {
                let new = world.machines().add();
                world.start(new);
            }
        }
        Fault::Rename if has_room() => {
            world.stop(target, false);
            let mut machines = world.machines();
            let new = machines.add();
            machines.all[new].drive = std::mem::take(&mut machines.all[target].drive);
            machines.all[target].is_retired = true;
            drop(machines);
            world.start(new);
        }
        Fault::Forget if !world.machines().is_running(target) => forget(world, target),
        // Only the first machine's clock is ever wrong.
        Fault::WrongClock => {
            let days = rng.pick(&[-400, -1, 0, 1, 400, 400]).expect("an error");
            world.machines().all[0].clock_error_ms = days * DAY.as_millis() as i64;
        }
        Fault::Months => {
            let mut machines = world.machines();
            machines.start_date = (machines.start_date + DAY * 70).min(DAY * 20_300);
        }
        _ => {}
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other faults are applied elsewhere")]
fn apply_to_network(world: &World, fault: Fault, target: usize, present: &[usize]) {
    let rng = &world.rng;
    let side: Vec<_> = match fault {
        Fault::Isolate => vec![target],
        Fault::Split => present.iter().copied().filter(|_| rng.percent(50)).collect(),
        _ => Vec::new(),
    };
    let mut machines = world.machines();
    for other in (0..MACHINES_MAX).filter(|other| !side.contains(other)) {
        machines.cuts.extend(side.iter().flat_map(|own| [(*own, other), (other, *own)]));
    }
    match fault {
        Fault::CutOneWay => {
            machines.cuts.extend(rng.pick(present).filter(|to| *to != target).map(|to| (target, to)))
        }
        Fault::Heal => machines.cuts.clear(),
        _ => return,
    }
    world.trace(format_args!("cuts {:?}", machines.cuts));
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other faults are applied elsewhere")]
fn apply_to_disk(world: &Arc<World>, fault: Fault, target: usize) {
    let rng = &world.rng;
    let drive = world.machines().all[target].drive.clone();
    let record =
        |states, kind| world.ledger.locked().record_destruction(&world.machines(), target, states, kind);
    match fault {
        Fault::PowerLossInWrite if world.machines().is_running(target) => {
            drive.locked().changes_until_power_loss = Some(rng.below(12))
        }
        Fault::SlowDisk => drive.locked().latency = rng.millis(0..1_500),
        Fault::HangingDisk => _ = drive.locked().hangs_since.get_or_insert(Instant::now()),
        Fault::FullDisk => drive.locked().is_full = true,
        Fault::ReadOnlyDisk => drive.locked().is_read_only = true,
        Fault::Heal if rng.percent(50) => heal_disks(world),
        Fault::Damage => {
            let state = rng.below(STATES);
            record(state..state + 1, Destruction::Damage);
            drive.locked().damage(&format!("{}.state", state_id(state)), rng);
        }
        Fault::Wipe => {
            world.stop(target, false);
            record(0..STATES, Destruction::Wipe);
            drive.locked().restore(Snapshot::new());
            world.start(target);
        }
        Fault::Rollback => {
            let former = world.machines().all[target].snapshot.replace(drive.locked().snapshot());
            if let Some(former) = former {
                world.stop(target, false);
                world.ledger.locked().roll_back(&world.machines(), target, former);
                world.start(target);
            }
        }
        _ => {}
    }
}

/// Cuts one link of a new owner, so that its notices are lost, and prepares an [`ambush`].
pub(super) fn cut_after_claim(world: &World, owner: usize) {
    let mut machines = world.machines();
    if std::mem::take(&mut machines.cuts_after_claim) {
        let other = world.rng.pick(&machines.present()).filter(|other| *other != owner);
        machines.cuts.extend(other.map(|other| (owner, other)));
        machines.is_ambushed = true;
        world.trace(format_args!("cuts {:?}", machines.cuts));
    }
}

/// Crashes the holders that have a write right after its acknowledgement, heals the links, and exports the state at every node.
pub(super) fn ambush(world: &Arc<World>, state: usize, head: &StateHead) {
    if !std::mem::take(&mut world.machines().is_ambushed) {
        return;
    }
    let running = world.machines().running();
    for machine in running {
        let own = stored(&world.machines(), machine, state).and_then(|stored| stored.head);
        if own.is_some_and(|own| own.version >= head.version) {
            world.stop(machine, false);
        }
    }
    world.machines().cuts.clear();
    let world = world.clone();
    tokio::spawn(async move {
        sleep(Duration::from_secs(2)).await;
        let count = world.machines().all.len();
        let nodes: Vec<_> = (0..count).filter_map(|target| world.node(target)).collect();
        for (host, states) in nodes {
            export(&host, &states, state).await;
        }
    });
}

fn heal_disks(world: &World) {
    for machine in &world.machines().all {
        let mut drive = machine.drive.locked();
        drive.latency = Duration::ZERO;
        drive.hangs_since = None;
        drive.changes_until_power_loss = None;
        drive.is_full = false;
        drive.is_read_only = false;
    }
}

/// Runs `ringway forget` at every running node.
fn forget(world: &World, target: usize) {
    let mut machines = world.machines();
    world.ledger.locked().record_destruction(&machines, target, 0..STATES, Destruction::Forget);
    let last = machines.view(target).me;
    for other in machines.running() {
        let view = machines.view_mut(other);
        view.forgotten.insert(last);
        view.ended.extend(view.peers.get(&target).map(|peer| peer.node));
    }
}

/// Drains a node. After a successful drain, its disk may be discarded.
async fn drain(world: Arc<World>, target: usize) {
    let process = world.node(target);
    let Some((host, states)) = process.filter(|_| world.machines().view(target).phase == Phase::Active)
    else {
        return;
    };

    world.machines().view_mut(target).phase = Phase::Draining;
    world.machines().has_drained = true;
    sleep(Duration::from_secs(2)).await;
    let _ = timeout(DRAIN_TIMEOUT, handover::finish(&states)).await;
    if !host.mount.is_alive() {
        return;
    }

    let is_drained = handover::count_unconfirmed(&states) == 0 && handover::has_heir(&states);
    // The node resigns, and briefly continues as a new incarnation.
    let me = world.machines().view(target).me;
    world.machines().view_mut(target).ended.insert(me);
    sleep(world.rng.millis(0..1_000)).await;
    if !host.mount.is_alive() {
        return;
    }

    world.stop(target, false);
    if is_drained && world.rng.percent(60) {
        world.trace(format_args!("n{target} has drained, and its disk is discarded"));
        let mut machines = world.machines();
        world.ledger.locked().record_destruction(&machines, target, 0..STATES, Destruction::Discard);
        machines.all[target].drive.locked().restore(Snapshot::new());
        let has_others = machines.all.iter().filter(|machine| !machine.is_retired).count() > 1;
        machines.all[target].is_retired = has_others && world.rng.percent(60);
    }
}

/// Ends all faults, and lets the cluster settle.
pub(super) async fn repair(world: &Arc<World>) {
    world.trace(format_args!("repair"));
    heal_disks(world);
    world.machines().cuts.clear();
    world.machines().is_ambushed = false;
    for machine in &mut world.machines().all {
        machine.is_powered = true;
    }
    world.start_all();
    sleep(Duration::from_secs(4)).await;
}

/// Does what the errors ask of an operator: forgets the machines that never return, and removes them from the seeds.
pub(super) fn forget_retired(world: &World) {
    let machines = world.machines();
    let retired: Vec<_> = (0..machines.all.len()).filter(|index| machines.all[*index].is_retired).collect();
    drop(machines);

    for machine in &retired {
        forget(world, *machine);
    }
    for machine in &mut world.machines().all {
        machine.seeds.retain(|seed| !retired.contains(seed));
    }
}
