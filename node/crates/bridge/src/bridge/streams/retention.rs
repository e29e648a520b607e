//! Buffer limits and retention times for a session's streams, and the errors that replace dropped responses.

use super::super::results::LastingResult;
use super::super::stream::{BridgedStream, EventId, ResponseFormat, STANDALONE, StreamNo};
use super::Streams;
use crate::timers::STALL_TIMEOUT;
use bytes::Bytes;
use proto::wire::Reason;
use ringway_http::budget::LARGE_LEN;
use ringway_mcp::{CALL_RETENTION, QUICK_CALL_TIME};
use ringway_mcp::{CANCELLED, Message};
use serde_json::value::RawValue;
use std::collections::VecDeque;
use tokio::time::Instant;

/// Limit on bytes unread by connected readers, above which the server is not read: 8 times a hop's window (256 KiB).
/// With [`RETAINED_LEN_MAX`], a session holds at most 6 MiB plus one message, since readers only move events between
/// the two limits.
pub(super) const PENDING_LEN_MAX: usize = 2 * 1024 * 1024;
/// Limit on bytes retained for replay: a hundred typical responses, or one large image. This adds a tenth to the 40 MiB
/// or more of an SDK server's process.
pub(super) const RETAINED_LEN_MAX: usize = 4 * 1024 * 1024;
/// Limit on evicted streams whose call ids are retained: 90 KiB, at up to 256 bytes of ids each.
pub(super) const EVICTED_MAX: usize = 256;
const EVICTED_IDS_LEN_MAX: usize = 256;

/// A stream whose events were dropped.
#[derive(Debug)]
pub(super) struct EvictedStream {
    pub(super) last: EventId,
    calls: Vec<Box<RawValue>>,
}

impl Streams {
    /// Returns whether connected readers have reached the limit of unread bytes.
    pub(in crate::bridge) fn is_full(&self) -> bool {
        self.usage.pending >= PENDING_LEN_MAX
    }

    /// Passes a response on unless it reaches its client along with the first event id: a small one of a quick call.
    pub(super) fn keep_result(&mut self, stream_no: StreamNo, message: &Bytes, now: Instant) {
        let Some(stream) = self.streams.get_mut(&stream_no) else { return };
        // Only the event ids of a single call name that call.
        let can_be_fetched = stream.format == ResponseFormat::Events && stream.calls.len() == 1;
        let has_reader = stream.reader().is_some();
        let may_be_missed =
            !has_reader || now - stream.opened_at >= QUICK_CALL_TIME || message.len() > LARGE_LEN;
        if self.keeps_results && can_be_fetched && may_be_missed {
            stream.is_result_kept = true;
            let stream = stream.last_id().call_stream();
            self.effects.results.push(LastingResult { stream, message: message.clone(), has_reader });
        }
    }

    /// Returns when [`Self::handle_timeouts`] must be called next.
    pub(in crate::bridge) fn deadline(&self) -> Option<Instant> {
        let cancelled = self.cancelled.front().map(|(until, _)| *until);
        let ended = self.ended.front().map(|(until, _)| *until);
        let stalled = || self.streams.values().filter_map(BridgedStream::stalled_since).min();
        let stalled = self.is_full().then(stalled).flatten().map(|since| since + STALL_TIMEOUT);
        let standalone_expiry = self.standalone().idle_since().map(|since| since + CALL_RETENTION);
        [cancelled, ended, stalled, standalone_expiry, self.listener_deadline].into_iter().flatten().min()
    }

    /// Expires the cancellations, retained events and stalled readers that are due at `now`.
    pub(in crate::bridge) fn handle_timeouts(&mut self, now: Instant) {
        while let Some((id, stream_no)) = pop_due(&mut self.cancelled, now) {
            if let Some(call) = self.in_flight.get(&id).filter(|call| call.stream == stream_no) {
                let error = Message::error(&call.id, CANCELLED, "Request cancelled", None).into_bytes();
                self.handle_response(&id, error, now);
            }
        }

        while let Some(stream_no) = pop_due(&mut self.ended, now) {
            if self.reader_of(stream_no).is_some() {
                self.ended.push_back((now + CALL_RETENTION, stream_no));
            } else {
                self.evict(stream_no);
            }
        }

        if self.listener_deadline.is_some_and(|deadline| deadline <= now) {
            self.fail_waiting_requests();
        }
        if self.standalone().idle_since().is_some_and(|since| since + CALL_RETENTION <= now) {
            self.update_stream(STANDALONE, BridgedStream::drop_read);
        }
        if self.is_full() {
            self.detach_stalled_readers(now);
        }
        self.trim();
    }

    fn detach_stalled_readers(&mut self, now: Instant) {
        let is_stalled = |stream: &&BridgedStream| {
            stream.stalled_since().is_some_and(|since| since + STALL_TIMEOUT <= now)
        };
        let stalled = self.streams.values().filter(is_stalled);
        let stalled: Vec<_> =
            stalled.filter_map(|stream| Some((stream.number(), stream.reader()?))).collect();

        for (stream_no, reader) in stalled {
            tracing::debug!(stream = stream_no.0, "disconnected a client that stopped reading its stream");
            self.effects.wake.push(reader);
            self.detach(stream_no, reader);
        }
    }

    /// Enforces the retention limit. Drops ended streams first, oldest first, then read events, then events without a
    /// reader.
    pub(super) fn trim(&mut self) {
        while self.usage.retained > RETAINED_LEN_MAX {
            let oldest = self.ended.iter().position(|(_, stream_no)| self.reader_of(*stream_no).is_none());
            if let Some((_, stream_no)) = oldest.and_then(|index| self.ended.remove(index)) {
                self.evict(stream_no);
                continue;
            }

            let most_read = self.streams.values().max_by_key(|stream| stream.read_cost());
            if let Some(stream) = most_read.filter(|stream| stream.read_cost() > 0) {
                self.update_stream(stream.number(), BridgedStream::drop_read);
                continue;
            }

            if !self.drop_events_without_reader() {
                return;
            }
        }
    }

    /// Drops unread events that have no reader: all of one call's, or else one notification of the standalone stream,
    /// or else that stream's requests. Returns whether any were dropped.
    fn drop_events_without_reader(&mut self) -> bool {
        let is_unclaimed = |stream: &&BridgedStream| stream.reader().is_none() && stream.unread_cost() > 0;
        let call_stream = self.streams.values().skip(1).find(is_unclaimed); // the standalone stream is first
        let stream = call_stream.or(Some(self.standalone()).filter(is_unclaimed));
        let Some(stream_no) = stream.map(BridgedStream::number) else { return false };
        if stream_no != STANDALONE
            || self.update_stream(STANDALONE, BridgedStream::drop_oldest_notification) != Some(true)
        {
            let lost: Vec<_> =
                self.update_stream(stream_no, |stream| stream.drop_unread().collect()).unwrap_or_default();
            for id in lost {
                self.fail_server_request(id);
            }
        }
        true
    }

    pub(super) fn evict(&mut self, stream_no: StreamNo) {
        let Some(mut stream) = self.remove(stream_no) else { return };
        let last = stream.last_id();
        for id in stream.drop_unread() {
            self.fail_server_request(id);
        }

        let calls = stream.calls;
        // For a kept result, the client's node must see that this session has nothing.
        if !stream.is_result_kept
            && calls.iter().map(|id| id.get().len()).sum::<usize>() <= EVICTED_IDS_LEN_MAX
        {
            if self.evicted.len() == EVICTED_MAX {
                self.evicted.pop_front();
            }
            self.evicted.push_back(EvictedStream { last, calls });
        }
    }

    /// Returns the errors that end a broken stream. Only the bridge knows which calls lack a response.
    pub(in crate::bridge) fn error_events(&self, stream_no: StreamNo) -> Bytes {
        let message = "The server ended before it responded; the request may have run";
        let Some(stream) = self.streams.get(&stream_no) else { return Bytes::new() };
        error_events(&stream.calls, stream.last_id(), Reason::UpstreamBroke, message)
    }
}

impl EvictedStream {
    /// Returns errors for the lost responses. They reuse the last event's id, so that resuming after them ends the
    /// stream.
    pub(super) fn error_events(&self) -> Bytes {
        let message = "The response to this request is no longer buffered; the request has run";
        error_events(&self.calls, self.last, Reason::AnswerLost, message)
    }
}

/// Builds an error event for each call, in place of its response.
fn error_events(calls: &[Box<RawValue>], id: EventId, reason: Reason, message: &str) -> Bytes {
    let event = |call: &RawValue| {
        let error = Message::not_served(call, message, reason, true);
        format!("event: message\nid: {id}\ndata: {}\n\n", String::from_utf8_lossy(&error))
    };
    calls.iter().map(|call| event(call)).collect::<String>().into()
}

/// Pops the first entry of a time-sorted queue, if it is due.
fn pop_due<T>(queue: &mut VecDeque<(Instant, T)>, now: Instant) -> Option<T> {
    let is_due = queue.front().is_some_and(|(time, _)| *time <= now);
    is_due.then(|| queue.pop_front()).flatten().map(|(_, due)| due)
}
