//! Asks single peers on behalf of a waiting web request.

use crate::timers::{OPTIONAL_QUERY_TIMEOUT, ROUTING_TIME};
use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_cluster::Cluster;
use ringway_peer::Peers;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;

#[derive(Clone, Debug)]
pub(super) struct PeerQueries {
    pub(super) cluster: Arc<Cluster>,
    pub(super) peers: Arc<Peers>,
}

impl PeerQueries {
    /// Returns `None` if the peer gives no answer, and as soon as the cluster finds the peer unavailable.
    pub(super) fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        node: NodeRef,
        query: &Q,
    ) -> impl Future<Output = Option<A>> + use<Q, A> {
        let json = serde_json::to_string(query).expect("a query is plain data");
        let Self { cluster, peers } = self.clone();
        async move {
            let address = cluster.topology().view.get(node)?.peer;
            let time_max = ROUTING_TIME.max(cluster.takeover_time_max());
            let answer = tokio::select! {
                biased;
                () = wait_until_unavailable(&cluster, node) => return None,
                answer = peers.query_json(node, address, json, time_max) => answer?,
            };
            serde_json::from_slice(&answer).ok()
        }
    }
}

/// The cluster judges a silent node only on demand.
async fn wait_until_unavailable(cluster: &Cluster, node: NodeRef) {
    while !cluster.is_unavailable(node) {
        tokio::time::sleep(OPTIONAL_QUERY_TIMEOUT).await;
        cluster.request_probe(node);
    }
}

/// Returns whether a node that is missing from this node's view is missing from the cluster.
pub(super) fn sees_cluster(cluster: &Cluster) -> bool {
    cluster.phase() != Phase::Joining && !cluster.lacks_quorum()
}
