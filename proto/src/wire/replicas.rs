//! Messages for listing a route's replicas at a node, for subscriptions and for nodes without a working replica.

use crate::id::RouteId;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;

/// Requests a route's replicas.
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

/// Requests the replicas of a route that the sender may use through the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferReplicas {
    pub route: RouteId,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicasOffered {
    pub replicas: Vec<OfferedReplica>,
}

/// A replica that has not failed recently, named as in a session's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedReplica {
    pub url: Arc<str>,
    pub address: Option<SocketAddr>,
}

wire_messages!(ListReplicas, ReplicasListed, OfferReplicas, ReplicasOffered);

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
