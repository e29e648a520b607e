//! The calls that wait for their results, for operators.
//!
//! The [history](super::history) learns of a call when its response ends. With a tool that hangs, that may never happen: some
//! clients only send a cancellation, and some servers then keep the response open.

use super::history::{key_of, operation_of};
use crate::timers::PENDING_SHOWN_AFTER;
use ringway_log::RequestContext;
use ringway_mcp::{CallKind, ParsedCall};
use ringway_metrics::call_history::SeriesKey;
use ringway_runtime::MutexExt;
use ringway_runtime::cores::PerCore;
use slab::Slab;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

type Table = Arc<Mutex<Slab<PendingCall>>>;

#[derive(Debug, Default)]
pub struct PendingCalls(PerCore<Table>);

#[derive(Debug)]
struct PendingCall {
    context: Arc<RequestContext>,
    kind: CallKind,
    name: Box<str>,
    began: Instant,
}

/// Lists a call as pending until dropped.
pub(super) struct PendingGuard {
    table: Table,
    index: usize,
}

impl PendingCalls {
    #[inline]
    pub(super) fn add(
        &self,
        call: &ParsedCall,
        context: Arc<RequestContext>,
        began: Instant,
    ) -> PendingGuard {
        let table = self.0.local().clone();
        let call = PendingCall { context, kind: call.kind, name: call.name.clone(), began };
        let index = table.locked().insert(call);
        PendingGuard { table, index }
    }

    /// Returns the calls that have waited for a while, each with its time so far.
    pub fn list(&self) -> Vec<(SeriesKey, Duration)> {
        let now = Instant::now();
        let mut found = Vec::new();
        for table in self.0.iter() {
            for (_, PendingCall { context, kind, name, began }) in table.locked().iter() {
                let waited = now.saturating_duration_since(*began);
                if waited >= PENDING_SHOWN_AFTER
                    && let Some(route) = context.route()
                {
                    let parties = context.parties();
                    let key = key_of(&route, &parties, context.client, operation_of(*kind, name));
                    found.push((SeriesKey::from(&key), waited));
                }
            }
        }
        found
    }
}

impl Drop for PendingGuard {
    #[inline]
    fn drop(&mut self) {
        self.table.locked().remove(self.index);
    }
}
