//! Relays: when two nodes can't reach each other, their datagrams travel through a third node that reaches both. QUIC
//! and beats work unchanged, so open connections survive and stay encrypted from end to end.
//!
//! A report of silence starts a [search](path), which pings the peer directly and through other nodes. Only a path
//! that answers is used, so a dead peer is never relayed to. A pinged
//! peer starts a search too, since under one-sided loss only one end hears silence.
//!
//! [Envelopes](envelope) are control datagrams, and so authenticated by the cluster secret. They are accepted only from the cluster's nodes and sent only to them, always directly: over UDP or through a tunnel.

mod envelope;
mod path;
#[cfg(test)]
mod tests;

use crate::timers::PATH_SEARCH_INTERVAL;
use crate::tunnels::canonical_address;
use bytes::Bytes;
use envelope::{Body, Leg, Probe};
pub(super) use envelope::{
    ENVELOPE_BYTE, Envelope, Piece, Reassembly, put_address, split, take, take_address,
};
use path::{PathSearch, Pings};
use prometheus_client::metrics::gauge::Gauge;
use ringway_runtime::MutexExt;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// How many nodes a search tries as relays in one round.
const CANDIDATES_MAX: usize = 3;
/// Maximum age of a ping, in rounds. Later answers are ignored, since they may be replays.
const ANSWER_ROUNDS_MAX: u64 = 10;

/// Sends an envelope as a control datagram, without a relay.
pub(super) trait DirectSender {
    fn send_direct(&self, to: SocketAddr, envelope: &Envelope);

    /// Returns how much longer answers may take because this node runs late.
    fn patience(&self) -> Duration {
        Duration::ZERO
    }
}

/// The paths to nodes that are not reached directly. Addresses are the advertised ones, in canonical form.
#[derive(Debug)]
pub(super) struct Relays {
    table: Mutex<RelayTable>,
    /// The number of relayed peers. Sending takes no lock while it is zero.
    pub(super) relayed: Gauge,
    next_datagram: AtomicU32,
    reassembly: Mutex<Reassembly>,
    has_search: Notify,
}

#[derive(Debug, Default)]
struct RelayTable {
    own: Option<SocketAddr>,
    others: HashSet<SocketAddr>,
    searches: HashMap<SocketAddr, PathSearch>,
    round: u64,
}

impl Relays {
    pub(super) fn new() -> Self {
        // Start at a random round number, so that answers meant for an earlier process are ignored.
        let round = RandomState::new().hash_one(()) / 2;
        let (relayed, next_datagram, reassembly, has_search) = Default::default();
        let table = Mutex::new(RelayTable { round, ..RelayTable::default() });
        Self { table, relayed, next_datagram, reassembly, has_search }
    }

    pub(super) fn set_nodes(&self, own: SocketAddr, addresses: impl IntoIterator<Item = SocketAddr>) {
        let own = canonical_address(own);
        let others =
            addresses.into_iter().map(canonical_address).filter(|peer_addr| *peer_addr != own).collect();
        let mut table = self.table.locked();
        (table.own, table.others) = (Some(own), others);
    }

    pub(super) fn node_count(&self) -> usize {
        self.table.locked().others.len() + 1
    }

    /// Starts or prolongs the search for a path to a node.
    pub(super) fn report_silence(&self, peer: SocketAddr) {
        let (peer, mut table) = (canonical_address(peer), self.table.locked());
        if table.others.contains(&peer) {
            table.searches.entry(peer).or_default().record_silence();
            self.has_search.notify_one();
        }
    }

    /// Counts an echo as a direct answer. A peer ignores pings until gossip has told it of this node.
    pub(super) fn record_echo(&self, peer: SocketAddr) {
        if let Some(search) = self.table.locked().searches.get_mut(&peer) {
            search.record_answer(None, 0);
        }
    }

    /// Returns the node through which `peer` is reached, if any.
    pub(super) fn relay_to(&self, peer: SocketAddr) -> Option<SocketAddr> {
        if self.relayed.get() == 0 {
            return None;
        }
        self.table.locked().searches.get(&canonical_address(peer))?.relay()
    }

    /// Returns the peers that are reached through another node.
    pub(super) fn relayed_addresses(&self) -> Vec<SocketAddr> {
        let table = self.table.locked();
        table.searches.iter().filter_map(|(peer, search)| search.relay().and(Some(*peer))).collect()
    }

    /// Sends datagrams, each `stride` long, through the relay to `to`. Returns `false` if there is none.
    pub(super) fn send(
        &self,
        socket: &impl DirectSender,
        to: SocketAddr,
        stride: Option<usize>,
        datagrams: &[u8],
    ) -> bool {
        let Some(relay) = self.relay_to(to) else { return false };
        let Some(origin) = self.table.locked().own else { return false };
        for datagram in datagrams.chunks(stride.unwrap_or(datagrams.len()).max(1)) {
            for piece in split(self.next_datagram.fetch_add(1, Ordering::Relaxed), datagram) {
                let envelope = Envelope { leg: Leg::ToRelay, origin, target: to, body: Body::Piece(piece) };
                socket.send_direct(relay, &envelope);
            }
        }
        true
    }

    /// Handles an envelope. Returns the datagram that it completes, with its origin.
    pub(super) fn receive(
        &self,
        socket: &impl DirectSender,
        payload: Bytes,
    ) -> Option<(SocketAddr, Vec<u8>)> {
        let envelope = Envelope::decode(payload)?;
        if !self.table.locked().is_valid_envelope(&envelope) {
            return None;
        }

        let Envelope { leg, origin, target, body } = envelope;
        if leg == Leg::ToRelay {
            socket.send_direct(target, &Envelope { leg: Leg::FromRelay, origin, target, body });
            return None;
        }
        match body {
            Body::Piece(piece) => return Some((origin, self.reassembly.locked().add(origin, piece)?)),
            Body::Ping(probe) => {
                let (leg, hop) = if leg == Leg::Direct {
                    (Leg::Direct, origin)
                } else {
                    self.report_silence(origin);
                    (Leg::ToRelay, probe.first_hop)
                };
                let pong = Envelope { leg, origin: target, target: origin, body: Body::Pong(probe) };
                socket.send_direct(hop, &pong);
            }
            Body::Pong(probe) => {
                let mut table = self.table.locked();
                let age = table.round.checked_sub(probe.round)?;
                if age <= ANSWER_ROUNDS_MAX {
                    table
                        .searches
                        .get_mut(&origin)?
                        .record_answer((leg != Leg::Direct).then_some(probe.first_hop), age);
                }
            }
        }
        None
    }

    /// Runs the searches, and sleeps while there are none. Never returns.
    pub(super) async fn run(&self, socket: &impl DirectSender) {
        loop {
            if self.table.locked().searches.is_empty() {
                self.has_search.notified().await;
            }
            self.run_round(socket);
            tokio::time::sleep(PATH_SEARCH_INTERVAL.max(socket.patience() / 2)).await;
        }
    }

    fn run_round(&self, socket: &impl DirectSender) {
        let mut table = self.table.locked();
        let pings = table.next_round();
        let relayed = table.searches.values().filter_map(PathSearch::relay).count();
        self.relayed.set(i64::try_from(relayed).unwrap_or(i64::MAX));
        let (Some(origin), round) = (table.own, table.round) else { return };
        drop(table);
        for (target, first_hop) in pings {
            let leg = if first_hop == target { Leg::Direct } else { Leg::ToRelay };
            let ping = Envelope { leg, origin, target, body: Body::Ping(Probe { round, first_hop }) };
            socket.send_direct(first_hop, &ping);
        }
    }
}

impl RelayTable {
    /// Returns whether an envelope is at the right node, and names only nodes of the cluster.
    fn is_valid_envelope(&self, envelope: &Envelope) -> bool {
        let is_in_cluster = |addr| self.others.contains(addr);
        let is_for_me = self.own == Some(envelope.target);
        is_in_cluster(&envelope.origin)
            && match (envelope.leg, &envelope.body) {
                (Leg::ToRelay, _) => is_in_cluster(&envelope.target),
                (Leg::FromRelay, Body::Ping(probe) | Body::Pong(probe)) => {
                    is_for_me && is_in_cluster(&probe.first_hop)
                }
                (Leg::FromRelay | Leg::Direct, _) => is_for_me,
            }
    }

    /// Advances all searches. Returns the target and first hop of each ping to send.
    fn next_round(&mut self) -> Vec<(SocketAddr, SocketAddr)> {
        self.round += 1;
        // Nodes that are not silent themselves, in random order, which spreads the load.
        let mut candidates: Vec<_> =
            self.others.iter().filter(|addr| !self.searches.contains_key(addr)).collect();
        let order = RandomState::new();
        candidates.sort_by_cached_key(|addr| order.hash_one(addr));

        let mut pings = Vec::new();
        self.searches.retain(|&peer, search| {
            let before = search.relay();
            let round = self.others.contains(&peer).then(|| search.next_round()).flatten();
            let relay = round.and(search.relay());
            match relay {
                _ if relay == before => {}
                Some(relay) => {
                    tracing::warn!(%peer, %relay, "peer unreachable directly; relaying through another node")
                }
                None => tracing::info!(%peer, "stopped relaying traffic to a peer"),
            }
            if matches!(round, Some(Pings::Current | Pings::Search)) {
                pings.extend([peer].into_iter().chain(relay).map(|hop| (peer, hop)));
            }
            if round == Some(Pings::Search) {
                let tried = candidates.len().min(CANDIDATES_MAX);
                pings.extend(candidates[..tried].iter().map(|hop| (peer, **hop)));
                candidates.rotate_left(tried);
            }
            round.is_some()
        });
        pings
    }
}
