//! Tests the probes of a node that is no witness.

use super::*;

#[test]
fn few_probes_keep_a_node_responsive_after_a_request() {
    let mut cluster = TestCluster::with_nodes(30);
    let lease = cluster.nodes.get_mut(&node(1)).expect("the first node");
    let is_distant = |peer: &NodeRef| !lease.heirs().contains(peer) && !lease.needs_lifeline_now(*peer);
    let peer = (2..=30).map(node).find(is_distant).expect("most nodes");
    lease.probe(peer, cluster.now);

    let mut acknowledged = BTreeSet::new();
    for _ in 0..PROBE_DURATION / 20 {
        cluster.advance(20);
        let lease = &cluster.nodes[&node(1)];
        assert!(lease.has_shown_life(peer, cluster.now));
        acknowledged.insert(lease.own.last_acknowledged(peer));
    }
    assert!(acknowledged.len() <= 10, "{acknowledged:?}");
}
