//! Keeps in a session's record which memory of a stdio server the session relies on. The host asks for that before a call.

use super::deps::SessionDeps;
use super::table::live::LiveSession;
use proto::wire::MemoryUse;
use ringway_mcp::loss::Loss;
use ringway_mcp::memory::{MemoryLink, MemoryRecord};
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::sync::{Arc, Mutex, Weak};

struct SessionMemory {
    deps: SessionDeps,
    /// Weak, because the session owns the channel that holds this record.
    live: Weak<LiveSession>,
    /// What the record has said last. A waiting call may still reach a new server after this node has lost the session.
    latest: Mutex<MemoryUse>,
}

pub(super) fn bind(deps: &SessionDeps, live: &Arc<LiveSession>, link: &MemoryLink) {
    link.record.get_or_init(|| {
        let latest = Mutex::new(recorded(deps, live).unwrap_or_default());
        Box::new(SessionMemory { deps: deps.clone(), live: Arc::downgrade(live), latest })
    });
}

fn recorded(deps: &SessionDeps, live: &LiveSession) -> Option<MemoryUse> {
    deps.table.record(live.nonce)?.memory_use()
}

impl MemoryRecord for SessionMemory {
    fn load(&self, _: MemoryUse) -> BoxFuture<'_, MemoryUse> {
        let used = self.live.upgrade().and_then(|live| recorded(&self.deps, &live));
        boxed(std::future::ready(used.unwrap_or_else(|| *self.latest.locked())))
    }

    fn note_refusal(&self, loss: Loss) {
        if let Some(live) = self.live.upgrade() {
            live.recovery().record_refusal(loss);
        }
    }

    fn store(&self, used: MemoryUse) -> BoxFuture<'_, ()> {
        boxed(async move {
            *self.latest.locked() = used;
            let Some(live) = self.live.upgrade() else { return };
            if !recorded(&self.deps, &live).is_some_and(|recorded| recorded.is_equivalent(used)) {
                self.deps.table.change_if_current(&live, |record| record.set_memory_use(used));
                self.deps.replicator.replicate(live.nonce).await;
            }
        })
    }
}
