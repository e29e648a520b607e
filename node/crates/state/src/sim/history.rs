//! Exports and restores earlier versions, and checks the results.
//!
//! An export for a time fails, or gives a version that was saved at or before that time, with the time of its save. A
//! restore brings back the same version. No version outlasts the deletion of its state.

mod failures;
mod tests;

use super::STORE_DIR;
use super::callers::{STATES, state_id};
use super::clients::parse;
use super::disk::Mount;
use super::ledger::stored;
use super::network::Host;
use super::world::World;
use crate::disk::history_file::HISTORY_SUFFIX;
use crate::disk::pack::{Pack, PackPath};
use crate::{States, versions};
use proto::wire::StateHead;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use tokio::time::Instant;

/// The worlds from this seed on keep a history.
pub(super) const FIRST_SEED: u64 = 1_000_000_000;

/// An attempt to save a version.
#[derive(Debug)]
struct Attempt {
    state: usize,
    numbers: Vec<u64>,
    /// When the attempt succeeded, and the version's own time. `None` if the outcome is unknown.
    saved: Option<(Instant, u64)>,
    is_deleted: bool,
}

#[derive(Debug, Default)]
pub(super) struct VersionLedger(Vec<Attempt>);

impl VersionLedger {
    pub(super) fn begin(&mut self, state: usize, numbers: Vec<u64>) -> usize {
        self.0.push(Attempt { state, numbers, saved: None, is_deleted: false });
        self.0.len() - 1
    }

    pub(super) fn end(&mut self, attempt: usize, head: &StateHead, is_saved: bool) {
        self.0[attempt].saved = is_saved.then(|| (Instant::now(), head.saved_ms()));
    }

    pub(super) fn record_deletion(&mut self, state: usize, began: Instant) {
        for attempt in self.0.iter_mut().filter(|attempt| attempt.state == state) {
            attempt.is_deleted |= attempt.saved.is_some_and(|(time, _)| time < began);
        }
    }

    /// Returns what is wrong with an exported version.
    fn judge(&self, state: usize, numbers: &[u64], saved_ms: u64, is_unharmed: bool) -> Option<&'static str> {
        let is_match = |attempt: &&Attempt| {
            attempt.state == state
                && attempt.numbers == numbers
                && attempt.saved.is_none_or(|(_, own_ms)| own_ms == saved_ms)
        };
        match self.0.iter().filter(is_match).map(|attempt| attempt.is_deleted).min() {
            None if !numbers.is_empty() => Some("unsaved version"),
            Some(true) if is_unharmed => Some("deleted version"),
            _ => None,
        }
    }
}

/// Exports a version near the time of a random write, and sometimes restores it.
pub(super) async fn operate(host: &Host, states: &States) {
    let world = &host.world;
    let saves: Vec<_> = world
        .versions
        .locked()
        .0
        .iter()
        .filter_map(|attempt| Some((attempt.state, attempt.saved?.1)))
        .collect();
    let Some((state, near_ms)) = world.rng.pick(&saves) else { return };
    let time_ms = near_ms + world.rng.pick(&[0, 1, 1, 500]).expect("an offset") - 1;

    let exported =
        versions::export_at(states, state_id(state), time_ms, false).await.map(|export| export.metadata);
    world.trace(format_args!("n{} exports s{state} at {time_ms}: {exported:?}", host.machine));
    let Some(metadata) = exported.ok().filter(|_| host.mount.is_alive()) else { return };
    let (numbers, saved_ms) = (parse(metadata.text.as_deref()), metadata.saved_ms);
    let is_unharmed = world.ledger.locked().is_unharmed(state);
    let violation = world.versions.locked().judge(state, &numbers, saved_ms, is_unharmed);
    if let Some(kind) = violation.or((saved_ms > time_ms).then_some("later version")) {
        return world
            .ledger
            .locked()
            .fail(format!("{kind}: s{state} at {time_ms} is {numbers:?} of {saved_ms}"));
    }
    if world.rng.percent(50) {
        restore(host, states, state, saved_ms, numbers).await;
    }
}

async fn restore(host: &Host, states: &States, state: usize, saved_ms: u64, numbers: Vec<u64>) {
    let (world, id) = (&host.world, state_id(state));
    world.ledger.locked().begin_restore(state, &numbers);
    world.versions.locked().begin(state, numbers.clone());
    let result = versions::restore(states, id, saved_ms, true, None).await;
    world.trace(format_args!("n{} restores s{state} to {numbers:?}: {result:?}", host.machine));

    let has_changed = result.is_ok_and(|restored| restored.has_changed) && host.mount.is_alive();
    let head = states.holder().head(id).filter(|_| has_changed);
    world.ledger.locked().end_restore(state, &numbers, head.map(|head| head.version));
}

/// Checks that no disk has the history of a state that it knows to be deleted.
pub(super) fn check_erasure(world: &World) {
    let machines = world.machines();
    for (machine, state) in
        machines.running().into_iter().flat_map(|machine| (0..STATES).map(move |state| (machine, state)))
    {
        let disk = Arc::new(Mount::new(&machines.all[machine].drive, &machines.rng));
        let path = format!("{STORE_DIR}/{}{HISTORY_SUFFIX}", state_id(state)).into();
        if let Some(summary) = Pack::load(&PackPath { disk, path }).ok().and_then(|pack| pack.history())
            && let Some(head) = stored(&machines, machine, state).and_then(|stored| stored.head)
            && head.timeline_id() != Some(summary.timeline)
        {
            world.ledger.locked().fail(format!("unerased history: s{state} at n{machine}"));
        }
    }
}
