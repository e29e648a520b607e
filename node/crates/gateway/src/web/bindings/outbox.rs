//! Sends new bindings to their holders. Each holder gets one query at a time, with all bindings that have arrived since the last.

use super::{Binding, BindingQuery};
use crate::web::peer_queries::PeerQueries;
use proto::id::NodeRef;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;

/// At up to 250 bytes each, a batch fits a frame of 128 KiB.
pub(super) const BATCH_LEN: usize = 500;

#[derive(Debug)]
pub(super) struct Outbox {
    queries: PeerQueries,
    /// Has an entry for each holder whose task is running.
    queues: Mutex<HashMap<NodeRef, Vec<Queued>>>,
}

#[derive(Debug)]
struct Queued {
    binding: Binding,
    confirmed: mpsc::Sender<()>,
}

impl Outbox {
    pub(super) fn new(queries: PeerQueries) -> Self {
        Self { queries, queues: Mutex::default() }
    }

    /// Waits until one of the holders has the binding, or all have failed.
    pub(super) async fn send(self: &Arc<Self>, binding: Binding, holders: impl Iterator<Item = NodeRef>) {
        let (confirmed, mut confirmations) = mpsc::channel(1);
        for holder in holders {
            self.enqueue(holder, Queued { binding, confirmed: confirmed.clone() });
        }
        drop(confirmed);
        confirmations.recv().await;
    }

    fn enqueue(self: &Arc<Self>, holder: NodeRef, queued: Queued) {
        match self.queues.locked().entry(holder) {
            Entry::Occupied(mut queue) => queue.get_mut().push(queued),
            Entry::Vacant(free) => {
                free.insert(vec![queued]);
                ringway_runtime::spawn(self.clone().empty_queue(holder));
            }
        }
    }

    async fn empty_queue(self: Arc<Self>, holder: NodeRef) {
        while let Some(batch) = self.next_batch(holder) {
            let query = BindingQuery::StoreBindings(batch.iter().map(|queued| queued.binding).collect());
            let answer: Option<Vec<Binding>> = self.queries.ask(holder, &query).await;
            if answer.is_some() {
                for queued in batch {
                    let _ = queued.confirmed.try_send(()); // another holder may have been faster
                }
            }
        }
    }

    fn next_batch(&self, holder: NodeRef) -> Option<Vec<Queued>> {
        let mut queues = self.queues.locked();
        let queue = queues.get_mut(&holder)?;
        if queue.is_empty() {
            queues.remove(&holder);
            return None;
        }
        Some(queue.drain(..queue.len().min(BATCH_LEN)).collect())
    }
}
