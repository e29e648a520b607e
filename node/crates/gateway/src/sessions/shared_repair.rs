//! Lets the concurrent requests of a session share one repair.

use proto::wire::{Reason, Refusal};
use ringway_decisions::link::RepairOutcome;
use ringway_http::response::Response;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub(super) const UNREACHABLE: Refusal = Refusal::not_run(Reason::UpstreamUnreachable);

#[derive(Debug)]
pub(super) struct RepairResult {
    pub(super) outcome: RepairOutcome,
    /// The client's response if its request fails.
    pub(super) failure: Result<Response, Refusal>,
}

impl RepairResult {
    pub(super) fn unreachable(outcome: RepairOutcome) -> Self {
        Self { outcome, failure: Err(UNREACHABLE) }
    }
}

/// The repairs of one session. Requests queue for the lock, and its holder awaits the running repair.
#[derive(Debug, Default)]
pub(super) struct SharedRepair(Mutex<Repairs>);

#[derive(Debug, Default)]
struct Repairs {
    running: Option<RunningRepair>,
    /// Whether `running` was started for a client that only listens.
    is_for_listener: bool,
    /// The latest repair, unless it got a response. A denial is not shared, since the next request may have a better
    /// token.
    latest: Option<EndedRepair>,
}

#[derive(Debug)]
struct RunningRepair {
    began: Instant,
    /// Outlives its waiters: a child may take longer to start than a request can wait.
    task: JoinHandle<RepairResult>,
}

#[derive(Clone, Copy, Debug)]
struct EndedRepair {
    began: Instant,
    ended: Instant,
    outcome: RepairOutcome,
    refusal: Refusal,
}

impl SharedRepair {
    /// Returns the result of the repair that ran while this request waited, or else of a new one.
    ///
    /// `prepare` returns the function that spawns a repair, or `None` if the session has changed, so that the request
    /// should try again without a repair.
    pub(super) async fn start_or_join<Spawn: FnOnce() -> JoinHandle<RepairResult>>(
        &self,
        is_for_listener: bool,
        prepare: impl Fn() -> Option<Spawn>,
    ) -> RepairResult {
        let requested_at = Instant::now();
        let mut repairs = self.0.lock().await;
        // A listener's failure says nothing about a call, which may evict other servers.
        if repairs.is_for_listener && !is_for_listener {
            if let Some(running) = &mut repairs.running {
                let _ = (&mut running.task).await;
            }
            *repairs = Repairs::default();
        }
        if let Some(latest) = repairs.latest
            && latest.ended > requested_at
            && !latest.gave_up_early_for(requested_at)
        {
            return RepairResult { outcome: latest.outcome, failure: Err(latest.refusal) };
        }

        // Runs at most twice, since the second repair begins after the request.
        loop {
            let Some(spawn) = prepare() else { return RepairResult::unreachable(RepairOutcome::Restored) };
            repairs.is_for_listener |= is_for_listener;
            let result = repairs.run(spawn).await;
            if !repairs.latest.is_some_and(|latest| latest.gave_up_early_for(requested_at)) {
                return result;
            }
        }
    }
}

impl Repairs {
    /// Awaits the running repair, or else a new one.
    async fn run(&mut self, spawn: impl FnOnce() -> JoinHandle<RepairResult>) -> RepairResult {
        self.running.take_if(|running| running.task.is_finished()); // its result is stale
        let RunningRepair { began, task } =
            self.running.get_or_insert_with(|| RunningRepair { began: Instant::now(), task: spawn() });
        let began = *began;
        let result = task.await.unwrap_or_else(|_| RepairResult::unreachable(RepairOutcome::Unavailable));

        self.running = None;
        self.latest = match result.failure {
            Ok(_) => None,
            Err(refusal) => {
                Some(EndedRepair { began, ended: Instant::now(), outcome: result.outcome, refusal })
            }
        };
        result
    }
}

impl EndedRepair {
    /// Returns whether the repair gave up on a saved state before a later request had waited its full time. That time
    /// is chosen to outlast a takeover.
    fn gave_up_early_for(&self, requested_at: Instant) -> bool {
        let lacked_state =
            matches!(self.refusal, Refusal::Undelivered { reason: Reason::StateUnavailable(_), .. });
        lacked_state && self.began < requested_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::wire::StateFailure;
    use std::time::Duration;
    use tokio::time::sleep;

    const NO_STATE: Refusal = Refusal::not_run(Reason::StateUnavailable(StateFailure::AbsentNodes));

    /// Returns the seconds at which requests that arrive at `arrivals_s` get their results, if each repair fails with
    /// `refusal` after 10 s.
    async fn answer_times_s(refusal: Refusal, arrivals_s: [u64; 3]) -> [u64; 3] {
        let (shared, origin) = (SharedRepair::default(), Instant::now());
        let repair = || async move {
            sleep(Duration::from_secs(10)).await;
            RepairResult { outcome: RepairOutcome::Unavailable, failure: Err(refusal) }
        };
        let request = async |arrival_s| {
            sleep(Duration::from_secs(arrival_s)).await;
            let result = shared.start_or_join(false, || Some(|| tokio::spawn(repair()))).await;
            assert_eq!(result.failure.err(), Some(refusal));
            origin.elapsed().as_secs()
        };
        let [first, second, third] = arrivals_s.map(request);
        tokio::join!(first, second, third).into()
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_requests_share_a_failure() {
        assert_eq!(answer_times_s(UNREACHABLE, [0, 9, 11]).await, [10, 10, 21]);
    }

    #[tokio::test(start_paused = true)]
    async fn late_requests_wait_their_full_time_for_a_state() {
        assert_eq!(answer_times_s(NO_STATE, [0, 5, 9]).await, [10, 20, 20]);
    }
}
