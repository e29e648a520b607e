//! Keeps a client's event stream open when the session's owner dies or hands the session over, by requesting the rest
//! from the last forwarded event. The client notices nothing, and no unsafe call runs twice.
//!
//! If the session's owner can't continue a call's stream, the rest comes from the node that has [kept](super::kept) it.
//! A session's [notification stream](super::notifications) also outlasts its server's failures, without a deadline.

mod router_resumer;

use super::bare_json::BareJsonDetector;
use super::events::{EventTracker, RECONNECT_HINT, ResumePoint};
use super::keep_alive::{StreamAlarm, StreamKind, StreamTimer};
use super::kept::KeptStream;
use super::notifications::{NotificationStream, is_readable};
use crate::callers::stream_credential::StreamCredential;
use crate::front::state::Front;
use crate::routed_request::RoutedRequest;
use crate::router::RouteError;
use crate::sessions::notification_stream::is_temporary;
use crate::timers::{
    CALL_OUTAGE_MAX, CALL_RETRY_WINDOW, DISPLACED_TIME, REATTACH_PAUSE_MAX, REATTACH_PAUSE_MIN,
    REPLAY_PAUSE_MAX, REPLAY_PAUSE_MIN, STANDALONE_OUTAGE_MAX, STREAM_STABLE_AFTER,
};
use bytes::Bytes;
use hyper::StatusCode;
use proto::id::Tag;
use proto::wire::{Reason, Refusal};
use ringway_http::body::{BodyError, BodyStream, NextChunk, poll_body};
use ringway_http::response::Response;
use ringway_metrics::{Metrics, OutcomeLabels};
use ringway_runtime::Backoff;
use router_resumer::RouterResumer;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep};

/// An SSE comment, which clients ignore.
pub(super) const COMMENT: Bytes = Bytes::from_static(b": \n\n");

/// Resumes an interrupted event stream.
pub(in crate::front) trait Resumer: Sized + Send + Unpin + 'static {
    /// Makes one attempt to get a response that continues the events. Dropping the future cancels it.
    fn attempt(self, from: ResumePoint) -> impl Future<Output = (Self, Result<Response, RouteError>)> + Send;

    /// Frees the request's body, which is unlikely to be resent once the server has sent an event or been silent for
    /// long.
    fn release_request(&mut self) {}

    /// Returns to the original call, which the session's owner repeats only if that is safe. Returns `false` if the
    /// call is not available.
    fn restore_call(&mut self) -> bool {
        false
    }

    /// Returns the other node that has sent the `response` to the latest attempt.
    fn sender_of(&self, _response: &Response) -> Option<Tag> {
        None
    }

    /// Returns whether the session's next owner would accept the resumption of a call that it can't finish.
    fn may_accept_lost_call(&self) -> bool {
        false
    }

    /// Returns how long the takeover of a silent owner can take.
    fn takeover_time_max(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns whether this node can't reach any owner, so that the client should resume at another node.
    fn is_stranded(&self) -> bool {
        false
    }
}

/// An event stream body that reattaches to the session's new owner.
pub(in crate::front) struct ReattachingStream<A> {
    events: EventTracker,
    bare_json: BareJsonDetector,
    source: StreamSource<A>,
    /// `None` for a stream that can't be resumed, and while an attempt is in progress.
    resumer: Option<A>,
    outage: Option<StreamOutage>,
    replay: Option<Box<ReplayTimer>>,
    /// Boxed, because long-lived streams have none.
    kept: Option<Box<KeptStream>>,
    /// Continues a call that the session's owner can't.
    last_resort: Option<Box<BodyStream>>,
    /// Set if the stream lasts as long as its session.
    notifications: Option<Box<NotificationStream>>,
    timer: StreamTimer,
    metrics: Arc<Metrics>,
}

enum StreamSource<A> {
    Open(BodyStream),
    Attempt(Pin<Box<dyn Future<Output = AttemptResult<A>> + Send>>),
    Ended,
}

/// The resumer and the result of its attempt; `None` on timeout.
type AttemptResult<A> = Option<(A, Result<Response, RouteError>)>;

/// Retry state from the loss of the owner until events arrive again.
struct StreamOutage {
    /// `None` if the attempts go on for as long as the session lasts.
    deadline: Option<Instant>,
    backoff: Backoff,
    /// When the last attempt got a stream that has not yielded an event yet.
    attached: Option<Instant>,
    /// The error reported to the client if the stream can't be resumed.
    ends_with: BodyError,
    /// Whether this is a resume by the client, a due [`ReplayTimer`] or a stream that its server has ended, rather than a lost owner.
    is_routine: bool,
}

/// Schedules the next re-request of a resumed call.
struct ReplayTimer {
    pause: Duration,
    due: Pin<Box<Sleep>>,
}

/// What to do with the result of an attempt.
enum AttemptAction {
    Attached(BodyStream),
    Retry,
    GiveUp,
}

impl<A: Resumer> ReattachingStream<A> {
    fn new(
        body: BodyStream,
        events: EventTracker,
        resumer: Option<A>,
        timer: StreamTimer,
        metrics: &Arc<Metrics>,
    ) -> Self {
        Self {
            events,
            source: StreamSource::Open(body),
            bare_json: BareJsonDetector::default(),
            resumer,
            outage: None,
            replay: None,
            kept: None,
            last_resort: None,
            notifications: None,
            timer,
            metrics: metrics.clone(),
        }
    }

    pub(in crate::front) fn with_kept_call(self, kept: Option<KeptStream>) -> Self {
        Self { kept: kept.map(Box::new), ..self }
    }

    pub(super) fn with_last_resort(self, rest: Option<BodyStream>) -> Self {
        Self { last_resort: rest.map(Box::new), ..self }
    }

    pub(super) fn lasting(self, notifications: NotificationStream) -> Self {
        Self { notifications: Some(Box::new(notifications)), ..self }
    }

    /// Starts from the result of the client's own resume request, which is retried like any other attempt.
    pub(in crate::front) fn resumed_by_client(mut self, result: Result<Response, RouteError>) -> Self {
        self.outage = Some(StreamOutage { is_routine: true, ..StreamOutage::of_call() });
        let attempted = self.resumer.take().map(|resumer| (resumer, result));
        self.source = StreamSource::Attempt(Box::pin(std::future::ready(attempted)));
        self
    }

    /// Handles the end or failure of the event source.
    fn on_source_end(&mut self, error: Option<BodyError>) -> NextChunk {
        if error == Some(BodyError::Displaced) {
            return self.on_displaced();
        }
        // For the client it makes no difference whether the owner died or gave the session away.
        let error = error.map(|error| if error == BodyError::Moved { BodyError::Hop } else { error });
        self.outage.take_if(|outage| outage.is_stable());

        if let Some(notifications) = self.notifications.as_mut().filter(|_| error != Some(BodyError::Hop)) {
            let pause = notifications.next_pause(self.events.last_id());
            self.outage = Some(StreamOutage { is_routine: true, ..StreamOutage::until(None) });
            return self.start_attempt_after(pause);
        }

        // A client could resume a call by itself, but would wait forever if the server has lost the session.
        let is_resumable_call = || {
            !self.events.is_standalone()
                && self.resumer.is_some()
                && matches!(self.events.resume_point(), Some(ResumePoint::After(_)))
        };
        if error == Some(BodyError::Upstream) && is_resumable_call() {
            self.outage.get_or_insert_with(|| StreamOutage {
                ends_with: BodyError::Response,
                ..StreamOutage::of_call()
            });
        }

        // rmcp responds with an empty stream to a resume that it can't serve.
        let has_resume_failed = self.outage.is_some() && !self.events.is_standalone();
        if error == Some(BodyError::Hop) || has_resume_failed {
            self.start_attempt()
        } else {
            self.end(error)
        }
    }

    /// Handles displacement by a newer request of the same client. This stream is not resumed.
    fn on_displaced(&mut self) -> NextChunk {
        (self.outage, self.resumer) = (None, None);
        if !self.events.is_standalone() {
            return self.end(None); // the client resumes from the last event's id
        }
        if !self.events.is_between_events() {
            return self.end(Some(BodyError::Displaced));
        }
        self.events.rewind();
        self.source = StreamSource::Attempt(Box::pin(async {
            tokio::time::sleep(DISPLACED_TIME).await;
            None
        }));
        None
    }

    /// Starts the next attempt, or gives up.
    fn start_attempt(&mut self) -> NextChunk {
        self.start_attempt_after(Duration::ZERO)
    }

    fn start_attempt_after(&mut self, pause: Duration) -> NextChunk {
        let can_move = !self.events.is_standalone() || self.notifications.is_some();
        let is_stranded = can_move && self.resumer.as_ref().is_some_and(A::is_stranded);
        let may_be_lost_elsewhere = matches!(self.events.resume_point(), Some(ResumePoint::After(_)))
            && self.resumer.as_ref().is_some_and(A::may_accept_lost_call);
        let is_read_elsewhere =
            self.events.prefers_receipt() && !self.events.last_id().is_empty() && self.outage.is_none();
        // A stranded node may be the only one that its client knows, so it first waits for a path.
        if (is_stranded || may_be_lost_elsewhere || is_read_elsewhere) && self.continue_from_kept() {
            return None;
        }
        if is_stranded {
            return self.hand_off();
        }

        let Some((from, resumer)) = self.events.resume_point().zip(self.resumer.take()) else {
            return self.end(Some(BodyError::Hop));
        };
        let outage = self.outage.get_or_insert_with(|| {
            let time_max = if self.events.is_standalone() { STANDALONE_OUTAGE_MAX } else { CALL_OUTAGE_MAX };
            let deadline = Instant::now() + time_max.max(resumer.takeover_time_max());
            StreamOutage::until(self.notifications.is_none().then_some(deadline))
        });
        let start = Instant::now() + pause + outage.backoff.next_delay();
        let deadline = outage.deadline;
        if deadline.is_some_and(|deadline| start >= deadline) {
            return self.end(Some(BodyError::Hop));
        }
        self.events.rewind();
        self.source = StreamSource::Attempt(Box::pin(async move {
            tokio::time::sleep_until(start).await;
            let attempt = resumer.attempt(from);
            match deadline {
                Some(deadline) => tokio::time::timeout_at(deadline, attempt).await.ok(),
                None => Some(attempt.await),
            }
        }));
        None
    }

    fn on_attempt_result(&mut self, attempted: AttemptResult<A>) -> NextChunk {
        let Some(((resumer, result), outage)) = attempted.zip(self.outage.as_mut()) else {
            return self.end(Some(BodyError::Hop));
        };
        let sender = result.as_ref().ok().and_then(|response| resumer.sender_of(response));
        self.resumer = Some(resumer);
        let is_standalone = self.events.is_standalone();
        if !is_standalone {
            outage.deadline = outage.deadline.min(Some(Instant::now() + CALL_RETRY_WINDOW));
        }
        match classify_attempt(result, is_standalone) {
            AttemptAction::Attached(body) => {
                let was_attached = outage.attached.replace(Instant::now()).is_some();
                if is_standalone && !was_attached && !outage.is_routine {
                    self.record_outcome("resumed"); // the first event may take a long time
                }
                if matches!(self.events.resume_point(), Some(ResumePoint::After(_))) && !is_standalone {
                    let pause = self
                        .replay
                        .take()
                        .map_or(REPLAY_PAUSE_MIN, |last| REPLAY_PAUSE_MAX.min(last.pause * 2));
                    self.replay =
                        Some(Box::new(ReplayTimer { pause, due: Box::pin(tokio::time::sleep(pause)) }));
                }
                match (self.events.next_offset(), &mut self.kept) {
                    // The call was sent again, and its response begins anew.
                    (Some(0), Some(kept)) => kept.set_sender(sender),
                    _ => self.events.lose_offset(),
                }
                if let Some(notifications) = &mut self.notifications {
                    notifications.on_attach(self.events.last_id());
                }
                self.source = StreamSource::Open(body);
                None
            }
            AttemptAction::Retry => self.start_attempt(),
            // Resend only after the loss of a node: a call that has crashed its server would crash the next server too.
            AttemptAction::GiveUp if outage.ends_with == BodyError::Hop && !outage.is_routine => {
                self.restart_call()
            }
            AttemptAction::GiveUp => self.end(Some(BodyError::Hop)),
        }
    }

    /// Resends a call whose client has received only priming events, or gives up.
    fn restart_call(&mut self) -> NextChunk {
        if self.events.has_message() || !self.resumer.as_mut().is_some_and(A::restore_call) {
            return self.end(Some(BodyError::Hop));
        }
        self.events.restart();
        self.outage = None;
        self.replay = None;
        self.start_attempt()
    }

    /// Reads the rest of a call's response from the node that has kept it. Returns `false` if no node can have.
    fn continue_from_kept(&mut self) -> bool {
        let offset = self.events.next_offset().filter(|_| self.events.awaits_answer());
        let Some(rest) = offset.and_then(|offset| self.kept.as_mut()?.take_rest(offset)) else {
            return false;
        };
        self.source = StreamSource::Open(rest);
        self.replay = None;
        true
    }

    fn continue_from_last_resort(&mut self) -> bool {
        let can_continue = self.events.awaits_answer() && self.events.is_between_events();
        let Some(rest) = self.last_resort.take_if(|_| can_continue) else { return false };
        self.events.rewind();
        self.source = StreamSource::Open(*rest);
        self.replay = None;
        true
    }

    /// Returns the final chunk for a client that must reconnect.
    fn hand_off(&mut self) -> NextChunk {
        self.source = StreamSource::Ended;
        if self.events.relies_on_receipt() && self.kept.as_ref().is_some_and(|kept| kept.is_kept_elsewhere())
        {
            return Some(Ok(RECONNECT_HINT));
        }
        self.last_notification_event().or_else(|| self.events.finish_for_handoff())
    }

    /// Ends the client's stream, and returns its final chunk. A stream that has lost its hop may continue instead.
    fn end(&mut self, error: Option<BodyError>) -> NextChunk {
        let cause = self.outage.as_ref().map(|outage| outage.ends_with).or(error);
        if cause == Some(BodyError::Hop) && (self.continue_from_kept() || self.continue_from_last_resort()) {
            self.resumer = None;
            return None;
        }
        self.source = StreamSource::Ended;
        if self.outage.take().is_some_and(|outage| !outage.is_routine || !self.events.is_standalone()) {
            self.record_outcome("given_up");
        }
        self.last_notification_event().or_else(|| self.events.finish(cause))
    }

    fn last_notification_event(&self) -> NextChunk {
        let notifications = self.notifications.as_ref().filter(|_| self.events.is_between_events())?;
        Some(Ok(notifications.last_event(self.events.last_id())))
    }

    /// Records that an event was forwarded to the client.
    fn on_event_forwarded(&mut self) {
        let ends_outage = self.outage.take().is_some_and(|outage| !outage.is_routine);
        let has_switched = self.kept.as_mut().is_some_and(|kept| kept.on_event());
        if (ends_outage || has_switched) && !self.events.is_standalone() {
            self.record_outcome("resumed"); // not earlier: a failed resume starts the same way
        }
        if let Some(resumer) = &mut self.resumer {
            resumer.release_request();
        }
        if let Some(kept) = self.kept.as_mut().filter(|_| !self.events.awaits_answer()) {
            kept.on_answer();
        }
        self.timer.record_send();
    }

    /// Re-requests a resumed call when that is due.
    fn poll_replay(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        let Some(replay) = &mut self.replay else { return Poll::Pending };
        ready!(replay.due.as_mut().poll(cx));
        if !self.events.has_no_partial_event()
            || !matches!(self.events.resume_point(), Some(ResumePoint::After(_)))
        {
            return Poll::Pending;
        }
        let is_routine = self.outage.take().is_none_or(|outage| outage.is_routine);
        self.outage = Some(StreamOutage { is_routine, ..StreamOutage::of_call() });
        Poll::Ready(self.start_attempt())
    }

    pub(in crate::front) fn into_body(mut self) -> BodyStream {
        poll_body(move |cx| self.poll_next(cx))
    }

    /// Returns the client's next chunk.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        if let ready @ Poll::Ready(_) = self.poll_source(cx) {
            return ready;
        }
        // A call that doesn't complete at once needs an event id, in case a connection or this node is lost.
        if let (Some(kept), StreamSource::Open(source)) = (&mut self.kept, &mut self.source) {
            kept.keep_if_primed(source, &mut self.events);
        }
        let priming = match &mut self.notifications {
            Some(notifications) if self.events.is_between_events() => {
                notifications.take_priming_event(self.events.last_id())
            }
            Some(_) | None => self.events.prime(),
        };
        priming.map_or(Poll::Pending, |event| Poll::Ready(Some(Ok(event))))
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        loop {
            if matches!(self.source, StreamSource::Ended) {
                return Poll::Ready(None);
            }
            match self.timer.poll(cx) {
                Poll::Ready(StreamAlarm::Reconnect) => return Poll::Ready(self.hand_off()),
                Poll::Ready(StreamAlarm::Idle) if self.events.is_between_events() => {
                    if let Some(resumer) = &mut self.resumer {
                        resumer.release_request();
                    }
                    return Poll::Ready(Some(Ok(COMMENT)));
                }
                Poll::Ready(StreamAlarm::Idle) => continue, // in the middle of an event
                Poll::Pending => {}
            }

            let output = match &mut self.source {
                StreamSource::Open(body) => match body.poll_chunk(cx) {
                    Poll::Pending => ready!(self.poll_replay(cx)),
                    Poll::Ready(Some(Ok(chunk))) => {
                        let chunk = self.bare_json.check(chunk, body);
                        if self.bare_json.has_found_json() {
                            self.events.lose_offset();
                        }
                        if let Some(kept) = &mut self.kept {
                            kept.keep_if_first_id(body, &mut self.events, &chunk);
                        }
                        let mut output = self.events.push(chunk);
                        if let Some(notifications) = &mut self.notifications {
                            output = output.map(|events| notifications.forward(events));
                        }
                        if output.is_some() {
                            self.on_event_forwarded();
                        }
                        output.map(Ok)
                    }
                    Poll::Ready(Some(Err(error))) => self.on_source_end(Some(error)),
                    Poll::Ready(None) => self.on_source_end(None),
                },
                StreamSource::Attempt(attempt) => {
                    let attempted = ready!(attempt.as_mut().poll(cx));
                    self.on_attempt_result(attempted)
                }
                StreamSource::Ended => None,
            };
            if let Some(output) = output {
                return Poll::Ready(Some(output));
            }
        }
    }

    fn record_outcome(&self, outcome: &'static str) {
        tracing::debug!(outcome, "the node that served a client's stream was lost");
        self.metrics.reattached.get_or_create(&OutcomeLabels { outcome }).inc();
    }
}

impl Front {
    /// Wraps the event stream that responds to `request`, so that it survives the loss of its owner.
    pub(in crate::front) fn reattaching(
        &self,
        body: BodyStream,
        request: RoutedRequest,
        events: EventTracker,
        kind: StreamKind,
        credential: Option<Box<StreamCredential>>,
    ) -> ReattachingStream<RouterResumer> {
        let timer = StreamTimer::new(&self.drain_signal, kind).ending_with(credential);
        ReattachingStream::new(body, events, RouterResumer::new(self, request), timer, &self.metrics)
    }
}

impl StreamOutage {
    fn of_call() -> Self {
        Self::until(Some(Instant::now() + CALL_OUTAGE_MAX))
    }

    fn until(deadline: Option<Instant>) -> Self {
        let backoff = Backoff::with_immediate_retry(REATTACH_PAUSE_MIN, REATTACH_PAUSE_MAX);
        Self { deadline, backoff, attached: None, ends_with: BodyError::Hop, is_routine: false }
    }

    fn is_stable(&self) -> bool {
        self.attached.is_some_and(|attached| attached.elapsed() >= STREAM_STABLE_AFTER)
    }
}

/// Returns whether a standalone stream that has got `result` is worth another attempt.
pub(super) fn may_succeed_later(result: &Result<Response, RouteError>) -> bool {
    match result {
        Ok(response) => is_temporary(Ok(response)),
        Err(RouteError::Refused(refusal)) => is_temporary(Err(refusal)),
        Err(RouteError::NotHere(_)) => true,
    }
}

fn classify_attempt(result: Result<Response, RouteError>, is_standalone: bool) -> AttemptAction {
    match result {
        Ok(response) if is_readable(&response) => AttemptAction::Attached(response.into_body()),
        _ if is_standalone && may_succeed_later(&result) => AttemptAction::Retry,
        _ if is_standalone => AttemptAction::GiveUp,
        Ok(response)
            if matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) =>
        {
            AttemptAction::GiveUp
        }
        Err(RouteError::Refused(
            Refusal::Gone(_) | Refusal::Undelivered { reason: Reason::OwnerLost, .. },
        )) => AttemptAction::GiveUp,
        // One unexpected rejection should not fail a pending call.
        Ok(_) | Err(RouteError::Refused(Refusal::Undelivered { .. }) | RouteError::NotHere(_)) => {
            AttemptAction::Retry
        }
    }
}

#[cfg(test)]
mod tests;
