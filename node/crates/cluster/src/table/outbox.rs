//! Sends entries until their holders have confirmed them, or have ended.
//!
//! One task for each holder sends a batch at a time, with the entries that have been queued since the last batch. A
//! queue holds ids, so a holder always gets an entry's present value.

use super::entries::Id;
use super::{Answer, Entry, Message, Request, Table};
use crate::queries::{NoAnswer, Wait};
use crate::timers::{COPY_RETRY, NODE_QUERY_TIMEOUT};
use futures_util::future::join_all;
use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_runtime::MutexExt;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::{Notify, mpsc};

/// At up to 250 bytes each, so many bindings fit one frame.
pub(super) const BATCH_LEN: usize = 500;

/// The entries that one holder lacks.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// New entries, whose writers may be waiting. These go first.
    awaited: VecDeque<Queued>,
    /// Copies for a new holder, and entries whose first attempt has failed.
    backlog: BTreeSet<Id>,
    /// Ends the pause after a failure.
    has_awaited: Arc<Notify>,
}

#[derive(Debug)]
struct Queued {
    id: Id,
    /// Gets a message if the holder confirms the entry.
    writer: Option<mpsc::UnboundedSender<()>>,
}

/// The outcome of the first attempt at each holder. The table keeps sending when this is dropped.
#[derive(Debug, Default)]
pub struct Confirmations {
    channel: Option<(mpsc::UnboundedSender<()>, mpsc::UnboundedReceiver<()>)>,
    expected: usize,
}

impl Confirmations {
    /// Waits until one other node has the entry. Returns `false` if all attempts fail, or there is no other holder.
    pub async fn first(self) -> bool {
        self.wait_for(1).await
    }

    /// Waits for all attempts, and returns whether all holders have the entry.
    pub async fn all(self) -> bool {
        let expected = self.expected;
        self.wait_for(expected).await
    }

    async fn wait_for(self, count: usize) -> bool {
        let Some((sender, mut receiver)) = self.channel else { return count == 0 };
        drop(sender); // the channel now closes after the last attempt
        for _ in 0..count {
            if receiver.recv().await.is_none() {
                return false;
            }
        }
        true
    }

    fn expect_one(&mut self) -> mpsc::UnboundedSender<()> {
        self.expected += 1;
        let (sender, _) = self.channel.get_or_insert_with(mpsc::unbounded_channel);
        sender.clone()
    }
}

impl<E: Entry> Table<E> {
    pub(super) fn send_awaited(&self, holder: NodeRef, id: Id, confirmations: &mut Confirmations) {
        self.enqueue(holder, |queue| {
            queue.awaited.push_back(Queued { id, writer: Some(confirmations.expect_one()) });
            queue.has_awaited.notify_one();
        });
    }

    pub(super) fn send_later(&self, holder: NodeRef, id: Id) {
        self.enqueue(holder, |queue| _ = queue.backlog.insert(id));
    }

    fn enqueue(&self, holder: NodeRef, add: impl FnOnce(&mut Queue)) {
        let mut queues = self.queues.locked();
        let queue = queues.entry(holder).or_insert_with(|| {
            let table = self.this.upgrade().expect("a table lives in its Arc");
            ringway_runtime::spawn(table.empty_queue(holder));
            Queue::default()
        });
        add(queue);
    }

    async fn empty_queue(self: Arc<Self>, holder: NodeRef) {
        let mut has_failed = false;
        while let Some(batch) = self.next_batch(holder, has_failed) {
            let is_awaited = batch.iter().flat_map(|queued| &queued.writer).any(|writer| !writer.is_closed());
            let wait = if is_awaited { Wait::UntilJudged } else { Wait::AtMost(NODE_QUERY_TIMEOUT) };
            let sending = batch.chunks(E::Message::ENTRIES_MAX).map(|part| self.send(holder, part, wait));
            let failed = join_all(sending).await.concat();
            drop(batch); // ends the writers' wait

            has_failed = !failed.is_empty();
            if has_failed {
                self.retry_later(holder, failed).await;
            }
        }
    }

    /// Returns `None` and removes the queue once it is empty, or its holder has ended.
    fn next_batch(&self, holder: NodeRef, has_failed: bool) -> Option<Vec<Queued>> {
        let is_alive =
            self.nodes.cluster().topology().view.get(holder).is_some_and(|info| info.phase != Phase::Dead);
        let mut queues = self.queues.locked();
        let queue = queues.get_mut(&holder)?;

        let mut batch = Vec::from_iter(queue.awaited.drain(..queue.awaited.len().min(BATCH_LEN)));
        // Each new entry causes an attempt, which must stay cheap while the holder is down.
        let takes_backlog = !has_failed || batch.is_empty();
        while takes_backlog
            && batch.len() < BATCH_LEN
            && let Some(id) = queue.backlog.pop_first()
        {
            batch.push(Queued { id, writer: None });
        }

        if batch.is_empty() || !is_alive {
            queues.remove(&holder);
            return None;
        }
        Some(batch)
    }

    /// Sends entries in as few messages as their size allows. Returns the ids that need another attempt.
    async fn send(&self, holder: NodeRef, batch: &[Queued], wait: Wait) -> Vec<Id> {
        let mut failed = Vec::new();
        let mut parts = vec![batch];
        while let Some(part) = parts.pop() {
            match self.store_at(holder, part, wait).await {
                Ok(()) => {
                    for writer in part.iter().flat_map(|queued| &queued.writer) {
                        let _ = writer.send(()); // another holder may have been faster
                    }
                }
                Err(NoAnswer::TooLarge) if part.len() > 1 => {
                    parts.extend(part.chunks(part.len().div_ceil(2)))
                }
                Err(NoAnswer::TooLarge) => {
                    tracing::warn!(table = E::NAME, "an entry is too large to be copied to other nodes");
                }
                Err(_) => failed.extend(part.iter().map(|queued| queued.id)),
            }
        }
        failed
    }

    async fn store_at(&self, holder: NodeRef, part: &[Queued], wait: Wait) -> Result<(), NoAnswer> {
        let entries = {
            let known = self.entries.locked();
            Vec::from_iter(part.iter().filter_map(|queued| known.get(queued.id)).cloned())
        };
        if !entries.is_empty() {
            self.request(holder, Request::Store(entries), wait).await?;
        }
        Ok(())
    }

    pub(super) async fn request(
        &self,
        node: NodeRef,
        request: Request<E>,
        wait: Wait,
    ) -> Result<Vec<E>, NoAnswer> {
        let message = E::Message::from_request(request).ok_or(NoAnswer::Failed)?;
        self.nodes.ask(node, &message, wait).await.map(Answer::into_entries)
    }

    /// Puts the ids back, and pauses until the next attempt is due.
    async fn retry_later(&self, holder: NodeRef, ids: Vec<Id>) {
        let has_awaited = {
            let mut queues = self.queues.locked();
            let Some(queue) = queues.get_mut(&holder) else { return };
            queue.backlog.extend(ids);
            // The table's bound limits the backlog too.
            let known = self.entries.locked();
            if queue.backlog.len() > 2 * known.len() {
                queue.backlog.retain(|id| known.get(*id).is_some());
            }
            if !queue.awaited.is_empty() {
                return;
            }
            queue.has_awaited.clone()
        };
        let _ = tokio::time::timeout(COPY_RETRY, has_awaited.notified()).await;
    }
}
