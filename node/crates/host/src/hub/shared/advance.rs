//! Runs the steps of a shared hub that wait for a response or a timeout.

use super::Hub;
use super::turns::TrackedCall;
use tokio::time::Instant;

impl Hub {
    /// Cancels overdue calls, delivers the server's deferred requests, starts queued requests and polls tasks. Returns
    /// the time of the next timeout.
    pub(in crate::hub) async fn advance_shared(&mut self) -> Option<Instant> {
        let overdue = self.isolation.expire_calls();
        self.cancel(|call| overdue.contains(&call.number));

        let next_question = self.settle_deferred_requests().await;
        while let Some(request) = self.take_startable_request() {
            self.start_request(request).await;
        }
        let next_poll = self.poll_tasks();

        let deadlines = self.isolation.calls.values().filter_map(TrackedCall::deadline);
        deadlines.chain(next_question).chain(next_poll).min()
    }
}
