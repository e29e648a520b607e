//! Paces background work that involves every peer. The slower the peers answer, the less of it begins.

use std::pin::pin;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

/// Jobs start at least this multiple of the earlier job's time apart.
const INTERVAL_FACTOR: u32 = 8;
/// A job that takes longer, such as a request to a lost peer, continues beside the next ones.
const TURN_MAX: Duration = Duration::from_millis(250);

/// Runs jobs in turns.
#[derive(Debug, Default)]
pub struct Pacer {
    schedule: Mutex<Schedule>,
}

#[derive(Debug, Default)]
struct Schedule {
    next_start: Option<Instant>,
    /// Grows at once and shrinks gradually, so that a busy machine keeps some idle time.
    interval: Duration,
}

impl Pacer {
    /// Runs `job` in its turn, or at once unless it `is_paced`.
    pub async fn run<T>(&self, is_paced: bool, job: impl Future<Output = T>) -> T {
        let urgency = async {
            if is_paced {
                std::future::pending().await
            }
        };
        self.run_until_urgent(urgency, job).await
    }

    /// Runs `job` in its turn, or as soon as `urgency` resolves.
    pub async fn run_until_urgent<T>(
        &self,
        urgency: impl Future<Output = ()>,
        job: impl Future<Output = T>,
    ) -> T {
        let mut job = pin!(job);
        let turn = async {
            let schedule = self.schedule.lock().await;
            sleep_until(schedule.next_start.unwrap_or_else(Instant::now)).await;
            schedule
        };
        let turn = tokio::select! {
            biased;
            () = urgency => None,
            turn = turn => Some(turn),
        };
        if let Some(mut schedule) = turn {
            let began = Instant::now();
            let result = timeout(TURN_MAX, &mut job).await;
            schedule.interval =
                (INTERVAL_FACTOR * began.elapsed().min(TURN_MAX)).max(schedule.interval * 4 / 5);
            schedule.next_start = Some(began + schedule.interval);
            if let Ok(output) = result {
                return output;
            }
        }
        job.await
    }
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn slow_jobs_delay_the_next_ones_up_to_a_limit() {
    let (pacer, origin) = (Pacer::default(), Instant::now());
    let run = |is_paced, ms| {
        pacer.run(is_paced, async move {
            let start = origin.elapsed().as_millis();
            tokio::time::sleep(Duration::from_millis(ms)).await;
            start
        })
    };
    let starts = tokio::join!(
        run(true, 1),
        run(true, 100),
        run(true, 60_000),
        run(true, 1),
        run(true, 1),
        run(false, 1)
    );
    assert_eq!(starts, (0, 8, 808, 2_808, 4_408, 0));
}
