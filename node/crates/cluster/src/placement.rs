//! Places new sessions on nodes.

use super::{Cluster, random_bytes, random_u64};
use proto::id::{NodeRef, Nonce};
use proto::wire::Phase;
use ringway_decisions::placement;
use ringway_decisions::ring::Position;
use std::sync::atomic::Ordering;

/// Nonces generated per batch. A cluster of three needs 3 draws on average; 16 suffice in 99.8 % of cases.
const NONCE_BATCH: usize = 16;

/// Chooses the node for a new session.
pub fn choose_opener(cluster: &Cluster, tried: &[NodeRef]) -> Option<NodeRef> {
    let me = cluster.me();
    let topology = cluster.topology.borrow();
    let nodes = topology.ring.nodes();
    let sessions = |index: usize| {
        let is_me = nodes[index] == me;
        if is_me {
            cluster.sessions.load(Ordering::Relaxed)
        } else {
            topology.session_count(topology.on_ring[index])
        }
    };

    // The view reflects this node's own drain with a short delay.
    let is_usable = |index: usize| {
        !tried.contains(&nodes[index])
            && (nodes[index] != me || (cluster.phase() == Phase::Active && cluster.is_in_contact()))
            && !topology.succession.has_verdict(nodes[index])
    };
    placement::choose_opener(me, &topology.ring, sessions, is_usable, [random_u64(), random_u64()])
}

/// Chooses the node for a new session of the caller at `position`, which probably has the caller's other sessions.
pub fn choose_opener_at(cluster: &Cluster, position: Position, tried: &[NodeRef]) -> Option<NodeRef> {
    let topology = cluster.topology();
    let is_usable =
        |node: &NodeRef| !tried.contains(node) && (*node != cluster.me() || cluster.phase() == Phase::Active);
    topology.ring.successors(position).find(is_usable)
}

/// Draws a nonce whose position on the ring belongs to this node.
pub fn draw_nonce(cluster: &Cluster) -> Nonce {
    let topology = cluster.topology();
    // Batched, since each call to the system's random source costs about 300 ns.
    let mut drawn = [0; 12 * NONCE_BATCH];
    let mut used = NONCE_BATCH;
    placement::draw_nonce(&topology.ring, cluster.me(), || {
        if used == NONCE_BATCH {
            drawn = random_bytes();
            used = 0;
        }
        used += 1;
        Nonce(*drawn[(used - 1) * 12..].first_chunk().expect("twelve bytes per nonce"))
    })
}

/// Draws the nonce of a session that is to have the same heirs as `leader`.
pub fn draw_nonce_beside(cluster: &Cluster, leader: Nonce) -> Nonce {
    placement::draw_nonce_beside(&cluster.topology().ring, leader, Nonce(random_bytes()))
}

/// Returns this node's index among the nodes of the ring.
pub fn rank(cluster: &Cluster) -> usize {
    let me = cluster.me();
    cluster.topology().ring.nodes().iter().position(|node| *node == me).unwrap_or_default()
}
