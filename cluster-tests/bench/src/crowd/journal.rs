//! Records the failures, refusals and timings of a run, phase by phase.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::CASE;
use crate::context::progress;
use crate::report::{Figure, Goal, RINGWAY, Report, Spread};

const WAKE_ADDED_MS_MAX: f64 = 100.0;
const REFUSALS: &str = "calls refused after a restart";
/// Limit on the failures that a report quotes. All are printed as they happen.
const QUOTED_MAX: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timing {
    OwnStart,
    WakeInSession,
    WakeWithNewSession,
    FirstVisit,
    Write,
}

impl Timing {
    fn name(self) -> &'static str {
        match self {
            Timing::OwnStart => "the server's own start",
            Timing::WakeInSession => "waking in a kept session",
            Timing::WakeWithNewSession => "waking with a new session",
            Timing::FirstVisit => "a new user's first result",
            Timing::Write => "a write",
        }
    }
}

type TimesMs = BTreeMap<Timing, Vec<f64>>;

#[derive(Debug, Default)]
pub(super) struct Journal(RefCell<Entries>);

#[derive(Debug, Default)]
struct Entries {
    report: Report,
    phase: &'static str,
    phase_began: Option<Instant>,
    phase_times: TimesMs,
    all_times: TimesMs,
    is_killing: bool,
    killed_at: Option<Instant>,
    requests: usize,
    phase_refusals: usize,
    all_refusals: usize,
    excused_failures: usize,
    unexcused_failures: usize,
    lost_writes: usize,
}

impl Journal {
    pub(super) fn begin_phase(&self, name: &'static str) {
        progress(&format!("{CASE}: {name}"));
        self.0.borrow_mut().begin_phase(name);
    }

    pub(super) fn row(&self, name: impl Into<String>, unit: &'static str, value: f64) {
        self.0.borrow_mut().row(name, unit, [value]);
    }

    pub(super) fn goal(&self, name: &str, max: f64, unit: &'static str, value: f64) {
        self.0.borrow_mut().report.goal(name, Goal::AtMost(max), unit, Some(&Spread::new([value])));
    }

    pub(super) fn note(&self, note: String) {
        self.0.borrow_mut().report.note(note);
    }

    pub(super) fn record_time(&self, timing: Timing, time: Duration) {
        self.0.borrow_mut().phase_times.entry(timing).or_default().push(time.as_secs_f64() * 1e3);
    }

    /// Excuses the requests that are in flight between the signal and the exit. A client can't see which nodes they pass.
    pub(super) async fn observe_kill<T>(&self, kill: impl Future<Output = T>) -> T {
        self.0.borrow_mut().is_killing = true;
        let outcome = kill.await;
        let mut entries = self.0.borrow_mut();
        entries.is_killing = false;
        entries.killed_at = Some(Instant::now());
        outcome
    }

    /// Runs a request, and records its outcome.
    pub(super) async fn observe<T>(&self, request: impl Future<Output = anyhow::Result<T>>) -> Option<T> {
        let began = Instant::now();
        let outcome = request.await;
        let mut entries = self.0.borrow_mut();
        entries.requests += 1;
        outcome.inspect_err(|error| entries.record_failure(began, error)).ok()
    }

    /// Counts a call that was refused because its server was replaced.
    pub(super) fn record_refusal(&self) {
        self.0.borrow_mut().phase_refusals += 1;
    }

    pub(super) fn record_loss(&self, user: &str, write: u64) {
        progress(&format!("{CASE}: {user} has lost write {write}"));
        self.0.borrow_mut().lost_writes += 1;
    }

    pub(super) fn lost_writes(&self) -> usize {
        self.0.borrow().lost_writes
    }

    pub(super) fn unexcused_failures(&self) -> usize {
        self.0.borrow().unexcused_failures
    }

    /// Adds the totals, and returns the report.
    pub(super) fn finish(&self) -> Report {
        let mut entries = self.0.take();
        entries.begin_phase("whole run");
        entries.row("requests", "count", [entries.requests as f64]);
        entries.row(REFUSALS, "count", [entries.all_refusals as f64]);
        entries.row("failed requests in flight at the kill", "count", [entries.excused_failures as f64]);

        let times = std::mem::take(&mut entries.all_times);
        entries.add_time_rows(&times);
        let median = |timing| Some(Spread::new(times.get(&timing)?.clone()).median());
        for timing in [Timing::WakeInSession, Timing::WakeWithNewSession] {
            let added =
                median(timing).zip(median(Timing::OwnStart)).map(|(wake, own)| Spread::new([wake - own]));
            let name = format!("{}, beyond the server's own start", timing.name());
            entries.report.goal(name, Goal::AtMost(WAKE_ADDED_MS_MAX), "ms", added.as_ref());
        }
        entries.report
    }
}

impl Entries {
    fn begin_phase(&mut self, name: &'static str) {
        if let Some(began) = self.phase_began.replace(Instant::now()) {
            self.row("duration", "s", [began.elapsed().as_secs_f64()]);
        }
        let refusals = std::mem::take(&mut self.phase_refusals);
        if refusals > 0 {
            self.row(REFUSALS, "count", [refusals as f64]);
        }
        self.all_refusals += refusals;

        let times = std::mem::take(&mut self.phase_times);
        self.add_time_rows(&times);
        for (timing, times) in times {
            self.all_times.entry(timing).or_default().extend(times);
        }
        self.phase = name;
    }

    fn add_time_rows(&mut self, times: &TimesMs) {
        for (timing, times) in times {
            self.row(format!("{}, {} times", timing.name(), times.len()), "ms", times.clone());
        }
    }

    fn row(&mut self, name: impl Into<String>, unit: &'static str, values: impl IntoIterator<Item = f64>) {
        self.report.row(Figure::new(CASE, self.phase, name, unit), RINGWAY, Spread::new(values));
    }

    fn record_failure(&mut self, began: Instant, error: &anyhow::Error) {
        let (count, when) = if self.is_killing || Some(began) < self.killed_at {
            (&mut self.excused_failures, "in flight at the kill")
        } else {
            (&mut self.unexcused_failures, self.phase)
        };
        *count += 1;

        let offset = self.phase_began.map_or(Duration::ZERO, |phase| began.duration_since(phase));
        let text = format!("failed ({when}, sent at {offset:.1?}, took {:.1?}): {error:#}", began.elapsed());
        progress(&text);
        if *count <= QUOTED_MAX {
            self.report.note(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn kill_excuses_only_requests_in_flight() {
        let journal = Journal::default();
        for (is_killed, unexcused) in [(false, 1), (true, 1), (false, 2)] {
            let request = async {
                tokio::time::sleep(Duration::from_millis(1)).await;
                if is_killed {
                    journal.observe_kill(async {}).await;
                }
                anyhow::bail!("reset")
            };
            assert_eq!(journal.observe::<()>(request).await, None);
            assert_eq!(journal.unexcused_failures(), unexcused);
        }
    }
}
