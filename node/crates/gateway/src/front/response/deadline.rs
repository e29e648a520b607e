//! A route's `call_timeout`: fails a call at its entry node, and cancels it at its server.
//!
//! A call in a session is cancelled by a notification. Any other call is cancelled by dropping its response. The host
//! of a stdio server is first given the chance to do both, because only the host knows whether the call has started.

use super::call_ids::{AnsweredId, Resumption, has_call_id};
use super::errors::undelivered_body;
use super::resume::resumption;
use crate::front::request::read::ParsedRequest;
use crate::front::state::Front;
use crate::routed_request::{Affinity, RoutedRequest};
use crate::router::{RouteError, Router};
use crate::timers::{CANCEL_TIMEOUT, HOST_ANSWER_WAIT};
use bytes::Bytes;
use hyper::{Method, header};
use proto::wire::{Reason, Refusal, RequestKind};
use ringway_decisions::routing::Hop;
use ringway_http::body::{BodyError, BodyStream, NextChunk, Stage, StageEffect};
use ringway_http::headers::{JSON, JSON_OR_EVENTS, LAST_EVENT_ID};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::{self as mcp, BodyFormat, Calls, EventBoundary, Summarizer};
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, Sleep, sleep_until, timeout};

/// Limits the number of deadlines that outlive their client's connection. Each holds up to 64 KiB of headers.
static DETACHED: Semaphore = Semaphore::const_new(1024);

/// The deadline of one request. Calls that are unanswered when it is dropped are cancelled once it has passed.
pub(in crate::front) struct CallDeadline {
    expires_at: Instant,
    timer: Pin<Box<Sleep>>,
    /// Whether the host of a stdio server has yet to be told of the timeout.
    must_ask_host: bool,
    unanswered: Calls,
    router: Arc<Router>,
    /// The call without its body, if it has a session.
    call: Option<RoutedRequest>,
}

impl Front {
    #[inline]
    pub(in crate::front) fn call_deadline(&self, parsed: &ParsedRequest) -> Option<Box<CallDeadline>> {
        CallDeadline::new(parsed.request.route.call_timeout?, parsed, &self.router)
    }
}

/// Waits for the deadline, or forever if there is none.
pub(in crate::front) async fn expired(deadline: Option<&mut CallDeadline>) -> RouteError {
    let Some(deadline) = deadline else { return pending().await };
    poll_fn(|cx| deadline.poll_expired(cx)).await;
    RouteError::Refused(Refusal::maybe_run(Reason::CallTimeout))
}

impl CallDeadline {
    fn new(
        limit: Duration,
        ParsedRequest { request, calls, is_handshake, .. }: &ParsedRequest,
        router: &Arc<Router>,
    ) -> Option<Box<Self>> {
        let unanswered = match resumption(request) {
            Some(Resumption::Pending { calls, .. } | Resumption::Kept { calls, .. }) => calls,
            Some(Resumption::Answered) | None => calls.clone(),
        };

        if matches!(unanswered, Calls::None) || *is_handshake || request.kind == RequestKind::Listens {
            return None;
        }

        let expires_at = Instant::now() + limit;
        Some(Box::new(Self {
            expires_at,
            timer: Box::pin(sleep_until(expires_at)),
            must_ask_host: request.route.command().is_some(),
            unanswered,
            router: router.clone(),
            call: in_same_session(request),
        }))
    }

    /// Resolves when this node must fail the unanswered calls itself.
    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.timer.as_mut().poll(cx));
        if !std::mem::take(&mut self.must_ask_host) {
            return Poll::Ready(());
        }
        if let Some(call) = self.call.as_ref().and_then(in_same_session) {
            let signals =
                self.unanswered.ids().iter().map(|id| CallSignal::TimedOut.to_message(id)).collect();
            ringway_runtime::spawn(ringway_runtime::boxed(notify(self.router.clone(), call, signals)));
        }
        self.timer.as_mut().reset(Instant::now() + HOST_ANSWER_WAIT);
        self.timer.as_mut().poll(cx)
    }

    /// Records that the client gets a response or `failure`. Only a timeout leaves something to cancel: after other
    /// failures, the client may send the same id again.
    pub(in crate::front) fn finish(mut self, failure: Option<&RouteError>) {
        if !matches!(
            failure,
            Some(RouteError::Refused(Refusal::Undelivered { reason: Reason::CallTimeout, .. }))
        ) {
            self.unanswered = Calls::None;
        }
    }

    /// Applies the deadline to the part of a response that has yet to arrive. `is_primed` is whether the client has an event
    /// id for the call already.
    pub(super) fn watch(
        mut self,
        result: Result<Response, RouteError>,
        answered: AnsweredId,
        is_primed: bool,
    ) -> Result<Response, RouteError> {
        let headers = result.as_ref().map(Response::headers);
        if !headers.is_ok_and(|headers| mcp::is_event_stream(headers) && !mcp::is_compressed(headers)) {
            if result.as_ref().is_ok_and(|response| response.body().as_full().is_none()) {
                let timer = Box::pin(sleep_until(self.expires_at));
                let stage = BreakStage { timer, calls: std::mem::take(&mut self.unanswered), deadline: self };
                return Ok(result?.map(|body| body.through(stage)));
            }
            self.finish(result.as_ref().err());
            return result;
        }

        let stage = DeadlineStage {
            deadline: Some(self),
            summarizer: Summarizer::new(BodyFormat::Events),
            boundary: EventBoundary::default(),
            is_in_event: false,
            has_call_id: is_primed,
            answered,
        };
        Ok(result?.map(|body| body.through(stage)))
    }
}

impl Drop for CallDeadline {
    fn drop(&mut self) {
        if self.unanswered.ids().is_empty() {
            return;
        }
        let (Some(call), Ok(runtime)) = (self.call.take(), Handle::try_current()) else { return };
        let calls = std::mem::take(&mut self.unanswered);
        let (expires_at, router) = (self.expires_at, self.router.clone());
        runtime.spawn(ringway_runtime::boxed(async move {
            if Instant::now() < expires_at {
                let Ok(_permit) = DETACHED.try_acquire() else {
                    return tracing::warn!(
                        "too many calls have lost their client; call_timeout won't cancel this one"
                    );
                };
                sleep_until(expires_at).await;
            }
            let cancellation = |id| {
                let params = format!(r#"{{"requestId":{id},"reason":"call_timeout"}}"#);
                mcp::Message::notification(mcp::Method::Cancelled, params)
            };
            let cancellations = calls.ids().iter().map(cancellation).collect();
            notify(router, call, cancellations).await;
        }));
    }
}

/// Returns the request without its body, if it has a session.
fn in_same_session(request: &RoutedRequest) -> Option<RoutedRequest> {
    let Affinity::Session(id) = &request.affinity else { return None };
    Some(request.derive(
        Affinity::Session(id.clone()),
        request.target.clone(),
        request.headers.clone(),
        Bytes::new(),
    ))
}

/// Sends notifications in the session of `call`.
async fn notify(router: Arc<Router>, call: RoutedRequest, notifications: Vec<mcp::Message>) {
    let mut request = into_notification(call);
    for notification in notifications {
        request.body = RequestBody::Buffered(notification.into_bytes());
        let sent = timeout(CANCEL_TIMEOUT, router.run(&request, Hop::Entry)).await;
        if !matches!(sent, Ok(Ok(response)) if response.status().is_success()) {
            return tracing::info!(route = request.route.path, "a call could not be cancelled");
        }
    }
}

/// Turns a call, or the GET that resumes it, into a POST for a notification.
fn into_notification(mut call: RoutedRequest) -> RoutedRequest {
    call.headers.retain(|name| !matches!(name.as_str(), "mcp-method" | "mcp-name"));
    call.headers.remove(LAST_EVENT_ID);
    call.headers.insert(header::ACCEPT, JSON_OR_EVENTS);
    call.headers.insert(header::CONTENT_TYPE, JSON);
    RoutedRequest { method: Method::POST, kind: RequestKind::Repeatable, uid: 0, ..call }
}

/// Breaks a response that has no place for an error: a partly sent document, or a compressed stream.
struct BreakStage {
    deadline: CallDeadline,
    timer: Pin<Box<Sleep>>,
    /// Cancelled only after a break, since the response may have answered them otherwise.
    calls: Calls,
}

impl Stage for BreakStage {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        ready!(self.timer.as_mut().poll(cx));
        tracing::info!(reason = %Reason::CallTimeout, "breaking off an incomplete response");
        self.deadline.unanswered = self.calls.clone();
        Poll::Ready(Some(Err(BodyError::CallTimeout)))
    }
}

/// Ends an event stream with an error for its unanswered calls. An event that has begun continues until it stalls.
struct DeadlineStage {
    /// `None` after the error.
    deadline: Option<CallDeadline>,
    summarizer: Summarizer,
    boundary: EventBoundary,
    is_in_event: bool,
    has_call_id: bool,
    answered: AnsweredId,
}

impl Stage for DeadlineStage {
    const EFFECT: StageEffect = StageEffect::Interrupts;

    fn poll_interrupt(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        if self.is_in_event { Poll::Pending } else { self.poll_stalled(cx) }
    }

    fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        let Some(deadline) = &mut self.deadline else { return Poll::Ready(None) };
        if deadline.unanswered.ids().is_empty() {
            return Poll::Pending;
        }
        ready!(deadline.poll_expired(cx));
        tracing::info!(reason = %Reason::CallTimeout, may_have_run = true, "request not served");

        let mut events = Vec::new();
        if std::mem::take(&mut self.is_in_event) {
            events.extend(mcp::TRUNCATION);
        }
        if self.has_call_id {
            events.extend(self.answered.line());
        }
        for id in deadline.unanswered.ids() {
            let error = undelivered_body(&Calls::One(id.clone()), Reason::CallTimeout, true);
            events.extend(mcp::format_event(&error));
        }
        self.deadline = None;
        Poll::Ready(Some(Ok(events.into())))
    }

    fn on_chunk(&mut self, chunk: Bytes, _: &mut BodyStream) -> Result<Bytes, BodyError> {
        let Some(deadline) = self.deadline.as_mut().filter(|_| !chunk.is_empty()) else { return Ok(chunk) };
        self.summarizer.feed(&chunk, |message| {
            if let Some(id) = message.response_id() {
                deadline.unanswered.remove(id);
            }
        });
        self.is_in_event = self.boundary.advance(&chunk) < chunk.len();
        self.has_call_id = self.has_call_id || has_call_id(&chunk);
        Ok(chunk)
    }
}
