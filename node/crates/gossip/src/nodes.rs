//! Converts between chitchat's key-value states and nodes.

use crate::board::Values;
use crate::table::NodeTable;
use chitchat::{Chitchat, ChitchatId, NodeState};
use proto::id::{ClusterName, Incarnation, NodeName, NodeRef, Tag};
use proto::wire::{NodeInfo, Phase, WIRE_VERSION};
use std::net::SocketAddr;
use std::time::Duration;

/// Nodes with the number of sessions that each owns.
pub type Census = Vec<(NodeInfo, u32)>;

/// Only announced, like [`WIRE`]. Version 0.8.0 sends no summaries while a node lacks this key, so it is the first key.
pub(super) const READS_SUMMARIES: &str = "summaries";
const INCARNATION: &str = "incarnation";
const PHASE: &str = "phase";
const LISTEN: &str = "listen";
const ADMIN: &str = "admin";
const VERSION: &str = "version";
/// Version 0.8.0 gives no state to a node that lacks this key.
const WIRE: &str = "wire";
const ZONE: &str = "zone";
/// Key of [`NodeInfo::takeover_after`], in milliseconds.
const TAKEOVER_AFTER: &str = "takeover_after";
const SESSIONS: &str = "sessions";
/// All other keys belong to a node's [`Values`].
const NODE_KEYS: [&str; 10] =
    [READS_SUMMARIES, INCARNATION, PHASE, LISTEN, ADMIN, VERSION, WIRE, ZONE, TAKEOVER_AFTER, SESSIONS];

/// Sets all keys of a node that joins the cluster.
pub(super) fn announce(state: &mut NodeState, own_state: &NodeInfo) {
    // Optional keys are set first, so that they have arrived when a reader finds the required keys complete.
    state.set(WIRE, WIRE_VERSION);
    if let Some(zone) = &own_state.zone {
        state.set(ZONE, zone);
    }
    announce_takeover_after(state, own_state.takeover_after);
    announce_incarnation(state, own_state.node.inc);
    announce_phase(state, own_state.phase);
    announce_sessions(state, 0);
    state.set(LISTEN, own_state.listen);
    state.set(ADMIN, own_state.admin);
    state.set(VERSION, &own_state.version);
}

/// Announces the phase. Repeating a value is free: chitchat sends only changes.
pub(super) fn announce_phase(own_state: &mut NodeState, phase: Phase) {
    own_state.set(PHASE, phase.as_str());
}

pub(super) fn announce_takeover_after(own_state: &mut NodeState, silence: Option<Duration>) {
    own_state.set(TAKEOVER_AFTER, silence.map(|silence| silence.as_millis().to_string()).unwrap_or_default());
}

/// Announces the incarnation, and returns whether it has changed.
pub(super) fn announce_incarnation(own_state: &mut NodeState, inc: Incarnation) -> bool {
    let before = own_state.max_version();
    own_state.set(INCARNATION, inc.0);
    own_state.max_version() != before
}

pub(super) fn announce_sessions(own_state: &mut NodeState, sessions: u32) {
    own_state.set(SESSIONS, sessions);
}

pub(super) fn announce_values(own_state: &mut NodeState, values: &Values) {
    for (key, value) in values.iter() {
        debug_assert!(!NODE_KEYS.contains(&key), "the key {key} is taken");
        own_state.set(key, value);
    }
}

pub(super) fn parse_values(state: &NodeState) -> Values {
    let mut values = Values::default();
    for (key, value) in state.key_values().filter(|(key, _)| !NODE_KEYS.contains(key)) {
        values.set(key, value);
    }
    values
}

pub(super) fn peer_addresses(chitchat: &Chitchat) -> Vec<SocketAddr> {
    let me = chitchat.self_chitchat_id();
    chitchat.node_states().keys().filter(|id| *id != me).map(|id| id.gossip_advertise_addr).collect()
}

pub(super) fn nodes_named(
    chitchat: &Chitchat,
    cluster: &ClusterName,
    table: &NodeTable,
    name: &NodeName,
) -> Vec<(NodeInfo, u64)> {
    let me = chitchat.self_chitchat_id();
    let tag = Tag::from_name(cluster.as_str(), name);
    let others = chitchat.node_states().iter().filter(|(id, _)| *id != me);
    let nodes = others.filter_map(|(id, state)| {
        let info = parse_node(cluster, id, state)?;
        Some((info, table.heartbeat(id)))
    });
    nodes.filter(|(info, _)| info.node.tag == tag).collect()
}

/// Returns the client address of a node listening at `listen`. A wildcard is replaced by the node's peer IP, unless the
/// listener does not accept that address family.
pub fn client_address(listen: SocketAddr, peer: SocketAddr) -> SocketAddr {
    let peer = peer.ip().to_canonical();
    let is_accepted = listen.is_ipv6() || peer.is_ipv4();
    if listen.ip().is_unspecified() && is_accepted { SocketAddr::new(peer, listen.port()) } else { listen }
}

/// Parses a node. Returns `None` while the node's keys are incomplete or invalid.
pub(super) fn parse_node(cluster: &ClusterName, id: &ChitchatId, state: &NodeState) -> Option<NodeInfo> {
    let name: NodeName = id.node_id.parse().ok()?;
    let address = |key| state.get(key)?.parse::<SocketAddr>().ok();
    // An unknown phase from a later version counts as draining: the node keeps its sessions and gets no new ones.
    let phase = Phase::from_word(state.get(PHASE)?).unwrap_or(Phase::Draining);
    // A reborn process has a different incarnation from the one in its chitchat id.
    let inc = Incarnation(state.get(INCARNATION)?.parse().ok()?);
    Some(NodeInfo {
        node: NodeRef { tag: Tag::from_name(cluster.as_str(), &name), inc },
        name,
        phase,
        listen: address(LISTEN)?,
        peer: id.gossip_advertise_addr,
        admin: address(ADMIN)?,
        version: state.get(VERSION)?.to_owned(),
        zone: state.get(ZONE).and_then(|zone| zone.parse().ok()),
        takeover_after: takeover_after(state),
    })
}

pub(super) fn sessions(state: &NodeState) -> u32 {
    state.get(SESSIONS).and_then(|count| count.parse().ok()).unwrap_or(0)
}

pub(super) fn takeover_after(state: &NodeState) -> Option<Duration> {
    state.get(TAKEOVER_AFTER)?.parse::<u32>().ok().map(|ms| Duration::from_millis(ms.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(address: &str) -> SocketAddr {
        address.parse().expect("an address")
    }

    #[test]
    fn wildcard_becomes_the_peer_address() {
        for (listen, peer, expected) in [
            ("0.0.0.0:8080", "10.0.0.1:7400", "10.0.0.1:8080"),
            ("[::]:8080", "10.0.0.1:7400", "10.0.0.1:8080"),
            ("[::]:8080", "[fd00::1]:7400", "[fd00::1]:8080"),
            ("0.0.0.0:8080", "[fd00::1]:7400", "0.0.0.0:8080"),
            ("192.0.2.1:8080", "10.0.0.1:7400", "192.0.2.1:8080"),
        ] {
            assert_eq!(client_address(address(listen), address(peer)), address(expected));
        }
    }
}
