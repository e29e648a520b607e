//! Enforces the memory limits of the node and its routes.
//!
//! A *poll* reads only the node's totals, and comes sooner the less room there is, as in earlyoom. A *sweep* samples all
//! servers, each second and whenever the totals have moved enough to matter.
//!
//! The node's own buffers get only the memory above the reserve, so that no server is stopped for a large message.

use super::account::{Account, GAIN_MIN};
use super::pressure::{Candidate, Pressure, Verdict};
use super::relief::Relief;
use super::{NodeMemory, Watchdog, time_to_fill};
use crate::permits::Memory;
use crate::timers::{MEMORY_POLL_MIN, PAUSED_INTERVAL, ROUTE_MEMORY_POLL_MIN, WATCHDOG_INTERVAL};
use crate::{Overrun, Permits};
use nix::unistd::Pid;
use ringway_http::budget::BUDGET;
use ringway_os::sys::{MemoryReading, MemorySource, MemorySpace, ProcessSample, System};
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Bytes per second: one core that clears huge pages, or four that clear small ones.
const FILL_RATE: u64 = 12 << 30;
/// Leaves 80 ms to react at [`FILL_RATE`].
const RESERVE_MAX: u64 = 1 << 30;

pub(super) struct MemoryWatch {
    system: &'static dyn System,
    permits: Arc<Permits>,
    relief: Relief,
    /// In the order of registration.
    accounts: Vec<Account>,
    /// The node's own process.
    node: ProcessSample,
    memory_max: Option<u64>,
    /// The totals before the last sweep. `allocated` is the lowest value since.
    swept: MemoryReading,
    next_sweep: Instant,
    /// Since when some server has been paused.
    paused_since: Option<Instant>,
}

impl MemoryWatch {
    /// Returns `None` if the system can't measure memory.
    pub(super) fn new(system: &'static dyn System, permits: &Arc<Permits>) -> Option<Self> {
        Some(Self {
            system,
            swept: system.memory()?,
            permits: permits.clone(),
            relief: Relief::spawn(permits.clone()),
            accounts: Vec::new(),
            node: ProcessSample::default(),
            memory_max: None,
            next_sweep: Instant::now(),
            paused_since: None,
        })
    }

    /// Returns the time until the next poll.
    pub(super) fn poll(&mut self, watchdog: &Watchdog) -> Duration {
        // Both come before the reading, which then includes the memory of each server that is known to have exited.
        let expects_relief = self.relief.is_expected(self.paused_since);
        self.follow(watchdog);

        let (began, buffered) = (Instant::now(), BUDGET.used());
        let Some(reading) = self.system.memory() else { return PAUSED_INTERVAL };
        self.swept.allocated = self.swept.allocated.min(reading.allocated);
        if self.is_sweep_due(reading) {
            self.hold_known_growers(watchdog, reading);
            self.sweep(watchdog, reading, expects_relief);
        }

        let space = self.space(reading);
        let spare = space.free.saturating_sub(self.reserve(space));
        BUDGET.fit_into_memory(buffered, spare.try_into().unwrap_or(usize::MAX));
        self.poll_interval(space).saturating_sub(began.elapsed()).max(MEMORY_POLL_MIN)
    }

    /// Catches up with the node's servers and its setting.
    fn follow(&mut self, watchdog: &Watchdog) {
        let mut servers = watchdog.servers().into_iter().peekable();
        self.accounts
            .retain(|account| servers.next_if(|server| Arc::ptr_eq(server, &account.server)).is_some());
        self.accounts.extend(servers.map(|server| Account::new(server, self.swept.shared)));

        let memory_max = *watchdog.memory_max.locked();
        if std::mem::replace(&mut self.memory_max, memory_max) != memory_max {
            self.next_sweep = Instant::now();
        }
    }

    fn is_sweep_due(&self, reading: MemoryReading) -> bool {
        let swept = self.space(self.swept);
        let reserve = self.reserve(swept);
        let step = (swept.free.saturating_sub(reserve) / 2).max(reserve / 16);
        let allocated = reading.allocated - self.swept.allocated;
        self.next_sweep <= Instant::now()
            || self.space(reading).free.abs_diff(swept.free) >= step
            || allocated >= step.min(self.route_room())
    }

    /// Acts on the servers that grew in earlier sweeps, since they could use up the reserve during the next one.
    fn hold_known_growers(&mut self, watchdog: &Watchdog, reading: MemoryReading) {
        if reading.space.free < self.reserve(reading.space) {
            for account in self.accounts.iter_mut().filter(|account| account.is_paused()) {
                account.sample(reading.shared);
            }
            let pressure = Pressure { is_container: false, ..self.pressure(reading, true) };
            for (verdict, account) in self.decide(pressure).into_iter().zip(&mut self.accounts) {
                match verdict {
                    Verdict::Kill if pressure.is_runaway(&account.candidate()) => kill(watchdog, account),
                    Verdict::Kill | Verdict::Pause => account.pause(),
                    Verdict::Run => {}
                }
            }
        }
    }

    fn sweep(&mut self, watchdog: &Watchdog, before: MemoryReading, expects_relief: bool) {
        self.swept = before;
        self.node = self.system.sample_process(Pid::this()).unwrap_or_default();
        for account in &mut self.accounts {
            account.sample(before.shared);
            if let Some(max) = account.exceeded_route_limit() {
                watchdog.kill(&account.server, Overrun::RouteMemory { max }, account.size());
            }
        }

        let reading = self.system.memory().unwrap_or(before);
        self.enforce_node_limit(watchdog, reading, expects_relief);

        let space = self.space(reading);
        let has_plenty = space.free >= 2 * self.reserve(space);
        for account in &mut self.accounts {
            account.settle(has_plenty);
            account.server.limit_cpu_share();
        }
        let memory = Memory { limit: space.limit, budget: space.free + self.servers_size() };
        self.permits.set_memory(memory);
        *watchdog.memory.locked() = Some(NodeMemory::new(space, self.node.memory + self.servers_size()));

        let (now, has_paused) = (Instant::now(), self.accounts.iter().any(Account::is_paused));
        self.paused_since = has_paused.then(|| self.paused_since.unwrap_or(now));
        self.next_sweep = now + if has_paused { PAUSED_INTERVAL } else { WATCHDOG_INTERVAL };
        if space.free < 2 * memory.margin() {
            self.relief.request();
        }
    }

    /// Applies the verdicts. If a victim's size is only an estimate, measures it and decides again.
    fn enforce_node_limit(&mut self, watchdog: &Watchdog, reading: MemoryReading, expects_relief: bool) {
        loop {
            let pressure = self.pressure(reading, expects_relief);
            let mut doubtful = None;
            for (verdict, account) in self.decide(pressure).into_iter().zip(&mut self.accounts) {
                match verdict {
                    Verdict::Run => account.resume(),
                    Verdict::Pause => account.pause(),
                    Verdict::Kill if account.is_rough() && !pressure.is_runaway(&account.candidate()) => {
                        doubtful = Some(account);
                    }
                    Verdict::Kill => kill(watchdog, account),
                }
            }
            let Some(account) = doubtful else { return };
            account.measure_exactly();
        }
    }

    fn decide(&self, pressure: Pressure) -> Vec<Verdict> {
        pressure.decide(&self.accounts.iter().map(Account::candidate).collect::<Vec<_>>())
    }

    fn pressure(&self, reading: MemoryReading, expects_relief: bool) -> Pressure {
        let space = self.space(reading);
        let reserve = self.reserve(space);
        let is_cgroup = matches!(space.source, MemorySource::CgroupV1 | MemorySource::CgroupV2);
        let used_by_others = space.used().saturating_sub(self.node.memory + self.servers_size());
        Pressure {
            free: space.free,
            reserve,
            expects_relief,
            is_container: is_cgroup && used_by_others < reserve,
        }
    }

    /// Combines the system's totals with the last sweep and the node's `max_memory`.
    fn space(&self, MemoryReading { mut space, .. }: MemoryReading) -> MemorySpace {
        // A cgroup's statistics may still show cache that the kernel has already given to a server.
        let resident: u64 = self.accounts.iter().map(Account::resident_min).sum();
        space.free =
            space.free.min(space.limit.saturating_sub(resident + self.node.memory - self.node.swapped));
        // Version 1 can't tell the servers' kernel memory from the cache of file names, so its reading omits both.
        if matches!(space.source, MemorySource::CgroupV1) {
            let kernel = self.accounts.iter().map(|account| account.server.kernel_memory).sum();
            space.free = space.free.saturating_sub(kernel);
        }

        let Some(limit) = self.memory_max else { return space };
        let free = limit.saturating_sub(self.node.memory + self.servers_size());
        space.intersect(MemorySpace { limit, free, source: MemorySource::Setting })
    }

    /// Returns the free memory below which growing servers are paused.
    fn reserve(&self, space: MemorySpace) -> u64 {
        Memory { limit: space.limit, budget: space.free + self.servers_size() }.margin().min(RESERVE_MAX)
    }

    fn servers_size(&self) -> u64 {
        self.accounts.iter().map(Account::size).sum()
    }

    fn route_room(&self) -> u64 {
        self.accounts.iter().filter_map(Account::route_room).min().unwrap_or(u64::MAX)
    }

    fn poll_interval(&self, space: MemorySpace) -> Duration {
        if self.accounts.is_empty() {
            return WATCHDOG_INTERVAL;
        }
        let reserve = self.reserve(space);
        let room_min = if self.paused_since.is_some() { reserve / 8 } else { reserve / 4 };
        let for_node = time_to_fill(space.free.saturating_sub(reserve) + room_min, FILL_RATE);
        let for_routes = time_to_fill(self.route_room(), FILL_RATE).max(ROUTE_MEMORY_POLL_MIN);
        for_node.min(for_routes).min(self.next_sweep.saturating_duration_since(Instant::now()))
    }
}

fn kill(watchdog: &Watchdog, account: &Account) {
    let (overrun, used) = explain_kill(&account.candidate());
    watchdog.kill(&account.server, overrun, used);
}

/// Returns the cause to report, and the server's size.
fn explain_kill(victim: &Candidate) -> (Overrun, u64) {
    let used = victim.size.max(victim.growth);
    let has_grown = victim.growth >= GAIN_MIN;
    (if has_grown { Overrun::NodeMemory { used } } else { Overrun::NodeShortage { used } }, used)
}

#[cfg(test)]
mod tests {
    use super::super::pressure::Phase;
    use super::*;

    #[test]
    fn usage_can_exceed_max_memory() {
        let used = |source| NodeMemory::new(MemorySpace { limit: 100, free: 0, source }, 130).used;
        assert_eq!([used(MemorySource::Setting), used(MemorySource::CgroupV2)], [130, 100]);
    }

    #[test]
    fn only_a_grower_is_said_to_have_grown() {
        let says_grown = |growth| {
            let victim = Candidate {
                size: 21 << 20,
                growth,
                grew_at: None,
                is_starting: false,
                phase: Phase::Running,
            };
            explain_kill(&victim).0.to_string().contains("grew")
        };
        assert!(says_grown(9 << 20) && !says_grown(4096));
    }
}
