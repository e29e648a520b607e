//! Decides how long an idle connection to one server may be reused. A request that races with the server's close may
//! have run, and can't be repeated. So a connection is reused only while the server is known to keep it: briefly at
//! first, and then for as long as the server announces in `Keep-Alive`, or has kept earlier connections open.
//!
//! Requests only read the limit. The limit is updated when a connection is opened or discarded.

use super::pool::Reusable;
use crate::timers::IDLE_PROBE_INTERVAL;
use proto::wire::Ms;
use ringway_runtime::MutexExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The lifetime of idle connections at an unknown server: the shortest timeout that can be set in whole seconds.
const INITIAL_LIFETIME: Ms = 1_000;
/// The lower bound of the reuse limit, so that a busy route still reuses connections after a server restart has closed
/// recently used ones.
const LIMIT_MIN: Ms = 100;
/// How long before the server's timeout reuse stops, to allow for a round trip and for delays at both ends.
const MARGIN: Ms = 700;
/// gunicorn's own workers close a connection up to a second after its timeout.
const LATENESS_MAX: Ms = 1_000;
/// The default idle timeouts of gunicorn (2 s), and of uvicorn and Node.js (5 s). A connection that survives one of
/// them is assumed to have that timeout, rather than a shorter one that fired late.
const COMMON_TIMEOUTS: [Ms; 2] = [2_000, 5_000];
/// Error of a measured lifetime: three probe intervals.
const TOLERANCE: Ms = 150;
/// How long a probe watches its connection: long enough to prove the connection's age safe, and no longer, since a
/// server that serves one connection at a time is blocked meanwhile.
pub(super) const PROBE_TIME: Ms = LATENESS_MAX + MARGIN + 2 * TOLERANCE;
/// How long an observed close caps the estimated lifetime. Servers behind one address may have different timeouts, but
/// the cap must expire, since a restart also closes connections.
const CLOSE_MEMORY: Ms = 30_000;

/// The reuse limit of one server's idle connections.
#[derive(Debug)]
pub(super) struct KeepAlive {
    /// The route's `upstream_keep_alive_timeout`.
    pub(super) limit_max: Ms,
    /// Derived from `evidence` after each change.
    limit: AtomicU64,
    evidence: Mutex<Evidence>,
}

#[derive(Debug)]
struct Evidence {
    /// The idle time that connections are known to survive.
    lifetime: Ms,
    /// The timeout in the server's `Keep-Alive` header.
    announced: Option<Ms>,
    /// Whether a connection was closed before the announced timeout, perhaps by a proxy.
    has_closed_early: bool,
    /// The shortest idle time after which the server has recently closed a connection. It caps `lifetime`.
    recent_close: Option<RecentClose>,
    is_probing: bool,
}

#[derive(Clone, Copy, Debug)]
struct RecentClose {
    age: Ms,
    expires: Ms,
}

impl KeepAlive {
    pub(super) fn new(limit_max: Duration) -> Arc<Self> {
        let limit_max = Ms::try_from(limit_max.as_millis()).unwrap_or(Ms::MAX);
        let evidence = Evidence {
            lifetime: INITIAL_LIFETIME,
            announced: None,
            has_closed_early: false,
            recent_close: None,
            is_probing: false,
        };
        let limit = AtomicU64::new(evidence.limit().min(limit_max));
        Arc::new(Self { limit_max, limit, evidence: Mutex::new(evidence) })
    }

    /// Returns the idle time from which a connection must not be reused.
    pub(super) fn limit(&self) -> Ms {
        self.limit.load(Relaxed)
    }

    /// Records the `Keep-Alive` header, if any, of a new connection's first response.
    pub(super) fn record_header(&self, value: Option<&[u8]>) {
        self.update(|evidence| evidence.announced = value.and_then(parse_timeout));
    }

    /// Records that the server closed a connection at an unknown time, at most `age` after its last use.
    pub(super) fn record_close(&self, age: Ms) {
        self.update(|evidence| evidence.record_close(age));
    }

    /// Updates the lifetime estimate from a connection that is closed or too old for reuse, and has been idle for
    /// `age`.
    pub(super) fn discard(self: &Arc<Self>, mut connection: impl Reusable, age: Ms) {
        if !connection.is_open() {
            return self.record_close(age);
        }

        let needs_probe = self.update(|evidence| {
            evidence.record_open(age);
            let needs_probe =
                !evidence.is_probing && age < self.limit_max && evidence.can_probe_raise_limit(age);
            evidence.is_probing |= needs_probe;
            needs_probe
        });
        if needs_probe {
            ringway_runtime::spawn(self.clone().probe(
                connection,
                now().saturating_sub(age),
                now() + PROBE_TIME,
            ));
        }
    }

    /// Watches an unused connection until the server closes it, or until `deadline`.
    async fn probe(self: Arc<Self>, mut connection: impl Reusable, idle_since: Ms, deadline: Ms) {
        while now() < deadline {
            tokio::time::sleep(IDLE_PROBE_INTERVAL).await;
            let age = now().saturating_sub(idle_since);
            if !connection.is_open() {
                self.record_close(age);
                break;
            }
            self.update(|evidence| evidence.record_open(age));
        }
        self.evidence.locked().is_probing = false;
    }

    fn update<T>(&self, change: impl FnOnce(&mut Evidence) -> T) -> T {
        let mut evidence = self.evidence.locked();
        evidence.recent_close.take_if(|close| close.expires <= now());
        let result = change(&mut evidence);
        self.limit.store(evidence.limit().min(self.limit_max), Relaxed);
        result
    }
}

impl Evidence {
    fn record_open(&mut self, age: Ms) {
        self.lifetime = self.lifetime.max(age).min(self.lifetime_max());
    }

    fn record_close(&mut self, age: Ms) {
        if age + TOLERANCE < self.lifetime {
            // The server has changed, and its timeout may be far below `age`.
            self.lifetime = INITIAL_LIFETIME;
        }
        self.lifetime = self.lifetime.min(age);
        self.has_closed_early |= self.announced.is_some_and(|timeout| age + TOLERANCE < timeout);

        if age <= self.lifetime_max().saturating_add(TOLERANCE) {
            let age = age.min(self.lifetime_max());
            self.recent_close = Some(RecentClose { age, expires: now() + CLOSE_MEMORY });
        }
    }

    fn lifetime_max(&self) -> Ms {
        self.recent_close.map_or(Ms::MAX, |close| close.age)
    }

    /// Returns whether a probe could raise the limit above `age`.
    fn can_probe_raise_limit(&self, age: Ms) -> bool {
        age < self.reuse_limit_for(self.lifetime_max())
    }

    fn limit(&self) -> Ms {
        self.reuse_limit_for(self.lifetime)
    }

    fn reuse_limit_for(&self, lifetime: Ms) -> Ms {
        let observed = safe_idle_time(estimate_timeout(lifetime));
        match self.announced.map(safe_idle_time) {
            Some(announced) if self.has_closed_early => announced.min(observed),
            Some(announced) => announced,
            None => observed,
        }
    }
}

/// Returns the shortest likely timeout of a server whose idle connections survive for `lifetime`.
fn estimate_timeout(lifetime: Ms) -> Ms {
    let common = COMMON_TIMEOUTS.into_iter().rfind(|timeout| timeout - TOLERANCE <= lifetime);
    common.unwrap_or(lifetime.min(INITIAL_LIFETIME)).max(lifetime.saturating_sub(LATENESS_MAX))
}

/// Returns the longest idle time at which a request still reaches the server before its idle `timeout`.
fn safe_idle_time(timeout: Ms) -> Ms {
    (timeout - MARGIN.min(timeout / 2)).max(LIMIT_MIN)
}

/// Parses a header such as `timeout=5, max=100`.
fn parse_timeout(value: &[u8]) -> Option<Ms> {
    let mut parameters =
        str::from_utf8(value).ok()?.split([',', ';']).filter_map(|part| part.split_once('='));
    let (_, seconds) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("timeout"))?;
    Some(seconds.trim().trim_matches('"').parse::<Ms>().ok()?.saturating_mul(1_000))
}

/// The clock that measures idle times.
#[cfg(not(test))]
pub(super) use ringway_os::clock::coarse_now as now;
#[cfg(test)]
pub(super) use tests::now;

#[cfg(test)]
mod tests;
