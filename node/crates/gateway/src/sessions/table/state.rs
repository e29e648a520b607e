//! Table queries about sessions with durable state.

use super::live::LiveSession;
use super::{BATCH_LEN, SessionTable};
use crate::timers::BATCH_PAUSE;
use proto::wire::{GoneReason, Record, StateRef};
use ringway_decisions::records::RecordStore;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl SessionTable {
    /// Collects the records that have state, in batches so that requests get the lock in between.
    pub(in crate::sessions) async fn records_with_state(&self) -> Vec<Arc<Record>> {
        let nonces: Vec<_> = self.entries.locked().live.stdio_sessions().map(|live| live.nonce).collect();
        let mut found = Vec::new();
        for batch in nonces.chunks(BATCH_LEN) {
            self.records(|records, _| found.extend(batch.iter().filter_map(|nonce| records.record(*nonce))));
            tokio::time::sleep(BATCH_PAUSE).await;
        }
        found.retain(|record| record.has_state());
        found
    }

    pub(in crate::sessions) fn take_ended_states(&self) -> Vec<(StateRef, GoneReason)> {
        std::mem::take(&mut self.entries.locked().ended_states)
    }
}

/// Returns whether another node can continue the session with all of its state.
pub(super) fn is_settled(records: &RecordStore, live: &LiveSession) -> bool {
    live.route.load().command().is_none()
        || live.recovery().is_settled.load(Ordering::Relaxed)
        || records.record(live.nonce).is_none_or(|record| !record.has_state())
}
