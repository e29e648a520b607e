//! Keeps a server's standalone stream open while its client refreshes a token.
//!
//! The client's stream ends with its token. Most HTTP servers can't replay events, and would drop those that occur
//! before the client is back. The client's next GET therefore continues the server's response to the previous one.

use crate::timers::PARKED_STREAM_TIME_MAX;
use hyper::header::HeaderValue;
use ringway_http::body::{BodyStream, NextChunk, full, poll_body};
use ringway_http::headers::{CALLER_VALUES, Headers, LAST_EVENT_ID};
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, EventBoundary};
use ringway_runtime::MutexExt;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// Holds the unread standalone stream of one session.
#[derive(Default, derive_more::Debug)]
#[debug("ParkedStream")]
pub(super) struct ParkedStream(Mutex<Slot>);

#[derive(Default)]
enum Slot {
    #[default]
    Empty,
    Parked {
        response: Box<Response>,
        caller_values: Option<HeaderValue>,
        _expiry: AbortOnDropHandle<()>,
    },
    /// This node no longer owns the session.
    Closed,
}

pub(super) enum Unparked {
    Continued(Response),
    /// The stream does not fit the request, and has been closed.
    Closed,
}

impl ParkedStream {
    /// Takes the stream for a GET. The GET goes to the server if it resumes by an event id, or if it tells the server
    /// something new about the caller.
    pub(super) fn take(&self, request: &Headers) -> Option<Unparked> {
        let Slot::Parked { response, caller_values, .. } = self.replace(Slot::Empty) else { return None };
        let fits = !request.contains_key(LAST_EVENT_ID) && request.get_owned(CALLER_VALUES) == caller_values;
        Some(if fits { Unparked::Continued(*response) } else { Unparked::Closed })
    }

    pub(super) fn close(&self) {
        self.replace(Slot::Closed);
    }

    fn replace(&self, new: Slot) -> Slot {
        let mut slot = self.0.locked();
        if matches!(*slot, Slot::Closed) { Slot::Closed } else { std::mem::replace(&mut slot, new) }
    }

    /// Returns a response whose stream is parked if its reader leaves between two events.
    pub(super) fn attach(self: &Arc<Self>, request: &Headers, response: Response) -> Response {
        let headers = response.headers().clone();
        if !response.status().is_success() || !mcp::is_event_stream(&headers) || mcp::is_compressed(&headers)
        {
            return response;
        }
        response.map(|body| {
            let mut reader = Reader {
                slot: Arc::downgrade(self),
                caller_values: request.get_owned(CALLER_VALUES),
                headers,
                body,
                boundary: EventBoundary::default(),
                can_continue: true,
            };
            poll_body(move |cx| reader.poll_chunk(cx))
        })
    }
}

struct Reader {
    slot: Weak<ParkedStream>,
    caller_values: Option<HeaderValue>,
    headers: Headers,
    body: BodyStream,
    boundary: EventBoundary,
    can_continue: bool,
}

impl Reader {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        let next = ready!(self.body.poll_chunk(cx));
        self.can_continue = match &next {
            Some(Ok(chunk)) if chunk.is_empty() => self.can_continue,
            Some(Ok(chunk)) => self.boundary.advance(chunk) == chunk.len(),
            Some(Err(_)) | None => false,
        };
        Poll::Ready(next)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let (true, Some(slot), Ok(runtime)) = (self.can_continue, self.slot.upgrade(), Handle::try_current())
        else {
            return;
        };
        let mut response = Box::new(Response::new(std::mem::replace(&mut self.body, full(""))));
        std::mem::swap(response.headers_mut(), &mut self.headers);
        let expiring = self.slot.clone();
        let _expiry = AbortOnDropHandle::new(runtime.spawn(async move {
            tokio::time::sleep(PARKED_STREAM_TIME_MAX).await;
            if let Some(slot) = expiring.upgrade() {
                slot.replace(Slot::Empty);
            }
        }));
        slot.replace(Slot::Parked { response, caller_values: self.caller_values.take(), _expiry });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http_body_util::BodyExt;
    use ringway_http::body::channel_body;
    use tokio::sync::mpsc;

    /// Returns a slot and its server, after a reader has received `chunk` and left.
    async fn after_reading(chunk: &'static str) -> (Arc<ParkedStream>, mpsc::Sender<Bytes>) {
        let (server, chunks) = mpsc::channel(1);
        let slot = Arc::<ParkedStream>::default();
        let response = slot.attach(&Headers::new(), mcp::event_stream_response(channel_body(chunks)));
        server.try_send(chunk.into()).expect("capacity");
        response.into_body().frame().await;
        (slot, server)
    }

    #[tokio::test(start_paused = true)]
    async fn next_reader_gets_the_events_of_the_gap() {
        let (slot, server) = after_reading("data: 1\n\n").await;
        server.try_send("data: 2\n\n".into()).expect("the stream is open");
        drop(server);
        let Some(Unparked::Continued(response)) = slot.take(&Headers::new()) else { panic!("not parked") };
        assert_eq!(response.into_body().collect().await.expect("a body").to_bytes(), "data: 2\n\n");
    }

    #[tokio::test(start_paused = true)]
    async fn stream_closes_unless_it_can_be_continued() {
        assert!(after_reading("data: 1").await.1.is_closed());
        for name in [LAST_EVENT_ID, CALLER_VALUES] {
            let (slot, _server) = after_reading("data: 1\n\n").await;
            let request = Headers::from_iter([(name, HeaderValue::from_static("1"))]);
            assert!(matches!(slot.take(&request), Some(Unparked::Closed)));
        }

        let (_slot, server) = after_reading("data: 1\n\n").await;
        tokio::time::sleep(2 * PARKED_STREAM_TIME_MAX).await;
        assert!(server.is_closed());
    }
}
