//! Spreads a burst of TLS handshakes over the rounds of a core's scheduler.
//!
//! tokio runs ready tasks in order, so calls and readiness probes would otherwise wait behind thousands of signatures.

use ringway_runtime::cores::PerCore;
use tokio::sync::Semaphore;

/// Twice the connections accepted per round, so that a lasting overload still shows in the accept queue.
const STARTS_PER_ROUND: usize = 8;

pub(super) struct HandshakeQueue(PerCore<Semaphore>);

impl Default for HandshakeQueue {
    fn default() -> Self {
        Self(PerCore::new(|| Semaphore::new(STARTS_PER_ROUND)))
    }
}

impl HandshakeQueue {
    /// Waits until this core has time for a handshake. No permit is held afterwards, so a slow client delays no other.
    pub(super) async fn wait_for_turn(&self) {
        let _permit = self.0.local().acquire().await;
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    #[tokio::test]
    async fn other_tasks_overtake_a_burst() {
        let shared = Arc::new((HandshakeQueue::default(), AtomicUsize::new(0)));
        let mut burst = tokio::task::JoinSet::new();
        for _ in 0..1_000 {
            let shared = shared.clone();
            burst.spawn(async move {
                shared.0.wait_for_turn().await;
                shared.1.fetch_add(1, Relaxed);
            });
        }
        let probe = tokio::spawn(async move {
            tokio::task::yield_now().await;
            shared.1.load(Relaxed)
        });
        assert!(probe.await.expect("no panic") < 100);
        burst.join_all().await;
    }
}
