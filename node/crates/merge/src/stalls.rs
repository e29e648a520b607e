//! Remembers which members have been slow for a caller, so that the caller's other sessions don't wait for them too.

use crate::cache_key::KeyHasher;
use crate::member::Member;
use crate::reply::Failure;
use crate::timers::{AGE_MAX, STALLED_WAIT};
use lru::LruCache;
use proto::id::RouteId;
use ringway_mcp::Method;
use ringway_runtime::MutexExt;
use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Limit on remembered stalls, at about 100 bytes each.
const STALLS_MAX: NonZeroUsize = NonZeroUsize::new(10_000).expect("not zero");

/// When each stall was last seen, by its [key](Member::stall_key).
pub(crate) struct Stalls(Mutex<LruCache<blake3::Hash, Instant>>);

impl Default for Stalls {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(STALLS_MAX)))
    }
}

impl Member {
    fn stalls(&self) -> &Stalls {
        &self.context.client.gateway.list_cache().stalls
    }

    /// Hashes the member's path, the method, the `list_timeout` and the caller.
    fn stall_key(&self, method: Method) -> blake3::Hash {
        let client = &self.context.client;
        let mut hasher = KeyHasher::default();
        hasher.add(&self.path).add(method.name()).add(client.list_timeout().as_nanos().to_le_bytes());
        if let Some(route) = client.gateway.route(RouteId::from_path(&self.path)) {
            hasher.add_identity(client, &route, &self.context.latest_headers());
        }
        hasher.finish()
    }

    /// Returns how long to wait for the response to `method` before going on without this member.
    pub(crate) fn patience(&self, method: Method) -> Duration {
        let key = self.stall_key(method);
        let is_stalled = self.stalls().0.locked().peek(&key).is_some_and(|seen| seen.elapsed() < AGE_MAX);
        if is_stalled { STALLED_WAIT } else { self.context.client.list_timeout() }
    }

    /// Returns how long to wait for a list that an earlier one can replace.
    pub(crate) fn refresh_timeout(&self) -> Duration {
        self.context.client.list_timeout() / 4
    }

    /// Runs a request, and records its [obstacles](crate::obstacles) and whether it stalls: it outlasts `list_timeout`,
    /// or is slow to fail, as at an unreachable host.
    pub(crate) async fn observe<T>(
        &self,
        method: Method,
        mut request: impl Future<Output = Result<T, Failure>> + Unpin,
    ) -> Result<T, Failure> {
        let (key, headers) = (self.stall_key(method), self.context.latest_headers());
        let began = Instant::now();
        let outcome = loop {
            match timeout(self.context.client.list_timeout(), &mut request).await {
                Ok(outcome) => break outcome,
                Err(_) => _ = self.stalls().0.locked().put(key, Instant::now()),
            }
        };
        if outcome.is_ok() {
            self.stalls().0.locked().pop(&key);
        } else if began.elapsed() >= self.refresh_timeout() {
            self.stalls().0.locked().put(key, Instant::now());
        }
        self.record_obstacles(method, outcome.as_ref().err(), &headers);
        outcome
    }
}
