//! Enforces `max_disk`, and keeps servers from filling the disk of `state_dir`.
//!
//! As with memory, a *reserve* should stay free, and a server's *growth* is what it has added since two reserves were.
//! A killed server's warden removes its temporary files.

use super::{REST_FACTOR, Watchdog, WatchedServer, time_to_fill};
use crate::timers::{DISK_FULL_AFTER, DISK_POLL_MIN, ROUTE_DISK_POLL_MIN, WATCHDOG_INTERVAL};
use crate::{Overrun, Permits};
use ringway_runtime::MutexExt;
use ringway_state::DiskSpace;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Bytes per second that a server can write to the page cache.
const FILL_RATE: u64 = 4 << 30;
/// The reserve is a tenth of the disk, up to this size, which leaves 125 ms to react at [`FILL_RATE`].
const RESERVE_MAX: u64 = 512 << 20;
/// A disk is full with less than a hundredth free, up to this size.
const FULL_BELOW_MAX: u64 = 16 << 20;

pub(super) struct DiskWatch {
    permits: Arc<Permits>,
    state_dir: PathBuf,
    accounts: HashMap<String, Account>,
    /// The most free space since the last search for a writer.
    free_max: u64,
    next_routine_walk: Instant,
    fullness: Fullness,
}

struct Account {
    server: Arc<WatchedServer>,
    walked_at: Option<Instant>,
    /// The size above which the server counts as having grown.
    baseline: u64,
    /// The server's total of writes when two reserves were last free.
    written: u64,
    /// Measured only after writes or in a shortage, since a state may have many files.
    state_size: u64,
}

impl DiskWatch {
    pub(super) fn new(permits: Arc<Permits>, state_dir: PathBuf) -> Self {
        Self {
            permits,
            state_dir,
            accounts: HashMap::new(),
            free_max: 0,
            next_routine_walk: Instant::now(),
            fullness: Fullness::default(),
        }
    }

    /// Returns the time until the next poll.
    pub(super) fn poll(&mut self, watchdog: &Watchdog) -> Duration {
        self.follow(watchdog);
        let space = self.space();
        self.report_fullness(space);
        if space.free >= reserve(space) {
            watchdog.full_homes.locked().end_shortage();
        }
        if self.accounts.is_empty() {
            self.free_max = space.free;
            return WATCHDOG_INTERVAL;
        }

        let reserve = reserve(space);
        let node_room = |free: u64| free.saturating_sub(reserve).max(reserve / 4);
        let route_room = self.accounts.values().filter_map(Account::route_room).min().unwrap_or(u64::MAX);
        self.free_max = self.free_max.max(space.free);
        if self.free_max - space.free > (node_room(self.free_max) / 2).min(route_room) {
            self.free_max = space.free;
            self.find_writers(watchdog, space);
            return DISK_POLL_MIN;
        }

        let began = Instant::now();
        if self.next_routine_walk <= began {
            self.walk_stalest(watchdog, space);
            let turn = WATCHDOG_INTERVAL / self.accounts.len() as u32;
            self.next_routine_walk = began + turn.max(began.elapsed() * REST_FACTOR);
        }
        let for_routes = time_to_fill(route_room, FILL_RATE).max(ROUTE_DISK_POLL_MIN);
        let interval = time_to_fill(node_room(space.free), FILL_RATE).min(for_routes);
        self.next_routine_walk
            .min(began + interval)
            .saturating_duration_since(Instant::now())
            .max(DISK_POLL_MIN)
    }

    /// A file system that reports no size counts as endless.
    fn space(&self) -> DiskSpace {
        DiskSpace::of(&self.state_dir).unwrap_or(DiskSpace { total: u64::MAX, free: u64::MAX })
    }

    fn follow(&mut self, watchdog: &Watchdog) {
        let mut known = std::mem::take(&mut self.accounts);
        for server in watchdog.servers().into_iter().filter(|server| !server.folders.is_empty()) {
            let (name, account) = known
                .remove_entry(&server.name)
                .unwrap_or_else(|| (server.name.clone(), Account::new(server)));
            self.accounts.insert(name, account);
        }
    }

    /// Checks the servers that have written most first, because a walk may be slow.
    fn find_writers(&mut self, watchdog: &Watchdog, space: DiskSpace) {
        let reserve = reserve(space);
        let mut suspects =
            Vec::from_iter(self.accounts.values_mut().map(|account| (account.recent_writes(), account)));
        if space.free >= reserve {
            suspects.retain(|((writes, may_be_more), account)| {
                *may_be_more || *writes > reserve / 8 || account.route_room().is_some()
            });
        }
        suspects.sort_by_key(|(writes, _)| Reverse(*writes));
        for (_, account) in suspects {
            account.check(watchdog, &self.state_dir, space);
        }
    }

    fn walk_stalest(&mut self, watchdog: &Watchdog, space: DiskSpace) {
        if let Some(account) = self.accounts.values_mut().min_by_key(|account| account.walked_at) {
            account.check(watchdog, &self.state_dir, space);
        }
    }

    fn report_fullness(&mut self, space: DiskSpace) {
        let Some(is_full) = self.fullness.update(space, Instant::now()) else { return };
        self.permits.set_disk_full(is_full);
        let (dir, free) = (self.state_dir.display(), space.free);
        if is_full {
            tracing::warn!(%dir, free, "the disk of state_dir is full, so this node has no room for servers");
        } else {
            tracing::info!(%dir, free, "the disk of state_dir has room again");
        }
    }
}

impl Account {
    fn new(server: Arc<WatchedServer>) -> Self {
        Self { baseline: server.folders.size_at_start(), server, walked_at: None, written: 0, state_size: 0 }
    }

    /// Returns how much the server may add before its route's limit needs another check.
    fn route_room(&self) -> Option<u64> {
        let folders = &self.server.folders;
        folders.limit().map(|(max, allowed)| allowed.saturating_sub(folders.last_size()).max(max / 16))
    }

    /// Returns the known writes, and whether there may be others.
    fn recent_writes(&self) -> (u64, bool) {
        let sample = self.server.sample();
        let may_be_more = sample.processes.iter().any(|process| process.written.is_none());
        (sample.known_writes().saturating_sub(self.written), may_be_more)
    }

    /// Measures the server's folders, and kills the server if they are too large.
    fn check(&mut self, watchdog: &Watchdog, state_dir: &Path, space: DiskSpace) {
        let WatchedServer { folders, processes, .. } = &*self.server;
        let (reserve, (writes, may_be_more)) = (reserve(space), self.recent_writes());
        let (temporary, home) = folders.measure(processes);
        let size = temporary + home;
        // The count of writes lacks a write that is still running, and space that is taken without one.
        if writes > 0 || may_be_more || self.walked_at.is_none() || space.free < reserve {
            self.state_size = folders.measure_state();
        }
        // Read after the walk, or growth during the walk would count as harmless.
        let space = DiskSpace::of(state_dir).unwrap_or(space);
        let used = size + self.state_size;
        self.baseline = self.baseline.min(used);
        self.walked_at = Some(Instant::now());

        if let Some((max, _)) = folders.limit().filter(|(_, allowed)| size > *allowed) {
            let overrun = if home > max { Overrun::FullHome { max } } else { Overrun::RouteDisk { max } };
            watchdog.kill(&self.server, overrun, size);
        } else if space.free >= 2 * reserve {
            self.baseline = used;
            self.written += writes;
        } else if space.free < reserve && used - self.baseline > reserve / 4 {
            if home > reserve / 4 && self.server.overrun.get().is_none() {
                watchdog.full_homes.locked().count_kill(folders);
            }
            watchdog.kill(&self.server, Overrun::NodeDisk { used }, used);
        }
    }
}

fn reserve(space: DiskSpace) -> u64 {
    RESERVE_MAX.min(space.total / 10)
}

/// Tells a lastingly full disk from a passing shortage.
#[derive(Default)]
struct Fullness {
    low_since: Option<Instant>,
    is_full: bool,
}

impl Fullness {
    /// Returns whether the disk is full, if that has changed.
    fn update(&mut self, space: DiskSpace, now: Instant) -> Option<bool> {
        // Servers that move away free some space, which must not bring them straight back.
        let needed = FULL_BELOW_MAX.min(space.total / 100) * if self.is_full { 4 } else { 1 };
        self.low_since = (space.free < needed).then(|| self.low_since.unwrap_or(now));
        let is_full = self.low_since.is_some_and(|since| now - since >= DISK_FULL_AFTER);
        (std::mem::replace(&mut self.is_full, is_full) != is_full).then_some(is_full)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_shortage_makes_a_disk_full() {
        let (mut fullness, start) = (Fullness::default(), Instant::now());
        let change = |(second, free)| {
            let now = start + Duration::from_secs(second);
            Some((second, fullness.update(DiskSpace { total: 1000, free }, now)?))
        };
        let changes: Vec<_> = (0..).zip([0, 0, 10, 9, 9, 9, 9, 39, 40, 10]).filter_map(change).collect();
        assert_eq!(changes, [(6, true), (8, false)]);
    }
}
