//! Sends an owner's versions to one standby, one at a time.
//!
//! A transfer outlives the save that has started it, and the owner too. A late standby thus catches up by itself, and skips
//! the versions that were replaced meanwhile.

use super::client::{HolderClient, PutRole};
use super::copy::LocalCopy;
use super::error::{Result, StateError};
use super::network::StatePeer;
use bytes::Bytes;
use proto::wire::StateHead;
use ringway_runtime::MutexExt;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;

#[derive(Debug)]
pub(super) struct Feed {
    client: HolderClient,
    peer: StatePeer,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    is_sending: bool,
    next: Option<Put>,
    /// The failure of the latest version, if its save had ended before.
    late_failure: Option<StateError>,
}

/// A version for a standby.
#[derive(Debug)]
pub(super) struct Put {
    pub(super) copy: Arc<LocalCopy>,
    pub(super) head: StateHead,
    pub(super) role: PutRole,
    pub(super) new_chunks: Vec<Bytes>,
    /// Has room for the outcome, and is closed once the save needs none.
    pub(super) outcomes: mpsc::Sender<PutOutcome>,
}

/// The result of sending a version to a peer.
#[derive(Debug)]
pub(super) struct PutOutcome {
    pub(super) peer: StatePeer,
    pub(super) result: Result<()>,
}

impl Feed {
    pub(super) fn new(client: HolderClient, peer: StatePeer) -> Arc<Self> {
        Arc::new(Self { client, peer, queue: Mutex::default() })
    }

    /// Sends a version after the running transfer, in place of any version that still waits.
    pub(super) fn send(self: &Arc<Self>, put: Put) {
        let mut queue = self.queue.locked();
        queue.next = Some(put);
        queue.late_failure = None;
        if !queue.is_sending {
            queue.is_sending = true;
            ringway_runtime::spawn(self.client.holder.transfers.track_future(self.clone().run()));
        }
    }

    pub(super) fn take_late_failure(&self) -> Option<StateError> {
        self.queue.locked().late_failure.take()
    }

    async fn run(self: Arc<Self>) {
        while let Some(Put { copy, head, role, new_chunks, outcomes }) = self.take_next() {
            let result = self.client.put(&self.peer, &copy, head, role, new_chunks).await;
            if let Err(unread) = outcomes.try_send(PutOutcome { peer: self.peer.clone(), result }) {
                self.record_late(&copy, unread.into_inner().result);
            }
        }
    }

    fn take_next(&self) -> Option<Put> {
        let mut queue = self.queue.locked();
        queue.is_sending = queue.next.is_some();
        queue.next.take()
    }

    /// Records an outcome that came after its save had ended.
    pub(super) fn record_late(&self, copy: &LocalCopy, result: Result<()>) {
        let Err(error) = result else { return };
        let mut queue = self.queue.locked();
        // A replaced version may fail only because the owner has dropped its chunks.
        if queue.next.is_none() {
            queue.late_failure = Some(error);
            copy.mark_standby_behind();
        }
    }
}
