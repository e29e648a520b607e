//! The results of queries. Each keeps a missing answer apart from an empty one.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proto::id::{NodeName, NodeRef};
use ringway_runtime::{BoxFuture, boxed};
use std::collections::BTreeSet;

/// Why a node has given no answer. Only [`Older`](Self::Older) says anything about what the node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoAnswer {
    /// The node's version does not know the query.
    Older,
    /// The node is dead or out of reach.
    Unavailable,
    /// The time is over.
    Silent,
    /// The connection has failed, or the node can't answer.
    Failed,
    /// The query does not fit a frame, and was not sent.
    TooLarge,
}

/// The answers of all nodes.
#[derive(Debug)]
#[must_use]
pub struct Answers<A> {
    given: Vec<(NodeName, A)>,
    missing: BTreeSet<NodeName>,
    /// Those of the missing nodes whose version does not know the query.
    pub older: BTreeSet<NodeName>,
}

impl<A> Answers<A> {
    pub(super) fn new() -> Self {
        Self { given: Vec::new(), missing: BTreeSet::new(), older: BTreeSet::new() }
    }

    /// Adds the answer of a node, or records that it has given none.
    pub fn add(&mut self, node: NodeName, answer: Option<A>) {
        match answer {
            Some(answer) => self.given.push((node, answer)),
            None => _ = self.missing.insert(node),
        }
    }

    /// Returns whether every node has answered. Only then does a thing that no answer has not exist.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// Returns the answers sorted by node, and the nodes that have given none.
    pub fn into_parts(mut self) -> (Vec<(NodeName, A)>, BTreeSet<NodeName>) {
        self.given.sort_by(|(one, _), (other, _)| one.cmp(other));
        (self.given, self.missing)
    }
}

/// The replies of several nodes, in the order of their arrival. The queries continue when this is dropped.
#[derive(Debug)]
pub struct Replies<A> {
    pending: FuturesUnordered<BoxFuture<'static, Reply<A>>>,
}

type Reply<A> = (NodeRef, Result<A, NoAnswer>);

impl<A: Send + 'static> Replies<A> {
    pub(super) fn new() -> Self {
        Self { pending: FuturesUnordered::new() }
    }

    /// Runs one more query in a task. A caller adds this node's own answer like this.
    pub fn add(&mut self, node: NodeRef, query: impl Future<Output = Result<A, NoAnswer>> + Send + 'static) {
        let task = ringway_runtime::spawn(query);
        self.pending.push(boxed(async move { (node, task.await.unwrap_or(Err(NoAnswer::Failed))) }));
    }

    /// Returns the number of replies that [`Self::next`] has yet to return.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Returns `None` after the last reply. Cancel-safe.
    pub async fn next(&mut self) -> Option<Reply<A>> {
        self.pending.next().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, Tag};
    use std::time::Duration;
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    const NODE: NodeRef = NodeRef { tag: Tag(1), inc: Incarnation(1) };

    #[tokio::test(start_paused = true)]
    async fn query_that_panics_has_failed() {
        let mut replies = Replies::<()>::new();
        replies.add(NODE, async { panic!("a fault in a query") });
        let reply = timeout(Duration::from_secs(60), replies.next()).await;
        assert_eq!(reply, Ok(Some((NODE, Err(NoAnswer::Failed)))));
        assert_eq!(replies.next().await, None);
    }

    #[tokio::test]
    async fn query_outlasts_its_replies() {
        let (done, has_run) = oneshot::channel();
        Replies::new().add(NODE, async { done.send(()).map_err(|()| NoAnswer::Failed) });
        assert_eq!(has_run.await, Ok(()));
    }
}
