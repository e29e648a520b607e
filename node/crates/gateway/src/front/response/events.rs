//! Forwards a stream event by event and tracks the client's position, so that the stream never ends in the middle of an
//! event or without a response to a pending call. [`super::reattach`] supplies the events.

use super::call_ids::{CallIds, has_id};
use super::errors;
use crate::body_errors::error_reason;
use bytes::Bytes;
use hyper::header::HeaderValue;
use proto::wire::Reason;
use ringway_http::body::{BodyError, NextChunk};
use ringway_mcp::{self as mcp, Calls, EventFramer, FramedChunk, OversizedEvent, is_response};
use ringway_text::strip_bom;
use std::ops::Range;

/// Ends a standalone (GET) stream, and tells the client to reconnect after a second.
pub(in crate::front) const RECONNECT_HINT: Bytes = Bytes::from_static(b"retry: 1000\n\n");

/// Responses and events up to this size are buffered until complete, so that a broken one can be replaced. Most
/// responses are below 1 KiB.
pub(in crate::front) const BUFFERED_LEN_MAX: usize = 64 * 1024;

/// The kind of stream, which decides what a client does when it ends early.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StreamRole {
    /// The server's standalone (GET) stream, without pending calls. The client reconnects.
    #[default]
    Standalone,
    /// The response to calls. The client resumes after the last event that has an id.
    Response,
    /// The response to calls in MCP 2026-07-28, which has no resumption.
    ModernResponse,
    /// The endless response to `subscriptions/listen` or `events/stream`. Ending it without a result makes the client
    /// resubscribe; no error is sent, because rmcp's client takes that as a rejection.
    Subscription,
}

/// Sentinel data length of an event that was too large to parse.
const OVERSIZED_LEN: usize = usize::MAX;

#[derive(Default)]
pub struct EventTracker {
    role: StreamRole,
    /// Calls that have no response yet.
    unanswered: Calls,
    last_event: LastEvent,
    /// Whether anything has been forwarded to the client.
    has_forwarded: bool,
    /// Whether a call's client has received a message, not only priming events and comments.
    has_message: bool,
    /// Whether the stream was just resumed, and may repeat the client's last event.
    may_repeat_last: bool,
    is_resumed: bool,
    framer: EventFramer,
    /// The offset in the call's response of the next chunk. `None` once the events are no longer that response's bytes.
    next_offset: Option<u64>,
    /// The event that passes through unbuffered.
    oversized: Option<Box<OversizedEvent>>,
    /// Boxed, because long-lived streams have none.
    call_ids: Option<Box<CallIds>>,
}

/// The last event with an id that the client received.
#[derive(Default)]
struct LastEvent {
    /// Empty if no event had an id.
    id: Vec<u8>,
    data_len: usize,
}

/// The point from which an interrupted stream resumes.
pub(in crate::front) enum ResumePoint {
    After(HeaderValue),
    /// The client has received nothing of the response, so its request is resent.
    Resend,
    /// No event had an id, so a new stream is opened.
    NewStream,
}

impl EventTracker {
    pub fn new(role: StreamRole, calls: Calls) -> Self {
        Self { role, unanswered: calls, next_offset: Some(0), ..Self::default() }
    }

    /// Sets the writer of event ids that name the client's call.
    pub fn set_call_ids(&mut self, call_ids: Option<CallIds>) {
        self.call_ids = call_ids.map(Box::new);
    }

    /// Continues a stream that the client has received up to `source_id`.
    pub(in crate::front) fn resume_after(&mut self, source_id: Option<&HeaderValue>) {
        self.has_forwarded = true;
        self.is_resumed = true;
        self.next_offset = None;
        if let Some(call_ids) = &mut self.call_ids {
            call_ids.mark_resumed();
        }
        if let Some(id) = source_id {
            self.last_event.update(id.as_bytes(), 0);
        }
    }

    /// Continues a kept response that the client has received up to `offset`, and up to `source_id`.
    pub(in crate::front) fn resume_at(&mut self, offset: u64, source_id: &[u8]) {
        self.last_event.update(source_id, 0);
        self.has_forwarded = true;
        self.has_message = true;
        self.next_offset = Some(offset);
    }

    pub(in crate::front) fn next_offset(&self) -> Option<u64> {
        self.next_offset
    }

    /// Records that the next chunks are not those of the call's first response.
    pub(in crate::front) fn lose_offset(&mut self) {
        self.next_offset = None;
    }

    /// Returns whether the kept call comes before the source's own event ids.
    pub(in crate::front) fn prefers_receipt(&self) -> bool {
        self.call_ids.as_ref().is_some_and(|ids| ids.prefers_receipt())
    }

    fn has_receipt(&self) -> bool {
        self.call_ids.as_ref().is_some_and(|ids| ids.has_receipt())
    }

    /// Returns the offset after the last complete event, unless the client resumes with the source's ids alone.
    fn event_offset(&self) -> Option<u64> {
        let uses_offsets = self.last_event.id.is_empty() || self.prefers_receipt();
        uses_offsets.then_some(self.next_offset? - self.framer.partial().len() as u64)
    }

    /// Returns whether the client is about to get a priming event that only a kept call can honor.
    pub(in crate::front) fn will_prime(&self) -> bool {
        self.may_prime() && self.call_ids.as_ref().is_some_and(|ids| ids.will_prime())
    }

    /// Returns whether `chunk` has the source's first id, which must reach the client together with a receipt.
    pub(in crate::front) fn is_first_id_in(&self, chunk: &[u8]) -> bool {
        self.prefers_receipt()
            && !self.has_receipt()
            && self.last_event.id.is_empty()
            && self.may_prime()
            && has_id(chunk)
    }

    /// Returns the offset from which the response can be kept, and the bytes that have been received after it.
    pub(in crate::front) fn offset_to_keep(&self) -> Option<(u64, &[u8])> {
        Some((self.event_offset()?, self.framer.partial()))
    }

    pub(in crate::front) fn set_receipt(&mut self, receipt: &str) {
        if let Some(call_ids) = &mut self.call_ids {
            call_ids.set_receipt(receipt);
        }
    }

    /// Returns whether the client's last id names a kept call.
    pub(in crate::front) fn relies_on_receipt(&self) -> bool {
        self.may_prime()
            && self.has_receipt()
            && (self.last_event.id.is_empty() || self.event_offset().is_some())
    }

    pub(in crate::front) fn awaits_answer(&self) -> bool {
        !matches!(self.unanswered, Calls::None)
    }

    fn may_prime(&self) -> bool {
        self.is_between_events() && self.awaits_answer()
    }

    /// Returns an event with an id if the call is pending and the client has no id to resume with.
    pub(in crate::front) fn prime(&mut self) -> Option<Bytes> {
        if !self.may_prime() {
            return None;
        }
        let offset = self.event_offset();
        self.call_ids.as_mut()?.take_priming_event(&self.last_event.id, offset)
    }

    /// Returns the error event for the pending calls.
    pub(in crate::front) fn error_event(&self, error_reason: Reason) -> Bytes {
        let error = mcp::format_event(&errors::undelivered_body(&self.unanswered, error_reason, true));
        match &self.call_ids {
            Some(call_ids) => call_ids.mark_response(error),
            None => error,
        }
    }

    pub(in crate::front) fn is_standalone(&self) -> bool {
        self.role == StreamRole::Standalone
    }

    /// Returns whether the client still listens, or waits for a response.
    fn expects_events(&self) -> bool {
        self.is_standalone() || self.awaits_answer()
    }

    /// Returns whether the client has received only complete events.
    pub(in crate::front) fn is_between_events(&self) -> bool {
        !self.framer.is_passing_through()
    }

    /// Returns whether no event is partially received.
    pub(in crate::front) fn has_no_partial_event(&self) -> bool {
        self.framer.partial().is_empty() && self.is_between_events()
    }

    /// Consumes the next chunk, and returns the bytes that can be forwarded.
    pub fn push(&mut self, chunk: Bytes) -> Option<Bytes> {
        let follows_own_event =
            !self.has_forwarded && self.call_ids.as_ref().is_some_and(|call_ids| call_ids.has_marked());
        self.next_offset = self.next_offset.map(|offset| offset + chunk.len() as u64);
        let output = self.split_complete(chunk)?;
        self.has_forwarded = true;
        // Clients accept a byte-order mark only at the start of a stream.
        Some(if follows_own_event { output.slice_ref(strip_bom(&output)) } else { output })
    }

    fn split_complete(&mut self, chunk: Bytes) -> Option<Bytes> {
        let FramedChunk { mut bytes, tail_len } = self.framer.push(chunk);
        if tail_len == 0 {
            bytes = self.record_events(bytes);
        } else if let Some(oversized) = &mut self.oversized {
            oversized.feed(&bytes[..tail_len]);
            if self.is_between_events() {
                self.record_oversized();
                let rest = self.record_events(bytes.split_off(tail_len));
                if !rest.is_empty() {
                    bytes = [bytes, rest].concat().into();
                }
            }
        }

        if self.framer.partial().len() > BUFFERED_LEN_MAX {
            let oversized = self.framer.take_partial();
            self.has_message |= !self.is_standalone();
            self.oversized =
                Some(OversizedEvent::begin(&oversized, self.unanswered.clone(), self.is_resumed).into());
            return Some(if bytes.is_empty() { oversized } else { [bytes, oversized].concat().into() });
        }
        (!bytes.is_empty()).then_some(bytes)
    }

    fn record_oversized(&mut self) {
        let Some((id, unanswered)) = self.oversized.take().map(|event| event.finish()) else { return };
        self.unanswered = unanswered;
        if let Some(id) = id {
            self.last_event.update(&id, OVERSIZED_LEN);
        }
    }

    /// Records the ids and responses of complete events, until all calls are answered. Returns the events to forward.
    fn record_events(&mut self, events: Bytes) -> Bytes {
        if !self.expects_events() {
            return events;
        }

        let former_id = if self.has_receipt() { self.last_event.id.clone() } else { Vec::new() };
        let mut offset = 0;
        let mut skipped = Vec::new();
        let mut answer = None;
        for event in mcp::split_events(&events) {
            let from = offset;
            offset += event.text.len();
            if self.may_repeat_last && !event.data.is_empty() {
                self.may_repeat_last = false;
                if event.id.is_some_and(|id| self.last_event.matches(id, event.data.len())) {
                    skipped.push(from..offset);
                    continue;
                }
            }

            if let Some(id) = event.id {
                self.last_event.update(id, event.data.len());
            }

            if !self.is_standalone() && !event.data.is_empty() {
                self.has_message = true;
                let pending = self.unanswered.ids().len();
                self.unanswered = std::mem::take(&mut self.unanswered).without_answered(&event.data);
                // Some servers replay the events of all streams, and the Python SDK takes any response for its own.
                if self.is_resumed
                    && pending > 0
                    && pending == self.unanswered.ids().len()
                    && is_response(&event.data)
                {
                    skipped.push(from..offset);
                }
                if answer.is_none() && matches!(self.unanswered, Calls::None) {
                    answer = Some((events.len() - from, event.id.is_some()));
                }
            }
        }

        let end = if skipped.is_empty() { self.event_offset() } else { None };
        let start = end.map(|end| (end - events.len() as u64, &former_id[..]));
        let mut events = without_ranges(events, &skipped);
        let Some(call_ids) = &mut self.call_ids else { return events };
        if start.is_some() && call_ids.has_receipt() && !self.last_event.id.is_empty() {
            call_ids.mark_primed();
        }
        let Some((rest_len, has_id)) = answer else { return call_ids.mark_pending(events, start) };
        let pending = call_ids.mark_pending(events.split_to(events.len() - rest_len), start);
        let rest = if has_id { events } else { call_ids.mark_response(events) };
        if pending.is_empty() { rest } else { [pending, rest].concat().into() }
    }

    /// Returns the resume point if the stream broke now, or `None` if resuming would be harmful or useless.
    pub(in crate::front) fn resume_point(&self) -> Option<ResumePoint> {
        if !self.is_between_events() || !self.expects_events() {
            return None;
        }
        if self.last_event.id.is_empty() {
            if self.is_standalone() {
                return Some(ResumePoint::NewStream);
            }
            return (!self.has_forwarded).then_some(ResumePoint::Resend);
        }
        HeaderValue::from_bytes(&self.last_event.id).ok().map(ResumePoint::After)
    }

    /// Returns the source's id of the last event that had one, or nothing.
    pub(in crate::front) fn last_id(&self) -> &[u8] {
        &self.last_event.id
    }

    pub(in crate::front) fn has_message(&self) -> bool {
        self.has_message
    }

    /// Forgets the priming events, so that the resume point is the request itself.
    pub(in crate::front) fn restart(&mut self) {
        self.last_event = LastEvent::default();
        self.has_forwarded = false;
    }

    /// Drops the incomplete event, which the resumed stream sends again in full.
    pub(in crate::front) fn rewind(&mut self) {
        self.next_offset = self.next_offset.map(|offset| offset - self.framer.partial().len() as u64);
        self.framer.discard_partial();
        self.may_repeat_last = true;
        self.is_resumed = true;
    }

    /// Returns whether the client can resume the stream by itself.
    fn client_can_resume(&self) -> bool {
        match self.role {
            StreamRole::Standalone | StreamRole::Response => !self.last_event.id.is_empty(),
            StreamRole::ModernResponse | StreamRole::Subscription => false,
        }
    }

    /// Returns the final chunk for a client that must resume at another node.
    pub(in crate::front) fn finish_for_handoff(&mut self) -> NextChunk {
        if !self.expects_events() || self.role == StreamRole::Subscription {
            return None;
        }

        // A buffered, incomplete event is dropped; it will be resent in full.
        if self.is_between_events() && self.client_can_resume() {
            return Some(Ok(self.source_id_event(&RECONNECT_HINT)));
        }

        if self.is_standalone() {
            return self.is_between_events().then_some(Ok(RECONNECT_HINT));
        }
        self.finish(Some(BodyError::Hop))
    }

    /// Returns an event that makes the client resume at the source. `rest` ends the event.
    fn source_id_event(&mut self, rest: &[u8]) -> Bytes {
        let event = Bytes::from([b"id: ", &*self.last_event.id, b"\n", rest].concat());
        match &mut self.call_ids {
            Some(call_ids) => call_ids.mark_pending(event, None),
            None => event,
        }
    }

    /// Returns the final chunk for a client whose stream ended, cleanly or with the error `error`.
    pub(in crate::front) fn finish(&mut self, error: Option<BodyError>) -> NextChunk {
        let is_answered = !self.awaits_answer();
        // If the upstream failed, the owner is still alive and the client can resume there.
        let client_resumes =
            self.client_can_resume() && error.is_none_or(|error| error == BodyError::Upstream);
        let reason = error_reason(error.unwrap_or(BodyError::Upstream));
        let needs_error = !is_answered && !self.client_can_resume() && self.role != StreamRole::Subscription;
        match error {
            _ if needs_error && !self.is_between_events() => {
                Some(Ok([mcp::TRUNCATION, &self.error_event(reason)].concat().into()))
            }
            // The client discards the partial event, and asks for it again.
            Some(_) if !self.is_between_events() => Some(Err(BodyError::Response)),
            Some(_) if self.is_standalone() => Some(Ok(RECONNECT_HINT)),
            Some(_) if self.role == StreamRole::Subscription => None,
            None if self.role == StreamRole::Subscription => {
                let rest = self.framer.take_partial();
                (!rest.is_empty()).then_some(Ok(rest))
            }
            // The kept response ends here, so the receipt would lead to nothing.
            _ if client_resumes && self.relies_on_receipt() => Some(Ok(self.source_id_event(b"data: \n\n"))),
            _ if is_answered || client_resumes => {
                let rest = self.framer.take_partial();
                (error.is_none() && !rest.is_empty()).then_some(Ok(rest))
            }
            None | Some(_) => Some(Ok(self.error_event(reason))),
        }
    }
}

/// Removes `ranges`, which must be in ascending order.
fn without_ranges(events: Bytes, ranges: &[Range<usize>]) -> Bytes {
    if ranges.is_empty() {
        return events;
    }
    let mut kept = events.to_vec();
    for range in ranges.iter().rev() {
        kept.drain(range.clone());
    }
    kept.into()
}

impl LastEvent {
    fn update(&mut self, id: &[u8], data_len: usize) {
        let is_new = self.id != id;
        if is_new {
            self.id.clear();
            self.id.extend_from_slice(id);
        }
        // A resumed stream begins with the old id and no data (SEP-1699).
        if is_new || data_len > 0 {
            self.data_len = data_len;
        }
    }

    /// Returns whether an event repeats this one: rmcp 3.9 resumes with the event that it should continue after. The
    /// length tells it apart from the first events of a new upstream session, whose ids restart.
    fn matches(&self, id: &[u8], data_len: usize) -> bool {
        self.id == id && self.data_len == data_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls() -> Calls {
        mcp::peek(br#"{"jsonrpc":"2.0","id":7,"method":"tools/call"}"#, false).expect("a request").calls
    }

    fn push_text(tracker: &mut EventTracker, chunk: &str) -> Option<String> {
        let output = tracker.push(Bytes::copy_from_slice(chunk.as_bytes()));
        output.map(|output| String::from_utf8(output.to_vec()).expect("text"))
    }

    fn resume_id(tracker: &EventTracker) -> Option<String> {
        match tracker.resume_point()? {
            ResumePoint::After(id) => Some(id.to_str().expect("text").to_owned()),
            ResumePoint::Resend => Some("the start".to_owned()),
            ResumePoint::NewStream => Some(String::new()),
        }
    }

    #[test]
    fn complete_events_are_forwarded_immediately() {
        let mut tracker = EventTracker::new(StreamRole::Response, calls());
        let mut push = |chunk| push_text(&mut tracker, chunk);
        assert_eq!(push("data: 1\n\n").as_deref(), Some("data: 1\n\n"));
        assert_eq!(push("data: 2\n\ndata:").as_deref(), Some("data: 2\n\n"));
        assert_eq!(push(" 3\n"), None);
        assert_eq!(push("\n").as_deref(), Some("data: 3\n\n"));
    }

    #[test]
    fn tracks_id_of_last_complete_event() {
        let mut tracker = EventTracker::new(StreamRole::Standalone, Calls::None);
        assert_eq!(resume_id(&tracker).as_deref(), Some(""));
        for (chunk, last) in [
            ("id: 1\ndata: \n\n", "1"),
            ("id: 2/a\ndata: x\n\ndata: y\n\nid: 3", "2/a"),
            ("\n", "2/a"),
            ("data: x\n\n", "3"),
            ("id\n\nid:\n\n", ""),
        ] {
            push_text(&mut tracker, chunk);
            assert_eq!(resume_id(&tracker).as_deref(), Some(last), "{chunk:?}");
        }
    }

    #[test]
    fn rewind_drops_partial_event() {
        let mut tracker = EventTracker::new(StreamRole::Standalone, Calls::None);
        let taken = push_text(&mut tracker, "id: 1\ndata: a\n\nid: 2\ndata: b");
        assert_eq!(taken.as_deref(), Some("id: 1\ndata: a\n\n"));
        tracker.rewind();
        assert_eq!(push_text(&mut tracker, "id: 2\ndata: bb\n\n").as_deref(), Some("id: 2\ndata: bb\n\n"));
    }

    #[test]
    fn resumed_stream_skips_repeated_last_event() {
        let (seen, next) = ("id: 1\ndata: abc\n\n", "id: 2\ndata: abc\n\n");
        let primed = "id: 1\nretry: 5\ndata: \n\n";
        for (resumed, passed) in [
            (format!("{seen}{next}"), next.to_owned()),
            (format!("{primed}{seen}{next}"), format!("{primed}{next}")),
            (format!("{next}{seen}"), format!("{next}{seen}")),
            // A new upstream session restarts its ids.
            (format!("id: 1\ndata: ab\n\n{next}"), format!("id: 1\ndata: ab\n\n{next}")),
        ] {
            let mut tracker = EventTracker::new(StreamRole::Standalone, Calls::None);
            push_text(&mut tracker, seen);
            tracker.rewind();
            assert_eq!(push_text(&mut tracker, &resumed), Some(passed), "{resumed}");
        }
    }

    #[test]
    fn can_resume_after_oversized_event_with_leading_id() {
        let long = format!("id: 2\ndata: {}", "x".repeat(BUFFERED_LEN_MAX + 1));
        for (rest, last) in
            [("\n\n", "2"), ("x\n\nid: 3\ndata: x\n\n", "3"), ("\n\ndata: x\n\nid: 4\nda", "2")]
        {
            let mut tracker = EventTracker::new(StreamRole::Standalone, Calls::None);
            push_text(&mut tracker, "id: 1\ndata: x\n\n");
            push_text(&mut tracker, &long);
            assert!(resume_id(&tracker).is_none(), "in the middle of an event");
            push_text(&mut tracker, rest);
            assert_eq!(resume_id(&tracker).as_deref(), Some(last), "{rest:?}");
        }

        let mut tracker = EventTracker::new(StreamRole::Response, calls());
        push_text(&mut tracker, &long);
        push_text(&mut tracker, "\n\n");
        assert_eq!(resume_id(&tracker).as_deref(), Some("2"));
    }

    #[test]
    fn resume_point_exists_only_if_resuming_is_safe() {
        let long = format!("data: {}", "x".repeat(BUFFERED_LEN_MAX + 1));
        let mut tracker = EventTracker::new(StreamRole::Standalone, Calls::None);
        push_text(&mut tracker, "id: 1\ndata: x\n\n");
        push_text(&mut tracker, &long);
        assert!(!tracker.is_between_events() && resume_id(&tracker).is_none(), "in the middle of an event");

        push_text(&mut tracker, "\nid: 2\n\n");
        assert_eq!(resume_id(&tracker).as_deref(), Some("2"));
        push_text(&mut tracker, "id: 3\ndata: x\n\n");
        assert_eq!(resume_id(&tracker).as_deref(), Some("3"));

        let mut tracker = EventTracker::new(StreamRole::Response, calls());
        push_text(&mut tracker, "data: {}\n\n");
        assert!(resume_id(&tracker).is_none(), "without an id");
        push_text(&mut tracker, "id: 1\ndata: {}\n\n");
        assert_eq!(resume_id(&tracker).as_deref(), Some("1"));
        push_text(&mut tracker, "id: 2\ndata: {\"jsonrpc\":\"2.0\",\"id\":7,\"result\":{}}\n\n");
        assert!(resume_id(&tracker).is_none(), "answered");
    }

    #[test]
    fn unresumable_response_ends_with_error_event() {
        let event = "id: 1\ndata: {}\n\n";
        for (role, error, expected) in [
            (StreamRole::Response, Some(BodyError::Upstream), None),
            (StreamRole::Response, Some(BodyError::Hop), Some("mayHaveRun")),
            (StreamRole::ModernResponse, Some(BodyError::Upstream), Some("mayHaveRun")),
            (StreamRole::ModernResponse, None, Some("mayHaveRun")),
        ] {
            let mut tracker = EventTracker::new(role, calls());
            push_text(&mut tracker, event);
            let last = tracker.finish(error).map(|last| String::from_utf8(last.expect("an event").to_vec()));
            let last = last.map(|last| last.expect("text"));
            assert_eq!(last.is_some(), expected.is_some(), "{role:?} {error:?}: {last:?}");
            assert!(last.unwrap_or_default().contains(expected.unwrap_or_default()), "{role:?} {error:?}");
        }

        let mut tracker = EventTracker::new(StreamRole::ModernResponse, calls());
        push_text(&mut tracker, event);
        let last = tracker.finish_for_handoff().expect("an event").expect("no body error");
        assert!(String::from_utf8_lossy(&last).contains("mayHaveRun"), "the node leaves");
    }

    #[test]
    fn subscription_ends_without_error_event() {
        for ending in [EventTracker::finish_for_handoff, |tracker: &mut EventTracker| {
            tracker.finish(Some(BodyError::Hop))
        }] {
            let mut tracker = EventTracker::new(StreamRole::Subscription, calls());
            push_text(&mut tracker, "id: 1\ndata: {}\n\ndata: {");
            assert!(ending(&mut tracker).is_none());
        }
        let mut tracker = EventTracker::new(StreamRole::Subscription, calls());
        let result = "data: {\"jsonrpc\":\"2.0\",\"id\":7,\"result\":{}}\n\n";
        assert_eq!(push_text(&mut tracker, result).as_deref(), Some(result));
        assert!(tracker.finish(None).is_none(), "nothing follows the upstream's result");
    }
}
