//! Callers and an operator. A state's text lists the numbers of its writes.

use super::callers::{STATES, label, state_id};
use super::ledger::Read;
use super::network::Host;
use super::world::World;
use super::{faults, history, silence};
use crate::operations::{self, Export, UnpackedArchive};
use crate::{Checkout, OpenMode, Result, StateError, States};
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The number of states created before the faults begin. The other states are created during the faults.
const INITIAL_STATES: usize = 3;
const SAVE_RETRIES: usize = 3;

pub(super) fn parse(text: Option<&str>) -> Vec<u64> {
    text.unwrap_or_default().split_whitespace().map(|number| number.parse().expect("a number")).collect()
}

/// Opens a state, checks what it contains, and appends `writes` numbers.
pub(super) async fn visit(host: &Host, states: &Arc<States>, state: usize, writes: usize) -> Result<()> {
    let (world, machine) = (&host.world, host.machine);
    let began = Instant::now();
    let volume = states.open(state_id(state), OpenMode::OrCreate(&label(state))).await?;
    let mut checkout = Checkout::new(states, volume).await?;
    if writes > 0 {
        faults::cut_after_claim(world, machine);
    }

    // As in a server's gate, a result is released only after a save.
    let is_loss_reported = checkout.is_incomplete;
    save(host, state, &mut checkout, None, is_loss_reported).await?;
    if !host.mount.is_alive() {
        return Err(StateError::NoLease);
    }

    let numbers = parse(checkout.text().as_deref());
    world.trace(format_args!("n{machine} reads s{state}: {numbers:?} told={is_loss_reported}"));
    let read = Read { machine, state, began, numbers, is_loss_reported };
    world.ledger.locked().check(&world.machines(), &read);

    let mut evicted = Box::pin(checkout.evicted());
    for _ in 0..writes {
        let number = world.ledger.locked().begin_write(state, began);
        let text = format!("{} {number}", checkout.text().as_deref().unwrap_or_default());
        let attempt = world.versions.locked().begin(state, parse(Some(&text)));
        let saved = save(host, state, &mut checkout, Some(text.into()), false).await;
        let draft = checkout.volume.draft().await;
        let (head, is_deleted) = (draft.head.clone(), draft.is_deleted());
        drop(draft);
        world.versions.locked().end(attempt, &head, saved.is_ok() && !is_deleted);
        world.trace(format_args!(
            "n{machine} writes {number} to s{state}: {saved:?} {:?} {:?}",
            head.version, head.holders
        ));
        saved?;

        if !host.mount.is_alive() || is_deleted {
            break;
        }
        world.ledger.locked().acknowledge_write(&world.machines(), machine, state, number, &head);
        faults::ambush(world, state, &head);
        if timeout(world.rng.millis(0..3_000), &mut evicted).await.is_ok() {
            break;
        }

        // An owner that continues answers reads from its own copy.
        let began = Instant::now();
        checkout.maintain(false).await?;
        if host.mount.is_alive() {
            let numbers = parse(checkout.text().as_deref());
            let read = Read { machine, state, began, numbers, is_loss_reported: true };
            world.ledger.locked().check_export(&world.machines(), &read);
        }
    }
    Ok(())
}

/// Saves as a server's saver does, which tries again after a silence.
async fn save(
    host: &Host,
    state: usize,
    checkout: &mut Checkout,
    text: Option<Arc<str>>,
    is_incomplete: bool,
) -> Result<()> {
    let mut evicted = Box::pin(checkout.evicted());
    let mut retries = 0..SAVE_RETRIES;
    while let Err(error) = checkout.begin_save().await.commit(text.clone(), is_incomplete).await {
        silence::check_stop(host, state, checkout, &error).await;
        let may_wait = error.is_silence() && !checkout.must_stop_after(&error) && host.mount.is_alive();
        if !may_wait
            || retries.next().is_none()
            || timeout(Duration::from_secs(2), &mut evicted).await.is_ok()
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Opens the first state for a scripted world.
pub(super) async fn check_out(world: &Arc<World>, machine: usize) -> Checkout {
    let (_, states) = world.node(machine).expect("a node");
    let volume = states.open(state_id(0), OpenMode::OrCreate(&label(0))).await.expect("open");
    Checkout::new(&states, volume).await.expect("a checkout")
}

pub(super) async fn populate(world: &Arc<World>) {
    for state in 0..INITIAL_STATES {
        let (host, states) = world.any_node().expect("a node");
        if let Err(error) = visit(&host, &states, state, 1).await {
            world.ledger.locked().fail(format!("unavailable: s{state} in a healthy cluster: {error}"));
        }
    }
}

/// Visits random states, the first one most often. Never returns.
pub(super) async fn work(world: Arc<World>) {
    loop {
        sleep(world.rng.millis(0..3_000)).await;
        let Some((host, states)) = world.any_node() else { continue };
        let state = if world.rng.percent(50) { 0 } else { world.rng.below(STATES) };
        if let Err(error) = visit(&host, &states, state, world.rng.below(4)).await {
            world.trace(format_args!("n{} fails on s{state}: {error}", host.machine));
        }
    }
}

/// Exports, imports and deletes random states. Never returns.
pub(super) async fn operate(world: Arc<World>) {
    loop {
        sleep(world.rng.millis(0..15_000)).await;
        let Some((host, states)) = world.any_node() else { continue };
        let state = world.rng.below(STATES);
        if world.machines().history.is_some() && world.rng.percent(70) {
            history::operate(&host, &states).await
        } else if world.rng.percent(60) {
            export(&host, &states, state).await
        } else {
            reset(&host, &states, state).await
        }
    }
}

pub(super) async fn export(host: &Host, states: &States, state: usize) {
    let (world, machine, began) = (&host.world, host.machine, Instant::now());
    let numbers = match Export::from_cluster(states, state_id(state), false).await {
        Ok(export) => parse(export.metadata.text.as_deref()),
        Err(StateError::NotFound) => Vec::new(),
        Err(_) => return,
    };
    if host.mount.is_alive() {
        world.trace(format_args!("n{machine} exports s{state}: {numbers:?}"));
        let read = Read { machine, state, began, numbers, is_loss_reported: true };
        world.ledger.locked().check_export(&world.machines(), &read);
    }
}

pub(super) async fn reset(host: &Host, states: &States, state: usize) {
    let (world, id) = (&host.world, state_id(state));
    let began = Instant::now();
    let imported = world.rng.percent(50).then(|| world.ledger.locked().begin_write(state, Instant::now()));
    world.ledger.locked().begin_reset(state);
    let result = match imported {
        Some(number) => {
            let mut archive = UnpackedArchive::default();
            archive.metadata.text = Some(number.to_string().into());
            world.versions.locked().begin(state, vec![number]);
            operations::replace(states, id, &label(state), archive).await.map(drop)
        }
        None => operations::delete(states, id).await,
    };

    let head = states.holder().head(id).filter(|_| result.is_ok() && host.mount.is_alive());
    world.trace(format_args!(
        "n{} resets s{state} to {imported:?}: {result:?} {:?}",
        host.machine,
        head.as_ref().map(|head| (head.version, &head.holders))
    ));
    if head.is_some() && imported.is_none() {
        world.versions.locked().record_deletion(state, began);
    }
    let mut ledger = world.ledger.locked();
    ledger.end_reset(state, head.as_ref().map(|head| head.version));
    if let Some((number, head)) = imported.zip(head) {
        ledger.acknowledge_write(&world.machines(), host.machine, state, number, &head);
    }
}

/// Checks that every state can be read again, once all faults have ended.
pub(super) async fn read_all(world: &Arc<World>) {
    for state in 0..STATES {
        for attempt in 0.. {
            let (host, states) = world.any_node().expect("a node");
            match visit(&host, &states, state, 0).await {
                Ok(()) => break,
                Err(StateError::Damaged) if world.ledger.locked().was_damaged(state) => break,
                Err(error) if attempt == 5 => {
                    let failure =
                        format!("unavailable: s{state} at n{} after all repairs: {error}", host.machine);
                    return world.ledger.locked().fail(failure);
                }
                Err(_) => faults::forget_retired(world),
            }
            sleep(Duration::from_secs(5)).await;
        }
    }
}
