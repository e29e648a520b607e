//! Lets a thread's periodic tasks wake together.
//!
//! Waking a sleeping core costs far more than most periodic checks. Their deadlines are therefore rounded to a common
//! grid. Threads that have not called [`align`], as in tests, keep exact deadlines.
//!
//! The grid starts at a round time of day, so nodes with synchronized clocks share it, and their messages arrive while
//! the receiver is awake anyway. Clocks that differ cost only that saving.

use std::cell::Cell;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, Interval, Sleep, Timeout};

/// The distance between two points of the grid.
pub const STEP: Duration = Duration::from_millis(100);

thread_local! {
    static ORIGIN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Starts this thread's grid, given the time of day. Later changes of the system's clock don't move the grid.
pub fn align(now: SystemTime) {
    let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    ORIGIN.set(Instant::now().checked_sub(past_point(since_epoch)));
}

/// Returns the grid's first point after `time`.
pub fn next_after(time: Instant) -> Instant {
    let since_origin = ORIGIN.get().map_or(Duration::ZERO, |origin| time - origin);
    time + STEP - past_point(since_origin)
}

/// Delays `deadline` to the grid's next point.
pub(crate) fn round_up(deadline: Instant) -> Instant {
    if ORIGIN.get().is_some() { next_after(deadline) } else { deadline }
}

/// Creates an interval whose ticks are on the grid, if `period` is a multiple of [`STEP`].
pub fn interval(period: Duration) -> Interval {
    tokio::time::interval_at(round_up(Instant::now()), period)
}

/// Sleeps for `period`, give or take half a [`STEP`].
pub fn sleep(period: Duration) -> Sleep {
    tokio::time::sleep_until(deadline(period))
}

/// Waits for `future`, at most as long as [`sleep`] would.
pub fn timeout<F: Future>(period: Duration, future: F) -> Timeout<F> {
    tokio::time::timeout_at(deadline(period), future)
}

fn deadline(period: Duration) -> Instant {
    let exact = Instant::now() + period;
    if ORIGIN.get().is_some() && period >= STEP { next_after(exact - STEP / 2) } else { exact }
}

/// Returns the remainder of `time` after whole steps.
fn past_point(time: Duration) -> Duration {
    Duration::from_nanos((time.as_nanos() % STEP.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deadlines_move_to_nearest_point() {
        let origin = Instant::now();
        let deadline_ms = |period| (deadline(Duration::from_millis(period)) - origin).as_millis();
        assert_eq!((deadline_ms(230), round_up(origin)), (230, origin));
        tokio::time::advance(Duration::from_millis(30)).await;
        align(SystemTime::UNIX_EPOCH + Duration::from_millis(7_230));
        assert_eq!([10, 100, 230, 500].map(deadline_ms), [40, 100, 300, 500]);
        assert_eq!(next_after(origin + STEP), origin + 2 * STEP);
        assert_eq!(interval(STEP).tick().await, origin + STEP);
    }
}
