//! One permit for every server, held from before its start until its last process has exited.
//!
//! A permit needs room within the route's and the node's `max_sessions`, and then a CPU slot: a start takes seconds of
//! CPU with `npx`, so hundreds at once would all time out. The [`ledger`] decides, and this module waits and evicts.

mod ledger;
#[cfg(test)]
mod tests;

use ledger::{Ledger, Phase, Ticket};
use proto::id::RouteId;
use proto::wire::Limit;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

/// What a timeout around a whole start adds for the wait for a permit: 200 starts of 3 s on one core.
pub const QUEUE_TIME_MAX: Duration = Duration::from_secs(600);
/// Concurrent starts of a route for each core, regardless of CPU load.
const SLOTS_PER_CORE: usize = 2;
/// How often CPU usage and idle servers are checked while a start waits.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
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
    fn is_urgent(self) -> bool {
        matches!(self, Self::Call | Self::Probe)
    }
}

/// A holder of servers, which can stop those that lose nothing by it.
pub trait IdleServers: Send + Sync {
    /// Returns the longest idle time among the route's servers that may be stopped now. The holder applies any minimum
    /// idle time. A server that no client has used reports [`Duration::MAX`].
    fn idlest(&self, route: RouteId) -> Option<Duration>;

    /// Begins to stop that server, which `idlest` must not report again.
    fn stop_idlest(&self, route: RouteId);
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
    ledger: Mutex<Ledger>,
    waiters: Mutex<HashMap<Ticket, oneshot::Sender<Result<(), Limit>>>>,
    holders: Mutex<Vec<Weak<dyn IdleServers>>>,
    /// Held by the one waiter that runs the ledger for all.
    driver: tokio::sync::Mutex<()>,
    changed: Notify,
}

/// The right to run one server, until dropped.
#[derive(Debug)]
pub struct Permit {
    permits: Arc<Permits>,
    ticket: Ticket,
}

impl Permits {
    pub fn new(cpu: Cpu) -> Arc<Self> {
        Arc::new(Self {
            cpu,
            ledger: Mutex::new(Ledger::new(cpu.cores * SLOTS_PER_CORE)),
            waiters: Mutex::default(),
            holders: Mutex::default(),
            driver: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        })
    }

    pub fn set_node_limit(&self, max: Option<usize>) {
        self.update(|ledger, _| ledger.limits.node = max);
    }

    pub fn set_route_limit(&self, route: RouteId, max: usize) {
        self.update(|ledger, _| ledger.limits.routes.insert(route, max));
    }

    /// Asks `holder` for idle servers whenever room is needed, for as long as it exists.
    pub fn register(&self, holder: &Arc<impl IdleServers + 'static>) {
        self.holders.locked().push(Arc::downgrade(holder) as _);
    }

    /// Waits for room and a CPU slot. Fails with the limit that leaves no room.
    pub async fn acquire(self: &Arc<Self>, route: RouteId, priority: Priority) -> Result<Permit, Limit> {
        let (waiter, answer) = oneshot::channel();
        let permit = self.update(|ledger, now| {
            let ticket = ledger.request(route, priority, now);
            self.waiters.locked().insert(ticket, waiter);
            Permit { permits: self.clone(), ticket }
        });
        tokio::select! {
            biased;
            Ok(answer) = answer => answer.map(|()| permit),
            never = self.drive() => match never {},
        }
    }

    /// Returns whether the route has room that no call is waiting for.
    pub fn has_spare_room(&self, route: RouteId) -> bool {
        self.ledger.locked().has_spare_room(route)
    }

    /// Announces that one of the route's servers is about to be stopped, so that no second one is stopped for its room.
    pub fn expect_exit(&self, route: RouteId) {
        self.update(|ledger, now| ledger.expect_exit(route, now));
    }

    fn update<T>(&self, change: impl FnOnce(&mut Ledger, Instant) -> T) -> T {
        let result = change(&mut self.ledger.locked(), Instant::now());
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
            let _ = timeout(POLL_INTERVAL, self.changed.notified()).await;
        }
    }

    fn apply_decisions(&self, is_cpu_idle: bool) {
        let decisions = self.ledger.locked().decide(Instant::now(), is_cpu_idle);
        for (ticket, answer) in decisions.answers {
            if let Some(waiter) = self.waiters.locked().remove(&ticket) {
                let _ = waiter.send(answer);
            }
        }

        let mut exhausted = Vec::new();
        for route in decisions.evictions {
            if !exhausted.contains(&route) && !self.evict(route) {
                exhausted.push(route);
            }
        }
    }

    /// Stops the idlest server of one route or of all. Returns whether there was one.
    fn evict(&self, route: Option<RouteId>) -> bool {
        let routes = route.map_or_else(|| self.ledger.locked().routes(), |route| vec![route]);
        let holders: Vec<_> = self.holders.locked().iter().filter_map(Weak::upgrade).collect();
        let candidates = holders.iter().flat_map(|holder| {
            routes.iter().filter_map(move |route| Some((holder.idlest(*route)?, holder, *route)))
        });
        let idlest = candidates.max_by_key(|(idle_time, ..)| *idle_time);
        let Some((_, holder, route)) = idlest else { return false };
        self.expect_exit(route);
        holder.stop_idlest(route);
        true
    }
}

impl Cpu {
    async fn wait_until_idle(self) {
        loop {
            let (before, began) = ((self.busy_time)(), Instant::now());
            tokio::time::sleep(POLL_INTERVAL).await;
            let busy_max = began.elapsed().mul_f64(self.cores as f64 * (1.0 - IDLE_SHARE_MIN));
            if before.zip((self.busy_time)()).is_some_and(|(before, after)| after < before + busy_max) {
                return;
            }
        }
    }
}

impl Permit {
    /// Records the server's first response, which frees its CPU slot.
    pub fn mark_started(&self) {
        self.permits.update(|ledger, now| ledger.advance(self.ticket, Phase::Running, now));
    }

    /// Records that the server is stopping, so that other starts wait for its room.
    pub fn mark_stopping(&self) {
        self.stop_marker()();
    }

    /// Returns a function that acts like [`Self::mark_stopping`], without holding the permit.
    pub(crate) fn stop_marker(&self) -> impl FnOnce() + Send + use<> {
        let (permits, ticket) = (self.permits.clone(), self.ticket);
        move || permits.update(|ledger, now| ledger.advance(ticket, Phase::Stopping, now))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.permits.waiters.locked().remove(&self.ticket);
        self.permits.update(|ledger, now| ledger.release(self.ticket, now));
    }
}
