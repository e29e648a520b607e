//! Asks a node for the replicas of a route, so that a subscriber can listen to all of them.

use super::{Kind, Message};
use crate::id::RouteId;
use serde::{Deserialize, Serialize};

/// Only for nodes of [`WireVersion::LISTED_REPLICAS`](super::WireVersion::LISTED_REPLICAS).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListReplicas {
    pub route: RouteId,
}

/// The replicas that get requests without a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicasListed {
    pub replicas: Vec<ListedReplica>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedReplica {
    /// Its [`UpstreamTag`](crate::id::UpstreamTag).
    pub tag: u64,
    /// It is on loopback or at a socket file, so the same tag means another server on another host.
    pub is_local: bool,
}

impl Message for ListReplicas {
    const KIND: Kind = Kind::ListReplicas;
}

impl Message for ReplicasListed {
    const KIND: Kind = Kind::ReplicasListed;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn lists_of_replicas_are_golden() {
        assert_golden(&ListReplicas { route: RouteId(7) }, "01230000000107", &mut Vec::new());
        let listed = ReplicasListed { replicas: vec![ListedReplica { tag: 300, is_local: true }] };
        assert_golden(&listed, "01240000000501fb2c0101", &mut Vec::new());
    }
}
