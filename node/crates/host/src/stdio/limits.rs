//! The limits on each server of a route. Running servers share them with their route, and so follow a reload.

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};
use ringway_config::ChildCommand;
use ringway_runtime::MutexExt;
use std::sync::{Arc, Mutex};

/// What `RLIMIT_DATA` allows beyond twice the route's `max_memory`. The kernel counts address space that is never
/// touched, such as 8 MiB for the stack of each of 500 threads.
const UNTOUCHED_DATA_MAX: u64 = 4 << 30;

/// Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) memory_max: Option<u64>,
    pub(super) disk_max: Option<u64>,
}

/// A handle to a route's present limits.
#[derive(Clone, Debug, Default)]
pub(super) struct RouteLimits(Arc<Mutex<Limits>>);

impl Limits {
    pub(super) fn of(command: &ChildCommand) -> Self {
        Self { memory_max: command.memory_max, disk_max: command.disk_max }
    }
}

impl RouteLimits {
    pub(super) fn new(limits: Limits) -> Self {
        Self(Arc::new(Mutex::new(limits)))
    }

    pub(super) fn get(&self) -> Limits {
        *self.0.locked()
    }

    /// Returns the former limits.
    pub(super) fn replace(&self, limits: Limits) -> Limits {
        std::mem::replace(&mut self.0.locked(), limits)
    }
}

/// Returns the soft `RLIMIT_DATA` of a server's processes, which bounds each even while the node is stalled. The watchdog
/// must normally act first, because the node can't see a failed allocation, and so could not name the cause.
pub(super) fn data_limit(memory_max: Option<u64>) -> u64 {
    let inherited = getrlimit(Resource::RLIMIT_DATA).map_or(RLIM_INFINITY, |(soft, _)| soft);
    memory_max
        .map_or(inherited, |max| max.saturating_mul(2).saturating_add(UNTOUCHED_DATA_MAX).min(inherited))
}
