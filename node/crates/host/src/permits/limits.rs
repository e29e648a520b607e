//! Checks a set of processes against the limits on their number, their memory and their pids.

use proto::id::RouteId;
use proto::wire::Limit;
use std::collections::HashMap;
use std::ops::Add;

/// The least margin, unless that is over a tenth of the limit.
const MARGIN_MIN: u64 = 64 << 20;
const PID_MARGIN_MIN: u64 = 64;

/// A measurement of the node's memory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    pub limit: u64,
    /// What all servers together can use: the free memory, and what they use now.
    pub budget: u64,
}

impl Memory {
    /// Returns the unit of the memory that is kept free. It follows the budget, since other programs may use most of a
    /// machine.
    pub fn margin(self) -> u64 {
        (self.budget / 10).max(MARGIN_MIN.min(self.limit / 10))
    }
}

/// Like [`Memory`], for threads and processes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pids {
    pub(crate) limit: u64,
    pub(crate) budget: u64,
}

impl Pids {
    pub(crate) fn margin(self) -> u64 {
        (self.budget / 10).max(PID_MARGIN_MIN.min(self.limit / 10))
    }
}

/// What servers take of each measured resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) bytes: u64,
    pub(crate) pids: u64,
}

impl Size {
    pub(super) fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self { bytes: operation(self.bytes, other.bytes), pids: operation(self.pids, other.pids) }
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }
}

/// How much of a resource must stay free, in quarters of the [margin](Memory::margin). The gaps keep a start from causing
/// the next stop.
#[derive(Clone, Copy)]
pub(super) enum Headroom {
    /// For a session that is not merged, which takes about a kilobyte.
    Session = 2,
    /// For a start while the servers that make room for it are still exiting. Also for a merged session, so that idle
    /// servers give way to it, and no running server is paused for it.
    Overlap = 5,
    /// For idle servers to keep running.
    Idle = 6,
    Call = 8,
    /// For a start that no request waits for.
    Background = 12,
}

#[derive(Debug, Default)]
pub(super) struct Limits {
    pub(super) node: Option<usize>,
    pub(super) routes: HashMap<RouteId, usize>,
    pub(super) memory: Option<Memory>,
    pub(super) pids: Option<Pids>,
}

impl Limits {
    /// Returns the limit that forbids another process of `route`, which needs `size`.
    pub(super) fn reached(
        &self,
        usage: &Usage,
        route: RouteId,
        size: Size,
        headroom: Headroom,
    ) -> Option<Limit> {
        if self.routes.get(&route).is_some_and(|max| usage.of(route) >= *max) {
            return Some(Limit::RouteSessions);
        }
        let count = usage.processes.values().sum::<usize>();
        if self.node.is_some_and(|max| count >= max) {
            return Some(Limit::NodeSessions);
        }
        self.shortage(usage.size + size, headroom)
    }

    /// Like [`Self::reached`], but a node's only server is tried whatever its size.
    pub(super) fn forbids(
        &self,
        usage: &Usage,
        route: RouteId,
        size: Size,
        headroom: Headroom,
    ) -> Option<Limit> {
        let is_alone = usage.processes.values().all(|count| *count == 0);
        self.reached(usage, route, size, headroom).filter(|limit| !limit.is_shortage() || !is_alone)
    }

    pub(super) fn fits(&self, size: Size, headroom: Headroom) -> bool {
        self.shortage(size, headroom).is_none()
    }

    fn shortage(&self, size: Size, headroom: Headroom) -> Option<Limit> {
        if !self.fits_memory(size.bytes, headroom) {
            return Some(Limit::Memory);
        }
        let is_short = |pids: Pids| size.pids + pids.margin() * headroom as u64 / 4 > pids.budget;
        self.pids.is_some_and(is_short).then_some(Limit::Pids)
    }

    pub(super) fn fits_memory(&self, bytes: u64, headroom: Headroom) -> bool {
        self.memory.is_none_or(|memory| bytes + memory.margin() / 4 * headroom as u64 <= memory.budget)
    }
}

/// A number of processes for each route, and their total size.
#[derive(Default)]
pub(super) struct Usage {
    processes: HashMap<RouteId, usize>,
    pub(super) size: Size,
}

impl Usage {
    pub(super) fn of(&self, route: RouteId) -> usize {
        self.processes.get(&route).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, route: RouteId, size: Size) {
        *self.processes.entry(route).or_default() += 1;
        self.size = self.size + size;
    }

    pub(super) fn remove(&mut self, route: RouteId, size: Size) {
        self.processes.insert(route, self.of(route).saturating_sub(1));
        self.size = self.size.combine(size, u64::saturating_sub);
    }
}
