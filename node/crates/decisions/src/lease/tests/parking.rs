//! When a node counts as parked or idle.

use super::*;

/// Returns a pair in which node 2 has served alone and has just declared node 1 as its witness.
fn pair_with_a_new_witness() -> NodePair {
    let nodes = [1, 2].map(|tag| Lease::new(node(tag), 0, LeaseRules::ALL));
    let mut pair = NodePair { nodes, log: Vec::new(), now: 0 };
    for _ in 0..100 {
        pair.advance(20, |_| true);
    }
    assert!(pair.nodes[1].may_serve(pair.now));
    pair.nodes[1].set_nodes([(node(1), Phase::Active)].into_iter(), true, pair.now);
    pair.advance(20, |_| false);
    pair
}

#[test]
fn node_waiting_for_new_witness_is_not_reported_as_parked() {
    let mut pair = pair_with_a_new_witness();
    assert!(!pair.nodes[1].may_serve(pair.now) && !pair.nodes[1].is_parked(pair.now));
    pair.advance(BEAT_INTERVAL, |_| true);
    assert!(pair.nodes[1].may_serve(pair.now));
}

#[test]
fn unresponsive_new_witness_parks_node() {
    let mut pair = pair_with_a_new_witness();
    for _ in 0..LEASE / 20 {
        pair.advance(20, |_| false);
    }
    assert!(pair.nodes[1].is_parked(pair.now));
    assert_eq!(pair.nodes[1].missing_nodes(pair.now), [Tag(1)].into());
}

#[test]
fn expired_lease_parks_node_even_while_others_join() {
    let mut pair = NodePair::new();
    let until = pair.nodes[1].serves_until();
    pair.nodes[1].set_nodes([1, 3, 4].map(|tag| (node(tag), Phase::Active)).into_iter(), true, pair.now);
    pair.advance(LEASE / 2, |_| false);
    assert!(!pair.nodes[1].is_parked(until - 1) && pair.nodes[1].is_parked(until));
}

#[test]
fn fenced_node_is_parked_immediately() {
    let mut pair = NodePair::new();
    pair.nodes[1].handle_message(&LeaseMessage::new(node(1), node(2), LeaseMessageBody::Fenced), pair.now);
    assert!(pair.nodes[1].is_parked(pair.now));
}

#[test]
fn idle_lease_resumes_ticking_when_peer_is_unresponsive() {
    let mut pair = NodePair::new();
    for _ in 0..50 {
        pair.nodes.iter_mut().for_each(idle::request_beat);
        pair.advance(BEAT_INTERVAL - 1, |_| true);
        assert!(pair.nodes.iter().all(|node| idle::is_idle(node, pair.now)));
        assert_eq!(pair.nodes[1].serves_until(), pair.now + LEASE);
    }
    pair.advance(UNRESPONSIVE_AFTER + 1, |_| false);
    assert!(!pair.nodes.iter().any(|node| idle::is_idle(node, pair.now)));
}
