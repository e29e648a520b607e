//! Messages for listing a route's replicas at a node, so that a subscription can cover all of them.

use crate::id::RouteId;
use serde::{Deserialize, Serialize};

/// Requests a route's replicas. Requires [`WireVersion::LISTED_REPLICAS`](super::WireVersion::LISTED_REPLICAS).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListReplicas {
    pub route: RouteId,
}

/// The replicas of a route that serve sessionless requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicasListed {
    pub replicas: Vec<ListedReplica>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedReplica {
    /// The replica's [`UpstreamTag`](crate::id::UpstreamTag).
    pub tag: u64,
    /// Whether the replica is on loopback or a Unix socket, so that the same tag means a different server on another
    /// host.
    pub is_local: bool,
}

wire_messages!(ListReplicas, ReplicasListed);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn replica_lists_match_golden_bytes() {
        assert_golden(&ListReplicas { route: RouteId(7) }, "01230000000107");
        let listed = ReplicasListed { replicas: vec![ListedReplica { tag: 300, is_local: true }] };
        assert_golden(&listed, "01240000000501fb2c0101");
    }
}
