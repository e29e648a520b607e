//! Connects a channel to a stdio server with the record of the memory that its client has used.

use crate::channel::RenewableFlag;
use crate::loss::Loss;
use proto::wire::MemoryUse;
use ringway_runtime::{BoxFuture, MutexExt};
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, OnceLock};

/// What a process and the holder of its client's record say to each other, among the client's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryMessage {
    /// To a process: the client has a record, which the process can ask for.
    Offer,
    /// From a process, which describes itself: which process has the client used?
    Question(MemoryUse),
    Answer(MemoryUse),
    /// From a process: what the client relies on from now on.
    Report(MemoryUse),
}

/// Stores one client's [`MemoryUse`] where it outlives the process and the node.
pub trait MemoryRecord: Send + Sync {
    /// Returns the recorded use, for a comparison with the `current` one.
    fn load(&self, current: MemoryUse) -> BoxFuture<'_, MemoryUse>;

    /// Returns the use as this node knows it, if other channels change the record too.
    fn peek(&self) -> Option<MemoryUse> {
        None
    }

    /// Resolves when other nodes have the use too, or are too slow to wait for.
    fn store(&self, used: MemoryUse) -> BoxFuture<'_, ()>;

    /// Notes that a refusal is about to leave, so that calls which the client has sent before can be refused too.
    fn note_refusal(&self, _: Loss) {}

    /// Notes that the client is still there, for a record that would expire.
    fn keep_alive(&self) {}
}

/// What the holder of a channel shares with the host.
#[derive(Default, derive_more::Debug)]
pub struct MemoryLink {
    /// Set late, because of a cycle: a session exists only after its server has answered `initialize`.
    #[debug(skip)]
    pub record: OnceLock<Box<dyn MemoryRecord>>,
    /// From the process's latest report.
    pub has_helpers: AtomicBool,
    /// Never set behind a stub.
    pub is_renewable: RenewableFlag,
    /// Whether the client would be refused after the process has ended, by the latest report.
    pub is_relied_on: AtomicBool,
    /// What the client had used when it sent the calls that wait in this channel. The record may have changed since, if
    /// the client was told through another channel.
    pub use_at_call: Mutex<Option<MemoryUse>>,
}

impl MemoryLink {
    /// Notes that a call enters a channel without other calls.
    pub fn note_first_call(&self) {
        *self.use_at_call.locked() = self.record.get().and_then(|record| record.peek());
    }
}
