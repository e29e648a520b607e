//! Starts the queued requests of a shared server when their turn comes.

use super::{
    CANCELLED_LINGER, CallStage, HandshakeState, Hub, Isolation, QueuedRequest, TrackedCall, needs_turn,
};
use tokio::time::Instant;

impl Hub {
    /// Does all that was waiting for a response or a timeout. Returns the time of the next timeout.
    pub(in crate::server::hub) async fn advance_shared(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let calls = &mut self.isolation.calls;
        calls.retain(|_, call| !matches!(call.stage, CallStage::Cancelled { until } if until <= now));
        let mut overdue = Vec::new();
        for (number, call) in calls {
            if call.deadline().is_some_and(|deadline| deadline <= now) {
                call.stage = CallStage::Cancelled { until: now + CANCELLED_LINGER };
                overdue.push(*number);
            }
        }
        self.cancel(|call| overdue.contains(&call.number));

        self.settle_deferred_requests().await;
        while let Some(request) = self.take_startable_request() {
            self.start_request(request).await;
        }

        let deferred = self.isolation.deferred.iter().map(|request| request.deadline);
        self.isolation.calls.values().filter_map(TrackedCall::deadline).chain(deferred).min()
    }

    fn take_startable_request(&mut self) -> Option<QueuedRequest> {
        let Isolation { queue, calls, .. } = &mut self.isolation;
        queue.retain(|request| self.sessions.contains_key(&request.session));
        // A closing hub serves lookups only while it waits for a call anyway, so that they can't keep it open.
        let has_call = calls.values().any(TrackedCall::has_turn);
        if (self.is_closing && !has_call) || matches!(self.handshake, HandshakeState::Sent(..)) {
            return None;
        }

        let must_calls_wait = self.is_closing || (self.is_serial && has_call);
        let position = queue.iter().position(|request| !must_calls_wait || !needs_turn(&request.method))?;
        queue.remove(position)
    }
}
