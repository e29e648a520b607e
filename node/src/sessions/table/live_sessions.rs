//! The sessions that are served here, ordered by when to check each next, so that idle and expired ones are
//! found without a look at all the others.

use super::live::{IDLE_AFTER, Live};
use proto::id::Nonce;
use std::{
    collections::{BTreeSet, HashMap},
    hash::{BuildHasherDefault, Hasher},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

/// A nonce is random, and nobody but a node can make one: a part of it is its hash.
#[derive(Debug, Default)]
struct NonceHasher(u64);

impl Hasher for NonceHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.first_chunk().map_or(0, |first| u64::from_ne_bytes(*first));
    }

    /// The length of the bytes that follow, which is always the same.
    fn write_usize(&mut self, _: usize) {}

    fn finish(&self) -> u64 {
        self.0
    }
}

/// By the second since the table was created. A session's own entry is stored in its [`Live`].
type Due = (u32, Nonce);

#[derive(Debug, Default)]
pub(super) struct LiveSessions {
    all: HashMap<Nonce, Arc<Live>, BuildHasherDefault<NonceHasher>>,
    order: BTreeSet<Due>,
    /// Those of stdio servers.
    of_commands: BTreeSet<Nonce>,
    idle: usize,
    /// Their number, for readers without the table's lock.
    count: Arc<AtomicU32>,
}

impl LiveSessions {
    pub(super) fn counted_in(count: Arc<AtomicU32>) -> Self {
        count.store(0, Ordering::Relaxed);
        Self { count, ..Self::default() }
    }

    pub(super) fn get(&self, nonce: Nonce) -> Option<&Arc<Live>> {
        self.all.get(&nonce)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Live>> {
        self.all.values()
    }

    pub(super) fn of_commands(&self) -> impl Iterator<Item = &Arc<Live>> {
        self.of_commands.iter().filter_map(|nonce| self.all.get(nonce))
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// The number of idle sessions, as of each one's last check.
    pub(super) fn idle(&self) -> usize {
        self.idle
    }

    /// Returns the session that it replaces.
    pub(super) fn insert(&mut self, live: Arc<Live>) -> Option<Arc<Live>> {
        let former = self.remove(live.nonce);
        self.look_at(&live, first_look(&live, live.last_used_ms.load(Ordering::Relaxed)));
        self.of_commands.extend(live.route.load().command().map(|_| live.nonce));
        self.all.insert(live.nonce, live);
        self.count.fetch_add(1, Ordering::Relaxed);
        former
    }

    pub(super) fn remove(&mut self, nonce: Nonce) -> Option<Arc<Live>> {
        let live = self.all.remove(&nonce)?;
        self.of_commands.remove(&nonce);
        self.count.fetch_sub(1, Ordering::Relaxed);
        self.order.remove(&place(&live));
        self.rest(&live, false);
        Some(live)
    }

    pub(super) fn take_all(&mut self) -> Vec<Arc<Live>> {
        std::mem::replace(self, Self::counted_in(self.count.clone())).all.into_values().collect()
    }

    /// Marks the session as used.
    pub(super) fn wake(&mut self, nonce: Nonce, now_ms: impl FnOnce() -> u64) -> Option<Arc<Live>> {
        let live = self.all.get(&nonce)?.clone();
        if live.rests.load(Ordering::Relaxed) {
            self.put_off(&live, false, now_ms());
        }
        Some(live)
    }

    /// The next session after `after` that is to be checked by then.
    pub(super) fn next(&self, after: Option<Due>, by_ms: u64) -> Option<(Due, Arc<Live>)> {
        let from = after.map_or(Some((0, Nonce([0; 12]))), |(at_s, nonce)| match nonce.next() {
            Some(next) => Some((at_s, next)),
            None => Some((at_s.checked_add(1)?, Nonce([0; 12]))),
        })?;
        let next = *self.order.range(from..).next().filter(|(at_s, _)| *at_s <= seconds(by_ms))?;
        Some((next, self.all.get(&next.1)?.clone()))
    }

    /// Schedules the next check: the session was last used at `last_used_ms`, or is in use.
    pub(super) fn put_off(&mut self, live: &Live, is_idle: bool, last_used_ms: u64) {
        self.order.remove(&place(live));
        self.rest(live, is_idle);
        let next = if is_idle {
            last_used_ms.saturating_add(millis(live.route.load().idle_timeout))
        } else {
            first_look(live, last_used_ms)
        };
        self.look_at(live, next);
    }

    fn look_at(&mut self, live: &Live, at_ms: u64) {
        live.look_s.store(seconds(at_ms), Ordering::Relaxed);
        self.order.insert(place(live));
    }

    fn rest(&mut self, live: &Live, rests: bool) {
        match (live.rests.swap(rests, Ordering::Relaxed), rests) {
            (false, true) => self.idle += 1,
            (true, false) => self.idle -= 1,
            (true, true) | (false, false) => {}
        }
    }
}

/// When it may first be idle or expired.
fn first_look(live: &Live, last_used_ms: u64) -> u64 {
    last_used_ms.saturating_add(millis(live.route.load().idle_timeout.min(IDLE_AFTER)))
}

fn place(live: &Live) -> Due {
    (live.look_s.load(Ordering::Relaxed), live.nonce)
}

fn millis(long: Duration) -> u64 {
    u64::try_from(long.as_millis()).unwrap_or(u64::MAX)
}

fn seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1_000).unwrap_or(u32::MAX)
}
