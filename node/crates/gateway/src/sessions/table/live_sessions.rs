//! The live sessions, ordered by their next idle check, so that idle and expired ones are found without a full scan.

use super::live::LiveSession;
use crate::timers::IDLE_AFTER;
use proto::id::{Nonce, RouteId};
use ringway_http::CountMap;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Uses a nonce's first bytes as its hash: nonces are random, and only nodes can create them.
#[derive(Debug, Default)]
struct NonceHasher(u64);

impl Hasher for NonceHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.first_chunk().map_or(0, |first| u64::from_ne_bytes(*first));
    }

    /// Ignores the length prefix, which is constant.
    fn write_usize(&mut self, _: usize) {}

    fn finish(&self) -> u64 {
        self.0
    }
}

/// A session's next check, in seconds of [`now_ms`](super::now_ms). Its [`LiveSession`] stores the same time.
pub(super) type CheckKey = (u32, Nonce);

#[derive(Debug, Default)]
pub(super) struct LiveSessions {
    all: HashMap<Nonce, Arc<LiveSession>, BuildHasherDefault<NonceHasher>>,
    order: BTreeSet<CheckKey>,
    stdio_sessions: BTreeSet<Nonce>,
    by_route: CountMap<RouteId>,
    idle: usize,
    /// The number of sessions, readable without the table's lock.
    count: Arc<AtomicU32>,
}

impl LiveSessions {
    pub(super) fn with_counter(count: Arc<AtomicU32>) -> Self {
        count.store(0, Ordering::Relaxed);
        Self { count, ..Self::default() }
    }

    pub(super) fn get(&self, nonce: Nonce) -> Option<&Arc<LiveSession>> {
        self.all.get(&nonce)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<LiveSession>> {
        self.all.values()
    }

    pub(super) fn stdio_sessions(&self) -> impl Iterator<Item = &Arc<LiveSession>> {
        self.stdio_sessions.iter().filter_map(|nonce| self.all.get(nonce))
    }

    pub(super) fn has_route(&self, route: RouteId) -> bool {
        self.by_route.get(&route) > 0
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Returns the number of idle sessions, as of each one's last check.
    pub(super) fn idle(&self) -> usize {
        self.idle
    }

    /// Inserts a session, and returns the one it replaces.
    pub(super) fn insert(&mut self, live: Arc<LiveSession>) -> Option<Arc<LiveSession>> {
        let former = self.remove(live.nonce);
        self.schedule_at(&live, first_check_ms(&live, live.last_used_ms.load(Ordering::Relaxed)));
        self.stdio_sessions.extend(live.route.load().command().map(|_| live.nonce));
        self.by_route.increment(live.route.load().id);
        self.all.insert(live.nonce, live);
        self.count.fetch_add(1, Ordering::Relaxed);
        former
    }

    pub(super) fn remove(&mut self, nonce: Nonce) -> Option<Arc<LiveSession>> {
        let live = self.all.remove(&nonce)?;
        self.stdio_sessions.remove(&nonce);
        self.by_route.decrement(&live.route.load().id);
        self.count.fetch_sub(1, Ordering::Relaxed);
        self.order.remove(&check_key(&live));
        self.set_idle(&live, false);
        Some(live)
    }

    pub(super) fn take_all(&mut self) -> Vec<Arc<LiveSession>> {
        std::mem::replace(self, Self::with_counter(self.count.clone())).all.into_values().collect()
    }

    /// Returns a session, and marks it as no longer idle.
    pub(super) fn mark_active(
        &mut self,
        nonce: Nonce,
        now_ms: impl FnOnce() -> u64,
    ) -> Option<Arc<LiveSession>> {
        let live = self.all.get(&nonce)?.clone();
        if live.is_idle.load(Ordering::Relaxed) {
            self.reschedule(&live, false, now_ms());
        }
        Some(live)
    }

    /// Returns the next session after `after` whose check is due by `by_ms`.
    pub(super) fn next_due(
        &self,
        after: Option<CheckKey>,
        by_ms: u64,
    ) -> Option<(CheckKey, Arc<LiveSession>)> {
        let from = after.map_or(Some((0, Nonce([0; 12]))), |(at_s, nonce)| match nonce.next() {
            Some(next) => Some((at_s, next)),
            None => Some((at_s.checked_add(1)?, Nonce([0; 12]))),
        })?;
        let next = *self.order.range(from..).next().filter(|(at_s, _)| *at_s <= to_seconds(by_ms))?;
        Some((next, self.all.get(&next.1)?.clone()))
    }

    /// Schedules the next check of a session that was last used at `last_used_ms`.
    pub(super) fn reschedule(&mut self, live: &LiveSession, is_idle: bool, last_used_ms: u64) {
        self.order.remove(&check_key(live));
        self.set_idle(live, is_idle);
        let next = if is_idle {
            last_used_ms.saturating_add(to_millis(live.route.load().idle_timeout))
        } else {
            first_check_ms(live, last_used_ms)
        };
        self.schedule_at(live, next);
    }

    fn schedule_at(&mut self, live: &LiveSession, at_ms: u64) {
        live.next_check_s.store(to_seconds(at_ms), Ordering::Relaxed);
        self.order.insert(check_key(live));
    }

    fn set_idle(&mut self, live: &LiveSession, is_idle: bool) {
        match (live.is_idle.swap(is_idle, Ordering::Relaxed), is_idle) {
            (false, true) => self.idle += 1,
            (true, false) => self.idle -= 1,
            (true, true) | (false, false) => {}
        }
    }
}

/// Returns the earliest time at which a session can become idle or expire.
fn first_check_ms(live: &LiveSession, last_used_ms: u64) -> u64 {
    last_used_ms.saturating_add(to_millis(live.route.load().idle_timeout.min(IDLE_AFTER)))
}

fn check_key(live: &LiveSession) -> CheckKey {
    (live.next_check_s.load(Ordering::Relaxed), live.nonce)
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn to_seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1_000).unwrap_or(u32::MAX)
}
