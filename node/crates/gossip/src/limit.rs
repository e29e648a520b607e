//! Warns before the cluster exceeds chitchat's node limit. Each message lists all nodes in at most 65,507 bytes, of
//! which 100 must remain for deltas; otherwise chitchat panics on every node. A node takes 41 bytes (53 with IPv6)
//! plus its name, so the limit is between 560 nodes (64-letter names, IPv6) and 1,200 (13 letters, IPv4). Ended nodes
//! count for another half of [`DEAD_NODE_GRACE`](crate::timers::DEAD_NODE_GRACE), and up to all of it at
//! nodes that have joined since.

use chitchat::{Chitchat, ChitchatId, Serializable};
use std::collections::BTreeSet;

/// Bytes available for nodes in a message: the total minus the message type, the count and the space for deltas.
const DIGEST_LEN_MAX: usize = 65_507 - 1 - 2 - 100;
/// Bytes per node besides its id: heartbeat, latest version and latest deleted version.
const NODE_OVERHEAD: usize = 3 * 8;
/// Warns early, since a rolling restart lists each node twice for a while.
const WARN_AT_PERCENT: usize = 50;

/// Returns whether the number of nodes is above the threshold, and warns if it was not before.
pub(super) fn check(chitchat: &Chitchat, was_near_limit: bool) -> bool {
    let forgotten: BTreeSet<_> = chitchat.scheduled_for_deletion_nodes().collect();
    let listed = chitchat.node_states().keys().filter(|id| !forgotten.contains(id));
    let (nodes, percent) = digest_usage(listed);
    let is_near_limit = percent >= WARN_AT_PERCENT;
    if is_near_limit && !was_near_limit {
        tracing::warn!(
            members = nodes,
            limit = nodes * 100 / percent,
            "the cluster nears its maximum size, beyond which all nodes fail; nodes that have left or \
             restarted count for some minutes more: use fewer, larger nodes or shorter names"
        );
    }
    is_near_limit
}

/// Returns the number of nodes, and the percentage of a message's capacity that they use.
fn digest_usage<'a>(nodes: impl Iterator<Item = &'a ChitchatId>) -> (usize, usize) {
    let (count, len) =
        nodes.fold((0, 0), |(count, len), id| (count + 1, len + id.serialized_len() + NODE_OVERHEAD));
    (count, len * 100 / DIGEST_LEN_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_ids(count: usize, name_len: usize) -> Vec<ChitchatId> {
        let id = |number| ChitchatId::new(format!("{number:0name_len$}"), 1, ([10, 0, 0, 1], 7400).into());
        (0..count).map(id).collect()
    }

    #[test]
    fn limit_matches_chitchat_panic_threshold() {
        // chitchat requires `MAX_UDP_DATAGRAM_PAYLOAD_SIZE - 1 - digest >= 100`.
        for (name_len, limit) in [(13, 1_211), (64, 622)] {
            assert!(digest_usage(node_ids(limit, name_len).iter()).1 < 100);
            assert_eq!(digest_usage(node_ids(limit + 1, name_len).iter()).1, 100);
        }
    }
}
