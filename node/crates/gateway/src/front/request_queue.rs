//! Starts client requests only as fast as a core finishes the work in progress.
//!
//! tokio runs ready tasks in order. With thousands of busy connections, every step of every request would wait behind
//! all the others, while the request holds an upstream connection or a QUIC stream. Instead, a request waits once,
//! before it is routed.
//!
//! The limit is on starts per round of the scheduler, not on requests in progress. Slow tools and open streams therefore
//! don't count, and a request waits only while its core is busy.
//!
//! Requests start in order, except during an overload: the newest request then starts first, because the clients of
//! the oldest are about to give up.

use crate::front::drain_signal::DrainSignal;
use crate::timers::OVERTAKEN_TIME_MAX;
use ringway_runtime::MutexExt;
use ringway_runtime::cores::PerCore;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Once};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// The most requests that a core starts before its other ready tasks have run.
const STARTS_PER_ROUND: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct RequestQueue(PerCore<Arc<CoreQueue>>);

impl RequestQueue {
    /// Waits until this core has time for another request. Returns `false` if `drain` aborts the request first.
    /// Dropping the future leaves the queue.
    pub(super) async fn wait_for_turn(&self, is_overloaded: bool, drain: &DrainSignal) -> bool {
        let Some(turn) = self.start_or_enqueue(is_overloaded) else { return true };
        tokio::select! {
            biased;
            () = drain.aborted() => false,
            _ = turn => true,
        }
    }

    fn start_or_enqueue(&self, is_overloaded: bool) -> Option<oneshot::Receiver<()>> {
        let queue = self.0.local();
        queue.has_task.call_once(|| drop(ringway_runtime::spawn(queue.clone().run_rounds())));
        queue.update(|round| round.start_or_enqueue(is_overloaded))
    }
}

#[derive(Debug)]
struct CoreQueue {
    round: Mutex<Round>,
    needs_round: Notify,
    has_task: Once,
}

impl Default for CoreQueue {
    fn default() -> Self {
        Self { round: Mutex::default(), needs_round: Notify::new(), has_task: Once::new() }
    }
}

impl CoreQueue {
    /// Begins each new round once the tasks that are ready have run.
    async fn run_rounds(self: Arc<Self>) {
        loop {
            self.needs_round.notified().await;
            tokio::task::yield_now().await;
            self.update(Round::begin_next);
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut Round) -> T) -> T {
        let mut round = self.round.locked();
        let output = change(&mut round);
        // Notify early, so that a core with spare time begins the next round before this one is full.
        if round.started >= STARTS_PER_ROUND / 2 {
            self.needs_round.notify_one();
        }
        output
    }
}

/// Decides which requests start in the current round. Does no IO.
#[derive(Debug, Default)]
struct Round {
    started: usize,
    /// The waiting requests, oldest first. Empty unless the round is full.
    waiting: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    turn: oneshot::Sender<()>,
    since: Instant,
    may_overtake: bool,
}

impl Round {
    /// Returns `None` if the request may start now.
    fn start_or_enqueue(&mut self, may_overtake: bool) -> Option<oneshot::Receiver<()>> {
        if self.started < STARTS_PER_ROUND {
            self.started += 1;
            return None;
        }
        let (turn, receiver) = oneshot::channel();
        self.waiting.push_back(Waiter { turn, since: Instant::now(), may_overtake });
        Some(receiver)
    }

    fn begin_next(&mut self) {
        self.started = 0;
        while self.started < STARTS_PER_ROUND
            && let Some(waiter) = self.dequeue()
        {
            // Sending fails if the client has disconnected.
            self.started += usize::from(waiter.turn.send(()).is_ok());
        }
    }

    fn dequeue(&mut self) -> Option<Waiter> {
        if self.waiting.back()?.may_overtake && self.waiting.front()?.since.elapsed() < OVERTAKEN_TIME_MAX {
            self.waiting.pop_back()
        } else {
            self.waiting.pop_front()
        }
    }
}

#[cfg(test)]
mod tests;
