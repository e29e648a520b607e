//! What sets a session's notification stream apart from other streams at its entry node: it lasts as long as the session.
//!
//! SDK clients give this stream up after one or two failed reconnections, so [`super::reattach`] keeps it open instead.
//! Some ends remain, such as a drain of this node. The Go SDK closes its whole client after six streams in a row that
//! bring no new event id, so each stream gets one.

use super::events::{EventTracker, RECONNECT_HINT, StreamRole};
use super::keep_alive::StreamKind;
use super::reattach::may_succeed_later;
use super::stages::end_with_credential;
use crate::callers::stream_credential::StreamCredential;
use crate::front::connection::long_lived::LongLived;
use crate::front::state::Front;
use crate::routed_request::RoutedRequest;
use crate::router::RouteError;
use crate::sessions::event_ids::{own_id, position_of};
use crate::timers::{NOTIFICATION_PAUSE_MAX, REOPEN_PAUSE_MAX, REOPEN_PAUSE_MIN, STREAM_STABLE_AFTER};
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use ringway_decisions::routing::Hop;
use ringway_http::body::{BodyError, full, poll_body};
use ringway_http::headers::{LAST_EVENT_ID, name};
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Calls};
use ringway_runtime::Backoff;
use ringway_text::strip_bom;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// The event ids of one client's stream, and the pace at which its source is reopened.
pub(super) struct NotificationStream {
    /// The client's `Last-Event-ID`, or nothing.
    presented: Box<[u8]>,
    /// Makes this stream's own id unique.
    number: u64,
    /// Whether the client accepts an event without data in the middle of a stream.
    accepts_priming: bool,
    /// Whether this stream has given the client no new id.
    needs_id: bool,
    source: Source,
    backoff: Backoff,
    /// The pause that the server has asked for with `retry`.
    requested_pause: Duration,
}

/// The response that is being read.
struct Source {
    opened: Instant,
    /// The last event id before it.
    position: Box<[u8]>,
    has_events: bool,
}

impl Front {
    /// Responds to a client's GET for its session's notifications. Only a refusal that will last reaches the client.
    pub(super) async fn listen(
        &self,
        mut request: RoutedRequest,
        credential: Option<Box<StreamCredential>>,
    ) -> Result<Response, RouteError> {
        let presented = request.headers.get(LAST_EVENT_ID).map(|id| id.as_bytes()).unwrap_or_default();
        let stream =
            NotificationStream::new(presented, request.uid, mcp::has_priming_events(&request.headers));
        let mut events = EventTracker::new(StreamRole::Standalone, Calls::None);
        if let Ok(position) = HeaderValue::from_bytes(position_of(presented))
            && !position.is_empty()
        {
            events.resume_after(Some(&position));
            request.headers.insert(LAST_EVENT_ID, position);
        }

        let result = self.router.run(&request, Hop::Entry).await;
        let response = if may_succeed_later(&result) {
            mcp::event_stream_response(poll_body(|_| Poll::Ready(Some(Err(BodyError::Hop)))))
        } else {
            result?
        };
        if !is_readable(&response) {
            return Ok(end_with_credential(response, credential));
        }

        let (mut head, body) = response.into_parts();
        head.headers.remove(name::CONTENT_LENGTH);
        head.extensions.insert(LongLived);
        let kind = StreamKind::Standalone { turn: self.drain_signal.next_turn() };
        let stream = self.reattaching(body, request, events, kind, credential).lasting(stream);
        Ok(Response::from_parts(head, stream.into_body()))
    }
}

pub(super) fn is_readable(response: &Response) -> bool {
    response.status() == StatusCode::OK
        && mcp::is_event_stream(response.headers())
        && !mcp::is_compressed(response.headers())
}

/// Returns the response of a node that is leaving. A client takes it more kindly than an error status.
pub(in crate::front) fn reconnect_response() -> Response {
    mcp::event_stream_response(full(RECONNECT_HINT))
}

impl NotificationStream {
    pub(super) fn new(presented: &[u8], number: u64, accepts_priming: bool) -> Self {
        Self {
            presented: presented.into(),
            number,
            accepts_priming,
            needs_id: true,
            source: Source::after(position_of(presented)),
            backoff: reopen_backoff(),
            requested_pause: Duration::ZERO,
        }
    }

    /// Records that a new source continues after the event id `position`.
    pub(super) fn on_attach(&mut self, position: &[u8]) {
        self.source = Source::after(position);
    }

    /// Reads the source's next events, and returns them as the client gets them.
    pub(super) fn forward(&mut self, mut events: Bytes) -> Bytes {
        if !self.source.has_events {
            // Clients accept a byte-order mark only at the start of their own stream.
            events = events.slice_ref(strip_bom(&events));
            self.source.has_events = true;
        }
        for event in mcp::split_events(&events) {
            if let Some(id) = event.id {
                self.needs_id = !self.is_new(id);
            }
            if let Some(pause) = requested_pause(event.text) {
                self.requested_pause = pause.min(REOPEN_PAUSE_MAX);
            }
        }
        events
    }

    /// Returns the pause after the server has ended the source at `position`. It grows while sources bring nothing.
    pub(super) fn next_pause(&mut self, position: &[u8]) -> Duration {
        if *self.source.position != *position || self.source.opened.elapsed() >= STREAM_STABLE_AFTER {
            self.backoff = reopen_backoff();
        }
        self.backoff.next_delay().max(self.requested_pause)
    }

    /// Returns an event with a new id if the client has none, in case this node or its connection is lost.
    pub(super) fn take_priming_event(&mut self, position: &[u8]) -> Option<Bytes> {
        if !self.accepts_priming || !self.needs_id {
            return None;
        }
        self.needs_id = false;
        Some(mcp::priming_event("", &self.id_at(position)))
    }

    /// Returns the event that tells the client to reconnect.
    pub(super) fn last_event(&self, position: &[u8]) -> Bytes {
        [b"id: ", &*self.id_at(position), b"\n", &*RECONNECT_HINT].concat().into()
    }

    fn id_at(&self, position: &[u8]) -> Vec<u8> {
        if self.is_new(position) { position.to_vec() } else { own_id(self.number, position) }
    }

    fn is_new(&self, id: &[u8]) -> bool {
        !id.is_empty() && *id != *self.presented
    }
}

impl Source {
    fn after(position: &[u8]) -> Self {
        Self { opened: Instant::now(), position: position.into(), has_events: false }
    }
}

fn reopen_backoff() -> Backoff {
    Backoff::new(REOPEN_PAUSE_MIN, NOTIFICATION_PAUSE_MAX)
}

/// Reads an event's field `retry`.
fn requested_pause(event: &[u8]) -> Option<Duration> {
    let ms =
        event.split(|byte| matches!(byte, b'\n' | b'\r')).find_map(|line| line.strip_prefix(b"retry:"))?;
    str::from_utf8(ms.trim_ascii()).ok()?.parse().ok().map(Duration::from_millis)
}
