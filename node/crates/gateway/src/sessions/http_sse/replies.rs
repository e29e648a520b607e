//! Delivers an upstream's response to an HTTP+SSE client's outbox, message by message.

use super::awaited::Interest;
use super::outbox::Outbox;
use super::requests::{get_headers, get_request};
use crate::routed_request::RoutedRequest;
use crate::sessions::exchange::Exchange;
use crate::sessions::table::live::SessionGuard;
use crate::timers::{IN_TRANSIT_GRACE, REOPEN_PAUSE_MIN};
use bytes::Bytes;
use proto::id::SessionId;
use proto::wire::RequestKind;
use ringway_http::body::{BodyError, BodyStream, poll_body};
use ringway_http::headers::LAST_EVENT_ID;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_mcp::{Calls, EventReader, ReadEventError, ResumableStream, StreamStep};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use tokio::task::JoinHandle;

/// A server may end a response's stream at any time and have its client resume it (SEP-1699). This allows one resume
/// per second for 10 minutes.
const RESUMES_MAX: u32 = 600;

/// Delivers a response's messages to the outbox, and tracks the calls that are still pending.
#[derive(Debug)]
pub(super) struct Delivery {
    outbox: Arc<Outbox>,
    /// Calls that have no response yet.
    unanswered: Calls,
    /// Whether this is the response to `initialize`, which names the session's revision.
    is_initialize: bool,
    /// A summary of each reply, for the node that accepted the POST.
    summaries: Vec<String>,
}

impl Delivery {
    pub(super) fn new(outbox: Arc<Outbox>, calls: Calls, is_initialize: bool) -> Self {
        Self { outbox, unanswered: calls, is_initialize, summaries: Vec::new() }
    }

    /// Delivers the response until no call is pending. Returns the summaries of the replies.
    pub(super) async fn run(
        mut self,
        exchange: Arc<Exchange>,
        mut request: RoutedRequest,
        id: SessionId,
        response: Response,
        (session_guard, interest): (SessionGuard, Interest),
    ) -> Result<Bytes, BodyError> {
        request.body.release();
        let outbox = self.outbox.clone();
        let delivering = async {
            let result = if mcp::is_event_stream(response.headers()) {
                self.send_stream(&exchange, &request, &id, response.into_body()).await
            } else {
                self.send_json(response.into_body()).await
            };
            if self.is_complete() { Ok(()) } else { result.and(Err(BodyError::Upstream)) }
        };
        let result = tokio::select! {
            biased;
            () = interest => Ok(()),
            result = delivering => result,
            () = outbox.closed() => Err(BodyError::Moved),
        };
        if result.is_ok() {
            // Continue in the background, so that the call completes at once.
            ringway_runtime::spawn(async move {
                tokio::time::sleep(IN_TRANSIT_GRACE).await;
                drop(session_guard);
            });
        }
        result.map(|()| format!("[{}]", self.summaries.join(",")).into())
    }

    fn is_complete(&self) -> bool {
        matches!(self.unanswered, Calls::None)
    }

    /// Delivers an event stream, and resumes it while a call is pending.
    async fn send_stream(
        &mut self,
        exchange: &Exchange,
        request: &RoutedRequest,
        id: &SessionId,
        body: BodyStream,
    ) -> Result<(), BodyError> {
        let mut stream = ResumableStream::new(REOPEN_PAUSE_MIN, REOPEN_PAUSE_MIN);
        stream.attach(EventReader::new(body));
        while stream.retries() < RESUMES_MAX {
            match stream.next().await {
                StreamStep::Message(json) => self.send_event(&json).await?,
                StreamStep::Ended(error) => {
                    let error = report_read_error(error);
                    if self.is_complete() || stream.last_event_id.is_none() {
                        return error.map_or(Ok(()), Err);
                    }
                }
                StreamStep::Connect => {
                    let mut headers = get_headers(&request.headers);
                    if let Some(event_id) = &stream.last_event_id {
                        headers.insert(LAST_EVENT_ID, event_id.clone());
                    }
                    let get = get_request(&request.route, id, RequestKind::Resumes, headers);
                    let response = exchange.serve(&get, id).await.map_err(|_| BodyError::Upstream)?;
                    if !response.status().is_success() || !mcp::is_event_stream(response.headers()) {
                        break;
                    }
                    stream.attach(EventReader::new(response.into_body()));
                }
            }
        }
        Err(BodyError::Upstream)
    }

    /// Delivers a copy of an event's data, so that the outbox does not keep the stream's buffer alive.
    pub(super) async fn send_event(&mut self, data: &[u8]) -> Result<(), BodyError> {
        self.send_messages(&Bytes::copy_from_slice(data)).await
    }

    async fn send_json(&mut self, body: BodyStream) -> Result<(), BodyError> {
        let body = mcp::collect_response(body).await.map_err(|_| BodyError::Upstream)?;
        self.send_messages(&body).await
    }

    async fn send_messages(&mut self, json: &Bytes) -> Result<(), BodyError> {
        if self.is_initialize
            && let Some(version) = mcp::negotiated_revision(json).and_then(|version| version.try_into().ok())
        {
            self.outbox.listener.set_version(version);
        }

        for message in split_messages(json) {
            if !self.outbox.put(&message).await {
                return Err(BodyError::Moved);
            }
            mcp::summarize(&message, |summary| {
                if let Some(id) = summary.response_id().filter(|id| self.unanswered.remove(*id)) {
                    self.outbox.awaited.record_reply(id);
                    self.summaries.extend(summary.to_minimal_response());
                }
            });
        }
        Ok(())
    }
}

/// Logs an oversized event, and converts the error that ended a stream.
pub(super) fn report_read_error(error: Option<ReadEventError>) -> Option<BodyError> {
    match error? {
        ReadEventError::Body(error) => Some(error),
        ReadEventError::TooLarge => {
            tracing::warn!("an event from an upstream exceeds the size limit");
            Some(BodyError::Upstream)
        }
    }
}

/// Splits a JSON document into single messages, since HTTP+SSE clients don't support batches. An event may have none.
pub(super) fn split_messages(json: &Bytes) -> Vec<Bytes> {
    if json.trim_ascii().is_empty() { Vec::new() } else { mcp::split_batch(json).unwrap_or_default() }
}

/// Returns a body that yields the reply summaries once the message is handled, or fails if delivering did.
pub(super) fn completion_body(task: JoinHandle<Result<Bytes, BodyError>>) -> BodyStream {
    let mut running = Some(task);
    poll_body(move |cx| {
        let Some(task) = &mut running else { return Poll::Ready(None) };
        let result = ready!(Pin::new(task).poll(cx));
        running = None;
        Poll::Ready(Some(result.unwrap_or(Err(BodyError::Upstream))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_http::body::full;

    #[test]
    fn a_batch_is_split_into_its_messages() {
        for (json, expected) in [
            (r#" {"a":1} "#, vec![r#" {"a":1} "#]),
            (r#"[{"a":1}, {"b":[2]}]"#, vec![r#"{"a":1}"#, r#"{"b":[2]}"#]),
            ("[]", vec![]),
            (" ", vec![]),
            ("", vec![]),
        ] {
            assert_eq!(split_messages(&Bytes::from(json)), expected, "{json}");
        }
    }

    #[tokio::test]
    async fn blocked_reply_fails_when_session_ends() {
        let outbox = Arc::new(Outbox::new(1));
        while outbox.try_put(&"{}".into()) {} // simulates a slow client
        let message = mcp::peek(br#"{"jsonrpc":"2.0","id":1,"method":"tools/call"}"#, false).expect("a call");
        let mut delivery = Delivery::new(outbox.clone(), message.calls, false);
        let reply = full(r#"{"jsonrpc":"2.0","id":1,"result":{}}"#);
        let mut delivering = Box::pin(delivery.send_json(reply));
        assert!(std::future::poll_fn(|cx| Poll::Ready(delivering.as_mut().poll(cx).is_pending())).await);
        outbox.close();
        assert!(matches!(delivering.await, Err(BodyError::Moved)));
        assert!(!matches!(delivery.unanswered, Calls::None));
    }
}
