//! This node's cluster state: wraps the pure logic of `ringway_decisions` with clocks, locks and randomness.
//!
//! [`Topology`] is immutable and replaced as a whole when membership changes, so routing never blocks.
//!
//! Features reach the other nodes in three ways, and in no other: [`queries`], a replicated [`table`], and
//! [`announcements`].

pub mod announcements;
pub mod forgotten;
pub mod join_status;
mod links;
mod peer_wait;
pub mod placement;
mod presence;
pub mod queries;
mod routing;
mod seats;
mod services;
pub mod table;
#[cfg(any(test, feature = "test-util"))]
pub mod test_network;
pub mod timers;
mod topology;
pub mod verdicts;
pub mod version;

pub use links::Links;
pub use peer_wait::PeerWait;
pub use ringway_peer::STREAM_WINDOW;
pub use routing::RequestFacts;
pub use seats::SeatStatus;
pub use services::{PendingAnswer, Services};
pub use topology::Topology;

use crate::timers::{TAKEOVER_MARGIN, UNKNOWN_IS_GONE_AFTER, VIEW_SETTLED_AFTER};
use arc_swap::{ArcSwap, Guard};
use forgotten::ForgottenNodes;
use join_status::JoinStatus;
use proto::id::{Incarnation, NodeName, NodeRef, SealKeys, Tag};
use proto::protocol::is_large_cluster;
use proto::wire::{LeaseMessage, LeaseMessageBody, NodeInfo, Phase};
use ringway_decisions::lease::{Effect, Lease, LeaseRules, idle};
use ringway_decisions::succession::Succession;
use ringway_decisions::view::View;
use ringway_gossip::Board;
use ringway_os::clock;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};

#[derive(Debug)]
pub struct Cluster {
    name: NodeName,
    tag: Tag,
    /// The nodes can't reach each other, so each serves every session based on its id alone.
    isolated: bool,
    /// The current incarnation; changes when this node is reborn.
    inc: AtomicU64,
    /// Keys for session ids; replaced when the cluster's secrets change.
    pub seal: Arc<ArcSwap<SealKeys>>,
    /// The state machine that decides whether this node holds its lease, and which other nodes have ended.
    lease: Arc<Mutex<Lease>>,
    /// Expiry of this node's lease, by [`clock::now`].
    serves_until: AtomicU64,
    /// See [`Lease::in_contact_until`].
    in_contact_until: AtomicU64,
    /// How often the lease was acquired after a time without one.
    lapses: AtomicU64,
    /// See [`Cluster::is_stranded`].
    stranded: AtomicBool,
    /// See [`Cluster::is_unavailable`]. Updated at each tick.
    unavailable: ArcSwap<Vec<NodeRef>>,
    parked_peers: Mutex<Vec<NodeRef>>,
    is_learning_verdicts: AtomicBool,
    /// Whether this joining node has begun to apply for its seat.
    is_applying: AtomicBool,
    /// The names of the seats, which outlast the nodes' entries in gossip.
    seat_names: Mutex<BTreeMap<Tag, NodeName>>,
    /// How long this node may be silent before a takeover; changes with the configuration.
    takeover_after: Mutex<Option<Duration>>,
    /// Signals an input to the lease from another task, which may have effects or end the lease's idle state.
    lease_changed: Notify,
    /// Signals that the lease has handled a message or a tick.
    lease_updated: Notify,
    /// Signals that a peer has acknowledged a beat.
    acknowledged: Notify,
    /// See [`Cluster::changed`].
    changes: Notify,
    /// Whether this node had its lease at the latest change, and how many deaths the lease had counted.
    announced: Mutex<(bool, u64)>,
    phase: watch::Sender<Phase>,
    topology: watch::Sender<Arc<Topology>>,
    is_one_host: AtomicBool,
    /// Whether every seed has been identified.
    seeds_known: AtomicBool,
    /// The results of contacting the seeds.
    join_status: watch::Sender<Arc<JoinStatus>>,
    /// The number of sessions that this node owns.
    sessions: Arc<AtomicU32>,
    /// The announcements and absences that gossip spreads.
    board: Arc<Board>,
    started: Instant,
    /// Whether unknown nodes can be treated as permanently gone.
    unknown_is_gone: AtomicBool,
    forgotten: ForgottenNodes,
    /// The next request id. Starts at a random value, so that the ids of two nodes don't collide.
    uids: AtomicU64,
}

impl Cluster {
    pub fn new(me: &NodeInfo, seal: SealKeys) -> Self {
        let topology = Topology::new(View::new(vec![me.clone()]), Succession::default(), Instant::now());
        let mut lease = Lease::new(me.node, clock::now(), LeaseRules::ALL);
        lease.set_takeover_after(me.takeover_after, clock::now());
        let lease = Arc::new(Mutex::new(lease));
        Self {
            name: me.name.clone(),
            tag: me.node.tag,
            isolated: false,
            inc: AtomicU64::new(me.node.inc.0),
            seal: Arc::new(ArcSwap::from_pointee(seal)),
            lease: lease.clone(),
            serves_until: AtomicU64::new(0),
            in_contact_until: AtomicU64::new(0),
            lapses: AtomicU64::new(0),
            stranded: AtomicBool::new(false),
            unavailable: ArcSwap::default(),
            parked_peers: Mutex::default(),
            is_learning_verdicts: AtomicBool::new(false),
            is_applying: AtomicBool::new(false),
            seat_names: Mutex::default(),
            takeover_after: Mutex::new(me.takeover_after),
            lease_changed: Notify::new(),
            lease_updated: Notify::new(),
            acknowledged: Notify::new(),
            changes: Notify::new(),
            announced: Mutex::default(),
            phase: watch::Sender::new(me.phase),
            topology: watch::Sender::new(Arc::new(topology)),
            is_one_host: me.peer.ip().is_loopback().into(),
            seeds_known: AtomicBool::new(false),
            join_status: watch::Sender::default(),
            sessions: Arc::default(),
            board: Arc::default(),
            started: Instant::now(),
            unknown_is_gone: AtomicBool::new(false),
            forgotten: ForgottenNodes::new(lease),
            uids: AtomicU64::new(random_u64()),
        }
    }

    #[must_use]
    pub fn isolated(self, isolated: bool) -> Self {
        Self { isolated, ..self }
    }

    #[cfg(feature = "test-util")]
    pub fn with_endless_lease(self) -> Self {
        Self { serves_until: AtomicU64::new(u64::MAX), in_contact_until: AtomicU64::new(u64::MAX), ..self }
    }

    pub fn is_isolated(&self) -> bool {
        self.isolated
    }

    /// Returns a cluster-wide unique id for a client request.
    pub fn next_uid(&self) -> u64 {
        self.uids.fetch_add(1, Ordering::Relaxed)
    }

    pub fn name(&self) -> &NodeName {
        &self.name
    }

    #[inline]
    pub fn me(&self) -> NodeRef {
        NodeRef { tag: self.tag, inc: Incarnation(self.inc.load(Ordering::Acquire)) }
    }

    /// Whether this node may serve sessions now.
    #[inline]
    pub fn is_leased(&self) -> bool {
        clock::now() < self.serves_until.load(Ordering::Acquire)
    }

    /// Whether this node may open sessions now; see [`Lease::in_contact_until`].
    pub fn is_in_contact(&self) -> bool {
        clock::now() < self.in_contact_until.load(Ordering::Acquire)
    }

    /// See [`Lease::is_quorum_silent`].
    pub fn is_quorum_silent(&self) -> bool {
        !self.is_in_contact() && self.lease.locked().is_quorum_silent(clock::now())
    }

    /// See [`Lease::rebuilds`].
    pub fn lease_rebuilds(&self) -> u64 {
        self.lease.locked().rebuilds()
    }

    /// Returns how often this node has acquired its lease after a time without one.
    pub fn lease_lapses(&self) -> u64 {
        self.lapses.load(Ordering::Acquire)
    }

    /// See [`Lease::is_parked`].
    pub fn is_parked(&self) -> bool {
        self.lease.locked().is_parked(clock::now())
    }

    /// Returns whether this node has lacked a lease for so long that it sends its clients to other nodes.
    #[inline]
    pub fn is_stranded(&self) -> bool {
        self.stranded.load(Ordering::Relaxed) && !self.is_leased()
    }

    pub fn set_stranded(&self, stranded: bool) {
        self.stranded.store(stranded, Ordering::Relaxed);
    }

    /// Returns whether this node has just joined, and is still receiving earlier verdicts with its heartbeats.
    pub fn is_learning_verdicts(&self) -> bool {
        self.is_learning_verdicts.load(Ordering::Relaxed)
    }

    pub fn set_learning_verdicts(&self, is_learning: bool) {
        self.is_learning_verdicts.store(is_learning, Ordering::Relaxed);
    }

    /// See [`Lease::has_synced_with`].
    pub fn has_synced_with(&self, node: NodeRef) -> bool {
        self.lease.locked().has_synced_with(node)
    }

    /// Returns whether all nodes have loopback peer addresses, and so reach the servers on this host.
    #[inline]
    pub fn is_one_host(&self) -> bool {
        self.is_one_host.load(Ordering::Relaxed)
    }

    pub fn takeover_after(&self) -> Option<Duration> {
        *self.takeover_after.locked()
    }

    pub fn set_takeover_after(&self, silence: Option<Duration>) {
        let mut lease = self.lease.locked();
        lease.set_takeover_after(silence, clock::now());
        self.serves_until.fetch_min(lease.serves_until(), Ordering::AcqRel);
        *self.takeover_after.locked() = silence;
    }

    /// Returns how long a request must wait to outlast the takeover of any silent node.
    pub fn takeover_time_max(&self) -> Duration {
        self.topology.borrow().view.takeover_after_max() + TAKEOVER_MARGIN
    }

    /// Returns the current keys for sealing session ids.
    #[inline]
    pub fn seal_keys(&self) -> Guard<Arc<SealKeys>> {
        self.seal.load()
    }

    pub fn set_seal_keys(&self, seal: SealKeys) {
        self.seal.store(Arc::new(seal));
    }

    /// Returns the current time and the lease's expiry (0 if never leased), both by [`clock::now`].
    pub fn lease(&self) -> (u64, u64) {
        (clock::now(), self.serves_until.load(Ordering::Acquire))
    }

    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    pub fn watch_phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    pub fn set_phase(&self, phase: Phase) {
        self.phase.send_replace(phase);
        self.changes.notify_waiters();
    }

    /// Moves from `Joining` to `Active`; does nothing in any other phase.
    pub fn enter_active(&self) {
        self.phase.send_if_modified(|phase| {
            let is_joining = *phase == Phase::Joining;
            if is_joining {
                *phase = Phase::Active;
            }
            is_joining
        });
        self.wake_lease();
        self.changes.notify_waiters();
    }

    pub fn sessions(&self) -> &Arc<AtomicU32> {
        &self.sessions
    }

    /// For the start of gossip.
    pub fn board(&self) -> &Arc<Board> {
        &self.board
    }

    pub fn topology(&self) -> Arc<Topology> {
        self.topology.borrow().clone()
    }

    /// Resolves at the first change after this call: of the topology, the forgotten or unavailable nodes, the missing
    /// seeds, or this node's phase or lease.
    pub fn changed(&self) -> Notified<'_> {
        self.changes.notified()
    }

    /// Subscribes to topology changes.
    pub fn watch_topology(&self) -> watch::Receiver<Arc<Topology>> {
        self.topology.subscribe()
    }

    /// Returns whether nodes missing from the view can be treated as absent: the view is stable, all seeds are
    /// identified, and the view contains this node's current incarnation.
    pub fn is_settled(&self) -> bool {
        let is_stable = |topology: &Topology| {
            topology.since.elapsed() >= VIEW_SETTLED_AFTER && topology.view.get(self.me()).is_some()
        };
        self.seeds_known.load(Ordering::Relaxed)
            && self.phase() != Phase::Joining
            && is_stable(&self.topology.borrow())
    }

    /// Returns whether several nodes are joining a large cluster. Work with every peer then waits, and leaves the CPU to them.
    pub fn is_forming(&self) -> bool {
        let Topology { view, since, .. } = &**self.topology.borrow();
        is_large_cluster(view.nodes().len())
            && since.elapsed() < VIEW_SETTLED_AFTER
            && view.nodes().iter().filter(|info| info.phase == Phase::Joining).count() > 1
    }

    /// Returns whether the view is settled and lacks no node known from lease messages. Such a node may hold records.
    pub fn has_complete_view(&self) -> bool {
        self.is_settled() && !self.lease.locked().has_unlisted_peer()
    }

    /// Returns whether a node runs that is [outdated](NodeInfo::is_outdated), and so is not in the view.
    pub fn has_outdated_peer(&self) -> bool {
        self.board.read_outdated(|outdated| !outdated.is_empty())
    }

    /// Returns whether `node` is an outdated process, in this or an earlier incarnation.
    pub fn is_outdated(&self, node: NodeRef) -> bool {
        let is_same_process = |info: &NodeInfo| info.node.tag == node.tag && node.inc <= info.node.inc;
        self.board.read_outdated(|outdated| outdated.iter().any(is_same_process))
    }

    /// Stores the results of contacting the seeds, and whether all of them are identified.
    pub fn set_join_status(&self, are_seeds_known: bool, join_status: JoinStatus) {
        self.seeds_known.store(are_seeds_known, Ordering::Relaxed);
        let missing = join_status.count_missing();
        self.lease.locked().set_missing_seeds(join_status.missing_seeds);
        if self.join_status.send_replace(Arc::new(join_status)).count_missing() != missing {
            self.changes.notify_waiters();
        }
    }

    pub fn join_status(&self) -> watch::Receiver<Arc<JoinStatus>> {
        self.join_status.subscribe()
    }

    /// Updates the view from gossip's nodes and their session counts.
    pub fn update_view(&self, nodes: Vec<(NodeInfo, u32)>) {
        let loads: Vec<_> = nodes.iter().map(|(info, sessions)| (info.node, *sessions)).collect();
        let nodes = nodes.into_iter().map(|(info, _)| info).collect();
        let mut lease = self.lease.locked(); // held, so that no node ends in between
        let view = view_with_deaths(nodes, &lease);
        self.is_one_host
            .store(view.nodes().iter().all(|info| info.peer.ip().is_loopback()), Ordering::Relaxed);
        lease.set_node_settings(&view);
        self.remember_names(&view, &lease);

        // Updated atomically, since verdicts modify the same value.
        let has_changed = self.topology.send_if_modified(|topology| {
            let changed = view.nodes() != topology.view.nodes();
            if changed {
                let is_same_view = view.fingerprint() == topology.view.fingerprint();
                let since = if is_same_view { topology.since } else { Instant::now() };
                *topology = Arc::new(Topology::new(view, topology.succession.clone(), since));
            }
            for (node, sessions) in loads {
                topology.set_load(node, sessions);
            }
            changed
        });
        if has_changed {
            self.changes.notify_waiters();
        }
    }

    /// Passes the nodes to the lease state machine. Call this when the nodes or the lease change, and periodically,
    /// since a view settles with time.
    pub fn sync_lease_nodes(&self) {
        let topology = self.topology();
        let settled = self.is_settled();
        // An outdated node is not in the view, but may serve its sessions.
        let is_unknown_gone =
            settled && self.started.elapsed() >= UNKNOWN_IS_GONE_AFTER && !self.has_outdated_peer();
        self.unknown_is_gone.store(is_unknown_gone, Ordering::Relaxed);
        // Until then, the view may still lack nodes.
        let others = topology.view.nodes().iter().map(|info| (info.node, info.phase));
        if self.has_begun_lease() {
            self.lease.locked().set_nodes(others, settled, clock::now());
        }
    }

    pub fn handle_lease_message(&self, message: &LeaseMessage) -> Vec<Effect> {
        let effects = self.update_lease(|lease, now| lease.handle_message(message, now));
        if matches!(message.body, LeaseMessageBody::Acked { .. }) {
            self.acknowledged.notify_waiters();
        }
        effects
    }

    /// Waits for lease effects that must be executed before the next tick.
    pub async fn urgent_effects(&self) -> Vec<Effect> {
        self.lease_changed.notified().await;
        self.update_lease(|_, _| {})
    }

    /// See [`idle::is_idle`].
    pub fn is_lease_idle(&self) -> bool {
        idle::is_idle(&self.lease.locked(), clock::now())
    }

    /// Makes the task that drives the lease check whether it needs ticks again.
    pub fn wake_lease(&self) {
        self.lease_changed.notify_one();
    }

    pub fn tick(&self, is_beat: bool) -> Vec<Effect> {
        self.update_lease(|lease, now| {
            if is_beat {
                idle::request_beat(lease);
            }
            if self.phase() != Phase::Joining {
                lease.tick(now);
            } else if self.has_begun_lease() {
                lease.apply_for_seat(now);
            }
            self.update_unavailable(lease);
        })
    }

    /// Switches to an incarnation above `remembered`, the one that peers know under this node's name.
    pub fn raise_incarnation(&self, remembered: Incarnation) -> Vec<Effect> {
        self.update_lease(|lease, now| lease.raise_incarnation(remembered, now))
    }

    /// Records proof that the node's process has exited.
    pub fn record_exit(&self, node: NodeRef) -> Vec<Effect> {
        self.update_lease(|lease, now| {
            lease.record_exit(node, now);
            self.tick_unless_joining(lease, now);
        })
    }

    /// Applies the cluster-wide list of nodes that operators have declared permanently gone.
    pub fn forget(&self, last: &[NodeRef]) -> Vec<Effect> {
        if self.forgotten.set_all(last) {
            self.changes.notify_waiters();
        }
        let declared = self.forgotten.declarations();
        self.update_lease(|lease, now| {
            let newly_forgotten = declared.iter().filter(|last| lease.forget(**last, now)).count();
            if newly_forgotten > 0 {
                self.tick_unless_joining(lease, now);
            }
        })
    }

    /// Forgets an incarnation that ended before a full cluster restart, unless a node of that name has rejoined.
    pub fn forget_if_absent(&self, node: NodeRef) {
        let topology = self.topology();
        if self.is_settled()
            && !self.has_outdated_peer()
            && topology.view.by_tag(node.tag).is_none()
            && !topology.succession.has_verdict(node)
        {
            self.lease.locked().treat_as_dead(node, clock::now());
            self.wake_lease();
        }
    }

    pub fn forgotten(&self) -> &ForgottenNodes {
        &self.forgotten
    }

    /// Speeds up failure detection for `node`, because a request is waiting for one of its sessions.
    pub fn request_probe(&self, node: NodeRef) {
        self.lease.locked().probe(node, clock::now());
        self.wake_lease();
    }

    /// Returns whether the node has recently shown that it is alive.
    pub fn is_responsive(&self, node: NodeRef) -> bool {
        let is_alive = self.lease.locked().probe_is_alive(node, clock::now());
        if !is_alive {
            self.wake_lease(); // to send the probe
        }
        is_alive
    }

    /// Records that the node refuses connections and has never accepted one from this node.
    pub fn record_refusal(&self, node: NodeRef) {
        self.lease.locked().record_refusal(node, clock::now());
    }

    /// Records that the node has accepted a connection.
    pub fn record_connect(&self, node: NodeRef) {
        self.lease.locked().record_connect(node, clock::now());
    }

    /// Whether the node's process is known to have ended.
    pub fn is_gone(&self, node: NodeRef) -> bool {
        self.lease.locked().is_gone(node)
    }

    /// Returns whether the process of this name is proven dead. A verdict is no proof: the process may be cut off.
    pub fn has_exited(&self, tag: Tag) -> bool {
        self.lease.locked().has_exited(tag)
    }

    /// Returns the later incarnation that has replaced `node`, if any.
    pub fn later_incarnation(&self, node: NodeRef) -> Option<NodeRef> {
        self.lease.locked().later_incarnation(node)
    }

    /// The result is sorted.
    pub fn lifeline_targets(&self) -> Vec<NodeRef> {
        self.lease.locked().lifeline_targets().collect()
    }

    /// See [`Lease::needs_lifeline_now`].
    pub fn needs_lifeline_now(&self, node: NodeRef) -> bool {
        self.lease.locked().needs_lifeline_now(node)
    }

    /// Returns this node's heirs, and whether every node that must know them does.
    pub fn heirs(&self) -> (Vec<NodeRef>, bool) {
        let lease = self.lease.locked();
        (lease.heirs(), lease.is_settled())
    }

    /// See [`Lease::has_lost_witness_in_drain`].
    pub fn has_lost_witness_in_drain(&self, node: NodeRef) -> bool {
        self.lease.locked().has_lost_witness_in_drain(node)
    }

    /// See [`Lease::heirs_in_zone`].
    pub fn heirs_in_zone(&self) -> Option<Vec<NodeRef>> {
        self.lease.locked().heirs_in_zone()
    }

    pub fn witnesses(&self) -> proto::wire::WitnessSet {
        self.lease.locked().witnesses().clone()
    }

    /// Freezes this node's list of heirs for its drain, as soon as none of them is draining.
    pub fn freeze_heirs(&self) {
        self.lease.locked().start_drain();
        self.wake_lease();
    }

    /// Gives up the lease at the end of a drain.
    pub fn resign(&self) -> Vec<Effect> {
        let effects = self.update_lease(|lease, now| lease.resign(now));
        self.wake_lease();
        effects
    }

    fn tick_unless_joining(&self, lease: &mut Lease, now: u64) {
        if self.phase() != Phase::Joining {
            lease.tick(now);
        }
    }

    fn update_lease(&self, update: impl FnOnce(&mut Lease, u64)) -> Vec<Effect> {
        let mut lease = self.lease.locked();
        let deaths = lease.death_count();
        self.announce_changes(&lease);
        update(&mut lease, clock::now());
        let effects = lease.effects();
        if lease.death_count() != deaths || lease.me() != self.me() {
            self.wake_lease();
        }
        let serves_until = lease.serves_until();
        if !self.is_leased() && serves_until > self.serves_until.load(Ordering::Acquire) {
            self.lapses.fetch_add(1, Ordering::AcqRel);
        }
        self.serves_until.store(serves_until, Ordering::Release);
        self.in_contact_until.store(lease.in_contact_until(), Ordering::Release);

        let has_new_verdict = effects.iter().any(|effect| matches!(effect, Effect::IncarnationEnded(_)));
        if has_new_verdict || lease.death_count() != deaths || lease.me() != self.me() {
            self.inc.store(lease.me().inc.0, Ordering::Release);
            let succession = lease.succession().clone();
            self.topology.send_modify(|topology| {
                let view = view_with_deaths(topology.view.nodes().to_vec(), &lease);
                let mut next = Topology::new(view, succession, topology.since);
                next.sessions =
                    topology.sessions.iter().map(|count| count.load(Ordering::Relaxed).into()).collect();
                *topology = Arc::new(next);
            });
            self.changes.notify_waiters();
        }
        self.announce_changes(&lease);
        self.lease_updated.notify_waiters();
        effects
    }

    /// Signals a [change](Self::changed) if the lease has lapsed or returned, or has learned of a death.
    fn announce_changes(&self, lease: &Lease) {
        let current = (self.is_leased(), lease.death_count());
        if std::mem::replace(&mut *self.announced.locked(), current) != current {
            self.changes.notify_waiters();
        }
    }

    /// Waits until a condition on the lease's state or the verdicts holds.
    pub async fn wait_until(&self, condition: impl Fn() -> bool) {
        loop {
            let updated = self.lease_updated.notified(); // registers before the check
            if condition() {
                return;
            }
            updated.await;
        }
    }

    /// Records the session count reported in a forwarded response.
    pub fn observe_load(&self, node: NodeRef, sessions: u32) {
        self.topology.borrow().set_load(node, sessions);
    }
}

fn random_bytes<const LEN: usize>() -> [u8; LEN] {
    ringway_os::random().expect("the system's random source works after start-up")
}

pub fn random_u64() -> u64 {
    u64::from_le_bytes(random_bytes())
}

/// Builds a view from gossip's nodes, marking as dead those that the lease already knows to have ended.
fn view_with_deaths(mut nodes: Vec<NodeInfo>, lease: &Lease) -> View {
    for info in &mut nodes {
        let has_verdict = lease.succession().has_verdict(info.node);
        let is_gone = lease.is_gone(info.node);
        // A draining node gets its verdict before its process exits, and announces its own departure.
        let has_ended =
            if info.phase == Phase::Draining { is_gone && !has_verdict } else { is_gone || has_verdict };
        if has_ended {
            info.phase = Phase::Dead;
        }
    }
    View::new(nodes)
}

/// Returns the Unix time, for the timestamps in session ids.
pub fn seconds_since_epoch() -> u32 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u32::try_from(since.as_secs()).unwrap_or(u32::MAX)
}
