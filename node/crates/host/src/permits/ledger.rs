//! Decides which server may start, without IO or a clock.

use super::Priority;
use proto::id::RouteId;
use proto::wire::Limit;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use tokio::time::Instant;

/// How long a start waits while nothing is about to make room for it.
pub(super) const ROOM_WAIT: Duration = Duration::from_secs(2);
/// How long a listener or a spare waits. Short, because a call for the same server waits for the result.
const BACKGROUND_WAIT: Duration = Duration::from_secs(1);
/// How long a server that was told to stop may take to begin stopping. Another server is stopped after that.
const STOP_DELAY_MAX: Duration = ROOM_WAIT;
/// No start waits for a process that has been starting or stopping for this long.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// A start leaves its CPU slot after this long, since it is then hung or not waiting for CPU.
pub(super) const SLOT_TIME_MAX: Duration = Duration::from_secs(10);
/// The same for a spare, which gets no request and so never shows that it has started.
const SPARE_SLOT_TIME: Duration = Duration::from_secs(1);

/// Identifies a permit. Tickets are issued in ascending order.
pub(super) type Ticket = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Waits for room. All later phases count against the limits.
    Waiting,
    /// Waits for a CPU slot.
    Queued,
    Starting,
    Running,
    Stopping,
}

#[derive(Debug, Default)]
pub(super) struct Decisions {
    pub(super) answers: Vec<(Ticket, Result<(), Limit>)>,
    /// One item for each idle server to stop: its route, or `None` if any route will do.
    pub(super) evictions: Vec<Option<RouteId>>,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) limits: Limits,
    /// Concurrent starts for each route while the CPU is busy. Hanging servers therefore don't block other routes.
    slots: usize,
    entries: BTreeMap<Ticket, Entry>,
    last_ticket: Ticket,
    /// The servers that were told to stop, and are not yet [`Phase::Stopping`].
    expected_exits: Vec<(RouteId, Instant)>,
}

#[derive(Debug, Default)]
pub(super) struct Limits {
    pub(super) node: Option<usize>,
    pub(super) routes: HashMap<RouteId, usize>,
}

#[derive(Debug)]
struct Entry {
    route: RouteId,
    priority: Priority,
    phase: Phase,
    /// When the phase began, or when a waiting start last had room in prospect.
    since: Instant,
}

/// A number of processes for each route.
#[derive(Default)]
struct Usage(HashMap<RouteId, usize>);

impl Ledger {
    pub(super) fn new(slots: usize) -> Self {
        Self { slots, ..Self::default() }
    }

    pub(super) fn request(&mut self, route: RouteId, priority: Priority, now: Instant) -> Ticket {
        self.last_ticket += 1;
        self.entries.insert(self.last_ticket, Entry { route, priority, phase: Phase::Waiting, since: now });
        self.last_ticket
    }

    /// Moves a permit to `phase`, unless it is already there or further.
    pub(super) fn advance(&mut self, ticket: Ticket, phase: Phase, now: Instant) {
        let Some(entry) = self.entries.get_mut(&ticket).filter(|entry| entry.phase < phase) else { return };
        if phase == Phase::Stopping
            && entry.phase != Phase::Waiting
            && let Some(index) = self.expected_exits.iter().position(|(route, _)| *route == entry.route)
        {
            self.expected_exits.remove(index);
        }
        entry.enter(phase, now);
    }

    pub(super) fn release(&mut self, ticket: Ticket, now: Instant) {
        self.advance(ticket, Phase::Stopping, now);
        self.entries.remove(&ticket);
    }

    pub(super) fn expect_exit(&mut self, route: RouteId, now: Instant) {
        self.expected_exits.push((route, now));
    }

    /// Returns the routes that have permits.
    pub(super) fn routes(&self) -> Vec<RouteId> {
        let mut routes: Vec<_> = self.entries.values().map(|entry| entry.route).collect();
        routes.sort_unstable_by_key(|route| route.0);
        routes.dedup();
        routes
    }

    /// Returns whether another process fits after all calls have got theirs.
    pub(super) fn has_spare_room(&self, route: RouteId) -> bool {
        let wanted = self.usage(|entry| entry.phase != Phase::Waiting || entry.priority.is_urgent());
        self.limits.reached(&wanted, route).is_none()
            && self.entries.values().all(|entry| entry.phase != Phase::Queued)
    }

    /// Serves the waiting starts. An idle CPU allows one start beyond the slots.
    pub(super) fn decide(&mut self, now: Instant, mut is_cpu_idle: bool) -> Decisions {
        let mut decisions = self.assign_room(now);

        let mut starting = self.usage(|entry| entry.priority.is_urgent() && entry.has_slot(now));
        for (ticket, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.phase == Phase::Queued) {
            if starting.of(entry.route) < self.slots || std::mem::take(&mut is_cpu_idle) {
                starting.add(entry.route);
                entry.enter(Phase::Starting, now);
                decisions.answers.push((*ticket, Ok(())));
            }
        }

        let mut starting = self.usage(|entry| entry.has_slot(now));
        for ticket in [self.waiting(Priority::Listener), self.waiting(Priority::Spare)].concat() {
            let Entry { route, since, .. } = self.entries[&ticket];
            let has_slot = starting.of(route) < self.slots;
            if (has_slot || is_cpu_idle) && self.has_spare_room(route) {
                is_cpu_idle = false;
                starting.add(route);
                self.advance(ticket, Phase::Starting, now);
                decisions.answers.push((ticket, Ok(())));
            } else if now >= since + BACKGROUND_WAIT {
                decisions.answers.push((ticket, Err(Limit::RouteSessions)));
            }
        }

        for (ticket, _) in decisions.answers.iter().filter(|(_, answer)| answer.is_err()) {
            self.entries.remove(ticket);
        }
        decisions
    }

    /// Gives room to urgent starts in FIFO order.
    fn assign_room(&mut self, now: Instant) -> Decisions {
        let mut used = self.usage(|entry| entry.phase != Phase::Waiting);
        let mut after_exits = self.usage(|entry| entry.phase != Phase::Waiting && !entry.is_exiting(now));
        let mut lasting = self.usage(|entry| entry.phase != Phase::Waiting && !entry.yields_soon(now));
        self.expected_exits.retain(|(_, since)| now < *since + STOP_DELAY_MAX);
        for (route, _) in &self.expected_exits {
            after_exits.remove(*route);
            lasting.remove(*route);
        }

        let mut decisions = Decisions::default();
        for (ticket, entry) in &mut self.entries {
            if entry.phase != Phase::Waiting || !entry.priority.is_urgent() {
                continue;
            }
            let route = entry.route;
            match self.limits.reached(&lasting, route) {
                Some(limit) if now >= entry.since + ROOM_WAIT => {
                    decisions.answers.push((*ticket, Err(limit)));
                    continue;
                }
                Some(_) => {}
                None => {
                    lasting.add(route);
                    entry.since = now;
                }
            }

            if let Some(limit) = self.limits.reached(&after_exits, route) {
                decisions.evictions.push((limit == Limit::RouteSessions).then_some(route));
                continue;
            }
            after_exits.add(route);
            if self.limits.reached(&used, route).is_none() {
                used.add(route);
                entry.enter(Phase::Queued, now);
            }
        }
        decisions
    }

    fn waiting(&self, priority: Priority) -> Vec<Ticket> {
        let waiting = self.entries.iter().filter(|(_, entry)| entry.phase == Phase::Waiting);
        waiting.filter(|(_, entry)| entry.priority == priority).map(|(ticket, _)| *ticket).collect()
    }

    fn usage(&self, counts: impl Fn(&Entry) -> bool) -> Usage {
        let mut usage = Usage::default();
        for entry in self.entries.values().filter(|entry| counts(entry)) {
            usage.add(entry.route);
        }
        usage
    }
}

impl Limits {
    /// Returns the limit that forbids another process of `route`.
    fn reached(&self, usage: &Usage, route: RouteId) -> Option<Limit> {
        if self.routes.get(&route).is_some_and(|max| usage.of(route) >= *max) {
            return Some(Limit::RouteSessions);
        }
        self.node.filter(|max| usage.0.values().sum::<usize>() >= *max).map(|_| Limit::NodeSessions)
    }
}

impl Entry {
    fn enter(&mut self, phase: Phase, now: Instant) {
        self.phase = phase;
        self.since = now;
    }

    fn has_slot(&self, now: Instant) -> bool {
        let time_max = if self.priority == Priority::Spare { SPARE_SLOT_TIME } else { SLOT_TIME_MAX };
        self.phase == Phase::Starting && now < self.since + time_max
    }

    fn is_exiting(&self, now: Instant) -> bool {
        self.phase == Phase::Stopping && now < self.since + STUCK_AFTER
    }

    /// Returns whether the process is about to exit, or to become an idle server that can be stopped.
    fn yields_soon(&self, now: Instant) -> bool {
        match (self.priority, self.phase) {
            (_, Phase::Stopping) | (Priority::Listener, Phase::Starting) => now < self.since + STUCK_AFTER,
            (priority, _) => priority == Priority::Probe,
        }
    }
}

impl Usage {
    fn of(&self, route: RouteId) -> usize {
        self.0.get(&route).copied().unwrap_or(0)
    }

    fn add(&mut self, route: RouteId) {
        *self.0.entry(route).or_default() += 1;
    }

    fn remove(&mut self, route: RouteId) {
        self.0.insert(route, self.of(route).saturating_sub(1));
    }
}
