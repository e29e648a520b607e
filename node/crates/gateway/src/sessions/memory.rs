//! Keeps in a session's record which memory of a stdio server the session relies on. The host asks for that before a call.

use super::deps::SessionDeps;
use super::table::live::LiveSession;
use proto::wire::MemoryUse;
use ringway_mcp::memory::{MemoryLink, MemoryRecord};
use ringway_runtime::{BoxFuture, boxed};
use std::sync::{Arc, Weak};

struct SessionMemory {
    deps: SessionDeps,
    /// Weak, because the session owns the channel that holds this record.
    live: Weak<LiveSession>,
}

pub(super) fn bind(deps: &SessionDeps, live: &Arc<LiveSession>, link: &MemoryLink) {
    link.record.get_or_init(|| Box::new(SessionMemory { deps: deps.clone(), live: Arc::downgrade(live) }));
}

impl SessionMemory {
    fn recorded(&self, live: &LiveSession) -> Option<MemoryUse> {
        self.deps.table.record(live.nonce)?.memory_use()
    }
}

impl MemoryRecord for SessionMemory {
    fn load(&self, _: MemoryUse) -> BoxFuture<'_, MemoryUse> {
        let used = self.live.upgrade().and_then(|live| self.recorded(&live));
        boxed(std::future::ready(used.unwrap_or_default()))
    }

    fn store(&self, used: MemoryUse) -> BoxFuture<'_, ()> {
        boxed(async move {
            let Some(live) = self.live.upgrade() else { return };
            if !self.recorded(&live).is_some_and(|recorded| recorded.is_equivalent(used)) {
                self.deps.table.change_if_current(&live, |record| record.set_memory_use(used));
                self.deps.replicator.replicate(live.nonce).await;
            }
        })
    }
}
