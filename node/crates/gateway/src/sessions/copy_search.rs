//! Decides how long a node waits for the other nodes' copies of a session's record.
//!
//! Without a copy, a session ends or is rebuilt from its id, which lacks the client's `initialize` and the current upstream.
//! A reachable node is therefore awaited until it responds, its request fails, or another node supplies a copy.

use crate::timers::RECORD_FETCH_PATIENCE;
use proto::wire::{RecordFetched, RecordUpdate};
use ringway_decisions::recovery::RecordRecovery;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

pub(super) struct CopySearch {
    copies: RecordRecovery,
    requests: JoinSet<Option<RecordFetched>>,
    patient_until: Instant,
}

impl CopySearch {
    pub(super) fn new(own_copy: Option<RecordUpdate>) -> Self {
        let mut copies = RecordRecovery::default();
        copies.add_response(own_copy);
        Self { copies, requests: JoinSet::new(), patient_until: Instant::now() + RECORD_FETCH_PATIENCE }
    }

    /// Starts a request to one node. The request must have a timeout of its own, and returns `None` if it fails.
    pub(super) fn ask(
        &mut self,
        is_reachable: bool,
        request: impl Future<Output = Option<RecordFetched>> + Send + 'static,
    ) {
        let deadline = self.patient_until;
        self.requests.spawn(async move {
            if is_reachable { request.await } else { timeout_at(deadline, request).await.ok()? }
        });
    }

    pub(super) async fn finish(mut self) -> RecordRecovery {
        while !self.requests.is_empty() {
            let next = self.requests.join_next();
            let joined = if self.copies.is_found() {
                let Ok(joined) = timeout_at(self.patient_until, next).await else { break };
                joined
            } else {
                next.await
            };
            match joined.and_then(Result::ok).flatten() {
                Some(RecordFetched { item }) => self.copies.add_response(item),
                None => self.copies.add_missing_response(),
            }
        }
        self.copies
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::Nonce;
    use proto::wire::GoneReason;
    use ringway_decisions::recovery::RecoveryResult;
    use std::time::Duration;

    const ITEM: RecordUpdate = RecordUpdate::Ended { nonce: Nonce([7; 12]), why: GoneReason::Deleted };
    const FOUND: RecoveryResult = RecoveryResult::Ended(GoneReason::Deleted);
    const LATE: Duration = RECORD_FETCH_PATIENCE.saturating_mul(5);

    /// Asks one node, which sends the item late. Returns the result and the search's duration.
    async fn ask_slow_holder(
        own_copy: Option<RecordUpdate>,
        is_reachable: bool,
    ) -> (RecoveryResult, Duration) {
        let started = Instant::now();
        let mut search = CopySearch::new(own_copy);
        search.ask(true, async { Some(RecordFetched { item: None }) });
        search.ask(is_reachable, async {
            tokio::time::sleep(LATE).await;
            Some(RecordFetched { item: Some(ITEM) })
        });
        (search.finish().await.conclude(2, true), started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn slow_node_is_awaited_for_the_only_copy() {
        assert_eq!(ask_slow_holder(None, true).await, (FOUND, LATE));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_node_does_not_delay_a_known_copy() {
        assert_eq!(ask_slow_holder(Some(ITEM), true).await, (FOUND, RECORD_FETCH_PATIENCE));
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_node_leaves_the_result_unsure() {
        assert_eq!(ask_slow_holder(None, false).await, (RecoveryResult::Unsure, RECORD_FETCH_PATIENCE));
    }
}
