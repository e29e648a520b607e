//! Injects the scheduled faults one at a time, and waits for the cluster to recover from each.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::schedule::{Fault, FaultKind, Glitch, Schedule, UpstreamFault};

/// The poll interval while waiting for recovery.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a flapping link is up between two cuts.
const FLAP_UP: Duration = Duration::from_secs(2);

/// The length of a run and of its faults.
#[derive(Debug, Clone, Copy, Default)]
pub struct Timing {
    /// The number of faults. Overrides `length`.
    pub count: Option<usize>,
    pub length: Duration,
    /// The time before, between and after the faults.
    pub pause: Duration,
    /// How long a killed process stays down.
    pub down: Duration,
    /// The exact length of a lasting fault.
    pub hold: Option<Duration>,
    /// The length of a lasting fault if `hold` is not set. A fault that silences nodes also lasts until the takeover,
    /// up to `takeover_limit`.
    pub default_hold: Duration,
    pub takeover_limit: Duration,
    pub glitch: Duration,
    /// How long to wait for recovery from a fault before injecting the next one anyway.
    pub recovery_timeout: Duration,
}

/// A cluster under load, and the record of what its clients observe.
pub trait Experiment {
    /// Prepares the clients and records the start of a fault. May aim the fault at other nodes.
    async fn begin(&mut self, fault: &mut Fault);
    async fn inject(&mut self, fault: &Fault) -> anyhow::Result<()>;
    async fn revert(&mut self, fault: &Fault) -> anyhow::Result<()>;
    /// Records that the fault has been reverted.
    fn record_healing(&mut self);
    /// Records the end of the recovery. `is_settled` says whether the nodes agree on the membership.
    async fn end(&mut self, fault: &Fault, is_settled: bool);
    /// Counts the sessions of the fault's nodes that no other node has served yet.
    fn awaiting_takeover(&self) -> usize;
    /// Counts the sessions that have not been served since the fault was reverted.
    fn awaiting_service(&self) -> usize;
    /// Counts the sessions that are no longer waited for.
    fn lost_sessions(&self) -> usize;
    /// Waits until every node knows all others.
    async fn wait_until_settled(&self) -> anyhow::Result<()>;
    /// Records that a fault could not be injected or reverted.
    fn record_error(&self, error: String);
    fn log(&self, line: &str);

    /// Logs and records the error of a step, if the step has failed.
    fn check(&self, step: &str, result: anyhow::Result<()>) {
        if let Err(error) = result {
            let error = format!("{step}: {error:#}").trim().replace('\n', " ");
            self.log(&format!("fault error: {error}"));
            self.record_error(error);
        }
    }
}

/// Runs the faults of `schedule`.
pub async fn run(timing: Timing, schedule: Schedule, experiment: &mut impl Experiment) {
    let Timing { count, length, pause, .. } = timing;
    let length = if count.is_some() { Duration::MAX } else { length };
    let start = Instant::now();
    let mut runner = FaultRunner { timing, experiment };
    sleep(pause).await;
    for mut fault in schedule.take(count.unwrap_or(usize::MAX)).take_while(|_| start.elapsed() < length) {
        runner.experiment.begin(&mut fault).await;
        runner.run_fault(&fault).await;
        sleep(pause.min(length.saturating_sub(start.elapsed()))).await;
    }
    if let Err(error) = experiment.wait_until_settled().await {
        experiment.log(&format!("all faults are undone, but: {error:#}"));
    }
}

struct FaultRunner<'a, E> {
    timing: Timing,
    experiment: &'a mut E,
}

impl<E: Experiment> FaultRunner<'_, E> {
    async fn run_fault(&mut self, fault: &Fault) {
        let name = fault.to_string();
        self.experiment.log(&name);
        let began = Instant::now();
        let waiting = self.experiment.awaiting_takeover();
        let injected = self.experiment.inject(fault).await;
        self.experiment.check(&name, injected);
        let held = self.hold_fault(fault, began).await;
        self.experiment.check(&name, held);
        if waiting > 0 {
            let served = waiting.saturating_sub(self.experiment.awaiting_takeover());
            self.experiment.log(&format!("{fault}: {served} of {waiting} sessions served by others"));
        }

        let reverted = self.experiment.revert(fault).await;
        self.experiment.check(&format!("undoing {fault}"), reverted);
        self.experiment.record_healing();
        let is_settled = self.wait_for_recovery().await;
        self.experiment.end(fault, is_settled).await;
    }

    /// Waits until every session is served and the nodes agree. Returns whether the nodes agree.
    async fn wait_for_recovery(&self) -> bool {
        let healed = Instant::now();
        let end = healed + self.timing.recovery_timeout;
        let served = async {
            while self.experiment.awaiting_service() > 0 {
                sleep(POLL_INTERVAL).await;
            }
        };
        let is_served = timeout_at(end, served).await.is_ok();
        let is_settled = matches!(timeout_at(end, self.experiment.wait_until_settled()).await, Ok(Ok(())));
        let took = healed.elapsed().as_secs_f64();
        let left = self.experiment.awaiting_service();
        let mut message = match (is_served, is_settled) {
            (true, true) => format!("healed: all is well after {took:.1} s"),
            (true, false) => format!("healed, but the nodes do not agree on who is there after {took:.1} s"),
            (false, _) => format!("healed, but {left} sessions are not served after {took:.1} s"),
        };
        let lost = self.experiment.lost_sessions();
        if lost > 0 {
            message += &format!(", but for {lost} sessions set aside as lost");
        }
        self.experiment.log(&message);
        is_settled
    }

    /// Keeps a fault in place for the rest of its duration.
    async fn hold_fault(&mut self, fault: &Fault, began: Instant) -> anyhow::Result<()> {
        let Timing { hold, default_hold, down, glitch, takeover_limit, .. } = self.timing;
        match fault.kind {
            FaultKind::Kill | FaultKind::Upstream(UpstreamFault::ReplicaKill) => sleep(down).await,
            FaultKind::Freeze | FaultKind::Partition | FaultKind::OneWay => {
                sleep(hold.unwrap_or(default_hold)).await;
                // Hold the fault until the takeover, since a node's `takeover_after` may be longer than the default
                // duration.
                while hold.is_none()
                    && began.elapsed() < takeover_limit
                    && self.experiment.awaiting_takeover() > 0
                {
                    sleep(POLL_INTERVAL).await;
                }
            }
            FaultKind::Loss
            | FaultKind::Busy
            | FaultKind::Glitch(Glitch::Partial | Glitch::PartialOneWay) => {
                sleep(hold.unwrap_or(default_hold)).await;
            }
            FaultKind::Glitch(Glitch::Flap) => {
                for cut in [glitch / 5, glitch * 2 / 5] {
                    sleep(cut).await;
                    self.experiment.revert(fault).await?;
                    sleep(FLAP_UP).await;
                    self.experiment.inject(fault).await?;
                }
                sleep(glitch).await;
            }
            FaultKind::Glitch(_) => sleep(glitch).await,
            // These faults are over once they have been injected.
            FaultKind::Drain
            | FaultKind::Restart
            | FaultKind::Rollout
            | FaultKind::Upstream(_)
            | FaultKind::ZoneLoss => {}
        }
        Ok(())
    }
}
