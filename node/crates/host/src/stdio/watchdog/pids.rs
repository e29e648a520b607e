//! Enforces the node's limit on threads and processes.
//!
//! Some limits are *hidden*, such as that of a Kubernetes pod from its containers. Only a refused thread reveals one.

use super::pressure::{Candidate, Phase, Pressure, Verdict};
use super::relief::Relief;
use super::{REST_FACTOR, Watchdog, WatchedServer, time_to_fill};
use crate::permits::Pids;
use crate::process::lacks_pids;
use crate::stdio::processes::PauseGuard;
use crate::timers::{DYING_TIMEOUT, PID_POLL_MIN, WATCHDOG_INTERVAL};
use crate::{Overrun, Permits};
use ringway_os::sys::{PidSpace, System};
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// Pids per second: one core that only starts threads.
const FILL_RATE: u64 = 10_000;
/// [`Pressure`] divides the reserve into quarters.
const RESERVE_MIN: u64 = 4;
/// A server that has taken all pids leaves a few free as soon as the node's own short-lived threads end.
const TRIAL_THREADS: usize = 8;

pub(super) struct PidWatch {
    system: &'static dyn System,
    permits: Arc<Permits>,
    relief: Relief,
    /// In the order of registration.
    accounts: Vec<PidAccount>,
    /// The free pids when this thread last counted the servers' threads. The memory's sweeps count them too.
    free_at_count: u64,
    /// The servers' pids when the system last granted the trial's threads.
    granted_at: Option<u64>,
    paused_since: Option<Instant>,
}

struct PidAccount {
    server: Arc<WatchedServer>,
    pids: u64,
    /// The pids that were reserved for the start.
    admitted: u64,
    /// The number above which the server counts as having grown.
    baseline: u64,
    grew_at: Option<Instant>,
    pause: Option<PauseGuard>,
    killed_at: Option<Instant>,
}

impl PidWatch {
    pub(super) fn new(system: &'static dyn System, permits: &Arc<Permits>) -> Self {
        Self {
            system,
            permits: permits.clone(),
            relief: Relief::spawn(permits.clone()),
            accounts: Vec::new(),
            free_at_count: 0,
            granted_at: None,
            paused_since: None,
        }
    }

    /// Returns the time until the next poll.
    pub(super) fn poll(&mut self, watchdog: &Watchdog) -> Duration {
        // Both come before the reading, which then includes the pids of each server that is known to have exited.
        let expects_relief = self.relief.is_expected(self.paused_since);
        self.follow(watchdog);

        let began = Instant::now();
        let Some(visible) = self.measure() else {
            self.accounts.clear(); // ends the pauses
            return WATCHDOG_INTERVAL;
        };
        let is_hidden = visible.free >= self.reserve(visible) && self.is_thread_refused();
        let space = if is_hidden { PidSpace { limit: self.used(), free: 0 } } else { visible };
        let reserve = self.reserve(space);
        self.permits.set_pids(self.budget(space));
        self.enforce(
            watchdog,
            Pressure { free: space.free, reserve, expects_relief, is_container: false },
            is_hidden,
        );

        if space.free >= 2 * reserve {
            self.accounts.iter_mut().for_each(PidAccount::forget_growth);
        } else if !self.accounts.iter().any(PidAccount::is_dying) {
            self.relief.request();
        }

        if self.accounts.is_empty() {
            return WATCHDOG_INTERVAL;
        }
        let rest = (began.elapsed() * REST_FACTOR).clamp(PID_POLL_MIN, WATCHDOG_INTERVAL);
        time_to_fill(space.free.saturating_sub(reserve), FILL_RATE).max(rest)
    }

    fn follow(&mut self, watchdog: &Watchdog) {
        let mut servers = watchdog.servers().into_iter().peekable();
        self.accounts.retain(|known| servers.next_if(|next| Arc::ptr_eq(next, &known.server)).is_some());
        self.accounts.extend(servers.map(PidAccount::new));
    }

    /// Updates the accounts, and returns a reading that is no older than their numbers.
    fn measure(&mut self) -> Option<PidSpace> {
        self.accounts.iter_mut().for_each(PidAccount::update);
        let space = self.system.pids()?;
        if space.free.abs_diff(self.free_at_count) < self.reserve(space) / 4 {
            return Some(space);
        }
        self.free_at_count = space.free;
        for account in &mut self.accounts {
            account.server.read_processes();
            account.update();
        }
        self.system.pids()
    }

    /// Tries to start a few threads, unless that has worked with as many pids in use.
    fn is_thread_refused(&mut self) -> bool {
        if self.granted_at != Some(self.used()) {
            let trial = run_nested_threads(TRIAL_THREADS);
            self.granted_at = (!trial.is_err_and(|error| lacks_pids(&error))).then(|| self.used());
        }
        self.granted_at.is_none()
    }

    fn enforce(&mut self, watchdog: &Watchdog, pressure: Pressure, is_hidden: bool) {
        let candidates = Vec::from_iter(self.accounts.iter().map(|account| {
            // Nothing shows when a hidden limit came near, so all growth counts, but only in a server that took a reserve.
            let is_outsized = account.pids >= account.admitted + pressure.reserve;
            let baseline = match (is_hidden, is_outsized) {
                (false, _) => account.baseline,
                (true, true) => account.admitted,
                (true, false) => account.pids,
            };
            account.candidate(baseline)
        }));

        for (verdict, account) in pressure.decide(&candidates).into_iter().zip(&mut self.accounts) {
            let server = &account.server;
            match verdict {
                Verdict::Run => account.pause = None,
                Verdict::Pause => {
                    _ = account.pause.get_or_insert_with(|| server.processes.pause_without_waiting())
                }
                Verdict::Kill => {
                    watchdog.kill(server, Overrun::NodePids { used: account.pids }, server.usage().memory);
                    account.killed_at.get_or_insert_with(Instant::now);
                }
            }
        }
        let has_paused = self.accounts.iter().any(|account| account.pause.is_some());
        self.paused_since = has_paused.then(|| self.paused_since.unwrap_or_else(Instant::now));
    }

    fn used(&self) -> u64 {
        self.accounts.iter().map(|account| account.pids).sum()
    }

    fn budget(&self, space: PidSpace) -> Pids {
        Pids { limit: space.limit, budget: space.free + self.used() }
    }

    fn reserve(&self, space: PidSpace) -> u64 {
        self.budget(space).margin().max(RESERVE_MIN)
    }
}

/// Has `count` threads at once, for a moment.
fn run_nested_threads(count: usize) -> io::Result<()> {
    let Some(rest) = count.checked_sub(1) else { return Ok(()) };
    let thread = thread::Builder::new().spawn(move || run_nested_threads(rest))?;
    thread.join().expect("starting a thread does not panic")
}

impl PidAccount {
    fn new(server: Arc<WatchedServer>) -> Self {
        let admitted = server.meter.typical().pids;
        Self {
            server,
            pids: admitted,
            admitted,
            baseline: admitted,
            grew_at: None,
            pause: None,
            killed_at: None,
        }
    }

    fn update(&mut self) {
        let previous = std::mem::replace(&mut self.pids, self.server.pids());
        if self.pids > previous {
            self.grew_at = Some(Instant::now());
        }
        if self.admitted == 0 && !self.server.is_starting() {
            self.admitted = self.server.meter.typical().pids; // the route's first server
        }
        if self.server.overrun.get().is_some() {
            self.killed_at.get_or_insert_with(Instant::now);
        }
        self.baseline = self.baseline.min(self.pids).max(self.admitted);
        self.server.meter.set_pids(self.pids);
    }

    fn forget_growth(&mut self) {
        self.baseline = self.pids;
    }

    fn is_dying(&self) -> bool {
        self.killed_at.is_some_and(|time| time.elapsed() <= DYING_TIMEOUT)
    }

    fn candidate(&self, baseline: u64) -> Candidate {
        Candidate {
            size: self.pids,
            growth: if self.killed_at.is_some() { 0 } else { self.pids.saturating_sub(baseline) },
            grew_at: self.grew_at,
            is_starting: self.server.is_starting(),
            // A paused server gains no pids, so the pause does not affect the verdict.
            phase: if self.is_dying() { Phase::Dying } else { Phase::Running },
        }
    }
}
