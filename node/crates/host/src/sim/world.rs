//! One seed's nodes, routes and records.

use super::checker::{Checker, Invariant};
use super::gossip::Announcement;
use super::node::{Capacity, Node};
use super::{PlantedFault, links};
use crate::{LaunchSpec, Priority};
use proto::id::Principal;
use ringway_config::{ChildCommand, StatePolicy, StateScope};
use ringway_runtime::MutexExt;
use ringway_state::maintenance::Maintenance;
use ringway_state::rng::Rng;
use ringway_state::test_util::Cluster;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

pub(super) const CALLERS: usize = 3;
pub(super) const REVISION: &str = "io.modelcontextprotocol/protocolVersion";
/// The scope of each route's state.
pub(super) const ROUTES: [Option<StateScope>; 4] =
    [Some(StateScope::Shared), Some(StateScope::Caller), Some(StateScope::Session), None];
/// Longer than any of the host's timeouts.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Era {
    Sessions,
    Sessionless,
}

impl Era {
    pub(super) const BOTH: [Self; 2] = [Self::Sessions, Self::Sessionless];
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Work,
    /// Users make one call at a time, and idle servers are silent.
    Steady,
    /// Clients stay connected, and only answer questions.
    Idle,
    /// Each client writes once more, and leaves.
    Verify,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Settings {
    pub(super) planted: Option<PlantedFault>,
    pub(super) server_eras: &'static [Era],
    pub(super) is_serial: bool,
    /// Whether saved servers keep more in memory than in their folders.
    pub(super) is_pinned: bool,
    pub(super) ends_sessions: bool,
    pub(super) refuses_unattributed: bool,
    pub(super) has_faults: bool,
    pub(super) sleep_after: Option<Duration>,
    /// Whether full nodes report room, as if every report were outdated.
    pub(super) overstates_room: bool,
}

pub(super) struct World {
    seed: u64,
    began: Instant,
    pub(super) settings: Settings,

    cluster: Mutex<Cluster>,
    nodes: Mutex<Vec<Arc<Node>>>,
    pub(super) announcements: Mutex<Vec<Announcement>>,
    pub(super) breaks_links: Notify,
    /// The latest caller to whom a link carries the notice that its server has stopped.
    pub(super) released_caller: watch::Sender<Option<u8>>,
    phase: Mutex<Phase>,
    /// When a process, a link or a node last failed.
    failed_at: Mutex<Option<Instant>>,
    checker: Mutex<Checker>,
    last_number: AtomicU64,
    pub(super) last_question: AtomicU64,
    pub(super) last_task: AtomicU64,
}

/// The resource that only `caller` subscribes to. Each URI is a prefix of the next caller's.
pub(super) fn resource_of(caller: u8) -> String {
    format!("note://1{}", "0".repeat(caller.into()))
}

/// Returns the memory of each of a route's servers, in MiB.
pub(super) fn server_size(scope: Option<StateScope>) -> u64 {
    match scope {
        Some(StateScope::Session) => 30,
        Some(StateScope::Caller | StateScope::Shared) => 55,
        None => 45,
    }
}

impl World {
    pub(super) fn run(seed: u64, settings: Settings, scenario: impl AsyncFnOnce(&Arc<Self>)) -> Checker {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).max_blocking_threads(1).build();
        runtime.expect("a runtime").block_on(async {
            let world = Arc::new(Self::new(seed, settings));
            world.record(format_args!("{settings:?}"));
            tokio::spawn(links::accept(world.clone(), world.cluster().server_links()));
            let violated = world.checker().violated.clone();
            violated.run_until_cancelled(Box::pin(scenario(&world))).await;
            std::mem::take(&mut *world.checker())
        })
    }

    fn new(seed: u64, settings: Settings) -> Self {
        Self {
            seed,
            began: Instant::now(),
            settings,
            cluster: Mutex::new(Cluster::new("")),
            nodes: Mutex::default(),
            announcements: Mutex::default(),
            breaks_links: Notify::new(),
            released_caller: watch::Sender::default(),
            phase: Mutex::new(Phase::Work),
            failed_at: Mutex::default(),
            checker: Mutex::default(),
            last_number: AtomicU64::new(0),
            last_question: AtomicU64::new(0),
            last_task: AtomicU64::new(0),
        }
    }

    pub(super) fn add_node(self: &Arc<Self>, capacity: Capacity) {
        let name = char::from(b'a' + self.nodes().len() as u8);
        let node = Node::start(self, name, capacity);
        self.nodes.locked().push(Arc::new(node));
        self.checker().record_use(name, capacity.budget); // an absent node has no room
    }

    pub(super) fn nodes(&self) -> Vec<Arc<Node>> {
        self.nodes.locked().clone()
    }

    pub(super) fn node(&self, name: char) -> Arc<Node> {
        self.nodes().into_iter().find(|node| node.name == name).expect("a node")
    }

    pub(super) fn serving_nodes(&self) -> Vec<Arc<Node>> {
        self.nodes().into_iter().filter(|node| !node.leaving.is_cancelled()).collect()
    }

    pub(super) fn pick_node(&self, rng: &Rng) -> Arc<Node> {
        let nodes = self.serving_nodes();
        nodes[rng.below(nodes.len())].clone()
    }

    /// Lets the nodes compare their lists of states and replace lost copies, so that they can survive a node's death.
    pub(super) async fn maintain_states(&self) {
        let states = self.serving_nodes().into_iter().map(|node| node.launcher.states.clone());
        let _ = timeout(Duration::from_secs(5), JoinSet::from_iter(states.map(Maintenance::run)).join_all())
            .await;
    }

    /// Waits until `remaining` finds no call or process.
    pub(super) async fn settle(&self, invariant: Invariant, remaining: impl Fn(&Checker) -> Option<u64>) {
        let began = Instant::now();
        loop {
            let Some(number) = remaining(&self.checker()) else { return };
            self.checker().check(
                invariant,
                began.elapsed() < SETTLE_TIMEOUT,
                format_args!("{number} never ended"),
            );
            sleep(Duration::from_secs(1)).await;
        }
    }

    pub(super) fn fail(&self, event: impl Display) {
        self.record(event);
        *self.failed_at.locked() = Some(Instant::now());
    }

    /// Allows for a slow save between a failure and its effect.
    pub(super) fn has_just_failed(&self) -> bool {
        self.failed_at.locked().is_some_and(|time| time.elapsed() < Duration::from_secs(10))
    }

    /// Returns a node's report of its load as peers get it.
    pub(super) fn distort_load(&self, report: &str) -> String {
        if self.settings.overstates_room {
            report.replace(r#""Full""#, r#""Free""#)
        } else {
            report.to_owned()
        }
    }

    pub(super) fn launch(&self, scope: Option<StateScope>, caller: u8) -> LaunchSpec {
        let command = Arc::new(ChildCommand {
            state: StatePolicy { scope, is_serial: self.settings.is_serial, ..StatePolicy::default() },
            refuses_unattributed: self.settings.refuses_unattributed,
            is_pinned: self.settings.is_pinned,
            ends_sessions: self.settings.ends_sessions,
            start_timeout: Duration::from_secs(60),
            sleep_after: self.settings.sleep_after,
            ..ChildCommand::default()
        });
        LaunchSpec {
            route: scope.map_or("/Unsaved".to_owned(), |scope| format!("/{scope:?}")),
            command,
            env: [].into(),
            caller: Some(Principal([caller; 16])),
            priority: Priority::Call,
        }
    }

    /// Returns the duration of a process's start, step or exit.
    pub(super) fn delay(&self, rng: &Rng, slow_percent: usize) -> Duration {
        rng.millis(match (rng.percent(slow_percent), self.phase()) {
            (true, Phase::Work) if self.settings.has_faults => 1_000..15_000,
            (true, Phase::Steady) => 200..3_000,
            _ => 1..200,
        })
    }

    pub(super) fn record(&self, event: impl Display) {
        let mut checker = self.checker();
        if checker.violation.is_none() {
            checker.events.push(format!("{:.3} {event}", self.began.elapsed().as_secs_f64()));
        }
    }

    pub(super) fn record_message(&self, actor: &str, verb: &str, message: &[u8]) {
        self.record(format_args!("{actor} {verb} {}", String::from_utf8_lossy(message)));
    }

    /// Returns a generator for one actor, whose draws don't affect the others.
    pub(super) fn new_rng(&self) -> Rng {
        Rng::new(self.seed ^ (self.next_number() << 32))
    }

    pub(super) fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Relaxed) + 1
    }

    pub(super) fn has(&self, fault: PlantedFault) -> bool {
        self.settings.planted == Some(fault)
    }

    pub(super) fn phase(&self) -> Phase {
        *self.phase.locked()
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        *self.phase.locked() = phase;
    }

    pub(super) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.locked()
    }

    pub(super) fn checker(&self) -> MutexGuard<'_, Checker> {
        self.checker.locked()
    }
}
