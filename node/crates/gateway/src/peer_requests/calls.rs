//! Deduplicates forwarded calls by the id that all their copies share, so that none runs twice and a lost response can
//! be requested again.

use crate::timers::RESPONSE_RETENTION;
use bytes::Bytes;
use foldhash::HashMap;
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::sync::watch;

/// Limit on retained responses: at 64 KiB each they take at most 64 MiB. Older entries only record that the call ran.
const RETAINED_MAX: usize = 1_024;
const ENTRIES_MAX: usize = 65_536;
/// Larger responses are not retained.
pub(super) const RETAINED_LEN_MAX: usize = 64 * 1024;

/// The outcome of a call whose response was not delivered.
#[derive(Debug)]
pub(super) enum UndeliveredCall {
    /// The response's first frame, and its body, if any.
    Response { frame: Bytes, body: Vec<Bytes> },
    /// The call ran, but its response was not retained.
    Lost,
}

type SharedOutcome = Option<Arc<UndeliveredCall>>;

/// The forwarded calls in flight, and undelivered responses.
#[derive(Debug, Default)]
pub struct CallDedup {
    entries: Mutex<DedupEntries>,
}

#[derive(Debug, Default)]
struct DedupEntries {
    by_uid: HashMap<u64, OutcomeSlot>,
    retained: VecDeque<RetainedCall>,
    /// Number of oldest entries whose response has been dropped.
    stripped: usize,
}

#[derive(Debug)]
struct RetainedCall {
    since: Instant,
    uid: u64,
}

/// Shares a call's outcome with its duplicates. Few calls have any, so the channel is created on demand.
#[derive(Debug, Default)]
struct OutcomeSlot(Option<watch::Sender<SharedOutcome>>);

impl OutcomeSlot {
    fn sender(&mut self) -> &watch::Sender<SharedOutcome> {
        self.0.get_or_insert_default()
    }
}

pub(super) enum CallStart {
    /// The first copy to arrive, which must run.
    New(CallGuard),
    /// Another copy has run or is running.
    Duplicate(watch::Receiver<SharedOutcome>),
    /// The original arrived after a retry, and must not run.
    Late,
}

impl CallDedup {
    /// Registers a copy of a call. `copies` is the number of copies sent before it.
    pub(super) fn begin(self: &Arc<Self>, uid: u64, copies: u8) -> CallStart {
        let mut entries = self.entries.locked();
        entries.expire_old();
        match entries.by_uid.entry(uid) {
            Entry::Occupied(_) if copies == 0 => CallStart::Late,
            Entry::Occupied(slot) => CallStart::Duplicate(slot.into_mut().sender().subscribe()),
            Entry::Vacant(slot) => {
                slot.insert(OutcomeSlot::default());
                CallStart::New(CallGuard { calls: self.clone(), uid, is_retry: copies > 0, outcome: None })
            }
        }
    }
}

impl DedupEntries {
    fn set_outcome(&mut self, uid: u64, outcome: UndeliveredCall) {
        if let Some(slot) = self.by_uid.get_mut(&uid) {
            slot.sender().send_replace(Some(Arc::new(outcome)));
        }
    }

    fn expire_old(&mut self) {
        while self.retained.len() - self.stripped > RETAINED_MAX {
            self.set_outcome(self.retained[self.stripped].uid, UndeliveredCall::Lost);
            self.stripped += 1;
        }
        while let Some(oldest) = self.retained.front() {
            if self.retained.len() <= ENTRIES_MAX && oldest.since.elapsed() < RESPONSE_RETENTION {
                break;
            }
            self.by_uid.remove(&oldest.uid);
            self.retained.pop_front();
            self.stripped = self.stripped.saturating_sub(1);
        }
    }
}

/// A forwarded call in flight. Dropping it without an outcome forgets it: it was responded to or cancelled.
#[derive(Debug)]
pub(super) struct CallGuard {
    calls: Arc<CallDedup>,
    uid: u64,
    outcome: Option<UndeliveredCall>,
    /// Whether this is a retry, so that an earlier copy may still arrive.
    is_retry: bool,
}

impl CallGuard {
    /// Retains an undelivered response until it is requested again.
    pub(super) fn retain_undelivered(mut self, outcome: UndeliveredCall) {
        self.outcome = Some(outcome);
    }

    /// Records that the call certainly did not run, so the next copy may.
    pub(super) fn mark_not_run(mut self) {
        self.is_retry = false;
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        let mut entries = self.calls.entries.locked();
        // A retry is remembered, so that an earlier copy does not run if it arrives later.
        match self.outcome.take().or(self.is_retry.then_some(UndeliveredCall::Lost)) {
            Some(outcome) => {
                entries.set_outcome(self.uid, outcome);
                entries.retained.push_back(RetainedCall { since: Instant::now(), uid: self.uid });
            }
            None => drop(entries.by_uid.remove(&self.uid)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_copies_do_not_run_again() {
        let calls = Arc::new(CallDedup::default());
        let CallStart::New(first) = calls.begin(1, 0) else { panic!("expected a new call") };
        let CallStart::Duplicate(outcome) = calls.begin(1, 1) else { panic!("expected a duplicate") };
        assert!(outcome.borrow().is_none());
        assert!(matches!(calls.begin(1, 0), CallStart::Late));
        first.retain_undelivered(UndeliveredCall::Lost);
        assert!(matches!(outcome.borrow().as_deref(), Some(UndeliveredCall::Lost)));
        assert!(matches!(calls.begin(1, 2), CallStart::Duplicate(_)));
    }

    #[test]
    fn delivered_call_is_forgotten_unless_retried() {
        let calls = Arc::new(CallDedup::default());
        let CallStart::New(first) = calls.begin(1, 0) else { panic!("expected a new call") };
        drop(first);
        let CallStart::New(second) = calls.begin(2, 1) else { panic!("expected a new call") };
        drop(second);
        assert!(matches!(calls.begin(2, 0), CallStart::Late));
        assert_eq!(calls.entries.locked().by_uid.len(), 1);
    }

    #[test]
    fn rejected_call_may_be_retried() {
        let calls = Arc::new(CallDedup::default());
        for copies in 0..3 {
            let CallStart::New(call) = calls.begin(1, copies) else { panic!("expected a new call") };
            call.mark_not_run();
        }
    }

    #[test]
    fn dropped_responses_are_remembered_as_run() {
        let calls = Arc::new(CallDedup::default());
        for uid in 0..2 * RETAINED_MAX as u64 {
            let CallStart::New(call) = calls.begin(uid, 0) else { panic!("expected a new call") };
            call.retain_undelivered(UndeliveredCall::Response { frame: Bytes::new(), body: Vec::new() });
        }
        drop(calls.begin(u64::MAX, 0));
        let has_answer = |uid| match calls.begin(uid, 1) {
            CallStart::Duplicate(outcome) => {
                matches!(outcome.borrow().as_deref(), Some(UndeliveredCall::Response { .. }))
            }
            CallStart::New(_) | CallStart::Late => panic!("{uid} would run again"),
        };
        assert!(!has_answer(0) && has_answer(2 * RETAINED_MAX as u64 - 1));
    }
}
