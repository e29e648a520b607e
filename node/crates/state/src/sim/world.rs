//! One simulated world, and the start and end of its processes.

use super::disk::Mount;
use super::history::VersionLedger;
use super::ledger::Ledger;
use super::machines::{Machines, Process};
use super::membership::View;
use super::network::Host;
use crate::maintenance::Maintenance;
use crate::rng::Rng;
use crate::test_util::ROUTE;
use crate::{States, Store};
use proto::id::{NodeRef, Tag};
use ringway_config::{StatePolicy, StateScope};
use ringway_metrics::Metrics;
use ringway_runtime::MutexExt;
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

pub(super) const DAY: Duration = Duration::from_secs(24 * 3_600);
/// A retention longer than any simulation, so that every expiry is a bug.
pub(super) const RETENTION: Duration = DAY.saturating_mul(365);

static METRICS: LazyLock<Arc<Metrics>> = LazyLock::new(|| Arc::new(Metrics::new()));

pub(super) struct World {
    machines: Mutex<Machines>,
    pub(super) ledger: Mutex<Ledger>,
    pub(super) versions: Mutex<VersionLedger>,
    pub(super) rng: Rng,
    pub(super) began: Instant,
    pub(super) changes: Notify,
    is_traced: bool,
}

impl World {
    pub(super) fn new(rng: Rng, is_traced: bool) -> Arc<Self> {
        let mut machines = Machines {
            all: Vec::new(),
            cuts: BTreeSet::new(),
            start_date: DAY * 20_000,
            silence_timeout: Duration::from_millis(if rng.percent(50) { 1_500 } else { 10_000 }),
            has_zones: rng.percent(30),
            delays_frames: true,
            history: None,
            has_drained: false,
            is_ambushed: false,
            cuts_after_claim: false,
            incarnations: 0,
            rng: rng.clone(),
        };
        for _ in 0..rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5]).expect("a size") {
            machines.add();
        }
        Arc::new(Self {
            machines: Mutex::new(machines),
            ledger: Mutex::default(),
            versions: Mutex::default(),
            rng,
            began: Instant::now(),
            changes: Notify::new(),
            is_traced,
        })
    }

    /// Creates a world with prompt links and one machine for each letter, which names the machine's zone.
    pub(super) fn scripted(zones: &str) -> Arc<Self> {
        let world = Self::new(Rng::new(0), false);
        world.machines().all.clear();
        world.machines().silence_timeout = Duration::from_secs(10);
        world.machines().delays_frames = false;
        for zone in zones.chars() {
            let machine = world.machines().add();
            world.machines().all[machine].zone = zone.to_string().parse().ok();
        }
        world
    }

    pub(super) fn machines(&self) -> MutexGuard<'_, Machines> {
        self.machines.locked()
    }

    pub(super) fn trace(&self, event: std::fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{:8.3} {event}", self.began.elapsed().as_secs_f64());
        }
    }

    pub(super) fn start_all(self: &Arc<Self>) {
        let stopped = self.machines().stopped();
        for index in stopped {
            self.start(index);
        }
    }

    pub(super) fn start(self: &Arc<Self>, index: usize) {
        let mut machines = self.machines();
        let me = NodeRef { tag: Tag(index as u32), inc: machines.next_incarnation() };
        let seeds = (0..machines.all.len())
            .filter(|seed| *seed != index && !machines.all[*seed].is_retired)
            .collect();
        let machine = &mut machines.all[index];
        machine.view = View::new(me);
        machine.seeds = seeds;
        machine.is_powered = true;
        let name = machine.name.clone();
        let drive = machine.drive.clone();
        let _former = machine.process.take();
        drop(machines);

        self.trace(format_args!("n{index} starts"));
        let identity = {
            let mut drive = drive.locked();
            drive.is_full = false;
            drive.is_read_only = false;
            drive.hangs_since = None;
            drive.content("node.json")
        };

        let host = Host { world: self.clone(), machine: index, mount: Mount::new(&drive, &self.rng) };
        let disk = Arc::new(host.mount.clone());
        let store = Store::simulated(disk, Arc::new(host.clone()), &name, identity.as_deref());
        let history = self.machines().history;
        let history_len_max = history.map_or(0, |_| u64::MAX);
        let limits = crate::StateLimits { history_len_max, ..Default::default() };
        let states = States::new(store.expect("a store"), limits, Arc::new(host.clone()), None, &METRICS);
        let states = states.expect("a readable store");

        let policy = StatePolicy {
            scope: Some(StateScope::Caller),
            retention: Some(RETENTION),
            history,
            ..StatePolicy::default()
        };
        states.set_policy(ROUTE, policy);
        let maintenance = AbortOnDropHandle::new(tokio::spawn(Maintenance::run(states.clone())));
        self.machines().all[index].process =
            Some(Process { mount: host.mount, states, _maintenance: maintenance });
    }

    /// Ends a machine's process, if one runs.
    pub(super) fn stop(&self, index: usize, loses_power: bool) {
        self.trace(format_args!("n{index} stops, loses_power={loses_power}"));
        let mut machines = self.machines();
        let machine = &mut machines.all[index];
        machine.is_powered &= !loses_power;
        let mut drive = machine.drive.locked();
        if drive.is_full || drive.is_read_only || drive.hangs_since.is_some() {
            let saved = String::from_utf8_lossy(&drive.content("node.json").unwrap_or_default()).into_owned();
            machine.has_unsaved_peer |=
                machine.view.peers.keys().any(|other| !saved.contains(&format!("\"n{other}\"")));
        }

        if loses_power {
            drive.lose_power(&self.rng)
        } else {
            drive.end_process()
        }
        drop(drive);
        let _ended = machine.process.take();
        drop(machines);
    }

    /// Returns a machine's current or crashed process.
    pub(super) fn node(self: &Arc<Self>, index: usize) -> Option<(Host, Arc<States>)> {
        let machines = self.machines();
        let process = machines.all[index].process.as_ref()?;
        Some((
            Host { world: self.clone(), machine: index, mount: process.mount.clone() },
            process.states.clone(),
        ))
    }

    /// Returns a random running node.
    pub(super) fn any_node(self: &Arc<Self>) -> Option<(Host, Arc<States>)> {
        let running = self.machines().running();
        self.node(self.rng.pick(&running)?)
    }
}
