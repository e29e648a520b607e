//! Per-second limits on how much of a child's output is logged and read.

use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);

/// Limits log lines per second, and counts the dropped ones.
#[derive(Debug)]
pub(super) struct LineRateLimiter {
    lines: RateLimiter,
    dropped: u64,
}

impl LineRateLimiter {
    pub(super) fn new(per_second: usize, now: Instant) -> Self {
        Self { lines: RateLimiter::new(per_second, now), dropped: 0 }
    }

    /// Returns whether another line may be logged now, and otherwise counts it as dropped.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        let is_allowed = self.lines.spend(1, now).is_none();
        self.dropped += u64::from(!is_allowed);
        is_allowed
    }

    /// Returns when to report dropped lines, if there are any.
    pub(super) fn report_due_at(&self) -> Option<Instant> {
        (self.dropped > 0).then(|| self.lines.window_start + SECOND)
    }

    /// Returns the number of lines dropped since the last call, if any.
    pub(super) fn take_dropped(&mut self) -> Option<u64> {
        Some(std::mem::take(&mut self.dropped)).filter(|dropped| *dropped > 0)
    }
}

/// Limits an amount, such as bytes or lines, per second.
#[derive(Debug)]
pub(super) struct RateLimiter {
    per_second: usize,
    window_start: Instant,
    used: usize,
}

impl RateLimiter {
    pub(super) fn new(per_second: usize, now: Instant) -> Self {
        Self { per_second, window_start: now, used: 0 }
    }

    /// Records the use of `amount`. Returns the time to sleep until, if the limit is exceeded.
    pub(super) fn spend(&mut self, amount: usize, now: Instant) -> Option<Instant> {
        if now.duration_since(self.window_start) >= SECOND {
            self.window_start = now;
            self.used = 0;
        }
        self.used += amount;
        (self.used > self.per_second).then(|| self.window_start + SECOND)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_lines_are_counted_until_next_second() {
        let start = Instant::now();
        let mut limiter = LineRateLimiter::new(2, start);
        assert_eq!(limiter.report_due_at(), None);
        let taken: Vec<bool> = (0..5).map(|_| limiter.try_acquire(start)).collect();
        assert_eq!(taken, [true, true, false, false, false]);
        assert_eq!(limiter.report_due_at(), Some(start + SECOND));
        assert!(limiter.try_acquire(start + SECOND), "a new second");
        assert_eq!((limiter.take_dropped(), limiter.take_dropped()), (Some(3), None));
    }

    #[test]
    fn excess_bytes_pause_reading_until_next_second() {
        let start = Instant::now();
        let mut limiter = RateLimiter::new(10, start);
        assert_eq!(limiter.spend(10, start), None);
        assert_eq!(limiter.spend(1, start), Some(start + SECOND));
        assert_eq!(limiter.spend(10, start + SECOND), None);
    }
}
