//! The web clients that use one replica through this node. HTTP does not say when such a client leaves, so each counts
//! until it has been idle for a time.

use lru::LruCache;
use proto::wire::Ms;
use ringway_runtime::MutexExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// Limit on the counted clients. Each takes about 50 bytes.
const COUNT_MAX: usize = 100_000;

#[derive(Debug)]
pub struct Visitors {
    /// When each client stops counting.
    expiries: Mutex<LruCache<u64, Ms>>,
    open_responses: AtomicUsize,
}

/// Counts a download, an event stream or a WebSocket until dropped.
#[derive(Debug)]
pub struct OpenResponseGuard(Arc<Visitors>);

impl Visitors {
    pub(super) fn new() -> Self {
        // A bounded `LruCache` would allocate its whole table at once.
        Self { expiries: Mutex::new(LruCache::unbounded()), open_responses: AtomicUsize::new(0) }
    }

    /// Records a client's request. Returns whether the client did not count before.
    pub fn record(&self, visitor: u64, now: Ms, idle_ms_max: Ms) -> bool {
        let mut expiries = self.unexpired(now);
        let is_new = expiries.put(visitor, now.saturating_add(idle_ms_max)).is_none();
        if expiries.len() > COUNT_MAX {
            expiries.pop_lru();
        }
        is_new
    }

    pub fn begin_response(self: &Arc<Self>) -> OpenResponseGuard {
        self.open_responses.fetch_add(1, Ordering::Relaxed);
        OpenResponseGuard(self.clone())
    }

    /// Returns the number of recent clients or, if there is none, of open responses.
    pub fn count(&self, now: Ms) -> usize {
        match self.unexpired(now).len() {
            0 => self.open_responses(),
            recent => recent,
        }
    }

    pub fn open_responses(&self) -> usize {
        self.open_responses.load(Ordering::Relaxed)
    }

    pub fn ids(&self, now: Ms) -> Vec<u64> {
        self.unexpired(now).iter().map(|(visitor, _)| *visitor).collect()
    }

    /// Forgets the clients of a replica that is gone.
    pub fn clear(&self) {
        self.expiries.locked().clear();
    }

    fn unexpired(&self, now: Ms) -> MutexGuard<'_, LruCache<u64, Ms>> {
        let mut expiries = self.expiries.locked();
        while expiries.peek_lru().is_some_and(|(_, expiry)| *expiry <= now) {
            expiries.pop_lru();
        }
        expiries
    }
}

impl Drop for OpenResponseGuard {
    fn drop(&mut self) {
        self.0.open_responses.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_counts_once_until_it_is_idle() {
        let visitors = Visitors::new();
        let are_new = [(1, 0), (2, 0), (1, 5)].map(|(visitor, now)| visitors.record(visitor, now, 10));
        assert_eq!(are_new, [true, true, false]);
        assert_eq!([9, 10, 15].map(|now| visitors.count(now)), [2, 1, 0]);
    }

    #[test]
    fn open_response_outlasts_its_idle_client() {
        let visitors = Arc::new(Visitors::new());
        visitors.record(1, 0, 10);
        let socket = visitors.begin_response();
        assert_eq!([0, 10].map(|now| visitors.count(now)), [1, 1]);
        drop(socket);
        assert_eq!(visitors.count(10), 0);
    }
}
