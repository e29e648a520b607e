//! Sends a GET for an event stream so that it is the stream's only reader at the upstream.

use super::parked_stream::Unparked;
use super::stream_readers::{ReadPermit, SessionStream};
use super::table::live::{LiveSession, SessionGuard};
use crate::timers::{CONFLICT_PAUSE_MAX, CONFLICT_PAUSE_MIN, CONFLICT_TIME_MAX, DISPLACED_GRACE};
use bytes::Bytes;
use hyper::{StatusCode, header};
use proto::wire::{Reason, Refusal};
use ringway_http::body::{BodyError, BodyStream, full, pending_body, poll_body};
use ringway_http::headers::{EVENT_STREAM, Headers, LAST_EVENT_ID};
use ringway_http::response::Response;
use ringway_runtime::Backoff;
use std::time::Duration;
use tokio::time::Instant;

/// Response extension: the server's standalone stream has none of the events before its request.
#[derive(Clone, Copy, Debug)]
pub(super) struct BeginsNow;

/// Like [`request_exclusive`], for a client that leaves its standalone stream whenever its token expires.
pub(super) async fn continue_or_request<F: Future<Output = Result<Response, Refusal>>>(
    send: impl Fn() -> F,
    headers: &Headers,
    permit: &mut ReadPermit,
) -> Result<Response, Refusal> {
    let Some(parked) = permit.parked_stream() else { return request_exclusive(send, permit).await };
    match parked.take(headers) {
        Some(Unparked::Continued(response)) => return Ok(parked.attach(headers, response)),
        Some(Unparked::Closed) => permit.record_close(),
        None => {}
    }
    let response = request_exclusive(send, permit).await?;
    Ok(if permit.has_ended() { response } else { parked.attach(headers, response) })
}

/// Requests a stream as its only reader. A displaced reader gets a stream that ends without events.
pub(super) async fn request_exclusive<F: Future<Output = Result<Response, Refusal>>>(
    send: impl Fn() -> F,
    permit: &mut ReadPermit,
) -> Result<Response, Refusal> {
    if let Err(why) = permit.await_turn().await {
        return displaced_response(why);
    }
    // After a silence, no connection of this node is about to close, and the silences pace the attempts.
    let patience = if permit.follows_silence { Duration::ZERO } else { CONFLICT_TIME_MAX };
    let request = retry_on_conflict(send, patience);
    tokio::pin!(request);
    tokio::select! {
        biased;
        response = &mut request => response,
        why = permit.ended() => {
            if let Ok(Ok(_unread)) = tokio::time::timeout(DISPLACED_GRACE, request).await {
                permit.record_close();
            }
            displaced_response(why)
        }
    }
}

/// Requests a stream, and opens the standalone stream anew if the server can't resume it. Drains and takeovers interrupt
/// that stream, and SDK clients would repeat the refused event id until they give up listening.
pub(super) async fn resume_or_reopen<F: Future<Output = Result<Response, Refusal>>>(
    send: impl Fn(Headers) -> F,
    stream: Option<SessionStream>,
    headers: &Headers,
) -> Result<Response, Refusal> {
    let mut headers = headers.clone();
    if stream != Some(SessionStream::Standalone) {
        return send(headers).await;
    }
    if headers.contains_key(LAST_EVENT_ID) {
        let resumed = send(headers.clone()).await?;
        // The TypeScript SDK responds with 500 if its event store fails.
        if !matches!(resumed.status(), StatusCode::BAD_REQUEST | StatusCode::INTERNAL_SERVER_ERROR) {
            return Ok(resumed);
        }
        headers.remove(LAST_EVENT_ID);
    }
    let mut response = send(headers).await?;
    response.extensions_mut().insert(BeginsNow);
    Ok(response)
}

async fn retry_on_conflict<F: Future<Output = Result<Response, Refusal>>>(
    send: impl Fn() -> F,
    patience: Duration,
) -> Result<Response, Refusal> {
    let begun = Instant::now();
    let mut backoff = Backoff::new(CONFLICT_PAUSE_MIN, CONFLICT_PAUSE_MAX);
    loop {
        let response = send().await?;
        let pause = backoff.next_delay();
        if response.status() != StatusCode::CONFLICT || begun.elapsed() + pause > patience {
            return Ok(response);
        }
        drop(response);
        tokio::time::sleep(pause).await;
    }
}

fn displaced_response(why: BodyError) -> Result<Response, Refusal> {
    if why != BodyError::Displaced {
        return Err(Refusal::not_run(Reason::Moved));
    }
    let mut response = Response::new(full(Bytes::new()));
    response.headers_mut().insert(header::CONTENT_TYPE, EVENT_STREAM);
    Ok(response)
}

/// Streams the upstream's response for as long as `permit` is valid.
pub(super) fn exclusive_body(
    mut permit: ReadPermit,
    body: BodyStream,
    guard: SessionGuard,
    is_compressed: bool,
) -> BodyStream {
    let mut may_prepend = permit.begin(body) && !is_compressed;
    let held = (permit, guard); // dropped in this order
    poll_body(move |cx| {
        let (permit, guard) = &held;
        // Ringway's own notifications may be inserted only before the stream's first chunk.
        let may_prepend = std::mem::take(&mut may_prepend);
        permit
            .poll_next(cx, || may_prepend.then(|| guard.live.recovery.get()?.take_notifications()).flatten())
    })
}

/// Returns the stream of a session without a usable server, which is silent and ends when a server starts.
pub(super) fn silent_stream(live: &LiveSession, guard: SessionGuard) -> Result<Response, Refusal> {
    let permit = live.readers().admit_silent().ok_or(Refusal::not_run(Reason::Moved))?;
    let mut response = Response::new(exclusive_body(permit, pending_body(), guard, false));
    response.headers_mut().insert(header::CONTENT_TYPE, EVENT_STREAM);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_standalone_stream_reopens_after_refused_event_id() {
        let server = |headers: Headers| async move {
            let mut response = Response::new(full(""));
            if headers.get(LAST_EVENT_ID).is_some() {
                *response.status_mut() = StatusCode::BAD_REQUEST;
            }
            Ok(response)
        };
        let mut headers = Headers::default();
        headers.insert(LAST_EVENT_ID, header::HeaderValue::from_static("7"));
        for (stream, status) in
            [(Some(SessionStream::Standalone), 200), (Some(SessionStream::Call(1)), 400), (None, 400)]
        {
            let response = resume_or_reopen(server, stream, &headers).await.expect("a response");
            assert_eq!(response.status(), status, "{stream:?}");
            assert_eq!(response.extensions().get::<BeginsNow>().is_some(), status == 200);
        }
    }
}
