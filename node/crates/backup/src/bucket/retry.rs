//! Decides whether and when a request is sent again. Every request to a store is safe to repeat.

use crate::timers::{REQUEST_RETRY_MAX, REQUEST_RETRY_MIN};
use ringway_runtime::Backoff;
use std::time::Duration;

/// If a store throttles half of all requests, one in 2^20, about a million, fails. The delays add up to 15 to 29 s.
const BUSY: Budget = Budget { retries: 19, time: Duration::from_secs(60) };
/// Operators want a quick error for a wrong address.
const UNREACHABLE: Budget = Budget { retries: 3, time: Duration::from_secs(5) };

#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    /// The store has answered that the request may succeed later.
    Busy,
    /// The store has given no complete response.
    Unreachable,
}

/// The retries of one request.
pub(super) struct Retries {
    backoff: Backoff,
    busy_count: u32,
    /// Counts since the last response.
    unreachable_count: u32,
    /// The request's age at the last response.
    answered_after: Duration,
}

struct Budget {
    retries: u32,
    time: Duration,
}

impl Retries {
    pub(super) fn new() -> Self {
        let backoff = Backoff::new(REQUEST_RETRY_MIN, REQUEST_RETRY_MAX);
        Self { backoff, busy_count: 0, unreachable_count: 0, answered_after: Duration::ZERO }
    }

    /// Returns the delay before the next attempt, or `None` to give up. `age` is the time since the first attempt.
    pub(super) fn next_delay(&mut self, cause: Cause, age: Duration) -> Option<Duration> {
        let is_allowed = match cause {
            Cause::Busy => {
                self.busy_count += 1;
                (self.unreachable_count, self.answered_after) = (0, age);
                BUSY.allows(self.busy_count, age)
            }
            Cause::Unreachable => {
                self.unreachable_count += 1;
                UNREACHABLE.allows(self.unreachable_count, age.saturating_sub(self.answered_after))
            }
        };
        is_allowed.then(|| with_jitter(self.backoff.next_delay()))
    }
}

impl Budget {
    fn allows(&self, retries: u32, time: Duration) -> bool {
        retries <= self.retries && time < self.time
    }
}

/// Shortens a delay by up to half, so that requests that were throttled together don't return together.
fn with_jitter(delay: Duration) -> Duration {
    let [random] = ringway_os::random().unwrap_or_default();
    delay - delay * u32::from(random) / 512
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of attempts that each take `latency`, and the request's age at the end.
    fn exhaust(cause: Cause, latency: Duration) -> (u32, Duration) {
        let (mut retries, mut attempts, mut age) = (Retries::new(), 1, latency);
        while let Some(delay) = retries.next_delay(cause, age) {
            (attempts, age) = (attempts + 1, age + delay + latency);
        }
        (attempts, age)
    }

    #[test]
    fn busy_store_gets_twenty_attempts() {
        let (attempts, age) = exhaust(Cause::Busy, Duration::ZERO);
        assert_eq!(attempts, 20);
        assert!((14..30).contains(&age.as_secs()), "{age:?}");
    }

    #[test]
    fn unreachable_store_fails_soon() {
        assert!(exhaust(Cause::Unreachable, Duration::ZERO).1 < Duration::from_secs(1));
        assert_eq!(exhaust(Cause::Unreachable, Duration::from_secs(10)).0, 1);
    }

    #[test]
    fn retries_a_reset_after_long_throttling() {
        let mut retries = Retries::new();
        assert!(retries.next_delay(Cause::Busy, Duration::from_secs(20)).is_some());
        assert!(retries.next_delay(Cause::Unreachable, Duration::from_secs(22)).is_some());
    }
}
