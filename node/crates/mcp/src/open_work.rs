//! Tracks the work that would be lost with a server process although no call is running: tasks, request states, and
//! the server's questions to its client. A drain keeps the process while any of it is open.

use crate::timers::{ABANDONED_AFTER, CANCELLED_LINGER};
use crate::work::{WorkReport, WorkRequest};
use crate::{Id, Kind, Message, Method, NotificationTarget};
use proto::id::WrapKind;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A task with a long poll interval is abandoned after this many missed polls.
const MISSED_POLLS_MAX: u32 = 3;
/// Limit on the items remembered per server, at about 100 bytes each. Closed items are forgotten first.
const ITEMS_MAX: usize = 4_096;

/// Counts of open work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenWork {
    /// Tasks that are running, or whose result has not been fetched.
    pub tasks: usize,
    /// Request states and server requests that await a client's answer.
    pub questions: usize,
    /// Running calls without a session, which may yet create either.
    pub calls: usize,
}

impl OpenWork {
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }
}

impl std::iter::Sum for OpenWork {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |a, b| Self {
            tasks: a.tasks + b.tasks,
            questions: a.questions + b.questions,
            calls: a.calls + b.calls,
        })
    }
}

/// Marks the response to a sessionless request whose task or state may belong to another process.
#[derive(Clone, Copy, Debug)]
pub struct ForeignWork;

/// Ids are hashed, since a request state can be large.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum WorkKey {
    Task(u64),
    State(u64),
    Question(Id),
}

impl WorkKey {
    fn new(kind: WrapKind, id: &str) -> Self {
        let hash = xxh3_64_with_seed(id.as_bytes(), 0);
        match kind {
            WrapKind::Task => Self::Task(hash),
            WrapKind::State => Self::State(hash),
        }
    }
}

#[derive(Debug)]
struct WorkItem {
    /// The number of open items with this key: a server may issue one request state repeatedly.
    open: usize,
    created: Instant,
    ttl: Duration,
    /// When the client last showed interest, and how long it may then stay silent.
    last_used: Instant,
    idle_timeout: Duration,
}

impl WorkItem {
    fn is_pending(&self, now: Instant) -> bool {
        self.open > 0 && now - self.created < self.ttl
    }

    fn is_recently_used(&self, now: Instant) -> bool {
        now - self.last_used < self.idle_timeout
    }
}

/// A request in flight that names work.
#[derive(Debug)]
struct PendingRequest {
    method: Method,
    keys: Vec<WorkKey>,
    is_foreign: bool,
}

/// The open work of one server, as its messages show it.
#[derive(Debug, Default)]
pub struct WorkTracker {
    items: HashMap<WorkKey, WorkItem>,
    pending: HashMap<Id, PendingRequest>,
}

impl WorkTracker {
    /// Records a client's request. Returns whether a rejection would mean that the work it names belonged to another
    /// process.
    pub fn on_request(&mut self, id: impl FnOnce() -> Id, message: &[u8], now: Instant) -> bool {
        let Some(WorkRequest { method, ids }) = WorkRequest::read(message) else { return false };
        let keys: Vec<_> = ids.iter().map(|(kind, id)| WorkKey::new(*kind, id)).collect();
        // A process does not reject a read of its own pending task, but a stub may have reconnected to a new one.
        let is_read = matches!(method, Method::GetTask | Method::GetTaskResult);
        let is_foreign =
            keys.iter().any(|key| self.items.get(key).is_none_or(|item| is_read && item.is_pending(now)));

        for key in &keys {
            if let (WorkKey::State(_), Some(item)) = (key, self.items.get_mut(key)) {
                item.open = item.open.saturating_sub(1); // the retry is a running call from now on
            }
        }
        self.pending.insert(id(), PendingRequest { method, keys, is_foreign });
        is_foreign
    }

    /// Records a server's response. Returns what [`Self::on_request`] returned for its request.
    pub fn on_response(&mut self, id: impl FnOnce() -> Id, message: &[u8], now: Instant) -> bool {
        let pending = if self.pending.is_empty() { None } else { self.end_request(&id(), now) };
        if let Some(PendingRequest { method, keys, .. }) = &pending {
            let is_unknown = crate::error_code(message) == Some(crate::INVALID_PARAMS);
            for key in keys {
                let Some(item) = self.items.get_mut(key) else { continue };
                match (method, is_unknown) {
                    (Method::GetTaskResult, _) | (Method::GetTask, true) => item.open = 0,
                    (Method::CancelTask, false) => item.idle_timeout = CANCELLED_LINGER,
                    _ => {}
                }
            }
        }
        self.on_report(message, now);
        pending.is_some_and(|pending| pending.is_foreign)
    }

    /// Records a server's notification, or the content of a response.
    pub fn on_report(&mut self, message: &[u8], now: Instant) {
        match WorkReport::read(message) {
            Some(WorkReport::Task { id, ttl, poll_interval }) => {
                let key = WorkKey::new(WrapKind::Task, &id);
                let polls = poll_interval.unwrap_or_default().saturating_mul(MISSED_POLLS_MAX);
                self.items.remove(&key);
                self.open_item(key, ttl, polls.max(ABANDONED_AFTER), now);
            }
            Some(WorkReport::State(state)) => {
                self.open_item(WorkKey::new(WrapKind::State, &state), None, ABANDONED_AFTER, now)
            }
            Some(WorkReport::TaskDone(id)) => {
                self.items.entry(WorkKey::new(WrapKind::Task, &id)).and_modify(|item| item.open = 0);
            }
            None => {}
        }
    }

    /// Records that a request will get no response.
    pub fn on_cancel(&mut self, id: &Id, now: Instant) {
        self.end_request(id, now);
    }

    /// Records that the last running call was cancelled. Few servers withdraw the questions of a cancelled call, so
    /// pending questions no longer count as work, unless an open task may need the answers.
    pub fn on_last_call_cancelled(&mut self, now: Instant) {
        if self.open(now).tasks == 0 {
            self.items.retain(|key, _| !matches!(key, WorkKey::Question(_)));
        }
    }

    /// Records that a server's request was answered, or never will be.
    pub fn on_answer(&mut self, id: Id) {
        self.items.remove(&WorkKey::Question(id));
    }

    /// Records any message of a server. Returns the result of [`Self::on_response`], or false for other messages.
    pub fn on_server_message(&mut self, message: &Message, now: Instant) -> bool {
        match message.kind() {
            Kind::Response { id } => return self.on_response(|| Id::from_raw(id), message, now),
            Kind::Request { .. } if message.method() == Method::Ping => {}
            Kind::Request { id, .. } => {
                self.open_item(WorkKey::Question(Id::from_raw(id)), None, ABANDONED_AFTER, now)
            }
            Kind::Notification(NotificationTarget::Cancelled(id)) => self.on_answer(id.clone()),
            Kind::Notification(_) => self.on_report(message, now),
        }
        false
    }

    pub fn open(&self, now: Instant) -> OpenWork {
        let mut work = OpenWork::default();
        let is_watched = |key| self.pending.values().any(|pending| pending.keys.contains(key));
        for (key, item) in &self.items {
            if item.is_pending(now) && (item.is_recently_used(now) || is_watched(key)) {
                match key {
                    WorkKey::Task(_) => work.tasks += item.open,
                    WorkKey::State(_) | WorkKey::Question(_) => work.questions += item.open,
                }
            }
        }
        work
    }

    fn end_request(&mut self, id: &Id, now: Instant) -> Option<PendingRequest> {
        let pending = self.pending.remove(id)?;
        for key in &pending.keys {
            self.items.entry(key.clone()).and_modify(|item| item.last_used = now);
        }
        Some(pending)
    }

    fn open_item(&mut self, key: WorkKey, ttl: Option<Duration>, idle_timeout: Duration, now: Instant) {
        if self.items.len() >= ITEMS_MAX {
            let rank = |item: &WorkItem| (item.is_pending(now) && item.is_recently_used(now), item.last_used);
            let mut ranked: Vec<_> = self.items.iter().map(|(key, item)| (rank(item), key.clone())).collect();
            ranked.sort_unstable_by_key(|(rank, _)| *rank);
            for (_, key) in ranked.iter().take(ITEMS_MAX / 4) {
                self.items.remove(key);
            }
        }

        let open_count =
            self.items.get(&key).filter(|item| item.is_recently_used(now)).map_or(0, |item| item.open);
        let ttl = ttl.unwrap_or(Duration::MAX);
        self.items
            .insert(key, WorkItem { open: open_count + 1, created: now, ttl, last_used: now, idle_timeout });
    }
}

/// Returns the id of a request that Ringway has renumbered.
pub fn numeric_id(number: u64) -> Id {
    Id::Number(number.to_string().into())
}

#[cfg(test)]
mod tests;
