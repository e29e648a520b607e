//! Holds the logs of a node's calls within one bound on memory, which their users share.
//!
//! Running calls and unsent responses *hold* memory. A user gets more of it only while that user holds less than is
//! still free, so nobody can take all. A call that gets none leaves its response at its server, and loses nothing.
//!
//! Sent responses use what is not held. They make room first, beginning with the user who has the most.

use super::log::ResponseLog;
use super::{CallKey, Delivery, User};
use crate::timers::OUTCOME_RETENTION;
use foldhash::HashMap;
use ringway_mcp::CALL_RETENTION;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::time::Instant;

pub(super) const SIZE_MAX: usize = 64 * 1024 * 1024;
/// The memory of a finished call besides its response.
const CALL_OVERHEAD: usize = 768;
/// How many calls are remembered after their responses were dropped.
const DROPPED_MAX: usize = 65_536;

/// What a running call needs memory for. What it can do without must leave more for others.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    /// To go on without its client.
    Survival,
    /// To send again what its client may not have got.
    Replay,
    /// To read a response that would otherwise wait at its server.
    ReadAhead,
    /// To keep its hop, although the node at the other end could keep the call.
    Hop,
}

impl Purpose {
    fn held_max(self) -> usize {
        match self {
            Self::Survival => SIZE_MAX,
            Self::Replay => SIZE_MAX / 4 * 3,
            Self::ReadAhead => SIZE_MAX / 2,
            Self::Hop => SIZE_MAX / 4,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Store {
    entries: HashMap<CallKey, Entry>,
    running: Usage,
    sent: Pool,
    unsent: Pool,
    /// The calls without a response, and whether each has completed.
    dropped: HashMap<CallKey, bool>,
    drop_order: VecDeque<(Instant, CallKey)>,
}

#[derive(Debug)]
struct Entry {
    log: Arc<ResponseLog>,
    finished: Option<Finished>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Finished {
    pub(super) user: User,
    pub(super) since: Instant,
    pub(super) delivery: Delivery,
    pub(super) size: usize,
}

impl Store {
    /// Returns a call's log, which is empty if its response was dropped.
    pub(super) fn log(&self, key: CallKey) -> Option<Arc<ResponseLog>> {
        match self.entries.get(&key) {
            Some(entry) => Some(entry.log.clone()),
            None => self.dropped.get(&key).map(|has_completed| ResponseLog::dropped(*has_completed).into()),
        }
    }

    /// Adds a running call in place of any other with this key.
    pub(super) fn begin(&mut self, key: CallKey) -> Arc<ResponseLog> {
        let log = Arc::<ResponseLog>::default();
        self.insert(key, log.clone());
        log
    }

    /// Ends a running call, and keeps it if it is `finished`. Does nothing if a later copy has replaced the call.
    pub(super) fn end(&mut self, key: CallKey, log: &Arc<ResponseLog>, finished: Option<Finished>) {
        if self.entries.get(&key).is_some_and(|entry| Arc::ptr_eq(&entry.log, log)) {
            match finished {
                Some(finished) => self.finish(key, finished),
                None => _ = self.entries.remove(&key),
            }
        }
    }

    /// Adds a finished call in place of any other with this key.
    pub(super) fn adopt(&mut self, key: CallKey, log: Arc<ResponseLog>, finished: Finished) {
        self.insert(key, log);
        self.finish(key, finished);
    }

    fn insert(&mut self, key: CallKey, log: Arc<ResponseLog>) {
        let replaced = self.entries.insert(key, Entry { log, finished: None });
        if let Some(finished) = replaced.and_then(|entry| entry.finished) {
            self.pool(finished.delivery).remove(key, finished);
        }
    }

    fn finish(&mut self, key: CallKey, finished: Finished) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        if let Some(earlier) = entry.finished.replace(finished) {
            self.pool(earlier.delivery).remove(key, earlier);
        }
        self.pool(finished.delivery).insert(key, finished);
        self.make_room();
    }

    pub(super) fn mark_sent(&mut self, key: CallKey) {
        if let Some(finished) = self.entries.get(&key).and_then(|entry| entry.finished) {
            self.finish(key, Finished { delivery: Delivery::Sent, ..finished });
        }
    }

    pub(super) fn finished(&self) -> impl Iterator<Item = (CallKey, Finished, &ResponseLog)> {
        self.entries.iter().filter_map(|(key, entry)| Some((*key, entry.finished?, &*entry.log)))
    }

    /// Returns how much more a running call of `user` may hold.
    pub(super) fn room(&self, user: User, purpose: Purpose) -> usize {
        let held = self.running.total + self.unsent.usage.total;
        let own = self.running.of(user) + self.unsent.usage.of(user);
        // Each byte adds to what the user holds, and takes from what is free.
        purpose.held_max().saturating_sub(held + own) / 2
    }

    /// Records that a running call's memory has changed from `before` to `after`.
    pub(super) fn resize(&mut self, user: User, before: usize, after: usize) {
        self.running.set(user, self.running.of(user) + after - before);
        self.make_room();
    }

    pub(super) fn size(&self) -> usize {
        self.running.total + self.unsent.usage.total + self.sent.usage.total
    }

    /// Unsent responses exceed the bound only if they could not wait: they came from a bridge or a draining node.
    fn make_room(&mut self) {
        while self.size() > SIZE_MAX
            && let Some(key) = self.sent.next_victim().or_else(|| self.unsent.next_victim())
        {
            self.drop_response(key);
        }
    }

    pub(super) fn expire(&mut self) {
        let is_expired = |finished: Finished| finished.since.elapsed() >= CALL_RETENTION;
        let expired = self.finished().filter(|(_, finished, _)| is_expired(*finished)).map(|(key, ..)| key);
        for key in Vec::from_iter(expired) {
            self.drop_response(key);
        }
        self.forget_dropped();
    }

    fn drop_response(&mut self, key: CallKey) {
        let Some(Entry { log, finished: Some(finished) }) = self.entries.remove(&key) else { return };
        self.pool(finished.delivery).remove(key, finished);
        log.clear();
        self.dropped.insert(key, log.has_completed());
        self.drop_order.push_back((Instant::now(), key));
        self.forget_dropped();
    }

    fn forget_dropped(&mut self) {
        while let Some(&(since, key)) = self.drop_order.front()
            && (self.drop_order.len() > DROPPED_MAX || since.elapsed() >= OUTCOME_RETENTION)
        {
            self.drop_order.pop_front();
            self.dropped.remove(&key);
        }
    }

    fn pool(&mut self, delivery: Delivery) -> &mut Pool {
        match delivery {
            Delivery::Sent => &mut self.sent,
            Delivery::Unsent => &mut self.unsent,
        }
    }
}

/// The bytes of each user.
#[derive(Debug, Default)]
struct Usage {
    total: usize,
    by_user: HashMap<User, usize>,
}

impl Usage {
    fn of(&self, user: User) -> usize {
        self.by_user.get(&user).copied().unwrap_or(0)
    }

    fn set(&mut self, user: User, size: usize) {
        let before = if size == 0 { self.by_user.remove(&user) } else { self.by_user.insert(user, size) };
        self.total = self.total + size - before.unwrap_or(0);
    }
}

/// Finished calls, in the order in which they make room.
#[derive(Debug, Default)]
struct Pool {
    usage: Usage,
    users_by_size: BTreeSet<(usize, User)>,
    calls_by_age: BTreeMap<User, BTreeSet<(Instant, CallKey)>>,
}

impl Pool {
    fn insert(&mut self, key: CallKey, Finished { user, since, size, .. }: Finished) {
        self.calls_by_age.entry(user).or_default().insert((since, key));
        self.set_size(user, self.usage.of(user) + size + CALL_OVERHEAD);
    }

    fn remove(&mut self, key: CallKey, Finished { user, since, size, .. }: Finished) {
        self.calls_by_age.entry(user).or_default().remove(&(since, key));
        self.set_size(user, self.usage.of(user) - size - CALL_OVERHEAD);
    }

    fn set_size(&mut self, user: User, size: usize) {
        self.users_by_size.remove(&(self.usage.of(user), user));
        self.usage.set(user, size);
        if size == 0 {
            self.calls_by_age.remove(&user);
        } else {
            self.users_by_size.insert((size, user));
        }
    }

    /// Returns the oldest call of the user with the most bytes.
    fn next_victim(&self) -> Option<CallKey> {
        let (_, user) = self.users_by_size.last()?;
        self.calls_by_age.get(user)?.first().map(|(_, key)| *key)
    }
}
