//! The known nodes with their heartbeats, in a form that is cheap to read in every round.

use crate::liveness::{Heartbeat, Liveness};
use crate::nodes::{self, Census};
use crate::summary::{LAGS_MAX, NO_LAG, Summary, ViewFingerprint};
use chitchat::{Chitchat, ChitchatId, Serializable};
use proto::id::{ClusterName, NodeRef};
use proto::wire::{NodeInfo, Phase};
use std::net::SocketAddr;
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
    reads_summaries: bool,
    takeover_after: Duration,
    announced: Option<Box<(NodeInfo, u32)>>,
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

    pub(super) fn announced_heartbeats(&self) -> impl Iterator<Item = (NodeRef, &Heartbeat)> {
        self.entries.iter().filter_map(|entry| Some((entry.announced.as_ref()?.0.node, &entry.heartbeat)))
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
                entry.reads_summaries = state.contains_key(nodes::READS_SUMMARIES);
                entry.takeover_after = nodes::takeover_after(state).unwrap_or_default();
                entry.announced = nodes::parse_node(cluster, id, state).map(Box::new);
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

    /// Returns the announced nodes that are known to be alive or dead, by name.
    pub(super) fn census(&self) -> Census {
        let mut census = Census::new();
        for entry in self.entries.iter().filter(|entry| entry.liveness != Liveness::Unknown) {
            let Some((info, sessions)) = entry.announced.as_deref() else { continue };
            let phase = if entry.liveness == Liveness::Dead { Phase::Dead } else { info.phase };
            census.push((NodeInfo { phase, ..info.clone() }, *sessions));
        }
        census.sort_by(|(a, _), (b, _)| (&a.name, a.node.inc).cmp(&(&b.name, b.node.inc)));
        census
    }

    /// Returns whether a node from before 0.7.0 may be alive. Its heartbeats travel only in digests.
    pub(super) fn has_older_node(&self) -> bool {
        self.entries.iter().any(|it| it.version > 0 && !it.reads_summaries && it.liveness != Liveness::Dead)
    }

    /// Returns `None` if no process with a known state may be alive at `address`.
    pub(super) fn reads_summaries(&self, address: SocketAddr) -> Option<bool> {
        let known = self.entries.iter().filter(|it| it.address() == address && it.version > 0);
        known.filter(|it| it.liveness != Liveness::Dead).map(|it| it.reads_summaries).min()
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

    /// Picks up to `count` peers that may be alive, and prefers those that are not silent.
    pub(super) fn pick_peers(&self, count: usize) -> Vec<SocketAddr> {
        let mut picked = Vec::new();
        for is_silent in [false, true] {
            if picked.len() < count {
                let fit = self
                    .peers()
                    .filter(|it| it.liveness != Liveness::Dead && it.heartbeat.is_silent() == is_silent);
                picked.extend(fastrand::choose_multiple(fit.map(Entry::address), count - picked.len()));
            }
        }
        picked
    }

    /// Picks any peer, and returns its address if no process there is heard. The whole cluster thus tries each such
    /// address about once per round.
    pub(super) fn pick_unheard_peer(&self) -> Option<SocketAddr> {
        let is_heard = |entry: &Entry| entry.liveness != Liveness::Dead && !entry.heartbeat.is_silent();
        let address = fastrand::choose_multiple(self.peers(), 1).pop().filter(|it| !is_heard(it))?.address();
        self.peers().all(|entry| entry.address() != address || !is_heard(entry)).then_some(address)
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
            reads_summaries: false,
            takeover_after: Duration::ZERO,
            announced: None,
        }
    }

    fn address(&self) -> SocketAddr {
        self.id.gossip_advertise_addr
    }
}
