//! The limits on each server of a route. A reload raises those of running servers, but lowers only those of new ones.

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

/// A handle to one server's present limits.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerLimits(Arc<Mutex<Limits>>);

impl Limits {
    pub(super) fn of(command: &ChildCommand) -> Self {
        Self { memory_max: command.memory_max, disk_max: command.disk_max }
    }
}

impl ServerLimits {
    pub(super) fn new(limits: Limits) -> Self {
        Self(Arc::new(Mutex::new(limits)))
    }

    pub(super) fn get(&self) -> Limits {
        *self.0.locked()
    }

    /// Keeps the higher of each limit.
    pub(super) fn raise_to(&self, limits: Limits) {
        let higher = |one: Option<u64>, other: Option<u64>| Some(one?.max(other?));
        let mut own = self.0.locked();
        own.memory_max = higher(own.memory_max, limits.memory_max);
        own.disk_max = higher(own.disk_max, limits.disk_max);
    }
}

/// Returns the soft `RLIMIT_DATA` of a server's processes, which bounds each even while the node is stalled. The watchdog
/// must normally act first, because the node can't see a failed allocation, and so could not name the cause.
pub(super) fn data_limit(memory_max: Option<u64>) -> u64 {
    let inherited = getrlimit(Resource::RLIMIT_DATA).map_or(RLIM_INFINITY, |(soft, _)| soft);
    memory_max
        .map_or(inherited, |max| max.saturating_mul(2).saturating_add(UNTOUCHED_DATA_MAX).min(inherited))
}

#[test]
fn running_server_keeps_the_higher_limit() {
    for (own, reloaded, expected) in [
        (Some(2), Some(3), Some(3)),
        (Some(2), Some(1), Some(2)),
        (Some(2), None, None),
        (None, Some(1), None),
    ] {
        let both = |max| Limits { memory_max: max, disk_max: max };
        let limits = ServerLimits::new(both(own));
        limits.raise_to(both(reloaded));
        assert_eq!(limits.get(), both(expected));
    }
}
