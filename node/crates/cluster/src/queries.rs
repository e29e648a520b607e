//! Asks all nodes of the cluster.
//!
//! A feature defines its queries as a serde enum, and answers them in a [`Responder`]. Queries travel as JSON, so the name
//! of a variant must be unique among all responders, and released variants and fields keep their names.

use crate::version::Feature;
use crate::{Cluster, PeerWait};
use proto::id::{NodeName, NodeRef};
use proto::wire::Phase;
use ringway_peer::Peers;
use ringway_runtime::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The answers by node, and the nodes that gave none.
pub type Answers<A> = (Vec<(NodeName, A)>, BTreeSet<NodeName>);

/// Answers one feature's queries at this node.
pub trait Responder: Send + Sync + 'static {
    type Query: Serialize + DeserializeOwned;

    /// Returns the answer as JSON, or `None` if this node can't give one.
    fn respond(&self, query: Self::Query) -> BoxFuture<'_, Option<Vec<u8>>>;
}

/// A handle through which a feature reaches all nodes.
#[derive(Clone, Debug)]
pub struct AllNodes {
    cluster: Arc<Cluster>,
    peers: Arc<Peers>,
    skipped: Vec<NodeRef>,
}

impl AllNodes {
    pub fn new(cluster: Arc<Cluster>, peers: Arc<Peers>) -> Self {
        Self { cluster, peers, skipped: Vec::new() }
    }

    /// Returns a handle that doesn't ask `nodes`, and reports them as having given no answer.
    #[must_use]
    pub fn skipping(&self, nodes: Vec<NodeRef>) -> Self {
        Self { skipped: nodes, ..self.clone() }
    }

    /// Asks the peers and this node's own responder, for at most `time_max`. The answers are sorted by node.
    pub async fn ask<R: Responder, A: DeserializeOwned>(
        &self,
        own: &R,
        query: R::Query,
        time_max: Duration,
    ) -> Answers<A> {
        let json = serde_json::to_string(&query).expect("a query is plain data");
        let (responses, mut silent) = self.exchange(json, own.respond(query), time_max).await;

        let mut answers = Vec::new();
        for (name, response) in responses {
            match serde_json::from_slice(&response) {
                Ok(answer) => answers.push((name, answer)),
                Err(_) => _ = silent.insert(name),
            }
        }
        (answers, silent)
    }

    async fn exchange(
        &self,
        json: String,
        own: BoxFuture<'_, Option<Vec<u8>>>,
        time_max: Duration,
    ) -> Answers<Vec<u8>> {
        let topology = self.cluster.topology();
        let ask = |peers: Arc<Peers>, node, address| {
            let is_able = topology.view.get(node).is_some_and(|info| Feature::JSON_QUERIES.is_on(info));
            let json = is_able.then(|| json.clone());
            async move { peers.query_json(node, address, json?, time_max).await }
        };
        let own = tokio::time::timeout(time_max, own);
        let ((mut responses, mut silent), own) = tokio::join!(self.ask_peers(ask), own);

        let own_name = self.cluster.name().clone();
        match own {
            Ok(Some(response)) => responses.push((own_name, response)),
            Ok(None) | Err(_) => _ = silent.insert(own_name),
        }
        responses.sort();
        (responses, silent)
    }

    /// Runs `query` for all other nodes concurrently. For the released queries that have frames of their own.
    pub async fn ask_peers<A, F>(&self, query: impl Fn(Arc<Peers>, NodeRef, SocketAddr) -> F) -> Answers<A>
    where
        A: Send + 'static,
        F: Future<Output = Option<A>> + Send + 'static,
    {
        let me = self.cluster.me();
        let topology = self.cluster.topology();
        let mut silent = BTreeSet::new();
        let mut queries = JoinSet::new();
        for info in topology.view.nodes() {
            let is_dead = info.phase == Phase::Dead;
            // Once a dead node's heirs are settled, they respond in its place.
            if info.node == me || (is_dead && topology.owns_nothing(info.node)) {
                continue;
            }
            if is_dead || self.skipped.contains(&info.node) {
                silent.insert(info.name.clone());
                continue;
            }
            let (name, node) = (info.name.clone(), info.node);
            let (cluster, peers) = (self.cluster.clone(), self.peers.clone());
            let pending = query(peers.clone(), node, info.peer);
            queries.spawn(async move {
                tokio::select! {
                    biased;
                    answer = pending => (name, answer),
                    never = (PeerWait { cluster: &cluster, peers: &peers, node }).keep_testing_path() => match never {},
                }
            });
        }

        let mut answers = Vec::new();
        while let Some(response) = queries.join_next().await {
            match response {
                Ok((name, Some(answer))) => answers.push((name, answer)),
                Ok((name, None)) => _ = silent.insert(name),
                Err(_) => {} // the task was cancelled by runtime shutdown
            }
        }
        (answers, silent)
    }
}

/// All of a node's responders, for the queries of its peers.
#[derive(Default, derive_more::Debug)]
#[debug("Responders")]
pub struct Responders(Vec<Arc<dyn JsonResponder>>);

impl Responders {
    #[must_use]
    pub fn with(mut self, responder: Arc<impl Responder>) -> Self {
        self.0.push(responder);
        self
    }

    /// Also returns `None` for a query of a later version.
    pub async fn respond(&self, json: &str) -> Option<Vec<u8>> {
        self.0.iter().find_map(|responder| responder.respond_if_known(json))?.await
    }
}

/// A [`Responder`] without the type of its queries.
trait JsonResponder: Send + Sync {
    fn respond_if_known(&self, json: &str) -> Option<BoxFuture<'_, Option<Vec<u8>>>>;
}

impl<R: Responder> JsonResponder for R {
    fn respond_if_known(&self, json: &str) -> Option<BoxFuture<'_, Option<Vec<u8>>>> {
        Some(self.respond(serde_json::from_str(json).ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers the queries of type `Q` with its own value.
    struct Constant<Q>(Q);

    impl<Q: Serialize + DeserializeOwned + Send + Sync + 'static> Responder for Constant<Q> {
        type Query = Q;

        fn respond(&self, _: Q) -> BoxFuture<'_, Option<Vec<u8>>> {
            Box::pin(async { serde_json::to_vec(&self.0).ok() })
        }
    }

    #[tokio::test]
    async fn query_goes_to_the_responder_that_knows_it() {
        let responders = Responders::default().with(Arc::new(Constant(7))).with(Arc::new(Constant(true)));
        assert_eq!(responders.respond("1").await, Some(b"7".into()));
        assert_eq!(responders.respond("false").await, Some(b"true".into()));
        assert_eq!(responders.respond(r#""later""#).await, None);
    }
}
