//! Response bodies that read a server's messages.

use super::session::StreamReaderHandle;
use super::stream::{EVENT_END, FramedMessage, NextEvent};
use crate::timers::KEEP_ALIVE_INTERVAL;
use bytes::Bytes;
use ringway_http::body::{BodyError, poll_body, pop_chunk};
use ringway_http::response::Response;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, ready};
use tokio::time::{Instant, sleep};

/// An SSE comment, which all clients ignore.
pub(super) const COMMENT: Bytes = Bytes::from_static(b": \n\n");

/// Only a call's stream gets comments. The entry node keeps other streams alive (`front::response::keep_alive`).
#[derive(PartialEq)]
pub(super) enum StreamKind {
    Call,
    Listener,
}

/// Builds an event stream that begins with `first`. Whenever all chunks are sent, `poll_event` queues those of the next
/// event, or none to end the stream.
pub(super) fn event_stream<F>(kind: StreamKind, first: Option<Bytes>, mut poll_event: F) -> Response
where
    F: FnMut(&mut Context<'_>, &mut VecDeque<Bytes>) -> Poll<Result<(), BodyError>> + Send + Unpin + 'static,
{
    let mut chunks = VecDeque::from_iter(first);
    let mut keep_alive = (kind == StreamKind::Call).then(|| Box::pin(sleep(KEEP_ALIVE_INTERVAL)));
    ringway_mcp::event_stream_response(poll_body(move |cx| {
        if chunks.is_empty() && poll_event(cx, &mut chunks)?.is_pending() {
            let Some(timer) = &mut keep_alive else { return Poll::Pending };
            ready!(timer.as_mut().poll(cx));
            chunks.push_back(COMMENT);
        }
        if let Some(timer) = &mut keep_alive {
            timer.as_mut().reset(Instant::now() + KEEP_ALIVE_INTERVAL);
        }
        Poll::Ready(pop_chunk(&mut chunks).map(Ok))
    }))
}

/// Sends one of a session's streams, and releases the reader at its end.
pub(super) fn session_events(kind: StreamKind, reader: StreamReaderHandle, first: Option<Bytes>) -> Response {
    let mut attached = Some(reader);
    event_stream(kind, first, move |cx, chunks| {
        let Some(reader) = &attached else { return Poll::Ready(Ok(())) };
        match ready!(reader.poll_next(cx)) {
            NextEvent::Event(FramedMessage::Whole(event)) => chunks.push_back(event),
            NextEvent::Event(FramedMessage::Parts { prefix, message }) => {
                chunks.extend([prefix, message, EVENT_END])
            }
            // Send the error as an event. Aborting the body would lose recent data on the hop, and a client with an
            // event id would keep trying to resume.
            NextEvent::Broken => {
                chunks.push_back(reader.error_events());
                attached = None;
            }
            NextEvent::End | NextEvent::Nothing => attached = None,
        }
        Poll::Ready(Ok(()))
    })
}

/// Collects the responses of a stream that carries no other messages.
pub(super) async fn all_responses(reader: StreamReaderHandle) -> Result<Vec<Bytes>, BodyError> {
    let mut responses = Vec::new();
    loop {
        match poll_fn(|cx| reader.poll_next(cx)).await {
            NextEvent::Event(FramedMessage::Whole(message) | FramedMessage::Parts { message, .. }) => {
                responses.push(message);
            }
            NextEvent::End | NextEvent::Nothing => return Ok(responses),
            NextEvent::Broken => return Err(BodyError::Upstream),
        }
    }
}
