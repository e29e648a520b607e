//! Makes new sessions wait for the rate limit of [`super::rate_limiter`]. This runs on the node that opens the session,
//! to protect its own upstreams and child processes whichever node the request entered by. The entry node retries a
//! rejected session on another node at once.

use super::rate_limiter::{FairRateLimiter, QueueKey, RateDecision, Ticket};
use crate::timers::OPEN_QUEUE_TIME_MAX;
use proto::wire::{Limit, Reason, Refusal};
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;
use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct OpenQueue {
    state: Mutex<OpenQueueState>,
    since: Instant,
}

#[derive(Debug)]
struct OpenQueueState {
    limiter: FairRateLimiter,
    /// Each waiter's sender: signalled on its turn, dropped if it is displaced.
    waiting: HashMap<Ticket, oneshot::Sender<()>>,
    /// Whether the task that grants turns is running, as it is while any request waits.
    is_driven: bool,
}

impl OpenQueue {
    pub(super) fn new(per_second: NonZeroU32) -> Arc<Self> {
        let state = OpenQueueState {
            limiter: FairRateLimiter::new(per_second),
            waiting: HashMap::new(),
            is_driven: false,
        };
        Arc::new(Self { state: Mutex::new(state), since: Instant::now() })
    }

    /// Changes the rate. Waiting requests keep their order.
    pub(super) fn set_rate(&self, per_second: NonZeroU32) {
        self.state.locked().limiter.set_rate(per_second);
    }

    /// Waits until this client may open a session.
    pub(super) async fn wait(self: &Arc<Self>, key: QueueKey) -> Result<(), Refusal> {
        let (turn, granted) = oneshot::channel();
        let _queue_entry = {
            let mut state = self.state.locked();
            match state.limiter.request(key, self.since.elapsed()) {
                RateDecision::Now => return Ok(()),
                RateDecision::Rejected => return Err(state.refusal()),
                RateDecision::Queued { ticket, displaced } => {
                    state.waiting.insert(ticket, turn);
                    if let Some(displaced) = displaced {
                        state.waiting.remove(&displaced);
                    }
                    if !std::mem::replace(&mut state.is_driven, true) {
                        ringway_runtime::spawn(self.clone().drive());
                    }
                    QueueEntry { queue: self.clone(), key, ticket }
                }
            }
        };

        // Other requests may be queued ahead of this one meanwhile.
        match tokio::time::timeout(OPEN_QUEUE_TIME_MAX, granted).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(self.state.locked().refusal()),
        }
    }

    /// Grants turns until no request waits.
    async fn drive(self: Arc<Self>) {
        loop {
            let next = {
                let mut state = self.state.locked();
                while let Some(ticket) = state.limiter.pop_due(self.since.elapsed()) {
                    if let Some(turn) = state.waiting.remove(&ticket) {
                        let _ = turn.send(()); // fails if the request was just cancelled; its turn is lost
                    }
                }
                let Some(next) = state.limiter.next() else {
                    state.is_driven = false;
                    return;
                };
                self.since + next
            };
            tokio::time::sleep_until(next).await;
        }
    }
}

impl OpenQueueState {
    fn refusal(&self) -> Refusal {
        let wait_ms = u32::try_from(self.limiter.backlog_time().as_millis()).unwrap_or(u32::MAX);
        Refusal::not_run(Reason::Limited(Limit::NewSessions { retry_after_ms: wait_ms }))
    }
}

/// A position in the queue; released on drop.
struct QueueEntry {
    queue: Arc<OpenQueue>,
    key: QueueKey,
    ticket: Ticket,
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let mut state = self.queue.state.locked();
        if state.waiting.remove(&self.ticket).is_some() {
            state.limiter.cancel(self.key, self.ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::Principal;
    use std::time::Duration;

    fn client(number: u8) -> QueueKey {
        QueueKey { group: Principal([number; 16]), client: Principal([number; 16]) }
    }

    #[tokio::test(start_paused = true)]
    async fn admits_all_waiters_at_the_configured_rate() {
        let turns = OpenQueue::new(NonZeroU32::new(20).expect("not zero"));
        let began = Instant::now();
        let waiting: Vec<_> = (0..100)
            .map(|_| {
                let turns = turns.clone();
                tokio::spawn(async move {
                    turns.wait(client(1)).await.expect("a turn within 8 s");
                    began.elapsed()
                })
            })
            .collect();
        let mut times = Vec::new();
        for entry in waiting {
            times.push(entry.await.expect("no panic"));
        }
        times.sort();
        assert!(times[99] >= Duration::from_millis(4_850), "{:?}", times[99]);
        assert!(times[99] < Duration::from_millis(5_200), "{:?}", times[99]);
        assert!(times.iter().filter(|time| **time < Duration::from_secs(1)).count() <= 22);
    }

    #[tokio::test(start_paused = true)]
    async fn cancel_frees_slot_and_rejection_has_retry_time() {
        let turns = OpenQueue::new(NonZeroU32::new(1).expect("not zero"));
        turns.wait(client(1)).await.expect("the first");
        let impatient = tokio::time::timeout(Duration::from_millis(1), turns.wait(client(1))).await;
        assert!(impatient.is_err(), "the second request must wait");
        let mut waiting = Vec::new();
        for _ in 0..8 {
            let turns = turns.clone();
            waiting.push(tokio::spawn(async move { turns.wait(client(1)).await }));
            tokio::task::yield_now().await;
        }

        let refused = turns.wait(client(1)).await.expect_err("nine would take 9 s");
        let Refusal::Undelivered { reason: Reason::Limited(Limit::NewSessions { retry_after_ms }), .. } =
            refused
        else {
            panic!("{refused:?}")
        };

        assert_eq!(retry_after_ms, 9_000);
        for entry in waiting {
            entry.await.expect("no panic").expect("a turn");
        }
    }
}
