//! The known nodes with their heartbeats, in a form that is cheap to read in every round.
//!
//! An address stands for a node only while that node is *present*. The address of a node that has left or is *lost* may
//! belong to another cluster with the same secret. One digest or summary sent there would merge the clusters.

use crate::board::{Absences, PeerValues, Values};
use crate::liveness::{Heartbeat, Liveness};
use crate::nodes::{self, Census};
use crate::summary::{LAGS_MAX, NO_LAG, Summary, ViewFingerprint};
use chitchat::{Chitchat, ChitchatId, Serializable};
use proto::id::{ClusterName, NodeRef};
use proto::wire::{NodeInfo, Phase};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

pub(super) struct NodeTable {
    me: ChitchatId,
    /// Sorted by id. Includes this node.
    entries: Vec<Entry>,
    /// The highest heartbeat in any summary.
    clock: u64,
    /// As of the last round.
    fingerprint: ViewFingerprint,
}

struct Entry {
    id: ChitchatId,
    id_hash: u64,
    heartbeat: Heartbeat,
    /// Whether the node has a place in summaries. Changes only with the table's fingerprint.
    is_listed: bool,
    /// As of the last round.
    liveness: Liveness,
    /// The version of the state from which the other fields were read.
    version: u64,
    takeover_after: Duration,
    announced: Option<Box<NodeInfo>>,
    /// An outdated node takes part in gossip, which shows when it has stopped, but is no member.
    is_outdated: bool,
    sessions: u32,
    values: Arc<Values>,
    /// Whether the announced incarnation is known to have ended, whatever its heartbeat says.
    is_gone: bool,
}

impl NodeTable {
    pub(super) fn new(me: ChitchatId) -> Self {
        let mut table = Self { me, entries: Vec::new(), clock: 0, fingerprint: ViewFingerprint::default() };
        table.advance_own_heartbeat();
        table
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn heartbeat(&self, id: &ChitchatId) -> u64 {
        self.find(id).map_or(0, |index| self.entries[index].heartbeat.value())
    }

    pub(super) fn heartbeat_mut(&mut self, id: &ChitchatId, now: Instant) -> &mut Heartbeat {
        &mut self.entry(id, now).heartbeat
    }

    pub(super) fn heartbeats(&self) -> impl Iterator<Item = (&ChitchatId, &Heartbeat)> {
        self.entries.iter().map(|entry| (&entry.id, &entry.heartbeat))
    }

    pub(super) fn peer_values(&self) -> PeerValues {
        let peers = self.members().filter(|(entry, _)| entry.address() != self.me.gossip_advertise_addr);
        peers.map(|(entry, info)| (info.node, entry.values.clone())).collect()
    }

    pub(super) fn absences(&self) -> Absences {
        let mut absences = Absences::default();
        for (entry, &NodeInfo { node, .. }) in self.members() {
            if entry.heartbeat.is_silent() {
                absences.silent.push(node);
            }
            if entry.heartbeat.is_silent() || entry.heartbeat.liveness() != Liveness::Alive {
                absences.unheard.push(node);
            }
            if entry.has_left() {
                absences.departed.push(node);
            }
        }
        absences
    }

    /// Catching up with the clock adds no step of its own, so the clock runs no faster than the rounds.
    pub(super) fn advance_own_heartbeat(&mut self) {
        let (now, clock) = (Instant::now(), self.clock);
        let own = self.heartbeat_mut(&self.me.clone(), now);
        own.observe(own.value().saturating_add(1).max(clock), Duration::ZERO, now);
    }

    /// Adopts chitchat's nodes, and reads the states that have changed.
    pub(super) fn read_states(&mut self, chitchat: &Chitchat, cluster: &ClusterName) {
        let now = Instant::now();
        for (id, state) in chitchat.node_states() {
            let entry = self.entry(id, now);
            if entry.version != state.max_version() {
                entry.version = state.max_version();
                entry.takeover_after = nodes::takeover_after(state).unwrap_or_default();
                entry.announced = nodes::parse_node(cluster, id, state).map(Box::new);
                entry.is_outdated = entry.info().is_some_and(NodeInfo::is_outdated);
                entry.sessions = nodes::sessions(state);
                entry.values = Arc::new(nodes::parse_values(state));
            }
        }
        if self.len() > chitchat.node_states().len() {
            self.entries.retain(|entry| chitchat.node_state(&entry.id).is_some());
        }
        self.update_listing(now);
    }

    /// Returns whether any node's liveness has changed.
    pub(super) fn finish_round(&mut self) -> bool {
        self.advance_own_heartbeat();
        let mut has_changed = false;
        for entry in &mut self.entries {
            entry.heartbeat.finish_round(entry.takeover_after);
            has_changed |= entry.liveness != entry.heartbeat.liveness();
            entry.liveness = entry.heartbeat.liveness();
        }
        self.update_listing(Instant::now());
        has_changed
    }

    /// Returns the members that are known to be alive or dead, by name.
    pub(super) fn census(&self) -> Census {
        let mut census = Census::new();
        for (entry, info) in self.members().filter(|(entry, _)| entry.liveness != Liveness::Unknown) {
            let phase = if entry.liveness == Liveness::Dead { Phase::Dead } else { info.phase };
            census.push((NodeInfo { phase, ..info.clone() }, entry.sessions));
        }
        census.sort_by(|(a, _), (b, _)| (&a.name, a.node.inc).cmp(&(&b.name, b.node.inc)));
        census
    }

    pub(super) fn mark_gone(&mut self, is_gone: impl Fn(NodeRef) -> bool) {
        for entry in &mut self.entries {
            entry.is_gone = entry.info().is_some_and(|info| is_gone(info.node));
        }
    }

    /// Returns the nodes that have announced their own end, and whose heartbeats have ended since.
    pub(super) fn exited_nodes(&self) -> Vec<NodeRef> {
        let exited = self.members().filter(|(entry, _)| entry.has_left() && entry.liveness == Liveness::Dead);
        exited.map(|(_, info)| info.node).collect()
    }

    /// Returns the outdated nodes that may be running.
    pub(super) fn outdated_nodes(&self) -> Vec<NodeInfo> {
        let now = Instant::now();
        let is_replaced = |entry: &Entry| self.entries.iter().any(|other| entry.is_succeeded_by(other));
        let outdated = self.entries.iter().filter(|entry| entry.is_outdated);
        let running = outdated.filter(|entry| entry.is_present(now) && !is_replaced(entry));
        running.filter_map(Entry::info).cloned().collect()
    }

    /// Returns whether a digest that lists `processes` comes from this cluster.
    ///
    /// A part of the cluster that has restarted shares only names with this node. A copy of the cluster may have the
    /// same names, but then uses some of them while they are present here.
    pub(super) fn recognizes(&self, processes: &[ChitchatId]) -> bool {
        if processes.iter().any(|id| self.find(id).is_ok()) {
            return true;
        }
        let now = Instant::now();
        let is_listed = |entry: &&Entry| processes.iter().any(|id| id.node_id == entry.id.node_id);
        let namesakes = Vec::from_iter(self.entries.iter().filter(is_listed));
        !namesakes.is_empty() && !namesakes.iter().any(|entry| entry.is_present(now))
    }

    pub(super) fn present_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.present_peers().map(Entry::address)
    }

    pub(super) fn has_present_node(&self, address: SocketAddr) -> bool {
        self.present_addresses().any(|present| present == address)
    }

    /// Returns whether a process with a known state is present at `address`.
    pub(super) fn has_state_at(&self, address: SocketAddr) -> bool {
        self.present_peers().any(|it| it.address() == address && it.version > 0)
    }

    pub(super) fn summaries(&self) -> Vec<Vec<u8>> {
        let heartbeat = self.heartbeat(&self.me);
        let lag = |entry: &Entry| u8::try_from(heartbeat.checked_sub(entry.heartbeat.value())?).ok();
        let listed = self.entries.iter().filter(|entry| entry.is_listed);
        let lags = Vec::from_iter(listed.map(|entry| lag(entry).unwrap_or(NO_LAG)));
        let (sender, fingerprint) = (self.me.gossip_advertise_addr, self.fingerprint);
        let parts = lags.chunks(LAGS_MAX).zip((0..).step_by(LAGS_MAX));
        parts
            .map(|(lags, offset)| Summary { sender, fingerprint, heartbeat, offset, lags }.encode())
            .collect()
    }

    /// Returns whether the sender's view agrees with this node's.
    pub(super) fn read_summary(&mut self, summary: &Summary<'_>) -> bool {
        self.clock = self.clock.max(summary.heartbeat);
        if summary.fingerprint.nodes == self.fingerprint.nodes {
            let now = Instant::now();
            let listed = self.entries.iter_mut().filter(|entry| entry.is_listed);
            for (entry, lag) in listed.skip(summary.offset.into()).zip(summary.lags) {
                let value = summary.heartbeat.saturating_sub((*lag).into());
                if *lag != NO_LAG && value > entry.heartbeat.value() {
                    entry.heartbeat.observe(value, Duration::ZERO, now);
                }
            }
        }
        summary.fingerprint == self.fingerprint
    }

    /// Picks up to `count` present peers, and prefers those that are not silent.
    pub(super) fn pick_peers(&self, count: usize) -> Vec<SocketAddr> {
        let mut picked = Vec::new();
        for is_silent in [false, true] {
            if picked.len() < count {
                let fit = self.present_peers().filter(|it| it.heartbeat.is_silent() == is_silent);
                picked.extend(fastrand::choose_multiple(fit.map(Entry::address), count - picked.len()));
            }
        }
        picked
    }

    /// Picks any peer, and returns its address if the peer is silent or lost, and no process there is heard. The whole
    /// cluster thus tries each such address about once per round.
    pub(super) fn pick_unheard_peer(&self) -> Option<SocketAddr> {
        let now = Instant::now();
        let is_heard = |entry: &Entry| entry.is_present(now) && !entry.heartbeat.is_silent();
        let peer = fastrand::choose_multiple(self.peers(), 1).pop()?;
        if is_heard(peer) || peer.has_left() {
            return None;
        }
        let makes_needless = |other: &Entry| {
            (other.address() == peer.address() && is_heard(other)) || peer.is_succeeded_by(other)
        };
        (!self.entries.iter().any(makes_needless)).then_some(peer.address())
    }

    /// Returns the announced nodes that may be in this node's cluster.
    fn members(&self) -> impl Iterator<Item = (&Entry, &NodeInfo)> {
        let supported = self.entries.iter().filter(|entry| !entry.is_outdated);
        supported.filter_map(|entry| Some((entry, entry.info()?)))
    }

    fn present_peers(&self) -> impl Iterator<Item = &Entry> {
        let now = Instant::now();
        self.peers().filter(move |entry| entry.is_present(now))
    }

    fn peers(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.address() != self.me.gossip_advertise_addr)
    }

    fn update_listing(&mut self, now: Instant) {
        self.fingerprint = ViewFingerprint::default();
        for entry in &mut self.entries {
            entry.is_listed = entry.heartbeat.is_listed(now);
            if entry.is_listed {
                let ViewFingerprint { nodes, states } = &mut self.fingerprint;
                *nodes = nodes.wrapping_add(entry.id_hash);
                *states = states.wrapping_add(entry.id_hash.wrapping_mul(entry.version));
            }
        }
    }

    fn find(&self, id: &ChitchatId) -> Result<usize, usize> {
        self.entries.binary_search_by(|entry| entry.id.cmp(id))
    }

    fn entry(&mut self, id: &ChitchatId, now: Instant) -> &mut Entry {
        let index = self.find(id).unwrap_or_else(|index| {
            self.entries.insert(index, Entry::new(id, now));
            index
        });
        &mut self.entries[index]
    }
}

impl Entry {
    fn new(id: &ChitchatId, now: Instant) -> Self {
        Self {
            id: id.clone(),
            id_hash: xxh3_64(&id.serialize_to_vec()),
            heartbeat: Heartbeat::new(now),
            is_listed: false,
            liveness: Liveness::Unknown,
            version: 0,
            takeover_after: Duration::ZERO,
            announced: None,
            is_outdated: false,
            sessions: 0,
            values: Arc::default(),
            is_gone: false,
        }
    }

    fn address(&self) -> SocketAddr {
        self.id.gossip_advertise_addr
    }

    fn info(&self) -> Option<&NodeInfo> {
        self.announced.as_deref()
    }

    /// Returns whether the node has announced its own end, as a drain does.
    fn has_left(&self) -> bool {
        self.info().is_some_and(|info| info.phase == Phase::Dead)
    }

    fn is_present(&self, now: Instant) -> bool {
        self.heartbeat.may_be_alive(now) && !self.is_gone && !self.has_left()
    }

    /// Returns whether `other` is a later process of the same node.
    fn is_succeeded_by(&self, other: &Self) -> bool {
        let nodes = self.info().zip(other.info());
        nodes.is_some_and(|(own, other)| own.name == other.name && own.node.inc < other.node.inc)
    }
}
