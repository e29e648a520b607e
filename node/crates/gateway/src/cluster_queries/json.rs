//! Sends a query in JSON to all nodes. The admin endpoint defines the queries, and answers them.

use super::ClusterQueries;
use proto::id::NodeName;
use ringway_cluster::version::Feature;
use ringway_peer::Peers;
use ringway_runtime::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub trait Responder: Send + Sync {
    /// Returns `None` for a query of a later version.
    fn respond<'a>(&'a self, query: &'a str) -> BoxFuture<'a, Option<Vec<u8>>>;
}

impl ClusterQueries {
    pub(crate) async fn answer_json(&self, query: &str) -> Option<Vec<u8>> {
        self.responder.get()?.upgrade()?.respond(query).await
    }

    /// Returns the answers by node, and the nodes that gave none within `time_max`.
    pub async fn query_json<A: DeserializeOwned>(
        &self,
        query: &impl Serialize,
        time_max: Duration,
    ) -> (Vec<(NodeName, A)>, BTreeSet<NodeName>) {
        let json = serde_json::to_string(query).expect("a query is plain data");
        let topology = self.cluster.topology();
        let ask = |peers: Arc<Peers>, node, address| {
            let is_able = topology.view.get(node).is_some_and(|info| Feature::JSON_QUERIES.is_on(info));
            let json = is_able.then(|| json.clone());
            async move { peers.query_json(node, address, json?, time_max).await }
        };
        let own = tokio::time::timeout(time_max, self.answer_json(&json));
        let ((mut responses, mut unreachable), own) = tokio::join!(self.query_peers(ask), own);
        responses.push((self.cluster.name().clone(), own.ok().flatten().unwrap_or_default()));
        responses.sort();

        let mut answers = Vec::new();
        for (name, response) in responses {
            match serde_json::from_slice(&response) {
                Ok(answer) => answers.push((name, answer)),
                Err(_) => drop(unreachable.insert(name)),
            }
        }
        (answers, unreachable)
    }
}
