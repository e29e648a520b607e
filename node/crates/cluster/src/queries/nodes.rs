//! Sends queries, and decides for all of them how long a peer is awaited:
//!
//! 1. A peer whose version does not know the query is not asked.
//! 2. A peer that is dead or out of reach is not asked.
//! 3. Any other peer is awaited until it answers, it gets out of reach, or the caller's [`Wait`] is over.

use super::{Answers, Channel, NoAnswer, Query, Replies, Responder};
use crate::Cluster;
use crate::timers::{CUT_RETRY, CUT_TIME_MAX, LIVENESS_EVERY, TAKEOVER_MARGIN};
use futures_util::future::join_all;
use proto::id::{NodeRef, Tag};
use proto::wire::{NodeInfo, Phase};
use ringway_runtime::{BoxFuture, awake, boxed};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

/// A feature's handle for asking the other nodes.
#[derive(Clone, Debug)]
pub struct Nodes {
    cluster: Arc<Cluster>,
    transport: Arc<dyn Transport>,
}

/// How long a caller waits for a silent peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// For a caller that can do without the answer. The query never causes a takeover.
    AtMost(Duration),
    /// For a client's request that needs the answer. The cluster probes the peer, and may declare it dead.
    UntilJudged,
}

/// Carries encoded queries. A node uses its [`Links`](crate::Links), and a simulator its own network.
pub trait Transport: Debug + Send + Sync {
    /// Returns the encoded answer, or `None` if the exchange fails. Has no timeout.
    fn exchange<'a>(
        &'a self,
        to: &'a NodeInfo,
        channel: Channel,
        query: Vec<u8>,
    ) -> BoxFuture<'a, Option<Vec<u8>>>;

    /// Looks for another path to a peer whose answer is overdue.
    fn test_path(&self, _to: &NodeInfo) {}
}

impl Nodes {
    pub fn new(cluster: Arc<Cluster>, transport: Arc<dyn Transport>) -> Self {
        Self { cluster, transport }
    }

    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Asks one peer.
    pub async fn ask<Q: Query>(&self, node: NodeRef, query: &Q, wait: Wait) -> Result<Q::Answer, NoAnswer> {
        let topology = self.cluster.topology();
        let peer = topology.view.get(node).ok_or(NoAnswer::Unavailable)?;
        if !Q::SINCE.is_on(peer) {
            return Err(NoAnswer::Older);
        }
        if peer.phase == Phase::Dead || self.cluster.is_out_of_reach(node) {
            self.demand_judgement(node, wait);
            return Err(NoAnswer::Unavailable);
        }

        let query = query.encode().ok_or(NoAnswer::TooLarge)?;
        let answer = self.exchange(peer, Q::CHANNEL, query, wait).await?;
        Q::decode_answer(&answer).ok_or(NoAnswer::Failed)
    }

    /// Asks a peer for what only its process has. A verdict does not end the wait, since a node that was cut off continues
    /// as a new incarnation. Fails once the process has exited, or has been silent for [`CUT_TIME_MAX`].
    pub async fn ask_process<Q: Query>(&self, tag: Tag, query: &Q) -> Result<Q::Answer, NoAnswer> {
        let deadline = awake::Instant::now() + CUT_TIME_MAX.saturating_sub(self.proven_silence(tag));
        while !self.cluster.has_exited(tag) {
            // The peer is missing while this node joins.
            let node = self.cluster.topology().view.by_tag(tag).map(|info| info.node);
            if let Some(node) = node {
                match self.ask(node, query, Wait::UntilJudged).await {
                    Err(NoAnswer::Unavailable | NoAnswer::Silent | NoAnswer::Failed) => {}
                    settled => return settled,
                }
            }
            if awake::Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(CUT_RETRY).await;
        }
        Err(NoAnswer::Unavailable)
    }

    /// A node is dead, by a verdict or for gossip, only after it has been silent for its `takeover_after`.
    fn proven_silence(&self, tag: Tag) -> Duration {
        let topology = self.cluster.topology();
        match topology.view.by_tag(tag) {
            Some(info) if info.phase == Phase::Dead || topology.succession.has_verdict(info.node) => {
                info.takeover_after.unwrap_or_default()
            }
            Some(_) | None => Duration::ZERO,
        }
    }

    /// Asks some peers at once, for a caller that may stop at the first useful answer. Skips this node.
    pub fn ask_each<Q: Query>(
        &self,
        nodes: impl IntoIterator<Item = NodeRef>,
        query: Q,
        wait: Wait,
    ) -> Replies<Q::Answer> {
        let query = Arc::new(query);
        let mut replies = Replies::new();
        for node in nodes.into_iter().filter(|node| node.tag != self.cluster.me().tag) {
            let (nodes, query) = (self.clone(), query.clone());
            replies.add(node, async move { nodes.ask(node, &*query, wait).await });
        }
        replies
    }

    /// Asks all peers.
    pub async fn ask_peers<Q: Query>(&self, query: &Q, wait: Wait) -> Answers<Q::Answer> {
        self.gather(|node| self.ask(node, query, wait)).await
    }

    /// Asks all peers, and this node's own responder.
    pub async fn ask_all<Q: Query + Clone>(
        &self,
        own: &impl Responder<Q>,
        query: Q,
        wait: Wait,
    ) -> Answers<Q::Answer> {
        let own = awake::timeout(self.time_max(wait), own.respond(query.clone()));
        let (mut answers, own) = tokio::join!(self.ask_peers(&query, wait), own);
        answers.add(self.cluster.name().clone(), own.ok().flatten());
        answers
    }

    /// Runs `ask` for all peers at once, for an answer that takes several queries.
    pub async fn gather<A, F>(&self, ask: impl Fn(NodeRef) -> F) -> Answers<A>
    where
        F: Future<Output = Result<A, NoAnswer>>,
    {
        let me = self.cluster.me();
        let topology = self.cluster.topology();
        // Once a dead node's heirs are settled, they answer in its place.
        let is_replaced = |info: &NodeInfo| {
            info.phase == Phase::Dead && (topology.owns_nothing(info.node) || self.cluster.is_stranger(info))
        };
        let peers =
            Vec::from_iter(topology.view.nodes().iter().filter(|info| info.node != me && !is_replaced(info)));

        let replies = join_all(peers.iter().map(|peer| ask(peer.node))).await;
        let mut answers = Answers::new();
        for (peer, reply) in peers.into_iter().zip(replies) {
            if matches!(reply, Err(NoAnswer::Older)) {
                answers.older.insert(peer.name.clone());
            }
            answers.add(peer.name.clone(), reply.ok());
        }
        answers
    }

    /// Boxed, so that it is compiled once for all queries.
    fn exchange<'a>(
        &'a self,
        peer: &'a NodeInfo,
        channel: Channel,
        query: Vec<u8>,
        wait: Wait,
    ) -> BoxFuture<'a, Result<Vec<u8>, NoAnswer>> {
        boxed(async move {
            let exchange = awake::timeout(self.time_max(wait), self.transport.exchange(peer, channel, query));
            tokio::select! {
                biased;
                answer = exchange => answer.map_err(|_| NoAnswer::Silent)?.ok_or(NoAnswer::Failed),
                () = self.wait_until_out_of_reach(peer, wait) => Err(NoAnswer::Unavailable),
            }
        })
    }

    async fn wait_until_out_of_reach(&self, peer: &NodeInfo, wait: Wait) {
        loop {
            tokio::time::sleep(LIVENESS_EVERY).await;
            let is_out_of_reach = self.cluster.is_out_of_reach(peer.node);
            self.demand_judgement(peer.node, wait);
            if is_out_of_reach {
                return;
            }
            self.transport.test_path(peer);
        }
    }

    /// The cluster judges a silent node only on demand.
    fn demand_judgement(&self, node: NodeRef, wait: Wait) {
        if wait == Wait::UntilJudged {
            self.cluster.request_probe(node);
        }
    }

    fn time_max(&self, wait: Wait) -> Duration {
        match wait {
            Wait::AtMost(time_max) => time_max,
            // Ends the wait for a peer that sends beats, but no answer.
            Wait::UntilJudged => self.cluster.takeover_time_max() + TAKEOVER_MARGIN,
        }
    }
}
