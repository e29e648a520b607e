//! Checks the invariant: a read returns every acknowledged write, and nothing that was deleted.
//!
//! A loss is excused only if a node was forgotten, or if a copy was destroyed and the reader reaches no other. The model
//! must then be told, unless the reader can't know: its nodes have no trace of the state, or a disk was rolled back.
//! Nodes whose disks could not record new peers can't know of those peers' states either.

use super::STORE_DIR;
use super::callers::{STATES, state_id};
use super::disk::{Mount, Snapshot};
use super::machines::Machines;
use super::membership::KnownPeer;
use crate::decide::survey::StoredMetadata;
use crate::disk::pack::{Pack, PackPath};
use proto::id::Zone;
use proto::wire::{Phase, StateHead, StateVersion};
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destruction {
    Damage,
    Wipe,
    Rollback,
    Forget,
    /// The disk of a successfully drained node was discarded. Data lost in this way violates the invariant.
    Discard,
}

#[derive(Debug)]
pub(super) struct Read {
    pub(super) machine: usize,
    pub(super) state: usize,
    pub(super) began: Instant,
    pub(super) numbers: Vec<u64>,
    pub(super) is_loss_reported: bool,
}

#[derive(Clone, Copy, Debug)]
struct Ack {
    time: Instant,
    version: StateVersion,
}

#[derive(Debug)]
struct Write {
    /// When the writer began to open the state.
    opened: Instant,
    began: Instant,
    ack: Option<Ack>,
}

/// An import or a deletion.
#[derive(Debug)]
struct Reset {
    began: Instant,
    ended: Option<Instant>,
    ack: Option<Ack>,
}

#[derive(Debug)]
struct DestroyedCopy {
    kind: Destruction,
    machine: usize,
    /// The highest term that the copy knew of.
    term: u64,
}

#[derive(Debug, Default)]
struct History {
    writes: BTreeMap<u64, Write>,
    resets: Vec<Reset>,
    destroyed: Vec<DestroyedCopy>,
    /// The machines that take themselves for the only holder, and can't know of a later owner: a snapshot has erased
    /// that owner's claim, or the machine was forgotten while it was down.
    unaware_holders: Vec<usize>,
    /// Set after a loss that no node could know of. The state may then have two histories.
    is_forked: bool,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    histories: [History; STATES],
    last_number: u64,
    pub(super) acknowledged: usize,
    /// The first violation of each kind.
    pub(super) violations: Vec<String>,
}

/// Reads a state's header from a machine's disk.
pub(super) fn stored(machines: &Machines, machine: usize, state: usize) -> Option<StoredMetadata> {
    let disk = Arc::new(Mount::new(&machines.all[machine].drive, &machines.rng));
    let path = format!("{STORE_DIR}/{}.state", state_id(state)).into();
    Some(Pack::load(&PackPath { disk, path }).ok()?.stored().clone())
}

fn is_only_holder(machines: &Machines, machine: usize, state: usize) -> bool {
    let head = stored(machines, machine, state).and_then(|stored| stored.head);
    head.is_some_and(|head| head.holders == [machines.all[machine].name.clone()])
}

impl Ledger {
    pub(super) fn has_destroyed_copy(&self, state: usize) -> bool {
        !self.histories[state].destroyed.is_empty()
    }

    pub(super) fn fail(&mut self, violation: String) {
        let kind = |violation: &str| violation.split(':').next().map(str::to_owned);
        if self.violations.iter().all(|known| kind(known) != kind(&violation)) {
            self.violations.push(violation);
        }
    }

    pub(super) fn begin_write(&mut self, state: usize, opened: Instant) -> u64 {
        self.last_number += 1;
        self.histories[state]
            .writes
            .insert(self.last_number, Write { opened, began: Instant::now(), ack: None });
        self.last_number
    }

    pub(super) fn acknowledge_write(
        &mut self,
        machines: &Machines,
        machine: usize,
        state: usize,
        number: u64,
        head: &StateHead,
    ) {
        self.acknowledged += 1;
        let write = self.histories[state].writes.get_mut(&number).expect("a write");
        write.ack = Some(Ack { time: Instant::now(), version: head.version });

        // A fault may have destroyed a copy since.
        let has_version = |other: &usize| {
            let own = stored(machines, *other, state).and_then(|stored| stored.head);
            own.is_some_and(|own| own.version >= head.version)
        };
        let copies = Vec::from_iter((0..machines.all.len()).filter(has_version));
        let holders = machines.all.iter().filter(|machine| head.holders.contains(&machine.name));
        let spans_zones = |zones: Vec<&Option<Zone>>| zones.iter().any(|zone| *zone != zones[0]);
        let is_confined = spans_zones(holders.map(|machine| &machine.zone).collect())
            && !spans_zones(copies.iter().map(|copy| &machines.all[*copy].zone).collect());
        if (copies.len() < head.holders.len().min(2) || is_confined)
            && self.histories[state].destroyed.is_empty()
        {
            self.fail(format!("few copies: n{machine} acknowledged {number} of s{state} at {copies:?}"));
        }

        // Check only the peer with the last name, since newer nodes may have replaced the other peers.
        let view = machines.view(machine);
        let is_dead = |peer: &KnownPeer| {
            peer.phase == Phase::Active
                && view.ended.contains(&peer.node)
                && !machines.all[peer.machine].is_retired
        };
        let has_died = view.peers.values().next_back().is_some_and(is_dead)
            && view.forgotten.is_empty()
            && !machines.has_drained;
        if head.holders.len() == 1 && has_died {
            self.fail(format!(
                "one copy: n{machine} acknowledged {number} of s{state} after its peers had died"
            ));
        }
    }

    pub(super) fn begin_reset(&mut self, state: usize) {
        self.histories[state].resets.push(Reset { began: Instant::now(), ended: None, ack: None });
    }

    /// Begins a reset that brings back the writes `numbers`, which then count as new writes.
    pub(super) fn begin_restore(&mut self, state: usize, numbers: &[u64]) {
        self.begin_reset(state);
        for number in numbers {
            self.histories[state].writes.get_mut(number).expect("a write").began = Instant::now();
        }
    }

    pub(super) fn end_restore(&mut self, state: usize, numbers: &[u64], acknowledged: Option<StateVersion>) {
        self.end_reset(state, acknowledged);
        let Some(version) = acknowledged else { return };
        for number in numbers {
            let write = self.histories[state].writes.get_mut(number).expect("a write");
            // Only a later reset excuses the loss of a restored write.
            write.opened = Instant::now() + std::time::Duration::from_nanos(1);
            write.ack = Some(Ack { time: Instant::now(), version });
        }
    }

    /// Returns whether all copies of a state have been safe from destruction.
    pub(super) fn is_unharmed(&self, state: usize) -> bool {
        let history = &self.histories[state];
        !history.is_forked && history.destroyed.iter().all(|copy| copy.kind == Destruction::Discard)
    }

    pub(super) fn end_reset(&mut self, state: usize, acknowledged: Option<StateVersion>) {
        let reset = self.histories[state].resets.last_mut().expect("a reset");
        reset.ended = Some(Instant::now());
        reset.ack = acknowledged.map(|version| Ack { time: Instant::now(), version });
    }

    pub(super) fn abandon_resets(&mut self) {
        for reset in self.histories.iter_mut().flat_map(|history| &mut history.resets) {
            reset.ended.get_or_insert(Instant::now());
        }
    }

    pub(super) fn record_destruction(
        &mut self,
        machines: &Machines,
        machine: usize,
        states: Range<usize>,
        kind: Destruction,
    ) {
        for state in states {
            let history = &mut self.histories[state];
            // A forgotten node may return and write while others consider it gone. A damaged header has no term.
            let is_unknown = kind == Destruction::Forget || history.is_damaged_at(machine);
            let term = stored(machines, machine, state).map_or(0, |stored| stored.term());
            // A snapshot may also replace a disk that was destroyed before.
            let term = history
                .destroyed
                .iter()
                .filter(|copy| copy.machine == machine && kind == Destruction::Rollback)
                .map(|copy| copy.term)
                .fold(term, u64::max);
            if kind == Destruction::Forget && is_only_holder(machines, machine, state) {
                history.unaware_holders.push(machine);
            }
            let term = if is_unknown { u64::MAX } else { term };
            history.destroyed.push(DestroyedCopy { kind, machine, term });
        }
    }

    /// Replaces a machine's disk by a snapshot.
    pub(super) fn roll_back(&mut self, machines: &Machines, machine: usize, snapshot: Snapshot) {
        self.record_destruction(machines, machine, 0..STATES, Destruction::Rollback);
        let term = |state| stored(machines, machine, state).map_or(0, |stored| stored.term());
        let terms_before: [u64; STATES] = std::array::from_fn(term);
        machines.all[machine].drive.locked().restore(snapshot);
        for (state, history) in self.histories.iter_mut().enumerate() {
            if term(state) < terms_before[state] && is_only_holder(machines, machine, state) {
                history.unaware_holders.push(machine);
            }
        }
    }

    pub(super) fn was_damaged(&self, state: usize) -> bool {
        self.histories[state].destroyed.iter().any(|copy| copy.kind == Destruction::Damage)
    }

    pub(super) fn check_export(&mut self, machines: &Machines, read: &Read) {
        if let Err(violation) = self.histories[read.state].judge(machines, read) {
            self.fail(format!("old export: {violation}"));
        }
    }

    pub(super) fn check(&mut self, machines: &Machines, read: &Read) {
        let history = &mut self.histories[read.state];
        match history.judge(machines, read) {
            Err(violation) => self.fail(violation.to_string()),
            Ok(Finding::Complete) => {}
            Ok(Finding::Reported) => {
                for (number, write) in &mut history.writes {
                    if !read.numbers.contains(number) {
                        write.ack = None;
                    }
                }
                for reset in &mut history.resets {
                    reset.ack = None;
                }
            }
            Ok(Finding::Unknowable) => history.is_forked = true,
        }
    }
}

/// The outcomes of a read that keep the invariant.
enum Finding {
    Complete,
    /// The read misses a change for a valid reason, and the loss was reported.
    Reported,
    /// The read misses a change that no reachable node could know of.
    Unknowable,
}

/// An acknowledged change that a read does not reflect, with the number of the write that shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MissedChange {
    UndoneReset(u64),
    LostWrite(u64),
}

/// A read that violates the invariant.
#[derive(Debug)]
struct StaleRead<'a> {
    read: &'a Read,
    missed: MissedChange,
    is_excused: bool,
}

impl fmt::Display for StaleRead<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Read { machine, state, numbers, is_loss_reported, .. } = self.read;
        let kind = if numbers.is_empty() { "empty state" } else { "old copy" };
        write!(f, "{kind}: s{state} at n{machine} ")?;
        match self.missed {
            MissedChange::UndoneReset(number) => write!(f, "has the deleted write {number}")?,
            MissedChange::LostWrite(number) => write!(f, "lacks the acknowledged write {number}")?,
        }
        write!(f, " (excused: {}, told: {is_loss_reported})", self.is_excused)
    }
}

impl History {
    fn is_damaged_at(&self, machine: usize) -> bool {
        self.destroyed.iter().any(|copy| copy.kind == Destruction::Damage && copy.machine == machine)
    }

    /// Returns the newest acknowledged change that `read` misses.
    fn missed(&self, read: &Read) -> Option<(StateVersion, MissedChange)> {
        let before_read = |ack: Option<Ack>| ack.filter(|ack| ack.time < read.began);
        let lost = self.writes.iter().filter_map(|(number, write)| {
            let may_be_reset =
                self.resets.iter().any(|reset| reset.ended.is_none_or(|ended| ended >= write.opened));
            let ack = before_read(write.ack).filter(|_| !read.numbers.contains(number) && !may_be_reset)?;
            Some((ack.version, MissedChange::LostWrite(*number)))
        });
        let undone = self.resets.iter().filter_map(|reset| {
            let ack = before_read(reset.ack)?;
            let number = read.numbers.iter().find(|number| self.writes[number].began < reset.began)?;
            Some((ack.version, MissedChange::UndoneReset(*number)))
        });
        lost.chain(undone).max()
    }

    fn judge<'a>(&self, machines: &Machines, read: &'a Read) -> Result<Finding, StaleRead<'a>> {
        let Some((version, missed)) = self.missed(read).filter(|_| !self.is_forked) else {
            return Ok(Finding::Complete);
        };

        let has_copy = |machine: usize| {
            stored(machines, machine, read.state).is_some_and(|stored| {
                let is_whole = |head: &StateHead| stored.has_data || head.root.is_none();
                stored.head.as_ref().is_some_and(|head| head.version == version && is_whole(head))
            })
        };
        let peers = || {
            let live = machines.view(read.machine).live().map(|peer| peer.machine);
            live.filter(|peer| machines.hears(read.machine, *peer))
        };
        let reaches_copy = peers().any(|peer| !self.is_damaged_at(peer) && has_copy(peer));

        let suffered =
            |kind| self.destroyed.iter().any(|copy| copy.kind == kind && copy.term >= version.term);
        let is_destroyed =
            suffered(Destruction::Damage) || suffered(Destruction::Wipe) || suffered(Destruction::Rollback);
        let is_excused = suffered(Destruction::Forget) || (is_destroyed && !reaches_copy);
        if is_excused && read.is_loss_reported {
            return Ok(Finding::Reported);
        }

        let has_left_no_trace = suffered(Destruction::Rollback)
            || (suffered(Destruction::Wipe) || suffered(Destruction::Forget)) && read.numbers.is_empty();
        let reachable = || peers().chain([read.machine]);
        let reaches_unaware_holder = reachable().any(|machine| self.unaware_holders.contains(&machine));
        let has_old_rosters = reachable().all(|machine| machines.all[machine].has_unsaved_peer);
        if (is_excused && has_left_no_trace)
            || (reaches_unaware_holder && !reaches_copy)
            || (read.numbers.is_empty() && has_old_rosters)
        {
            return Ok(Finding::Unknowable);
        }
        Err(StaleRead { read, missed, is_excused })
    }
}
