//! Lists and explains the table's sessions for operators.

use super::SessionTable;
use super::live::LiveSession;
use crate::timers::IDLE_AFTER;
use proto::id::Nonce;
use proto::wire::{GoneReason, Record, SessionExplained, SessionRole, SessionState};
use ringway_decisions::records::SessionHolding;
use ringway_mcp as mcp;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// One session in a listing.
pub(in crate::sessions) struct Row {
    pub(in crate::sessions) record: Arc<Record>,
    pub(in crate::sessions) role: SessionRole,
    /// `None` if another node owns the session.
    pub(in crate::sessions) activity: Option<SessionActivity>,
}

#[derive(Clone, Default)]
pub(in crate::sessions) struct SessionActivity {
    pub(in crate::sessions) is_idle: bool,
    pub(in crate::sessions) idle_s: u32,
    pub(in crate::sessions) streams: u32,
    pub(in crate::sessions) protocol: Option<mcp::Revision>,
    pub(in crate::sessions) is_asleep: bool,
    pub(in crate::sessions) replica: Option<Arc<str>>,
}

impl SessionTable {
    /// Lists owned, handed-over and backed-up sessions starting at the nonce `from`. Also returns a digest of the
    /// verdicts that this node has applied.
    pub(in crate::sessions) fn list(&self, from: Nonce, most: usize) -> (u64, Vec<Row>) {
        let entries = self.entries.locked();
        let mut rows = Vec::new();
        let mut next = Some(from);
        // Repeats if rows were skipped, which is rare.
        while let Some(from) = next.filter(|_| rows.len() < most) {
            let listed = entries.records.list(from, most);
            let last = listed.last().map(|(record, _)| record.nonce);
            next = last.filter(|_| listed.len() == most).and_then(Nonce::next);
            rows.extend(listed.into_iter().filter_map(|(record, role)| {
                let activity = entries.live.get(record.nonce).map(|live| self.activity_of(live));
                // An owned session whose route is missing here is served by no node.
                (activity.is_some() || role != SessionRole::Own).then_some(Row { record, role, activity })
            }));
        }
        rows.truncate(most);
        (entries.records.digest(), rows)
    }

    /// Returns a session's state on this node, and how it got here.
    pub(in crate::sessions) fn explain(&self, nonce: Nonce) -> SessionExplained {
        let entries = self.entries.locked();
        let epoch = entries.records.record(nonce).map_or(1, |record| record.epoch);
        let live = entries.live.get(nonce);
        let state = match (live, entries.records.holding(nonce)) {
            (Some(live), _) if self.is_idle(live, IDLE_AFTER) => {
                SessionState::Idle { epoch, idle_s: to_seconds(self.idle_for(live).as_secs()) }
            }
            (Some(_), _) => SessionState::Live { epoch },
            (None, SessionHolding::Given(to)) => SessionState::Moved { to },
            (None, SessionHolding::Ended(why)) => SessionState::Ended(why),
            (None, SessionHolding::Live | SessionHolding::Unknown) => {
                SessionState::Ended(GoneReason::Unknown)
            }
        };
        SessionExplained { state, origin: live.map(|live| live.origin) }
    }

    fn activity_of(&self, live: &Arc<LiveSession>) -> SessionActivity {
        let streams = live.streams.load(Ordering::Relaxed);
        // An HTTP+SSE client's only stream is read from its outbox.
        let is_read = live.outbox.get().is_some_and(|outbox| outbox.has_reader());
        let is_busy = is_read || streams + live.calls() > 0;
        SessionActivity {
            is_idle: self.is_idle(live, IDLE_AFTER),
            idle_s: if is_busy { 0 } else { to_seconds(self.idle_for(live).as_secs()) },
            streams: streams + u32::from(is_read),
            protocol: live.protocol.get().copied(),
            is_asleep: live.is_asleep(),
            replica: live.replica().map(|replica| replica.name().clone()),
        }
    }
}

fn to_seconds(seconds: u64) -> u32 {
    u32::try_from(seconds).unwrap_or(u32::MAX)
}
