//! One seed's nodes, links and faults.

use super::checker::{Checker, Invariant};
use super::spawner::FakeSpawner;
use super::{PlantedFault, client};
use crate::{Hubs, LaunchSpec, Launcher, Priority};
use bytes::Bytes;
use proto::id::{Principal, RouteId};
use ringway_config::{ChildCommand, StatePolicy, StateScope};
use ringway_runtime::MutexExt;
use ringway_state::maintenance::Maintenance;
use ringway_state::rng::Rng;
use ringway_state::test_util::{Cluster, ServerLink};
use ringway_state::{FrameLink, handover};
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

pub(super) const CALLERS: usize = 3;
pub(super) const REVISION: &str = "io.modelcontextprotocol/protocolVersion";
const CLIENTS: usize = 5;
const SCOPES: [StateScope; 3] = [StateScope::Shared, StateScope::Caller, StateScope::Session];
/// Longer than any of the host's timeouts.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
const SLEEP_AFTER: Duration = Duration::from_secs(20);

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
    /// Clients stay connected, and only answer questions.
    Idle,
    /// Each client writes once more, and leaves.
    Verify,
}

pub(super) struct Node {
    pub(super) name: char,
    pub(super) launcher: Arc<Launcher>,
    pub(super) hubs: Arc<Hubs>,
    pub(super) dead: CancellationToken,
}

pub(super) struct World {
    seed: u64,
    began: Instant,
    planted: Option<PlantedFault>,
    pub(super) permits: usize,
    pub(super) server_eras: &'static [Era],
    pub(super) is_serial: bool,
    pub(super) refuses_unattributed: bool,
    pub(super) has_faults: bool,

    cluster: Cluster,
    pub(super) nodes: [Node; 3],
    breaks_links: Notify,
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

impl World {
    pub(super) fn run(seed: u64, planted: Option<PlantedFault>) -> Checker {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).max_blocking_threads(1).build();
        runtime.expect("a runtime").block_on(async {
            let rng = Rng::new(seed);
            let world = Arc::new_cyclic(|world| Self::new(seed, &rng, planted, world));
            let violated = world.checker().violated.clone();
            violated.run_until_cancelled(world.run_phases(&rng)).await;
            std::mem::take(&mut *world.checker())
        })
    }

    fn new(seed: u64, rng: &Rng, planted: Option<PlantedFault>, world: &Weak<Self>) -> Self {
        let cluster = Cluster::new("abc");
        let permits = 1 + rng.below(2);
        let nodes = ['a', 'b', 'c'].map(|name| {
            let dead = CancellationToken::new();
            let spawner = Arc::new(FakeSpawner { world: world.clone(), node: name, dead: dead.clone() });
            let launcher = Arc::new(Launcher::new(spawner, cluster.node(name).clone()));
            launcher.permits.set_node_limit(Some(permits));
            Node { name, hubs: Hubs::new(&launcher), launcher, dead }
        });
        Self {
            seed,
            began: Instant::now(),
            planted,
            permits,
            server_eras: rng.pick(&[&Era::BOTH[..], &[Era::Sessions], &[Era::Sessionless]]).expect("eras"),
            is_serial: rng.percent(50),
            refuses_unattributed: rng.percent(30),
            has_faults: rng.percent(65),
            cluster,
            nodes,
            breaks_links: Notify::new(),
            phase: Mutex::new(Phase::Work),
            failed_at: Mutex::default(),
            checker: Mutex::default(),
            last_number: AtomicU64::new(0),
            last_question: AtomicU64::new(0),
            last_task: AtomicU64::new(0),
        }
    }

    async fn run_phases(self: &Arc<Self>, rng: &Rng) {
        let Self { permits, server_eras, is_serial, refuses_unattributed, .. } = &**self;
        self.record(format_args!(
            "{permits} permits, {server_eras:?}, serial: {is_serial}, refuses: {refuses_unattributed}"
        ));
        for LaunchSpec { route, command, .. } in SCOPES.map(|scope| self.launch(scope, 0)) {
            for node in &self.nodes {
                node.launcher.states.set_policy(&route, command.state);
                node.launcher.configure(&route, &command);
            }
        }
        tokio::spawn(self.clone().accept_links(self.cluster.server_links()));

        // The nodes must have compared their lists of states, or no state could be created after a node's death.
        let states = self.nodes.iter().map(|node| node.launcher.states.clone());
        let _ = timeout(Duration::from_secs(5), JoinSet::from_iter(states.map(Maintenance::run)).join_all())
            .await;

        // Some worlds have one scope, for denser traffic, or one caller, who then gets a shared server's log messages.
        let scopes = [&SCOPES[..1], &SCOPES[1..2], &SCOPES][self.seed as usize % 3];
        let callers = if self.seed.is_multiple_of(4) { 1 } else { CALLERS };
        let mut clients = JoinSet::new();
        for &scope in scopes.iter().cycle().take(CLIENTS) {
            clients.spawn(client::run(self.clone(), self.new_rng(), scope, 1 + rng.below(callers) as u8));
        }
        for _ in 0..10 {
            sleep(rng.millis(1..6_000)).await;
            if self.has_faults {
                self.inject_fault(rng).await;
            }
        }

        self.cluster.network_state().slow.clear();
        *self.phase.locked() = Phase::Idle;
        self.settle(Invariant::OneAnswer, |checker| checker.awaited.first().copied()).await;

        // Restart all servers, since each start checks its state's writes.
        self.fail("all processes crash");
        self.checker().processes.values().for_each(|process| process.killed.cancel());
        *self.phase.locked() = Phase::Verify;
        let has_written = timeout(SETTLE_TIMEOUT, clients.join_all()).await.is_ok();
        self.checker().check(Invariant::Liveness, has_written, "a client can't write");
        self.settle(Invariant::Liveness, |checker| checker.processes.keys().next().copied()).await;
    }

    /// Waits until `remaining` finds no call or process.
    async fn settle(&self, invariant: Invariant, remaining: impl Fn(&Checker) -> Option<u64>) {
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

    async fn inject_fault(&self, rng: &Rng) {
        let node = &self.nodes[rng.below(self.nodes.len())];
        // A state has two copies, so only one node may leave.
        let may_leave = self.nodes.iter().all(|node| !node.dead.is_cancelled());
        match rng.below(12) {
            0..3 => {
                self.fail(format_args!("the processes of {} crash", node.name));
                for process in self.checker().processes.values().filter(|process| process.node == node.name) {
                    process.killed.cancel();
                }
            }
            3..5 => {
                self.fail("the links to servers break");
                self.breaks_links.notify_waiters();
            }
            5..7 => {
                self.record(format_args!("the store of {} is slow", node.name));
                self.cluster.network_state().slow = node.name.into();
            }
            7 => {
                *self.phase.locked() = Phase::Idle;
                sleep(SLEEP_AFTER + rng.millis(0..50_000)).await;
                *self.phase.locked() = Phase::Work;
            }
            8 if may_leave => self.kill(node),
            9 if may_leave => self.drain(node).await,
            _ => self.cluster.network_state().slow.clear(),
        }
    }

    async fn drain(&self, node: &Node) {
        self.record(format_args!("{} drains", node.name));
        self.cluster.network_state().draining.push(node.name);
        let maintenance = tokio::spawn(Maintenance::run(node.launcher.states.clone()));
        let _ = timeout(Duration::from_secs(15), node.hubs.wait_drained()).await;

        self.fail("the drain stops its servers");
        let _ = timeout(Duration::from_secs(5), handover::finish(&node.launcher.states)).await;
        let is_killed = timeout(SETTLE_TIMEOUT, node.hubs.kill_shared_servers()).await.is_ok();
        self.checker().check(Invariant::Liveness, is_killed, "a shared server outlives its drain");
        maintenance.abort();
        self.kill(node);
    }

    fn kill(&self, node: &Node) {
        self.fail(format_args!("{} dies", node.name));
        self.cluster.cut_off(node.name);
        node.dead.cancel();
    }

    fn fail(&self, event: impl Display) {
        self.record(event);
        *self.failed_at.locked() = Some(Instant::now());
    }

    /// Allows for a slow save between a failure and its effect.
    pub(super) fn has_just_failed(&self) -> bool {
        self.failed_at.locked().is_some_and(|time| time.elapsed() < Duration::from_secs(10))
    }

    async fn accept_links(self: Arc<Self>, mut links: mpsc::UnboundedReceiver<ServerLink>) {
        while let Some(link) = links.recv().await {
            tokio::spawn(self.clone().carry_link(link));
        }
    }

    async fn carry_link(self: Arc<Self>, ServerLink { nodes, route, link }: ServerLink) {
        let [from, to] = nodes.map(|name| self.nodes.iter().find(|node| node.name == name).expect("a node"));
        let mut paths = SCOPES.into_iter().map(|scope| self.launch(scope, 0).route);
        let path = paths.find(|path| RouteId::from_path(path) == route).expect("a route");
        let (far, served) = FrameLink::pair();
        tokio::spawn(to.hubs.clone().serve(path, served));
        tokio::select! {
            biased;
            () = from.dead.cancelled() => {}
            () = to.dead.cancelled() => {}
            () = self.breaks_links.notified() => {}
            _ = async { tokio::join!(self.carry_frames(link.from, far.to), self.carry_frames(far.from, link.to)) } => {}
        }
    }

    async fn carry_frames(&self, mut from: mpsc::Receiver<Bytes>, to: mpsc::Sender<Bytes>) {
        while let Some(frame) =
            tokio::select! { biased; frame = from.recv() => frame, () = to.closed() => None }
        {
            let contains = |text| String::from_utf8_lossy(&frame).contains(text);
            if self.has(PlantedFault::LinkRepeatsCall) && contains("tools/call") {
                let _ = to.send(frame.clone()).await;
            }
            if !(self.has(PlantedFault::LinkDropsResult) && contains(r#""tasks""#)) {
                let _ = to.send(frame).await;
            }
        }
    }

    pub(super) fn launch(&self, scope: StateScope, caller: u8) -> LaunchSpec {
        let command = Arc::new(ChildCommand {
            state: StatePolicy { scope: Some(scope), is_serial: self.is_serial, ..StatePolicy::default() },
            refuses_unattributed: self.refuses_unattributed,
            start_timeout: Duration::from_secs(60),
            sleep_after: Some(SLEEP_AFTER),
            ..ChildCommand::default()
        });
        LaunchSpec {
            route: format!("/{scope:?}"),
            command,
            env: [].into(),
            caller: Some(Principal([caller; 16])),
            priority: Priority::Call,
        }
    }

    /// Returns the duration of a process's start, step or exit.
    pub(super) fn delay(&self, rng: &Rng, slow_percent: usize) -> Duration {
        let is_slow = rng.percent(slow_percent) && self.has_faults && self.phase() == Phase::Work;
        rng.millis(if is_slow { 1_000..15_000 } else { 1..200 })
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
        self.planted == Some(fault)
    }

    pub(super) fn phase(&self) -> Phase {
        *self.phase.locked()
    }

    pub(super) fn checker(&self) -> MutexGuard<'_, Checker> {
        self.checker.locked()
    }
}
