//! Remembers the node that serves an affinity key of a stdio route, so that a change of the ring leaves a caller without a
//! session at its process.

use super::callers::CallerRecord;
use super::{CallerKey, CallerMemory};
use proto::id::Tag;
use proto::wire::MemoryUse;
use ringway_config::Route;
use ringway_decisions::ring::Position;
use ringway_mcp::memory::MemoryRecord;

/// The entry of one key. It lasts until the key has been unused for the route's `idle_timeout`.
pub struct KeyNode(CallerRecord);

/// Only the node matters, which need not be the one that runs the process.
const IN_USE: MemoryUse = MemoryUse { generation: 1, node: None, loss: None, has_helpers: false };

impl KeyNode {
    /// Returns `None` unless a key's process depends on the key's node. Any node finds the process of a saved state.
    pub(crate) fn new(memory: &CallerMemory, route: &Route, position: Position) -> Option<Self> {
        if route.keeps_state() || route.command()?.keeps_nothing_in_memory() {
            return None;
        }
        Some(Self(memory.caller_record(CallerKey::of_position(route.id, position), route.idle_timeout)))
    }

    pub fn get(&self) -> Option<Tag> {
        self.0.known().node
    }

    /// Asks the other nodes if this one has no entry, as just after its start.
    pub async fn refresh(&self) {
        self.0.load(IN_USE).await;
    }

    /// Records that `node` serves the key. Waits for the other nodes if that is a change.
    pub async fn set(&self, node: Tag) {
        self.0.store(MemoryUse { node: Some(node), ..IN_USE }).await;
        self.renew();
    }

    pub fn renew(&self) {
        self.0.keep_alive();
    }
}
