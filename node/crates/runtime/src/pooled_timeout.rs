//! A timeout for the path of every call.
//!
//! tokio locks its timer wheel to add a timer, and again to remove it, but not to postpone it. So a timer that has not
//! fired stays in the wheel for the thread's next timeout. The price is one needless wakeup if no timeout follows.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use tokio::time::{Instant, Sleep, sleep_until};

const SPARE_MAX: usize = 64;

thread_local! {
    static SPARE: RefCell<Vec<Pin<Box<Sleep>>>> = const { RefCell::new(Vec::new()) };
}

/// Returns `None` at `deadline`. The thread must use one runtime throughout, as a node's threads do.
pub fn pooled_timeout_at<F: Future + Unpin>(
    deadline: Instant,
    mut future: F,
) -> impl Future<Output = Option<F::Output>> {
    let mut timer = None;
    poll_fn(move |cx| {
        if let Poll::Ready(output) = Pin::new(&mut future).poll(cx) {
            SPARE.with_borrow_mut(|spare| spare.extend(timer.take().filter(|_| spare.len() < SPARE_MAX)));
            return Poll::Ready(Some(output));
        }
        timer.get_or_insert_with(|| take_timer(deadline)).as_mut().poll(cx).map(|()| None)
    })
}

fn take_timer(deadline: Instant) -> Pin<Box<Sleep>> {
    let Some(mut timer) = SPARE.with_borrow_mut(Vec::pop) else { return Box::pin(sleep_until(deadline)) };
    timer.as_mut().reset(deadline);
    timer
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn reused_timer_fires_at_its_new_deadline() {
    let after = |seconds| Instant::now() + std::time::Duration::from_secs(seconds);
    for (pause, limit) in [(0, 2), (0, 9), (9, 2)] {
        assert_eq!(pooled_timeout_at(after(5), Box::pin(sleep_until(after(1)))).await, Some(()));
        sleep_until(after(pause)).await;
        let deadline = after(limit);
        assert_eq!(pooled_timeout_at(deadline, std::future::pending::<()>()).await, None);
        assert_eq!(Instant::now(), deadline);
    }
}
