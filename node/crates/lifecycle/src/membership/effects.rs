//! Applies membership changes and verdicts: closes connections to ended nodes, takes over their sessions, and emits
//! events.

use proto::id::{NodeRef, Tag};
use proto::wire::{LeaseMessage, LeaseMessageBody, Phase, Seating, Verdict, codec};
use ringway_cluster::{Cluster, Topology};
use ringway_decisions::lease::Effect;
use ringway_gateway::events::departures::{DepartureKind, DepartureTracker};
use ringway_gateway::events::{DeathDetection, Event, Events};
use ringway_gateway::sessions::{LeftoverSessionCounts, Sessions};
use ringway_gateway::timers::DRAIN_END_WAIT;
use ringway_gossip::nodes::Census;
use ringway_metrics::Metrics;
use ringway_peer::{PeerEndpoint, Peers};
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Intervals without an answer after which a node is tried over TCP. Low enough that no lease expires first.
const UNANSWERED_MAX: u64 = 3;

/// Executes the [`Effect`]s of the lease state machine.
#[derive(Debug)]
pub struct EffectRunner {
    pub cluster: Arc<Cluster>,
    pub sessions: Arc<Sessions>,
    pub peers: Arc<Peers>,
    pub endpoint: Arc<PeerEndpoint>,
    pub metrics: Arc<Metrics>,
    /// Each node's last known address, since nodes that have left the view may still need lease messages.
    addresses: Mutex<HashMap<NodeRef, SocketAddr>>,
    /// Counts the intervals between beats in which this node has run, so that its own stall is no silence of others.
    interval: AtomicU64,
    /// The interval of the first beat sent to each node since its last message.
    unanswered: Mutex<HashMap<Tag, u64>>,
    events: Arc<Events>,
    departures: Arc<DepartureTracker>,
    leased: AtomicBool,
}

impl EffectRunner {
    pub fn new(
        cluster: Arc<Cluster>,
        sessions: Arc<Sessions>,
        peers: Arc<Peers>,
        endpoint: Arc<PeerEndpoint>,
        metrics: Arc<Metrics>,
        events: Arc<Events>,
        departures: Arc<DepartureTracker>,
    ) -> Self {
        let (addresses, interval, unanswered, leased) = Default::default();
        Self {
            cluster,
            sessions,
            peers,
            endpoint,
            metrics,
            addresses,
            interval,
            unanswered,
            events,
            departures,
            leased,
        }
    }

    pub(super) fn tick(&self, is_beat: bool) {
        self.interval.fetch_add(is_beat.into(), Ordering::Relaxed);
        self.cluster.sync_lease_nodes();
        self.execute(self.cluster.tick(is_beat));
        self.report_lease_change();
    }

    /// Handles a lease message from another node.
    pub fn handle_lease_message(&self, message: &LeaseMessage) {
        self.unanswered.locked().remove(&message.from.tag);
        if message.is_draining {
            self.departures.record_drain(message.from);
        }
        self.execute(self.cluster.handle_lease_message(message));
    }

    /// Updates the cluster from gossip's census, emits events, and closes connections to dead nodes.
    pub(super) fn apply_census(&self, census: Census) {
        let before = self.cluster.topology();
        self.cluster.update_view(census);
        self.cluster.sync_lease_nodes();
        self.cluster.wake_lease();

        let current = self.cluster.topology();
        self.departures.record_nodes(&current.view);
        emit_phase_events(&before, &current, self.cluster.me(), &self.events, &self.departures);
        close_connections_to_dead(&before, &current, &self.peers);
        self.metrics.retain_peers(current.view.nodes());
    }

    /// Executes the effects in order.
    pub fn execute(&self, effects: Vec<Effect>) {
        let mut has_inherited = false;
        for effect in effects {
            match effect {
                Effect::Send { to, body, seating } => self.send(to, body, seating),
                Effect::IncarnationEnded(verdict) => {
                    // A new node learns thousands of verdicts at once. One pass covers all nodes that it never saw.
                    let is_news = self.departures.has_seen(verdict.over);
                    if is_news || !has_inherited {
                        self.sessions.takeover.inherit(verdict.over, &self.cluster.topology().succession);
                        has_inherited = true;
                    }
                    if verdict.over.tag != self.cluster.me().tag {
                        self.metrics.verdicts.inc();
                    }
                    if is_news {
                        self.report_verdict(&verdict);
                    }
                    self.close_connections(verdict.over);
                }
                Effect::Gone(node) => self.report_exit(node, self.classify_exit(node)),
                Effect::Reborn { was, heir } => {
                    let LeftoverSessionCounts { inherited: moved, lost } =
                        self.sessions.takeover.reincarnate(heir, &self.cluster.topology().succession);
                    self.spawn_takeover();
                    let now = self.cluster.me();
                    tracing::debug!(%was, %now, heir, lost, "reborn");
                    match self.cluster.phase() {
                        // A starting node has only raised its incarnation above that of its predecessor.
                        Phase::Joining if heir => {}
                        Phase::Joining | Phase::Active => {
                            self.metrics.reborn.inc();
                            self.events.emit(Event::Reborn { incarnation: now.inc.0, moved, lost });
                        }
                        // Part of a drain, which reports its own events.
                        Phase::Draining | Phase::Dead => {}
                    }
                    let mut greeting = self.endpoint.greeting();
                    greeting.node = now;
                    self.endpoint.set_greeting(greeting);
                }
            }
        }
        if has_inherited {
            self.spawn_takeover();
        }
        let (heirs, _) = self.cluster.heirs();
        self.sessions.takeover.set_heirs(heirs);
    }

    /// Takes over inherited sessions in a separate task, so that beats are not delayed.
    fn spawn_takeover(&self) {
        let (cluster, sessions, events) = (self.cluster.clone(), self.sessions.clone(), self.events.clone());
        ringway_runtime::spawn(async move {
            let report = |from, sessions| {
                if sessions > 0 {
                    events.emit(Event::Takeover { from: cluster.name_of(from), sessions });
                }
            };
            sessions.takeover.catch_up(report).await;
        });
    }

    /// Closes the connections to an ended incarnation, so that its in-flight requests fail immediately.
    fn close_connections(&self, over: NodeRef) {
        let phase = self.cluster.topology().view.get(over).map(|info| info.phase);
        if phase != Some(Phase::Draining) {
            return self.peers.disconnect(|node| node == over, |_| false);
        }
        // A draining node still redirects the requests that are in flight to it.
        let peers = self.peers.clone();
        ringway_runtime::spawn(async move {
            tokio::time::sleep(DRAIN_END_WAIT).await;
            peers.disconnect(|node| node == over, |_| false);
        });
    }

    /// Handles proof that the node's process has exited.
    pub fn handle_exit(&self, node: NodeRef) {
        let departure = self.classify_exit(node);
        let effects = self.cluster.record_exit(node);
        self.report_exit(node, departure);
        self.execute(effects);
    }

    /// Closes the connections to a node whose process has exited, and reports its departure.
    fn report_exit(&self, node: NodeRef, departure: DepartureKind) {
        self.metrics.record_suspected_death(node);
        if self.cluster.topology().succession.has_verdict(node) {
            self.close_connections(node)
        } else {
            self.peers.disconnect(|other| other == node, |_| false)
        }
        if matches!(departure, DepartureKind::Died(_)) && self.is_leaving(node) {
            self.departures.report_when_known(&self.events, &self.cluster, node);
        } else {
            self.departures.report(&self.events, &self.cluster.topology(), node, departure);
        }
    }

    /// Classifies a process exit: the node left cleanly if it was draining and its verdict came first.
    fn classify_exit(&self, node: NodeRef) -> DepartureKind {
        let left = self.cluster.topology().succession.has_verdict(node) && self.is_leaving(node);
        if left { DepartureKind::Left } else { DepartureKind::Died(DeathDetection::Proven) }
    }

    /// Emits an event if this node has acquired or lost its lease.
    fn report_lease_change(&self) {
        let is_leased = self.cluster.is_leased();
        // A draining node gives up its lease on purpose, which is not reported.
        if self.cluster.phase() == Phase::Active
            && (is_leased || self.cluster.is_parked())
            && self.leased.swap(is_leased, Ordering::Relaxed) != is_leased
        {
            self.events.emit(if is_leased {
                Event::Leased
            } else {
                Event::Parked { waits_for: self.cluster.missing_nodes() }
            });
        }
    }

    fn is_leaving(&self, node: NodeRef) -> bool {
        let topology = self.cluster.topology();
        self.departures.drain_stage(node).is_some()
            || topology.view.by_tag(node.tag).is_some_and(|info| match info.phase {
                Phase::Draining => info.node.inc >= node.inc,
                // A drained node finishes as a new incarnation that owns nothing and announces its departure.
                Phase::Dead => info.node.inc > node.inc,
                Phase::Joining | Phase::Active => false,
            })
    }

    /// Reports a verdict. This node's own end is reported elsewhere (`Reborn`, `DrainEnded`).
    fn report_verdict(&self, verdict: &Verdict) {
        let over = verdict.over;
        let name = self.cluster.name_of(over);
        let is_unreported = self.departures.is_unreported(over);
        if over.tag != self.cluster.me().tag {
            self.metrics.record_suspected_death(over);
            // Usually reported already, unless other nodes detected the departure first.
            let left = self.is_leaving(over);
            let departure =
                if left { DepartureKind::Left } else { DepartureKind::Died(DeathDetection::Agreed) };
            self.departures.report(&self.events, &self.cluster.topology(), over, departure);
        }

        let heirs = verdict.heirs.iter().map(|heir| self.cluster.name_of(*heir)).collect();
        if !is_unreported {
            self.events.emit(Event::Verdict { over: name, heirs });
        }
    }

    /// Returns the nodes that need a lifeline, with their addresses.
    pub fn lifeline_targets(&self) -> Vec<(NodeRef, SocketAddr)> {
        let watched = self.cluster.lifeline_targets();
        let topology = self.cluster.topology();
        let mut addresses = self.addresses.locked();
        addresses.extend(topology.view.nodes().iter().map(|info| (info.node, info.peer)));
        addresses.retain(|node, _| watched.binary_search(node).is_ok());
        self.unanswered.locked().retain(|tag, _| addresses.keys().any(|node| node.tag == *tag));
        addresses.iter().map(|(node, addr)| (*node, *addr)).collect()
    }

    fn send(&self, to: NodeRef, body: LeaseMessageBody, seating: Option<Seating>) {
        let topology = self.cluster.topology();
        let known = || self.addresses.locked().get(&to).copied();
        // Messages for an ended incarnation go to the address of its successor.
        let info = topology.view.get(to).or_else(|| topology.view.by_tag(to.tag));
        let Some(addr) = info.map(|info| info.peer).or_else(known) else { return };
        if matches!(body, LeaseMessageBody::Beat { .. }) {
            let interval = self.interval.load(Ordering::Relaxed);
            let first = *self.unanswered.locked().entry(to.tag).or_insert(interval);
            if interval >= first + UNANSWERED_MAX {
                self.peers.request_tunnel(addr);
            }
        }

        let is_draining = self.cluster.phase() == Phase::Draining;
        let message = LeaseMessage { from: self.cluster.me(), to, body, is_draining, seating };
        let sent = codec::encode_frame(&message).map(|frame| self.peers.send_control(addr, &frame));
        if !matches!(sent, Ok(Ok(()))) {
            tracing::warn!(%to, "control message too large to send");
        }
    }
}

fn emit_phase_events(
    before: &Topology,
    current: &Topology,
    me: NodeRef,
    events: &Events,
    departures: &DepartureTracker,
) {
    for info in current.view.nodes() {
        let previous_phase = before.view.get(info.node).map(|before| before.phase);
        let name = info.name.clone();
        let peer = info.peer;
        let incarnation = info.node.inc.0;
        if previous_phase == Some(info.phase) {
            continue;
        }

        let earlier = before.view.by_tag(info.node.tag).filter(|_| previous_phase.is_none());
        if info.phase == Phase::Draining && earlier.is_some_and(|earlier| earlier.phase == Phase::Draining) {
            // The final incarnation of a draining node; only the end of the previous one is reported.
            departures.record(info.node, false);
            continue;
        }

        // An incarnation is the time of its start. This node has joined such a peer, and not the reverse.
        let was_there_first =
            previous_phase.is_none() && info.phase == Phase::Active && info.node.inc < me.inc;
        if was_there_first {
            continue;
        }
        if previous_phase.is_none() && info.phase != Phase::Dead {
            events.emit(Event::Joined { name: name.clone(), peer, incarnation });
        }
        match info.phase {
            Phase::Joining => {}
            Phase::Active => events.emit(Event::Active { name }),
            Phase::Draining => events.emit(Event::Draining { name }),
            Phase::Dead if info.node.tag == me.tag => {}
            Phase::Dead => match previous_phase {
                // The node ended before this node joined.
                None => drop(departures.record(info.node, false)),
                Some(Phase::Draining) => departures.report(events, current, info.node, DepartureKind::Left),
                Some(Phase::Joining | Phase::Active | Phase::Dead) => {
                    departures.report(
                        events,
                        current,
                        info.node,
                        DepartureKind::Died(DeathDetection::Silent),
                    );
                }
            },
        }
    }
}

fn close_connections_to_dead(before: &Topology, current: &Topology, peers: &Peers) {
    let died_at = |addr| {
        let mut nodes_at_addr = current.view.nodes().iter().filter(|info| info.peer == addr).peekable();
        nodes_at_addr.peek().is_some() && nodes_at_addr.all(|info| info.phase == Phase::Dead)
    };
    peers.disconnect(|node| current.view.disconnects(node, &before.view), died_at);
}
