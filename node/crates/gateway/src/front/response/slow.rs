//! Begins an event stream for a response whose head is slow, so that proxies see traffic, and the client gets an event id
//! with which it outlives its connection and this node. The call is then [kept](super::kept).
//!
//! The response passes through all other stages first, so metrics, failures and the audit trail have its real status.
//!
//! A request is handled in one boxed future, which must move into the stream's body to go on. It can't move itself, so
//! the work has two halves. Inside the future, [`offer_stream_if_slow`] watches the time, and leaves a [`StreamOffer`] in the
//! request's guard. Outside, [`respond_or_begin_stream`] owns the future, and takes the offer up. A quick response thus
//! needs no second boxed future and no lock.

use super::bare_json::into_event_data;
use super::call_ids::{CallIds, IdMarking};
use super::errors::undelivered_body;
use super::kept::{ClientCall, KeptCall};
use super::reattach::COMMENT;
use super::rescue::is_response_to;
use crate::front::RequestGuard;
use crate::front::record::RequestRecord;
use crate::front::request::origin::add_cors_headers;
use crate::front::request::read::ParsedRequest;
use crate::front::state::Front;
use crate::timers::{KEEP_ALIVE_INTERVAL, STREAM_DELAY};
use bytes::Bytes;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{StatusCode, Version};
use proto::id::RouteId;
use proto::wire::{Reason, RequestKind};
use ringway_config::Endpoint;
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect, full, poll_body, with_prefix};
use ringway_http::headers::{EVENT_STREAM, KnownName};
use ringway_http::response::Response;
use ringway_log::request_context::with_current;
use ringway_mcp::{self as mcp, Calls};
use ringway_runtime::{BoxFuture, MutexExt, PooledSleep, boxed, out_of_line};
use ringway_text::strip_bom;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, interval_at, timeout_at};
use tokio_util::task::TaskTracker;

/// A handshake is left out, because its client needs the response's head.
#[inline]
pub(in crate::front) fn may_become_stream(parsed: &ParsedRequest) -> bool {
    const ACCEPT: KnownName = KnownName::new("accept");
    let ParsedRequest { request, calls, is_handshake, .. } = parsed;
    !is_handshake
        && !matches!(calls, Calls::None)
        && request.kind != RequestKind::Listens
        && request.endpoint() == Endpoint::Mcp
        && request.headers.get_all(ACCEPT).any(|types| names_event_stream(types.as_bytes()))
}

fn names_event_stream(types: &[u8]) -> bool {
    const NAME: &[u8] = b"text/event-stream";
    types.ends_with(NAME) || memchr::memmem::find(types, NAME).is_some()
}

/// What the head of a stream needs of its request.
pub(in crate::front) struct StreamStart {
    can_resume: bool,
    call: ClientCall,
    route: RouteId,
    route_index: Option<usize>,
    version: Version,
    calls: Calls,
    origin: Option<HeaderValue>,
    started: Instant,
}

/// Passes a slow request from its future to that future's owner, and the owner's decision back. Each request has one, in
/// its [`RequestGuard`]. One task at a time uses it.
#[derive(Default, derive_more::Debug)]
#[debug("StreamOffer")]
pub(in crate::front) struct StreamOffer {
    /// Whether `request` is set. Spares the lock in all other polls.
    is_made: AtomicBool,
    request: Mutex<Option<Box<SlowRequest>>>,
    /// Whether the client has got an event id.
    is_primed: AtomicBool,
    /// The call that this id names, until its response is recorded.
    kept_call: Mutex<Option<Box<KeptCall>>>,
}

struct SlowRequest {
    front: Arc<Front>,
    start: StreamStart,
}

impl StreamOffer {
    #[cold]
    fn make(&self, front: &Arc<Front>, start: StreamStart) {
        *self.request.locked() = Some(Box::new(SlowRequest { front: front.clone(), start }));
        self.is_made.store(true, Ordering::Relaxed);
    }

    #[inline]
    fn take(&self) -> Option<Box<SlowRequest>> {
        if !self.is_made.load(Ordering::Relaxed) {
            return None;
        }
        self.request.locked().take()
    }

    #[inline]
    pub(super) fn is_primed(&self) -> bool {
        self.is_primed.load(Ordering::Relaxed)
    }

    pub(super) fn has_kept_call(&self) -> bool {
        self.kept_call.locked().is_some()
    }

    pub(super) fn take_kept_call(&self) -> Option<KeptCall> {
        self.kept_call.locked().take().map(|kept| *kept)
    }
}

/// Waits for `responding`, and offers a stream if that takes longer than `start` allows. Without `start`, it only waits.
#[inline]
pub(in crate::front) fn offer_stream_if_slow<F: Future>(
    mut responding: Pin<&mut F>,
    mut start: Option<StreamStart>,
    front: &Arc<Front>,
    guard: &RequestGuard,
) -> impl Future<Output = F::Output> {
    let mut timer = start.as_ref().map(|start| PooledSleep::until(start.started + start.delay()));
    poll_fn(move |cx| {
        let polled = responding.as_mut().poll(cx);
        let is_slow = polled.is_pending() && timer.as_mut().is_some_and(|timer| timer.poll(cx).is_ready());
        if is_slow && let Some(start) = start.take() {
            timer = None;
            // This needs no wake-up, since the future's owner looks for an offer after each poll.
            guard.stream_offer().make(front, start);
        }
        polled
    })
}

/// Returns the response of `pending`, or a stream that will carry it if `pending` [offers](offer_stream_if_slow) one.
/// `guard` is that of the request, or `None` if its route never streams slow responses.
pub(in crate::front) async fn respond_or_begin_stream(
    mut pending: BoxFuture<'static, Response>,
    guard: Option<RequestGuard>,
) -> Response {
    let mut slow = None;
    let quick = poll_fn(|cx| {
        if let Poll::Ready(response) = pending.as_mut().poll(cx) {
            return Poll::Ready(Some(response));
        }
        slow = guard.as_ref().and_then(|guard| guard.stream_offer().take());
        if slow.is_some() { Poll::Ready(None) } else { Poll::Pending }
    });
    if let Some(response) = quick.await {
        return response;
    }

    let (slow, guard) = slow.zip(guard).expect("only an offer ends the wait");
    out_of_line(move || slow.start.begin(slow.front, pending, guard)).await
}

impl StreamStart {
    #[inline]
    pub(in crate::front) fn new(parsed: &ParsedRequest, record: &RequestRecord<'_>) -> Self {
        let ParsedRequest { request, calls, .. } = parsed;
        Self {
            can_resume: mcp::resumes_primed_streams(&request.headers),
            call: ClientCall::new(request, record.started),
            route: request.route.id,
            route_index: record.route_index,
            version: record.version,
            calls: calls.clone(),
            origin: record.origin.clone(),
            started: Instant::from_std(record.started),
        }
    }

    fn delay(&self) -> Duration {
        // Without an event id, a stream only keeps the connection alive.
        if self.can_resume { STREAM_DELAY } else { KEEP_ALIVE_INTERVAL }
    }

    async fn begin(
        self,
        front: Arc<Front>,
        mut pending: BoxFuture<'static, Response>,
        guard: RequestGuard,
    ) -> Response {
        let mut delay = self.delay();
        let Self { can_resume, call, route, route_index, version, calls, origin, started } = self;
        while let Some(longer) = front.late_refusals.stream_delay(route).filter(|longer| *longer > delay) {
            delay = longer;
            if let Ok(response) = timeout_at(started + delay, &mut pending).await {
                return response;
            }
        }

        let primes = can_resume;
        let mut ids = CallIds::new(&calls, IdMarking { primes, wraps: false }).filter(|_| primes);
        let kept = ids.as_mut().and_then(|ids| {
            let kept = front.keeper.keep(&call)?;
            ids.set_receipt(&kept.receipt);
            Some(kept)
        });
        let priming = ids.and_then(|mut ids| ids.take_priming_event(b"", Some(0)));
        guard.stream_offer().is_primed.store(priming.is_some(), Ordering::Relaxed);

        let id_line = if priming.is_some() { front.keeper.answered_id(call.uid).line() } else { Vec::new() };
        let late_refusals = front.late_refusals.clone();
        let events = boxed(with_current(async move {
            let response = pending.await;
            if is_challenge(response.status()) {
                late_refusals.announce(route, started.elapsed()).await;
            }
            into_events(response, &calls, &id_line)
        }));
        let events = match kept {
            Some(kept) => outlive_client(events, kept, guard, &front.keeper.tasks),
            None => events,
        };

        let mut response = Response::new(with_prefix(priming.unwrap_or(COMMENT), keep_alive_until(events)));
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, EVENT_STREAM);
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, no-transform"));
        headers.insert(HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));
        if let Some(origin) = origin {
            add_cors_headers(&mut response, origin);
        }
        front.close_if_leaving(&mut response, route_index, version, false);
        response
    }
}

/// Runs a request in a task of its own, until its `events` begin or its call is abandoned.
///
/// The stage that parses an event stream takes `kept` from the request's offer, and records the server's own bytes. Any
/// other response is recorded here, as the client gets it.
fn outlive_client(
    events: BoxFuture<'static, BodyStream>,
    mut kept: KeptCall,
    guard: RequestGuard,
    tasks: &TaskTracker,
) -> BoxFuture<'static, BodyStream> {
    let reader = kept.recorder.reader();
    let abandoned = kept.recorder.abandoned();
    *guard.stream_offer().kept_call.locked() = Some(Box::new(kept));

    let (sender, receiver) = oneshot::channel();
    tasks.spawn(boxed(async move {
        let events = tokio::select! {
            biased;
            events = events => Some(events),
            () = abandoned => None,
        };
        let kept = guard.stream_offer().take_kept_call();
        if let Some(events) = events {
            let _ = sender.send(match kept {
                Some(kept) => kept.record(events, 0, b"", true),
                None => events,
            });
        }
    }));
    boxed(async move {
        let events = receiver.await.unwrap_or_else(|_| full(""));
        drop(reader);
        events
    })
}

fn is_challenge(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

/// Returns a body of comments that continues with `events`.
pub(super) fn keep_alive_until(mut events: BoxFuture<'static, BodyStream>) -> BodyStream {
    let mut ticks = interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
    let mut body: Option<BodyStream> = None;
    poll_body(move |cx| {
        if let Some(body) = &mut body {
            return body.poll_chunk(cx);
        }
        match events.as_mut().poll(cx) {
            Poll::Ready(ready) => body.insert(ready).poll_chunk(cx),
            Poll::Pending => ticks.poll_tick(cx).map(|_| Some(Ok(COMMENT))),
        }
    })
}

/// Converts a response of any format. `id_line` precedes the reply.
pub(super) fn into_events(response: Response, calls: &Calls, id_line: &[u8]) -> BodyStream {
    let (head, body) = response.into_parts();
    let is_readable = head.status == StatusCode::OK && !mcp::is_compressed(&head.headers);
    let is_stream = is_readable && mcp::is_event_stream(&head.headers);
    let reply = match body.as_full().map(|bytes| bytes.slice_ref(strip_bom(bytes))) {
        Some(events) if is_stream => return full([id_line, &events].concat()),
        None if is_stream => return body.through(WithoutBom { is_start: true }),
        None if is_readable => body.through(WithoutBom { is_start: true }),
        Some(json) if !is_challenge(head.status) && is_response_to(&json, calls) => full(json),
        other => full(error_for(head.status, &other.unwrap_or_default(), calls)),
    };
    with_prefix([id_line, b"event: message\ndata: "].concat().into(), into_event_data(reply))
}

/// Says in a JSON-RPC error what the status would have said.
fn error_for(status: StatusCode, body: &[u8], calls: &Calls) -> Bytes {
    let reason =
        if status.is_success() { Reason::UpstreamInvalid } else { Reason::UpstreamStatus(status.as_u16()) };
    if is_challenge(status) {
        let message =
            format!("The server refused the credentials with HTTP status {status}; try again to renew them");
        return mcp::error_body(calls, mcp::NOT_SERVED, &message, Some(&mcp::not_served_data(reason, false)));
    }
    mcp::copy_error_for_calls(body, calls).unwrap_or_else(|| undelivered_body(calls, reason, true))
}

/// Clients accept a byte-order mark only at the start of a stream.
struct WithoutBom {
    is_start: bool,
}

impl Stage for WithoutBom {
    const EFFECT: StageEffect = StageEffect::Rewrites;

    fn on_chunk(&mut self, chunk: Bytes, _: &mut BodyStream) -> Result<Bytes, BodyError> {
        Ok(if std::mem::take(&mut self.is_start) { chunk.slice_ref(strip_bom(&chunk)) } else { chunk })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use serde_json::{Value, json};

    #[tokio::test(start_paused = true)]
    async fn comments_fill_the_silence() {
        let body = keep_alive_until(boxed(async {
            tokio::time::sleep(KEEP_ALIVE_INTERVAL * 5 / 2).await;
            full("x")
        }));
        assert_eq!(body.collect().await.expect("a body").to_bytes(), ": \n\n: \n\nx");
    }

    #[tokio::test]
    async fn every_response_becomes_one_reply() {
        let calls = mcp::peek(br#"{"jsonrpc":"2.0","id":7,"method":"m"}"#, false).expect("a request").calls;
        let result = "\u{feff}{\r\n\"id\": 7,\n\"result\": 1\n}\n";
        let anonymous_error = r#"{"jsonrpc":"2.0","id":null,"error":{"code":-32001,"message":"gone"}}"#;
        for (status, body, pointer, expected) in [
            (200, full(result), "/result", json!(1)),
            (200, with_prefix(result.into(), full("")), "/result", json!(1)),
            (200, full("<html>"), "/error/data/reason", json!("upstream_invalid")),
            (401, full(anonymous_error), "/error/data/status", json!(401)),
            (404, full(anonymous_error), "/error/code", json!(-32001)),
            (429, full(""), "/error/data/status", json!(429)),
        ] {
            let mut response = Response::new(body);
            *response.status_mut() = status.try_into().expect("a status");
            let text =
                into_events(response, &calls, b"id: rwq.\n").collect().await.expect("a body").to_bytes();
            let [event] = &*Vec::from_iter(mcp::split_events(&text)) else { panic!("{text:?}") };
            let reply: Value = serde_json::from_slice(&event.data).expect("JSON");
            assert_eq!((&reply["id"], reply.pointer(pointer)), (&json!(7), Some(&expected)), "{reply}");
        }
    }
}
