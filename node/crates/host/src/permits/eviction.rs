//! Decides which idle servers may be stopped, and for what.

use crate::timers::IDLE_TIME_MIN;
use proto::id::RouteId;
use ringway_config::{ChildCommand, EVICTABLE_AFTER};
use std::time::Duration;

/// A holder of servers, which can stop those that have no work.
pub trait IdleServers: Send + Sync {
    /// Returns the longest idle time among the route's servers that `need` [allows](Need::allows) to stop. A server that
    /// belongs to no client reports [`Duration::MAX`].
    fn idlest(&self, route: RouteId, need: Need) -> Option<Duration>;

    /// Begins to stop that server, which `idlest` must not report again.
    fn stop_idlest(&self, route: RouteId, need: Need);
}

/// What a server is stopped for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Its place within `max_sessions`.
    Place,
    Memory,
    /// The server starts again at another node.
    Balance,
}

/// How much of a server's state outlasts its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    Saved,
    /// No call has changed the server.
    Unchanged,
    /// Some or all of the state is only in memory.
    Unsaved,
}

impl Durability {
    /// Save tools may cover only a part of a state, and `rebalance = false` says the same of a folder.
    pub fn of(command: &ChildCommand, is_saved: bool, is_changed: bool) -> Self {
        match is_saved && command.state_tools.is_none() && !command.is_pinned {
            true => Self::Saved,
            false if is_changed => Self::Unsaved,
            false => Self::Unchanged,
        }
    }
}

impl Need {
    /// Returns whether a server may be stopped. For a place, holders apply the further conditions of
    /// docs/stdio.md#the-limit-on-processes.
    pub fn allows(self, durability: Durability, idle_time: Duration) -> bool {
        match (self, durability) {
            (Self::Balance, _) => durability == Durability::Saved,
            (Self::Memory, Durability::Saved) => idle_time >= IDLE_TIME_MIN,
            (Self::Memory, Durability::Unsaved) => false,
            (Self::Memory | Self::Place, _) => idle_time >= EVICTABLE_AFTER,
        }
    }
}
