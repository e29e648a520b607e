//! Serves a session's notification stream at its owner, whether or not the server does.
//!
//! While the server fails, the client gets a silent stream, which ends when the next attempt is due or the session has
//! a new server. Its entry node then asks again. No task retries by itself, so the attempts end with the client's
//! connection, and use its credentials.

use super::changing_lists::ChangingLists;
use super::event_ids::opens_notification_stream;
use super::exchange::Exchange;
use super::recovery::observe::SendResult;
use super::sole_reader::BeginsNow;
use crate::failures::StreamRefusal;
use crate::routed_request::RoutedRequest;
use hyper::StatusCode;
use proto::id::SessionId;
use proto::wire::{Reason, Refusal};
use ringway_http::headers::LAST_EVENT_ID;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_runtime::out_of_line;
use tokio::time::Instant;

/// Returns whether a later request for a notification stream may succeed where this one has failed.
pub(crate) fn is_temporary(result: Result<&Response, &Refusal>) -> bool {
    match result {
        Ok(response) => {
            matches!(response.status().as_u16(), 408 | 409 | 423 | 425 | 429 | 500 | 502..=504 | 506..)
        }
        Err(Refusal::Undelivered { reason, .. }) => {
            !matches!(reason, Reason::OwnerLost | Reason::CallerUnknown | Reason::AccessWithdrawn)
        }
        Err(Refusal::Gone(_)) => false,
    }
}

/// Returns whether a response to a GET is neither a stream nor a verdict on the credential or on streams as such.
fn is_malfunction(response: &Response) -> bool {
    match response.status() {
        StatusCode::OK => !mcp::is_event_stream(response.headers()),
        status => matches!(status, StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND),
    }
}

impl Exchange {
    /// Serves any request of a Streamable HTTP client.
    #[inline]
    pub(super) async fn serve_client(&self, request: &RoutedRequest, id: &SessionId) -> SendResult {
        if opens_notification_stream(request) {
            return out_of_line(|| self.listen(request, id)).await;
        }
        self.serve(request, id).await
    }

    pub(super) async fn listen(&self, request: &RoutedRequest, id: &SessionId) -> SendResult {
        let sent = self.serve(request, id).await;
        if let Err(Refusal::Undelivered { reason: Reason::Moved | Reason::OwnerUnreachable, .. }) = sent {
            return sent; // for the router
        }
        let guard = self.deps.table.acquire(id.nonce, true);
        let outages = &self.deps.failures.streams;

        // Many servers without streams respond with 400 or 404, so a client's first request gets that as it is.
        let is_reopened = request.headers.contains_key(LAST_EVENT_ID);
        let is_outage =
            is_temporary(sent.as_ref()) || (is_reopened && sent.as_ref().is_ok_and(is_malfunction));
        if is_outage && let Some(guard) = &guard {
            let refusal = sent.ok().zip(guard.live.replica()).map(|(response, replica)| StreamRefusal {
                route: request.route.path.clone(),
                replica: replica.to_string(),
                status: response.status(),
            });
            let pause = outages.record(id.nonce, refusal);
            return self.pause_stream(&guard.live, Instant::now() + pause);
        }

        let had_outage = outages.end(id.nonce);
        let response = sent?;
        let has_gap = had_outage || (is_reopened && response.extensions().get::<BeginsNow>().is_some());
        if has_gap
            && response.status() == StatusCode::OK
            && let Some(guard) = guard
            && let Some(record) = self.deps.table.record(id.nonce)
            && let Some(changes) = ChangingLists::of(&record).announcement()
        {
            guard.live.recovery().announce(changes);
        }
        Ok(response)
    }
}
