//! The parts of a bridged session that only merged routes use: HTTP refusals, and resuming calls that the previous
//! owner started.

use super::super::stream::{EventId, ResponseFormat};
use super::{BridgedSession, SentCall, StreamReaderHandle};
use crate::timers::REFUSAL_WAIT;
use ringway_http::headers::{Headers, LAST_EVENT_ID};
use ringway_http::response::Response;
use ringway_runtime::MutexExt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use tokio::sync::oneshot;
use tokio::time::timeout;

impl BridgedSession {
    /// Resumes a call that the previous owner started, using the ticket in the request's `Last-Event-ID`. Returns
    /// `None` if this bridge already has the call.
    pub(in crate::bridge) async fn continue_call(
        self: &Arc<Self>,
        headers: &Arc<Headers>,
    ) -> Option<SentCall> {
        self.ledger.get()?;
        let last_event = headers.get(LAST_EVENT_ID)?.as_bytes();
        let id = EventId::parse(last_event).filter(|id| self.state.locked().streams.is_foreign(*id))?;
        let ticket = EventId::ticket(last_event)?;
        let request = ringway_merge::resume_request(ticket)?;
        let call = self.call(&[request], headers, ResponseFormat::Events).await.ok()?;
        self.state.locked().streams.set_continued(call.reader.stream, id, ticket);
        Some(call)
    }
}

impl StreamReaderHandle {
    /// Waits for the merger to refuse the call with an HTTP response. Stops waiting as soon as the call has an event to
    /// send.
    pub(super) async fn wait_for_refusal(
        &self,
        mut refusal: oneshot::Receiver<Response>,
    ) -> Option<Response> {
        let first_event = poll_fn(|cx| {
            let mut state = self.session.state.locked();
            if !state.streams.is_silent(self.stream) {
                return Poll::Ready(());
            }
            state.wakers.insert(self.reader, cx.waker().clone());
            Poll::Pending
        });
        tokio::select! {
            biased;
            refusal = &mut refusal => refusal.ok(),
            _ = timeout(REFUSAL_WAIT, first_event) => refusal.try_recv().ok(),
        }
    }
}
