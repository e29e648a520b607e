//! Limits the number of connections, and decides which to evict at the limit: first those that sent no complete request
//! within 100 ms, oldest first; then idle ones; then the oldest remaining newcomer. A connection with a request in
//! flight is never evicted.
//!
//! An evicted or rejected connection gets a grace period to complete its request. It is then served if a slot is free,
//! and otherwise told that the limit is reached. The number of such connections is bounded too.
//!
//! So ten thousand clients that trickle bytes only evict each other.

mod guards;

pub(crate) use guards::RequestGuard;
pub(in crate::front) use guards::{ConnectionHandle, ConnectionPermit, RequestWatch, TlsEnd};

use super::accept_queue::Vacancies;
use crate::timers::EVICTED_READ_GRACE;
use arc_swap::ArcSwap;
use ringway_config::Limits;
use ringway_http::{CountMap, client_network};
use ringway_runtime::MutexExt;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Finding idle connections takes a full scan, so one scan evicts up to `max_connections` divided by this.
const EVICTION_DIVISOR: usize = 64;
/// Sets the pause after a scan that found no idle connection, so that scans (about 10 ns per connection) take at most 1
/// % of the time.
const SCANNED_PER_MS: usize = 1_000;
/// Age by which most clients have sent their request, and a busy node has read it.
const NEWCOMER_TIME_MS: u64 = 100;
/// Grace period in which a connection without a slot may complete a request. Slightly longer than the wait of
/// [`fast_path`](super::fast_path), so that a client whose head has arrived is told why it is closed.
const EVICTED_TIME_MS: u64 = 1_500;
/// Bounds on the number of connections without a slot, which otherwise equals the number of slots.
const EVICTED_MIN: usize = 64;
const EVICTED_MAX: usize = 1_024;

/// Flag in [`ConnectionState::in_flight`]: the connection has no slot.
const EVICTED: u32 = 1 << 31;

/// The connections of one listener.
#[derive(Debug)]
pub struct ConnectionTable {
    state: Mutex<TableState>,
    /// A copy of the limits that can be read without the lock.
    limits: ArcSwap<Limits>,
    since: Instant,
    /// Notified when there is capacity to reject another connection.
    capacity_freed: Notify,
    pub(super) vacancies: Arc<Vacancies>,
}

#[derive(Debug)]
struct TableState {
    limits: Limits,
    last_id: u64,
    /// Connections with a slot.
    admitted: BTreeMap<u64, Arc<ConnectionState>>,
    /// Connections with a slot that have not sent a complete request yet, by age.
    newcomers: BTreeMap<u64, Arc<ConnectionState>>,
    /// Connection count per client, if that is limited.
    by_client: CountMap<Option<IpAddr>>,
    /// Connections without a slot, by age.
    evicted: BTreeMap<u64, EvictedEntry>,
    /// Evicted connections that may be closed to free capacity.
    closable: BTreeSet<u64>,
    /// Time until which scans for idle connections are skipped, for the node limit and the client limit.
    no_idle_until_ms: [u64; 2],
}

#[derive(Debug)]
struct EvictedEntry {
    connection: Arc<ConnectionState>,
    limit: LimitReached,
}

/// Per-connection state, aligned to a cache line because connections run on different cores.
#[derive(Debug)]
#[repr(align(64))]
struct ConnectionState {
    /// `None` while a proxy has yet to name its client.
    client: Option<IpAddr>,
    /// Whether a request head has ever arrived.
    has_received_head: AtomicBool,
    /// Whether a request's head has arrived but not yet its whole body.
    is_receiving_body: AtomicBool,
    /// Whether a complete request has ever arrived.
    has_full_request: AtomicBool,
    /// Whether the handler has responded since the last request began.
    is_answered: AtomicBool,
    /// Whether the connection will serve no further requests.
    is_closing: AtomicBool,
    /// Number of complete requests in flight, plus the [`EVICTED`] flag. Sharing one atomic prevents an eviction from
    /// racing with the start of a request.
    in_flight: AtomicU32,
    /// Time in ms at which the last request finished, or else the connection was accepted.
    idle_since: AtomicU64,
    evicted: Notify,
    /// Deadline for closing; set before `evicted` is notified.
    closes_at_ms: AtomicU64,
    dismissed: Notify,
}

/// The connection limit that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::front) enum LimitReached {
    Node,
    Client,
}

impl ConnectionTable {
    pub(in crate::front) fn new(limits: Limits) -> Arc<Self> {
        let state = Mutex::new(TableState::new(limits));
        let limits = ArcSwap::from_pointee(limits);
        Arc::new(Self {
            state,
            limits,
            since: Instant::now(),
            capacity_freed: Notify::new(),
            vacancies: Arc::default(),
        })
    }

    pub(in crate::front) fn limits(&self) -> Limits {
        **self.limits.load()
    }

    /// Replaces the limits. Excess connections stay until new ones need their slots.
    pub fn set_limits(&self, limits: Limits) {
        self.limits.store(Arc::new(limits));
        self.state.locked().set_limits(limits);
    }

    /// Allocates a slot for a connection from `from`, evicting another if necessary.
    pub(in crate::front) fn admit(self: &Arc<Self>, from: IpAddr) -> Result<ConnectionPermit, LimitReached> {
        self.admit_client(Some(client_network(from)))
    }

    /// Like [`Self::admit`], but only the node's limit applies, because a proxy has yet to name its client.
    pub(super) fn admit_proxy(self: &Arc<Self>) -> Result<ConnectionPermit, LimitReached> {
        self.admit_client(None)
    }

    fn admit_client(self: &Arc<Self>, client: Option<IpAddr>) -> Result<ConnectionPermit, LimitReached> {
        let now_ms = self.now_ms();
        let mut state = self.state.locked();
        state.free_slot_for(client, now_ms)?;
        let connection = Arc::new(ConnectionState::new(client, 0, now_ms));
        let id = state.next_id();
        state.newcomers.insert(id, connection.clone());
        state.insert(id, connection.clone());
        Ok(ConnectionPermit { table: self.clone(), id, connection })
    }

    /// Registers a connection that was not admitted. It gets the same grace period as an evicted one.
    pub(in crate::front) fn reject(self: &Arc<Self>, from: IpAddr, limit: LimitReached) -> ConnectionPermit {
        let now_ms = self.now_ms();
        let connection = Arc::new(ConnectionState::new(Some(client_network(from)), EVICTED, now_ms));
        let mut state = self.state.locked();
        let id = state.next_id();
        let evicted = EvictedEntry { connection: connection.clone(), limit };
        state.add_evicted(id, evicted, now_ms + EVICTED_TIME_MS);
        ConnectionPermit { table: self.clone(), id, connection }
    }

    /// Waits until another connection can be rejected, if necessary by closing an earlier one.
    pub(in crate::front) async fn wait_reject_capacity(&self) {
        while !self.state.locked().has_reject_capacity() {
            self.capacity_freed.notified().await;
        }
    }

    /// Closes one connection, because the process is out of file descriptors.
    pub(in crate::front) fn shed_connection(&self) {
        let mut state = self.state.locked();
        if state.evicted.is_empty() {
            state.evict_newcomer_or_idle(|_| true, 1, LimitReached::Node, self.now_ms());
        }
        state.close_one();
    }

    /// Waits out an evicted connection's grace period, and returns whether it must be closed. The task must poll the
    /// connection before this future.
    async fn wait_grace_period(&self, id: u64, connection: &ConnectionState) -> bool {
        tokio::time::sleep(EVICTED_READ_GRACE).await;
        self.mark_closable(id);
        loop {
            let left_ms = connection.closes_at_ms.load(Ordering::Relaxed).saturating_sub(self.now_ms());
            if left_ms == 0 {
                return !self.state.locked().admitted.contains_key(&id);
            }
            tokio::select! {
                () = connection.dismissed.notified() => return true,
                () = tokio::time::sleep(Duration::from_millis(left_ms)) => {}
            }
        }
    }

    fn mark_closable(&self, id: u64) {
        let mut state = self.state.locked();
        if state.evicted.contains_key(&id) {
            state.closable.insert(id);
            self.capacity_freed.notify_one();
        }
    }

    fn remove(&self, id: u64) {
        self.state.locked().remove(id);
        self.capacity_freed.notify_one();
    }

    /// Gives a slot to an evicted connection that has completed a request, evicting a newcomer or an idle connection if
    /// necessary.
    fn readmit(&self, id: u64, connection: &Arc<ConnectionState>) -> Result<(), LimitReached> {
        let mut state = self.state.locked();
        let Some(evicted) = state.evicted.remove(&id) else {
            // Another HTTP/2 request readmitted it first, or the connection is being closed.
            return if state.admitted.contains_key(&id) { Ok(()) } else { Err(LimitReached::Node) };
        };
        if let Err(limit) = state.free_slot_for(connection.client, self.now_ms()) {
            state.evicted.insert(id, evicted);
            return Err(limit);
        }
        state.closable.remove(&id);
        connection.has_full_request.store(true, Ordering::Relaxed);
        connection.in_flight.fetch_and(!EVICTED, Ordering::AcqRel);
        state.insert(id, connection.clone());
        Ok(())
    }

    /// Counts the requests in flight on all connections.
    pub fn requests_in_flight(&self) -> usize {
        let in_flight =
            |connection: &Arc<ConnectionState>| connection.in_flight.load(Ordering::Relaxed) & !EVICTED;
        self.state.locked().admitted.values().map(in_flight).sum::<u32>() as usize
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl TableState {
    fn new(limits: Limits) -> Self {
        Self {
            limits,
            last_id: 0,
            admitted: BTreeMap::new(),
            newcomers: BTreeMap::new(),
            by_client: CountMap::default(),
            evicted: BTreeMap::new(),
            closable: BTreeSet::new(),
            no_idle_until_ms: [0; 2],
        }
    }

    fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
        self.by_client = CountMap::default(); // only counted if limited
        if limits.connections_per_client_max.is_some() {
            for connection in self.admitted.values() {
                self.by_client.increment(connection.client);
            }
        }
    }

    fn evicted_max(&self) -> usize {
        self.limits.connections_max.clamp(EVICTED_MIN, EVICTED_MAX)
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn free_slot_for(&mut self, client: Option<IpAddr>, now_ms: u64) -> Result<(), LimitReached> {
        if let Some(max) = self.limits.connections_per_client_max
            && client.is_some()
            && self.by_client.get(&client) >= max
            && !self.evict_newcomer_or_idle(
                |connection| connection.client == client,
                1,
                LimitReached::Client,
                now_ms,
            )
        {
            return Err(LimitReached::Client);
        }
        let max = self.limits.connections_max;
        let idle_max = max.div_ceil(EVICTION_DIVISOR);
        if self.admitted.len() >= max
            && !self.evict_newcomer_or_idle(|_| true, idle_max, LimitReached::Node, now_ms)
        {
            return Err(LimitReached::Node);
        }
        Ok(())
    }

    /// Evicts one newcomer, or several idle connections. Returns whether any was evicted.
    fn evict_newcomer_or_idle(
        &mut self,
        filter: impl Fn(&ConnectionState) -> bool,
        idle_max: usize,
        limit: LimitReached,
        now_ms: u64,
    ) -> bool {
        self.evict_newcomer(&filter, NEWCOMER_TIME_MS, limit, now_ms)
            || self.evict_idle(&filter, idle_max, limit, now_ms)
            || self.evict_newcomer(&filter, 0, limit, now_ms)
    }

    /// Evicts the oldest matching newcomer that is at least `age_min_ms` old.
    fn evict_newcomer(
        &mut self,
        filter: &impl Fn(&ConnectionState) -> bool,
        age_min_ms: u64,
        limit: LimitReached,
        now_ms: u64,
    ) -> bool {
        let is_old = |connection: &ConnectionState| {
            connection.idle_since.load(Ordering::Relaxed) + age_min_ms <= now_ms
        };
        loop {
            let mut old = self.newcomers.iter().take_while(|(_, connection)| is_old(connection));
            let Some(id) = old.find(|(_, connection)| filter(connection)).map(|(id, _)| *id) else {
                return false;
            };
            if self.evict(id, limit, now_ms) {
                return true;
            }
            self.newcomers.remove(&id); // its request has just arrived
        }
    }

    fn evict_idle(
        &mut self,
        filter: &impl Fn(&ConnectionState) -> bool,
        max: usize,
        limit: LimitReached,
        now_ms: u64,
    ) -> bool {
        if now_ms < self.no_idle_until_ms[limit as usize] {
            return false;
        }
        let idle = self.admitted.iter().filter(|(_, connection)| filter(connection) && connection.is_idle());
        let mut idle: Vec<_> =
            idle.map(|(id, connection)| (connection.idle_since.load(Ordering::Relaxed), *id)).collect();
        idle.sort_unstable();
        let evicted = idle.into_iter().filter(|(_, id)| self.evict(*id, limit, now_ms)).take(max);
        if evicted.count() > 0 {
            return true;
        }
        self.no_idle_until_ms[limit as usize] = now_ms + (self.admitted.len() / SCANNED_PER_MS) as u64;
        false
    }

    /// Takes away a connection's slot, unless it has a request in flight.
    fn evict(&mut self, id: u64, limit: LimitReached, now_ms: u64) -> bool {
        let Some(connection) = self.admitted.get(&id).cloned() else { return false };
        if connection.in_flight.compare_exchange(0, EVICTED, Ordering::AcqRel, Ordering::Relaxed).is_err() {
            return false;
        }
        self.remove(id);
        // A newcomer's grace period starts when it connected. A connection that was served before may be sending its
        // next request right now.
        let has_arrived = connection.has_full_request.load(Ordering::Relaxed);
        let since_ms = if has_arrived { now_ms } else { connection.idle_since.load(Ordering::Relaxed) };
        let evicted = EvictedEntry { connection, limit };
        self.add_evicted(id, evicted, since_ms + EVICTED_TIME_MS);
        true
    }

    /// Retains a connection without a slot until `until_ms`, or until there are too many.
    fn add_evicted(&mut self, id: u64, evicted: EvictedEntry, until_ms: u64) {
        evicted.connection.closes_at_ms.store(until_ms, Ordering::Relaxed);
        evicted.connection.evicted.notify_one();
        if evicted.connection.is_closing.load(Ordering::Relaxed) {
            self.closable.insert(id);
        }
        self.evicted.insert(id, evicted);
        while self.evicted.len() > self.evicted_max() && self.close_one() {}
    }

    fn has_reject_capacity(&self) -> bool {
        self.evicted.len() < self.evicted_max() || !self.closable.is_empty()
    }

    /// Closes the oldest closable connection without a slot. Returns whether there was one.
    fn close_one(&mut self) -> bool {
        let Some(id) = self.closable.pop_first() else { return false };
        if let Some(EvictedEntry { connection, .. }) = self.evicted.remove(&id) {
            connection.dismissed.notify_one();
        }
        true
    }

    fn insert(&mut self, id: u64, connection: Arc<ConnectionState>) {
        if self.limits.connections_per_client_max.is_some() {
            self.by_client.increment(connection.client);
        }
        self.admitted.insert(id, connection);
    }

    fn remove(&mut self, id: u64) {
        self.evicted.remove(&id);
        self.closable.remove(&id);
        let Some(connection) = self.admitted.remove(&id) else { return };
        self.newcomers.remove(&id);
        self.by_client.decrement(&connection.client);
    }
}

impl ConnectionState {
    fn new(client: Option<IpAddr>, in_flight: u32, now_ms: u64) -> Self {
        Self {
            client,
            has_received_head: AtomicBool::new(false),
            is_receiving_body: AtomicBool::new(false),
            has_full_request: AtomicBool::new(false),
            is_answered: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            in_flight: AtomicU32::new(in_flight),
            idle_since: AtomicU64::new(now_ms),
            evicted: Notify::new(),
            closes_at_ms: AtomicU64::new(0),
            dismissed: Notify::new(),
        }
    }

    /// Returns whether the connection is between two requests.
    fn is_idle(&self) -> bool {
        self.has_full_request.load(Ordering::Relaxed) && self.in_flight.load(Ordering::Relaxed) == 0
    }
}

#[cfg(test)]
pub(in crate::front) mod tests;
