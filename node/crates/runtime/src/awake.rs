//! A clock that stands still while this process is stalled, with the timers of `tokio::time`.
//!
//! Use it to limit a wait for a peer. A node that was paused could not have heard its peers, so the pause says nothing
//! about them. Never use it for a lease, which must expire during a pause too.
//!
//! The clock equals tokio's unless [`detect_stalls`] runs.

use crate::periodic;
use std::io;
use std::ops::{Add, AddAssign, Sub};
use std::pin::{Pin, pin};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time;

/// The most that one stall counts: five ticks, so that a tick which is merely late does not stop the clock.
const STALL_COUNTED_MAX: Duration = periodic::STEP.saturating_mul(5);

static CLOCK: OnceLock<Clock> = OnceLock::new();

/// Keeps the process's clock going. Never returns, and must run with [priority](crate::priority).
pub async fn detect_stalls() {
    CLOCK.get_or_init(Clock::new).run().await;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(time::Instant);

impl Instant {
    pub fn now() -> Self {
        CLOCK.get().map_or_else(|| Self(time::Instant::now()), Clock::now)
    }

    pub fn elapsed(self) -> Duration {
        Self::now() - self
    }

    /// For a library that takes all its times from this clock. The result can't be compared with the system's clock.
    pub fn into_std(self) -> std::time::Instant {
        self.0.into_std()
    }

    /// The reverse of [`Self::into_std`].
    pub fn from_std(instant: std::time::Instant) -> Self {
        Self(instant.into())
    }

    /// Delays this instant to the next point of the thread's [grid](periodic).
    #[must_use]
    pub fn round_up(self) -> Self {
        let exact = self.earliest();
        self + (periodic::round_up(exact) - exact)
    }

    /// Returns the earliest time on tokio's clock at which this instant can be reached.
    fn earliest(self) -> time::Instant {
        self.0 + CLOCK.get().map_or(Duration::ZERO, Clock::lag)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        Self(self.0 + time)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, time: Duration) {
        self.0 += time;
    }
}

impl Sub for Instant {
    type Output = Duration;

    /// Saturates at zero.
    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}

#[derive(Debug)]
pub struct Sleep {
    deadline: Instant,
    timer: Pin<Box<time::Sleep>>,
}

impl Sleep {
    pub fn reset(&mut self, deadline: Instant) {
        self.deadline = deadline;
        self.timer.as_mut().reset(deadline.earliest());
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let left = self.deadline - Instant::now();
            if left.is_zero() {
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(time::Instant::now() + left);
        }
    }
}

pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep { deadline, timer: Box::pin(time::sleep_until(deadline.earliest())) }
}

pub fn timeout<F: Future>(limit: Duration, future: F) -> impl Future<Output = io::Result<F::Output>> {
    /// Keeps the deadline from overflowing.
    const LIMIT_MAX: Duration = Duration::from_secs(365 * 86_400);
    timeout_at(Instant::now() + limit.min(LIMIT_MAX), future)
}

pub async fn timeout_at<F: Future>(deadline: Instant, future: F) -> io::Result<F::Output> {
    let mut future = pin!(future);
    let mut end = deadline.earliest();
    loop {
        let result = time::timeout_at(end, future.as_mut()).await;
        if result.is_ok() || Instant::now() >= deadline {
            return Ok(result?);
        }
        end = time::Instant::now() + (deadline - Instant::now());
    }
}

/// Each tick lets the clock run a little further. A task that wakes before the first tick after a stall therefore
/// sees no jump either.
struct Clock {
    origin: time::Instant,
    /// The total length of the stalls that were left out.
    lag_ns: AtomicU64,
    /// The reading at which the clock waits for the next tick.
    limit_ns: AtomicU64,
}

/// Lets the clock run freely once no more ticks come.
struct Ticking<'a>(&'a Clock);

impl Drop for Ticking<'_> {
    fn drop(&mut self) {
        self.0.limit_ns.store(u64::MAX, Ordering::Release);
    }
}

impl Clock {
    fn new() -> Self {
        Self { origin: time::Instant::now(), lag_ns: AtomicU64::new(0), limit_ns: AtomicU64::new(u64::MAX) }
    }

    async fn run(&self) {
        let _ticking = Ticking(self);
        loop {
            let real = self.origin.elapsed();
            let reading = real.saturating_sub(self.lag()).min(self.limit());
            self.lag_ns.store(real.saturating_sub(reading).as_nanos() as u64, Ordering::Release);
            self.limit_ns.store((reading + STALL_COUNTED_MAX).as_nanos() as u64, Ordering::Release);
            periodic::sleep(periodic::STEP).await;
        }
    }

    fn now(&self) -> Instant {
        // Read in the reverse order of the writes, so that a new limit never meets an old lag.
        let (limit, lag) = (self.limit(), self.lag());
        Instant(self.origin + self.origin.elapsed().saturating_sub(lag).min(limit))
    }

    fn lag(&self) -> Duration {
        Duration::from_nanos(self.lag_ns.load(Ordering::Acquire))
    }

    fn limit(&self) -> Duration {
        Duration::from_nanos(self.limit_ns.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// The only test that uses the process's clock.
    #[tokio::test(start_paused = true)]
    async fn timers_leave_out_a_stall() {
        let mut ticks = Box::pin(detect_stalls());
        let began = Instant::now();
        let sleeping = tokio::spawn(sleep_until(began + 3 * SECOND));
        let waiting = tokio::spawn(timeout(3 * SECOND, std::future::pending::<()>()));
        let finished = || [sleeping.is_finished(), waiting.is_finished()];
        let _ = time::timeout(SECOND, &mut ticks).await;
        assert_eq!(began.elapsed(), SECOND);

        time::sleep(60 * SECOND).await;
        assert_eq!(began.elapsed(), SECOND + STALL_COUNTED_MAX);
        let _ = time::timeout(SECOND, &mut ticks).await;
        assert_eq!(finished(), [false; 2]);
        let _ = time::timeout(SECOND, &mut ticks).await;
        assert_eq!(finished(), [true; 2]);

        drop(ticks);
        time::sleep(60 * SECOND).await;
        assert_eq!(began.elapsed(), 63 * SECOND + STALL_COUNTED_MAX);
    }
}
