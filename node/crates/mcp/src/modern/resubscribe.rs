//! Keeps a `subscriptions/listen` open, by subscribing again whenever its stream ends.

use crate::timers::RESUBSCRIBE_PAUSE_MIN;
pub use crate::timers::STABLE_AFTER;
use ringway_runtime::Backoff;
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A server's notifications for one client.
pub trait Feed {
    /// A stream that the server has acknowledged.
    type Stream;
    /// Why the subscription can't go on.
    type End;
    /// The longest pause between attempts.
    const PAUSE_MAX: Duration;

    /// Makes one attempt. Returns `None` if a later one may succeed.
    fn subscribe(&mut self) -> impl Future<Output = Result<Option<Self::Stream>, Self::End>> + Send;

    /// Passes on notifications until the stream ends. `after_gap` means that the client may have missed changes, and must
    /// be told to read everything again.
    fn forward(
        &mut self,
        stream: Self::Stream,
        after_gap: bool,
    ) -> impl Future<Output = Result<(), Self::End>> + Send;
}

/// Runs until the feed ends. `open` is the stream of the client's own attempt, if that has succeeded.
pub async fn follow<F: Feed>(mut feed: F, open: Option<F::Stream>) -> Result<Infallible, F::End> {
    if let Some(stream) = open {
        feed.forward(stream, false).await?;
    }
    let new_backoff = || Backoff::with_immediate_retry(RESUBSCRIBE_PAUSE_MIN, F::PAUSE_MAX);
    let mut backoff = new_backoff();
    loop {
        sleep(with_jitter(backoff.next_delay())).await;
        let Some(stream) = feed.subscribe().await? else { continue };
        let began = Instant::now();
        feed.forward(stream, true).await?;
        if began.elapsed() >= STABLE_AFTER.max(F::PAUSE_MAX) {
            backoff = new_backoff();
        }
    }
}

/// Returns a random 50 to 100 % of `pause`, so that the subscribers of a restarted server don't all return at once.
fn with_jitter(pause: Duration) -> Duration {
    let [random_byte, ..] = RandomState::new().hash_one(()).to_le_bytes();
    pause - pause * u32::from(random_byte) / 512
}
