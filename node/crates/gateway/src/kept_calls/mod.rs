//! Keeps running calls and their responses, so that a call outlives the connections that carry it and runs only once.
//!
//! | node | keeps a call | for |
//! |---|---|---|
//! | the node that serves a forwarded call | from its arrival | the entry node after a broken hop, and the client after that node's end |
//! | the entry node | once its client has an event id that the server does not know | the client, which may resume at any node |
//!
//! Both know the call by the `uid` that all its copies share. A [`Recorder`] writes the response to a [`log`], and
//! [`fetch`] reads that log from any node. Reading needs neither a lease nor the session, so it works across a takeover.

pub mod fetch;
mod log;
mod recorder;
#[cfg(test)]
mod tests;

pub(crate) use log::{Head, LogReader};
pub(crate) use recorder::{AnswerSignal, Recorder};

use crate::timers::CALL_RETENTION;
use foldhash::HashMap;
use log::ResponseLog;
use ringway_cluster::queries::Nodes;
use ringway_http::budget::UNCOUNTED_LEN_MAX;
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;
use tokio::time::Instant;

// Each kind of response has its own memory, so that a busy node's ordinary calls displace no awaited response.
/// For running calls. Beyond this, their logs drop what was read, and read no further ahead.
const RUNNING_SIZE_MAX: usize = 16 * 1024 * 1024;
const SENT_SIZE_MAX: usize = 16 * 1024 * 1024;
const UNSENT_SIZE_MAX: usize = 32 * 1024 * 1024;
/// The memory of a finished call besides its response.
const CALL_OVERHEAD: usize = 512;
/// How many calls are remembered as having run, even if their responses are dropped.
const UNSENT_MAX: usize = 65_536;
/// How many calls run without a reader. Each may hold a connection to its server.
const UNATTENDED_MAX: usize = 4_096;

#[derive(Debug)]
pub struct KeptCalls {
    nodes: Nodes,
    entries: Mutex<Entries>,
    /// The memory of the running calls with large responses.
    running_size: AtomicUsize,
    unattended: Semaphore,
}

#[derive(Debug, Default)]
struct Entries {
    by_uid: HashMap<u64, Arc<ResponseLog>>,
    sent: VecDeque<FinishedCall>,
    sent_size: usize,
    unsent: VecDeque<FinishedCall>,
    unsent_size: usize,
    /// The number of oldest `unsent` calls whose responses have been dropped.
    cleared: usize,
}

#[derive(Debug)]
struct FinishedCall {
    since: Instant,
    uid: u64,
    log: Arc<ResponseLog>,
    size: usize,
}

/// What is kept of a call after its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retention {
    Nothing,
    /// The response has been sent, but may have been lost on its way.
    Sent,
    /// The response is still awaited, or another copy of the call may arrive.
    Unsent,
}

pub(crate) enum CallStart {
    /// The first copy to arrive, which must run.
    New(Recorder),
    /// Another copy has run or is running.
    Duplicate(LogReader),
    /// The original has arrived after a retry, and must not run.
    Late,
}

impl KeptCalls {
    pub fn new(nodes: Nodes) -> Self {
        Self {
            nodes,
            entries: Mutex::default(),
            running_size: AtomicUsize::new(0),
            unattended: Semaphore::new(UNATTENDED_MAX),
        }
    }

    /// Registers a copy of a call that must not run twice. `copies` is the number of copies sent before it.
    pub(crate) fn begin_once(self: &Arc<Self>, uid: u64, copies: u8) -> CallStart {
        let log = match self.entries.locked().by_uid.entry(uid) {
            Entry::Occupied(_) if copies == 0 => return CallStart::Late,
            Entry::Occupied(known) => return CallStart::Duplicate(LogReader::new(known.get().clone())),
            Entry::Vacant(slot) => slot.insert(Arc::default()).clone(),
        };
        // A retry is remembered, so that an earlier copy does not run if it arrives later.
        let retention = if copies > 0 { Retention::Unsent } else { Retention::Nothing };
        CallStart::New(Recorder::new(self.clone(), uid, log, retention))
    }

    /// Registers a call in place of any earlier copy.
    pub(crate) fn begin(self: &Arc<Self>, uid: u64) -> Recorder {
        let log = Arc::<ResponseLog>::default();
        self.entries.locked().by_uid.insert(uid, log.clone());
        Recorder::new(self.clone(), uid, log, Retention::Nothing)
    }

    /// Drops the responses that have been kept long enough.
    pub fn sweep(&self) {
        self.entries.locked().evict();
    }

    fn reader(&self, uid: u64) -> Option<LogReader> {
        self.entries.locked().by_uid.get(&uid).cloned().map(LogReader::new)
    }

    /// Returns how much of one response may be kept.
    fn window(&self) -> usize {
        let has_room = self.running_size.load(Ordering::Relaxed) < RUNNING_SIZE_MAX;
        if has_room { log::WINDOW_LEN } else { UNCOUNTED_LEN_MAX }
    }

    fn finish(&self, uid: u64, log: &Arc<ResponseLog>, retention: Retention) {
        if retention == Retention::Nothing {
            return self.entries.locked().remove(uid, log);
        }

        let size = log.compact() + CALL_OVERHEAD;
        let call = FinishedCall { since: Instant::now(), uid, log: log.clone(), size };
        let mut entries = self.entries.locked();
        if retention == Retention::Sent {
            entries.sent_size += size;
            entries.sent.push_back(call);
        } else {
            entries.unsent_size += size;
            entries.unsent.push_back(call);
        }
        entries.evict();
    }
}

impl Entries {
    /// Applies the limits on time and memory, to the oldest calls first.
    fn evict(&mut self) {
        let is_expired = |call: &FinishedCall| call.since.elapsed() >= CALL_RETENTION;

        while self.sent.front().is_some_and(is_expired) || self.sent_size > SENT_SIZE_MAX {
            let Some(call) = self.sent.pop_front() else { break };
            self.sent_size -= call.size;
            self.remove(call.uid, &call.log);
        }
        while self.unsent.front().is_some_and(is_expired) || self.unsent.len() > UNSENT_MAX {
            let Some(call) = self.unsent.pop_front() else { break };
            self.cleared = self.cleared.saturating_sub(1);
            self.unsent_size -= call.size;
            self.remove(call.uid, &call.log);
        }
        while self.unsent_size > UNSENT_SIZE_MAX
            && let Some(call) = self.unsent.get_mut(self.cleared)
        {
            call.log.clear();
            self.unsent_size -= std::mem::take(&mut call.size);
            self.cleared += 1;
        }
    }

    /// Removes a call, unless a later copy has replaced it.
    fn remove(&mut self, uid: u64, log: &Arc<ResponseLog>) {
        if let Entry::Occupied(known) = self.by_uid.entry(uid)
            && Arc::ptr_eq(known.get(), log)
        {
            known.remove();
        }
    }
}
