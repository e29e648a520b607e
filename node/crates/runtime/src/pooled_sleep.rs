//! A timer for the path of every call.
//!
//! tokio locks its timer wheel to add a timer, and again to remove it, but not to postpone it. So a timer that has not
//! fired stays in the wheel for the thread's next timeout. The price is one needless wakeup if no timeout follows.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::time::{Instant, Sleep, sleep_until};

const SPARE_MAX: usize = 64;

thread_local! {
    static SPARE: RefCell<Vec<Pin<Box<Sleep>>>> = const { RefCell::new(Vec::new()) };
}

/// The thread must use one runtime throughout, as a node's threads do.
#[derive(Debug)]
pub struct PooledSleep(Option<Pin<Box<Sleep>>>);

impl PooledSleep {
    pub fn until(deadline: Instant) -> Self {
        let mut timer = SPARE.with_borrow_mut(Vec::pop).unwrap_or_else(|| Box::pin(sleep_until(deadline)));
        timer.as_mut().reset(deadline);
        Self(Some(timer))
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().expect("taken only on drop").as_mut().poll(cx)
    }
}

impl Drop for PooledSleep {
    fn drop(&mut self) {
        let _ = SPARE.try_with(|spare| {
            if spare.borrow().len() < SPARE_MAX {
                spare.borrow_mut().extend(self.0.take());
            }
        });
    }
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn reused_timer_fires_at_its_new_deadline() {
    let after = |seconds| Instant::now() + std::time::Duration::from_secs(seconds);
    for (pause, limit) in [(0, 2), (0, 9), (9, 2)] {
        drop(PooledSleep::until(after(5)));
        sleep_until(after(pause)).await;
        let deadline = after(limit);
        let mut timer = PooledSleep::until(deadline);
        std::future::poll_fn(|cx| timer.poll(cx)).await;
        assert_eq!(Instant::now(), deadline);
    }
}
