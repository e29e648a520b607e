//! Paces the starts of a stdio server that keeps exiting, while only a listener asks for it. A call never waits for this.

use crate::timers::{HEALTHY_LIFETIME, RESTART_PAUSE_MAX, RESTART_PAUSE_MIN};
use std::time::Duration;
use tokio::time::Instant;

/// Starts in a row that need no pause.
const PROMPT_STARTS: u32 = 3;

#[derive(Debug, Default)]
pub struct RestartPace {
    starts: u32,
    /// Whether the exit of the present server has been seen.
    has_exited: bool,
    due: Option<Instant>,
}

impl RestartPace {
    /// Counts a start, or else returns when the next one is due. `age` is the time since the server's start.
    pub fn try_start(&mut self, age: Duration) -> Result<(), Instant> {
        if !std::mem::replace(&mut self.has_exited, true) && age >= HEALTHY_LIFETIME {
            self.starts = 0;
        }
        if let Some(excess) = self.starts.checked_sub(PROMPT_STARTS) {
            let pause = RESTART_PAUSE_MIN.saturating_mul(2_u32.saturating_pow(excess)).min(RESTART_PAUSE_MAX);
            let due = *self.due.get_or_insert(Instant::now() + pause);
            if Instant::now() < due {
                return Err(due);
            }
        }
        (self.starts, self.due) = (self.starts.saturating_add(1), None);
        Ok(())
    }

    pub fn is_pausing(&self) -> bool {
        self.due.is_some()
    }

    pub fn for_next_server(&self) -> Self {
        Self { starts: self.starts, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_until_a_server_stays() {
        let (mut pace, mut pauses) = (RestartPace::default(), Vec::new());
        for lifetime in [Duration::ZERO; 10].into_iter().chain([HEALTHY_LIFETIME]) {
            let exited = Instant::now();
            while let Err(due) = pace.try_start(lifetime + exited.elapsed()) {
                tokio::time::sleep_until(due).await;
            }
            pauses.push(exited.elapsed().as_secs());
            pace = pace.for_next_server();
        }
        assert_eq!(pauses, [0, 0, 0, 2, 4, 8, 16, 32, 60, 60, 0]);
    }
}
