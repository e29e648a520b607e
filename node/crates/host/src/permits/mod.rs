//! One permit for every server, held from before its start until its last process has exited.
//!
//! A permit needs room within the node's memory and pids and the route's and the node's `max_sessions`, and then a CPU slot: a
//! start takes seconds of CPU with `npx`, so hundreds at once would all time out. The [`arbiter`] decides, and this
//! module waits and evicts.

mod arbiter;
mod eviction;
mod limits;
#[cfg(test)]
mod tests;

pub use eviction::{Clients, Durability, IdleServers, Idleness, Need, ServerFacts};
pub use limits::Memory;
pub(crate) use limits::{Pids, Size};

use crate::timers::QUEUE_POLL;
pub use crate::timers::QUEUE_TIME_MAX;
use arbiter::{Arbiter, Phase, Ticket};
use limits::Headroom;
use proto::id::RouteId;
use proto::wire::Limit;
use ringway_mcp::channel::RenewableFlag;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, timeout};

/// Concurrent starts of a route for each core, regardless of CPU load.
const SLOTS_PER_CORE: usize = 2;
/// The share of all cores that must be idle to allow a start without a slot.
const IDLE_SHARE_MIN: f64 = 0.25;

/// The purpose of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A request waits for the server. Idle servers are stopped to make room.
    Call,
    /// Like a call, but the process exits after its first response, so other starts wait for its room.
    Probe,
    /// A client only listens. The start gets the room and CPU that calls leave, or is refused after a brief wait.
    Listener,
    /// Like a listener, but served last.
    Spare,
}

impl Priority {
    pub(crate) fn is_urgent(self) -> bool {
        matches!(self, Self::Call | Self::Probe)
    }
}

/// A node's room for another server of a route, best first. The names are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Room {
    /// Enough for a server that no request waits for.
    Ample,
    Free,
    /// An idle server must stop first.
    Evictable,
    #[serde(other)]
    Full,
}

/// Totals since the node's start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// Idle servers that were stopped for their room.
    pub evicted: u64,
    /// Servers that were stopped to start at another node.
    pub moved: u64,
    /// Requests that were refused, because their server found no room.
    pub refused: u64,
}

/// The processors that servers run on.
#[derive(Clone, Copy, Debug)]
pub struct Cpu {
    pub cores: usize,
    /// Returns the total time for which the cores have been busy, if it is known.
    pub busy_time: fn() -> Option<Duration>,
}

/// The permits of one node. There is no limit until one is set.
#[derive(Debug)]
pub struct Permits {
    cpu: Cpu,
    arbiter: Mutex<Arbiter>,
    waiters: Mutex<HashMap<Ticket, oneshot::Sender<Result<(), Limit>>>>,
    /// Subscribers, because of a cycle: servers need permits, and a new permit may need their room.
    holders: Mutex<Vec<Weak<dyn IdleServers>>>,
    /// Held by the one waiter that runs the arbiter for all.
    driver: tokio::sync::Mutex<()>,
    changed: Notify,
    is_disk_full: AtomicBool,
    pub(crate) disk_filled: Notify,
    counters: Mutex<Counters>,
}

/// The right to run one server, until dropped.
#[derive(Debug)]
pub struct Permit {
    permits: Arc<Permits>,
    route: RouteId,
    ticket: Ticket,
    /// See [`Meter::set_has_helpers`].
    pub(crate) has_helpers: watch::Sender<bool>,
    pub(crate) is_renewable: RenewableFlag,
}

impl Permits {
    pub fn new(cpu: Cpu) -> Arc<Self> {
        Arc::new(Self {
            cpu,
            arbiter: Mutex::new(Arbiter::new(cpu.cores * SLOTS_PER_CORE)),
            waiters: Mutex::default(),
            holders: Mutex::default(),
            driver: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            is_disk_full: AtomicBool::new(false),
            disk_filled: Notify::new(),
            counters: Mutex::default(),
        })
    }

    pub fn set_node_limit(&self, max: Option<usize>) {
        self.update(|arbiter, _| arbiter.limits.node = max);
    }

    pub fn set_route_limit(&self, route: RouteId, max: usize) {
        self.update(|arbiter, _| arbiter.limits.routes.insert(route, max));
    }

    /// Forgets the limits and sizes of all other routes.
    pub(crate) fn retain_routes(&self, routes: &[RouteId]) {
        self.arbiter.locked().retain_routes(routes);
    }

    pub fn set_memory(&self, memory: Memory) {
        self.update(|arbiter, _| arbiter.limits.memory = Some(memory));
    }

    pub(crate) fn set_pids(&self, pids: Pids) {
        self.update(|arbiter, _| arbiter.limits.pids = Some(pids));
    }

    pub(crate) fn memory(&self) -> Option<Memory> {
        self.arbiter.locked().limits.memory
    }

    /// Returns the memory that is free once the stopping servers have exited.
    pub(crate) fn free_memory(&self) -> Option<u64> {
        self.arbiter.locked().free_memory(Instant::now())
    }

    /// While the disk is full, servers start at this node only if no other node has room.
    pub fn set_disk_full(&self, is_full: bool) {
        if !self.is_disk_full.swap(is_full, Relaxed) && is_full {
            self.disk_filled.notify_waiters();
        }
    }

    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Relaxed)
    }

    pub(crate) fn count_refusal(&self) {
        self.counters.locked().refused += 1;
    }

    pub fn counters(&self) -> Counters {
        *self.counters.locked()
    }

    /// Asks `holder` for idle servers whenever room is needed, for as long as it exists.
    pub fn register(&self, holder: &Arc<impl IdleServers + 'static>) {
        self.holders.locked().push(Arc::downgrade(holder) as _);
    }

    /// Waits for room and a CPU slot. Fails with the limit that leaves no room.
    pub async fn acquire(self: &Arc<Self>, route: RouteId, priority: Priority) -> Result<Permit, Limit> {
        let (waiter, answer) = oneshot::channel();
        let permit = self.update(|arbiter, now| {
            let ticket = arbiter.request(route, priority, now);
            self.waiters.locked().insert(ticket, waiter);
            Permit {
                permits: self.clone(),
                route,
                ticket,
                has_helpers: watch::Sender::default(),
                is_renewable: RenewableFlag::default(),
            }
        });
        tokio::select! {
            biased;
            Ok(answer) = answer => answer.map(|()| permit),
            never = self.drive() => match never {},
        }
    }

    /// Returns whether the route has room that no call is waiting for.
    pub fn has_spare_room(&self, route: RouteId) -> bool {
        self.arbiter.locked().has_spare_room(route)
    }

    /// Returns whether the node has memory for a session. A session's process needs a permit as well.
    pub fn fits_session(&self) -> bool {
        self.arbiter.locked().fits_beside_servers(0, Headroom::Session, Instant::now())
    }

    /// Returns whether the node has memory for merged sessions that will take `bytes`.
    pub fn fits_merged_sessions(&self, bytes: u64) -> bool {
        self.arbiter.locked().fits_beside_servers(bytes, Headroom::Overlap, Instant::now())
    }

    /// Returns the resource that is too short for a server that no request waits for.
    pub(crate) fn background_shortage(&self, route: RouteId) -> Option<Limit> {
        self.arbiter.locked().limit_for_another()(route, Headroom::Background)
            .filter(|limit| limit.is_shortage())
    }

    /// Returns whether a call would get room for a server now.
    pub(crate) fn has_room(&self, route: RouteId) -> bool {
        !self.is_disk_full() && self.occupancy([route]).iter().all(|(.., room)| *room != Room::Full)
    }

    /// Like [`Self::has_room`], without stopping an idle server.
    pub fn has_free_room(&self, route: RouteId) -> bool {
        !self.is_disk_full() && self.occupancy([route]).iter().all(|(.., room)| *room <= Room::Free)
    }

    /// Returns the number of servers and the room of each route.
    pub(crate) fn occupancy(&self, routes: impl IntoIterator<Item = RouteId>) -> Vec<(RouteId, u32, Room)> {
        let (servers, has_queue, limits) = {
            let arbiter = self.arbiter.locked();
            let limit = arbiter.limit_for_another();
            let limits = |route| (route, limit(route, Headroom::Background), limit(route, Headroom::Call));
            (
                arbiter.servers(Instant::now()),
                arbiter.has_queue(),
                Vec::from_iter(routes.into_iter().map(limits)),
            )
        };

        // A search for idle servers visits all sessions, so routes share its result where they can.
        let mut can_evict = HashMap::new();
        let occupancy = limits.into_iter().map(|(route, background_limit, limit)| {
            let room = match limit {
                None if background_limit.is_none() && !has_queue => Room::Ample,
                None => Room::Free,
                Some(limit) => *can_evict
                    .entry((limit, (limit == Limit::RouteSessions).then_some(route)))
                    .or_insert_with(|| self.victim_for(route, limit).map_or(Room::Full, |_| Room::Evictable)),
            };
            (route, servers.of(route) as u32, room)
        });
        occupancy.collect()
    }

    /// Stops idle servers while memory or pids are short. Returns whether any server is about to exit. Needs a runtime context.
    pub fn relieve(&self) -> bool {
        let is_short = || !self.arbiter.locked().has_headroom(Headroom::Idle, Instant::now());
        while is_short() && self.evict(self.idlest(None, Need::Memory)) {}
        self.arbiter.locked().awaits_exit(Instant::now())
    }

    pub(crate) fn can_move(&self, route: RouteId) -> bool {
        self.idlest(Some(route), Need::Balance).is_some()
    }

    /// Stops the route's idlest saved server, to start it at another node. Returns whether there was one.
    pub(crate) fn move_away(&self, route: RouteId) -> bool {
        self.evict(self.idlest(Some(route), Need::Balance))
    }

    /// Stops the route's [renewable](RenewableFlag) server, if it may stop now. Needs a runtime context.
    pub(crate) fn renew(&self, route: RouteId) -> bool {
        self.evict(self.idlest(Some(route), Need::Renewal))
    }

    /// Announces that one of the route's servers is about to be stopped, so that no second one is stopped for its room.
    pub fn expect_exit(&self, route: RouteId) {
        self.update(|arbiter, now| arbiter.expect_exit(route, now));
    }

    fn update<T>(&self, change: impl FnOnce(&mut Arbiter, Instant) -> T) -> T {
        let result = change(&mut self.arbiter.locked(), Instant::now());
        self.changed.notify_one();
        result
    }

    async fn drive(&self) -> std::convert::Infallible {
        let _driver = self.driver.lock().await;
        loop {
            tokio::select! {
                biased;
                () = self.follow_changes() => {}
                () = self.cpu.wait_until_idle() => self.apply_decisions(true),
            }
        }
    }

    async fn follow_changes(&self) {
        loop {
            self.apply_decisions(false);
            let _ = timeout(QUEUE_POLL, self.changed.notified()).await;
        }
    }

    fn apply_decisions(&self, is_cpu_idle: bool) {
        let decisions = self.arbiter.locked().decide(Instant::now(), is_cpu_idle);
        for (ticket, answer) in decisions.answers {
            if let Some(waiter) = self.waiters.locked().remove(&ticket) {
                let _ = waiter.send(answer);
            }
        }

        let mut exhausted = Vec::new();
        for shortage @ (route, limit) in decisions.evictions {
            if !exhausted.contains(&shortage) && !self.evict(self.victim_for(route, limit)) {
                exhausted.push(shortage);
            }
        }
    }

    /// Finds the idlest server whose exit helps a start that has met `limit`.
    fn victim_for(&self, route: RouteId, limit: Limit) -> Option<Victim> {
        let need = if limit.is_shortage() { Need::Memory } else { Need::Place };
        self.idlest((limit == Limit::RouteSessions).then_some(route), need)
    }

    /// Finds the idlest server of one route or of all.
    fn idlest(&self, route: Option<RouteId>, need: Need) -> Option<Victim> {
        let routes = route.map_or_else(|| self.arbiter.locked().routes(), |route| vec![route]);
        let holders: Vec<_> = self.holders.locked().iter().filter_map(Weak::upgrade).collect();
        let candidates = holders.iter().flat_map(|holder| {
            routes.iter().filter_map(move |route| Some((holder.idlest(*route, need)?, holder, *route)))
        });
        let (_, holder, route) = candidates.max_by_key(|(idleness, ..)| *idleness)?;
        Some(Victim { holder: holder.clone(), route, need })
    }

    /// Returns whether there was a server to stop.
    fn evict(&self, victim: Option<Victim>) -> bool {
        let Some(Victim { holder, route, need }) = victim else { return false };
        self.expect_exit(route);
        holder.stop_idlest(route, need);
        match need {
            Need::Place | Need::Memory => self.counters.locked().evicted += 1,
            Need::Balance => self.counters.locked().moved += 1,
            Need::Renewal => {}
        }
        true
    }
}

struct Victim {
    holder: Arc<dyn IdleServers>,
    route: RouteId,
    need: Need,
}

/// Reports one server's size, without holding its permit.
#[derive(Clone, Debug)]
pub struct Meter {
    permits: Arc<Permits>,
    route: RouteId,
    ticket: Ticket,
    has_helpers: watch::Sender<bool>,
    is_renewable: RenewableFlag,
}

impl Meter {
    /// Records whether the server has more processes than at its first response. A browser or a background job has
    /// state that no folder holds.
    pub fn set_has_helpers(&self, has_helpers: bool) {
        self.has_helpers.send_if_modified(|known| std::mem::replace(known, has_helpers) != has_helpers);
    }

    pub(crate) fn set_renewable(&self, is_renewable: bool) {
        self.is_renewable.set(is_renewable);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.permits.arbiter.locked().is_stopping(self.ticket)
    }

    pub fn set(&self, bytes: u64) {
        self.permits.arbiter.locked().measure(self.ticket, |size| size.bytes = bytes);
    }

    pub(crate) fn set_pids(&self, pids: u64) {
        self.permits.arbiter.locked().measure(self.ticket, |size| size.pids = pids);
    }

    /// Returns the typical size of the route's servers, or 0 before one has started.
    pub(crate) fn typical(&self) -> Size {
        self.permits.arbiter.locked().typical_sizes().of(self.route)
    }
}

impl Cpu {
    async fn wait_until_idle(self) {
        loop {
            let (before, began) = ((self.busy_time)(), Instant::now());
            tokio::time::sleep(QUEUE_POLL).await;
            let busy_max = began.elapsed().mul_f64(self.cores as f64 * (1.0 - IDLE_SHARE_MIN));
            if before.zip((self.busy_time)()).is_some_and(|(before, after)| after < before + busy_max) {
                return;
            }
        }
    }
}

impl Permit {
    pub fn meter(&self) -> Meter {
        Meter {
            permits: self.permits.clone(),
            route: self.route,
            ticket: self.ticket,
            has_helpers: self.has_helpers.clone(),
            is_renewable: self.is_renewable.clone(),
        }
    }

    /// Records the server's first response, which frees its CPU slot.
    pub fn mark_started(&self) {
        self.permits.update(|arbiter, now| arbiter.advance(self.ticket, Phase::Running, now));
    }

    /// Records that the server is stopping, so that other starts wait for its room.
    pub fn mark_stopping(&self) {
        self.stop_marker()();
    }

    /// Returns a function that acts like [`Self::mark_stopping`], without holding the permit.
    pub(crate) fn stop_marker(&self) -> impl FnOnce() + Send + use<> {
        let (permits, ticket) = (self.permits.clone(), self.ticket);
        move || permits.update(|arbiter, now| arbiter.advance(ticket, Phase::Stopping, now))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.permits.waiters.locked().remove(&self.ticket);
        self.permits.update(|arbiter, now| arbiter.release(self.ticket, now));
    }
}
