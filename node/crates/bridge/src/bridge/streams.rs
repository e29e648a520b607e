//! The streams of a bridged session: routes each server message to exactly one stream, and tracks buffers and readers.
//! Does no IO: time is an argument, and side effects are returned as [`StreamEffects`].

mod attendance;
mod retention;
mod server_requests;
mod tickets;

use super::results::LastingResult;
use super::stream::{
    BridgedStream, BufferUsage, EventId, NextEvent, ReaderId, ResponseFormat, STANDALONE, StreamNo,
};
use crate::timers::CANCEL_GRACE;
use bytes::Bytes;
use retention::EvictedStream;
use ringway_mcp::CALL_RETENTION;
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::{self as mcp, Id, Kind, Message, Method, NotificationTarget};
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use tokio::time::Instant;

/// Buffer limit for the standalone stream while it has no reader: at most 4,096 events of at least 256 bytes.
const QUEUE_LEN_MAX: usize = 1024 * 1024;
/// Limit on in-flight calls, and on the server's pending requests, at 300 bytes each. Far more than clients need.
const IN_FLIGHT_MAX: usize = 1_024;
/// How many recent tasks have their progress notifications forwarded.
const TASKS_MAX: usize = 256;
/// Larger results are not parsed to check whether they create a task.
const TASK_LEN_MAX: usize = 16 * 1024;
/// The first revision with priming events, which break some older clients (2025-11-25, transports).
const PRIMING_FROM: &str = "2025-11-25";
/// The reconnect delay sent to clients: short enough for the one or two attempts that SDKs make.
const RETRY_MS: u32 = 1_000;

/// Actions that the session must perform after a state change.
#[derive(Debug, Default)]
pub(super) struct StreamEffects {
    /// Readers whose stream has a new event or has ended.
    pub(super) wake: Vec<ReaderId>,
    /// The ids of the server's requests that no client will receive.
    pub(super) failed_requests: Vec<Box<RawValue>>,
    /// The ids of the server's pings that the bridge answers, because no client is reading.
    pub(super) pings: Vec<Box<RawValue>>,
    pub(super) results: Vec<LastingResult>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AddCallError {
    /// A call with the same id is in flight.
    InProgress,
    TooMany,
}

/// The outcome of attaching a client to a stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ListenOutcome {
    Stream(StreamNo, ReaderId),
    /// No events follow the client's last event.
    Over,
    /// The awaited response was dropped, and these error events replace it.
    Lost(Bytes),
}

#[derive(Debug)]
struct InFlightRequest {
    stream: StreamNo,
    id: Box<RawValue>,
    token: Option<Id>,
    unsent_signal: Option<CallSignal>,
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    /// The session's tag, which prefixes its event ids.
    session: u32,
    streams: BTreeMap<StreamNo, BridgedStream>,
    /// The open call streams that can carry messages other than responses.
    event_streams: BTreeSet<StreamNo>,
    in_flight: HashMap<Id, InFlightRequest>,
    tokens: HashMap<Id, StreamNo>,
    /// The progress tokens of calls that created a task, newest first.
    tasks: VecDeque<Id>,
    /// The server's pending requests, and the stream that carried each.
    server_requests: HashMap<Id, (StreamNo, Box<RawValue>)>,
    /// Cancelled calls, with the deadline for the server's response.
    cancelled: VecDeque<(Instant, (Id, StreamNo))>,
    /// Ended streams, with their expiry times.
    ended: VecDeque<(Instant, StreamNo)>,
    evicted: VecDeque<EvictedStream>,
    standalone_was_read: bool,
    /// When the requests on the standalone stream fail, unless it gets its first reader.
    listener_deadline: Option<Instant>,
    sends_priming: bool,
    pub(super) keeps_results: bool,
    may_have_signals: bool,
    usage: BufferUsage,
    last_stream: u64,
    last_reader: u64,
    effects: StreamEffects,
}

impl Streams {
    pub(super) fn new(session: u32, now: Instant) -> Self {
        let standalone = BridgedStream::new(session, STANDALONE, ResponseFormat::Events, None, now);
        Self { session, streams: BTreeMap::from([(STANDALONE, standalone)]), ..Self::default() }
    }

    /// Sets the negotiated MCP revision. A client that accepts priming events gets them from an older server too.
    pub(super) fn set_version(&mut self, version: &str, accepts_priming: bool) {
        self.sends_priming = accepts_priming || version >= PRIMING_FROM;
    }

    pub(super) fn take_effects(&mut self) -> StreamEffects {
        std::mem::take(&mut self.effects)
    }

    // --- client side ---

    /// Creates a stream for the responses to upcoming calls, with its first reader.
    pub(super) fn open_stream(&mut self, format: ResponseFormat, now: Instant) -> (StreamNo, ReaderId) {
        self.last_stream += 1;
        let stream_no = StreamNo(self.last_stream);
        let reader = self.next_reader();
        self.streams
            .insert(stream_no, BridgedStream::new(self.session, stream_no, format, Some(reader), now));
        (stream_no, reader)
    }

    /// Adds a call whose response goes to this stream.
    pub(super) fn add_call(
        &mut self,
        stream_no: StreamNo,
        id: &RawValue,
        token: Option<Id>,
    ) -> Result<(), AddCallError> {
        let key = Id::from_raw(id);
        if self.in_flight.contains_key(&key) {
            return Err(AddCallError::InProgress);
        }

        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return Err(AddCallError::TooMany);
        }
        if let Some(stream) = self.streams.get_mut(&stream_no) {
            stream.calls.push(id.to_owned());
            stream.pending_calls += 1;
            // Route the server's notifications and requests to this stream only once its call is sent. Earlier messages
            // are unrelated to the call, and would be lost if the call were cancelled while queued.
            if stream.format == ResponseFormat::Events {
                self.event_streams.insert(stream_no);
            }
        }

        if let Some(token) = &token {
            self.tokens.insert(token.clone(), stream_no);
        }
        self.in_flight.insert(
            key,
            InFlightRequest { stream: stream_no, id: id.to_owned(), token, unsent_signal: None },
        );
        Ok(())
    }

    /// Marks that no more calls will be added to this stream.
    pub(super) fn finish_adding_calls(&mut self, stream_no: StreamNo, now: Instant) {
        self.finish_call(stream_no, now);
    }

    /// Records that the client has cancelled a call.
    pub(super) fn cancel(&mut self, id: Id, now: Instant) {
        let Some(call) = self.in_flight.get(&id) else { return };
        let cancelled = (id, call.stream);
        // Repeated cancellations must not fill memory.
        if self.cancelled.iter().all(|(_, known)| *known != cancelled) {
            self.cancelled.push_back((now + CANCEL_GRACE, cancelled));
        }
    }

    /// Returns whether calls are in flight, and the client has cancelled them all.
    pub(super) fn are_all_calls_cancelled(&self) -> bool {
        let is_cancelled = |id| self.cancelled.iter().any(|(_, (cancelled, _))| cancelled == id);
        !self.in_flight.is_empty() && self.in_flight.keys().all(is_cancelled)
    }

    /// Records the client's response to a server's request. Returns whether that request was pending.
    pub(super) fn complete_server_request(&mut self, id: &RawValue) -> bool {
        self.server_requests.remove(&Id::from_raw(id)).is_some()
    }

    /// Fails all requests of the server that await the client's response.
    pub(super) fn fail_server_requests(&mut self) {
        self.effects.failed_requests.extend(self.server_requests.drain().map(|(_, (_, id))| id));
    }

    /// Attaches the client to the stream of its last event, or else to the standalone stream.
    pub(super) fn listen(&mut self, last_event: Option<&[u8]>, now: Instant) -> ListenOutcome {
        match last_event.and_then(EventId::parse) {
            Some(id) if id.stream == STANDALONE => {
                self.listen_standalone((id.session == self.session).then_some(id.seq), now)
            }
            Some(id) if id.session == self.session => self.resume(id.stream, id.seq, now),
            // The call belongs to the session that this one replaced.
            Some(id) => self
                .stream_continuing_from(id)
                .map_or(ListenOutcome::Over, |stream_no| self.resume(stream_no, 0, now)),
            // Without a valid event id, there is no position to resume from.
            None => self.listen_standalone(None, now),
        }
    }

    fn listen_standalone(&mut self, after: Option<u64>, now: Instant) -> ListenOutcome {
        self.standalone_was_read = true;
        self.listener_deadline = None;
        ListenOutcome::Stream(STANDALONE, self.attach(STANDALONE, after, now))
    }

    fn resume(&mut self, stream_no: StreamNo, seq: u64, now: Instant) -> ListenOutcome {
        match self.streams.get(&stream_no) {
            Some(stream) if stream.format == ResponseFormat::Events && stream.has_events_after(seq) => {
                ListenOutcome::Stream(stream_no, self.attach(stream_no, Some(seq), now))
            }
            Some(_) => ListenOutcome::Over,
            None => {
                let evicted = self.evicted.iter().find(|evicted| evicted.last.stream == stream_no);
                match evicted.filter(|evicted| seq < evicted.last.seq) {
                    Some(evicted) => ListenOutcome::Lost(evicted.error_events()),
                    None => ListenOutcome::Over,
                }
            }
        }
    }

    fn attach(&mut self, stream_no: StreamNo, after: Option<u64>, now: Instant) -> ReaderId {
        let reader = self.next_reader();
        let before = self.update_stream(stream_no, |stream| stream.attach(reader, after, now));
        self.effects.wake.extend(before.flatten());
        self.update_attendance(stream_no);
        reader
    }

    /// Returns the priming event, which carries only an id to resume from, if the revision has one.
    pub(super) fn priming_event(&self, stream_no: StreamNo) -> Option<Bytes> {
        let stream = self.streams.get(&stream_no).filter(|_| self.sends_priming)?;
        Some(format!("id: {}\nretry: {RETRY_MS}\ndata: \n\n", stream.read_id()).into())
    }

    pub(super) fn take(&mut self, stream_no: StreamNo, reader: ReaderId, now: Instant) -> NextEvent {
        let take_if_attached =
            |stream: &mut BridgedStream| (stream.reader() == Some(reader)).then(|| stream.take(now));
        let next = self.update_stream(stream_no, take_if_attached).flatten().unwrap_or(NextEvent::End);
        self.trim();
        next
    }

    pub(super) fn detach(&mut self, stream_no: StreamNo, reader: ReaderId) {
        self.update_stream(stream_no, |stream| stream.detach(reader));
        self.update_attendance(stream_no);
        // A JSON response can't be resumed.
        let is_json =
            self.streams.get(&stream_no).is_some_and(|stream| stream.format == ResponseFormat::Json);
        if is_json && self.reader_of(stream_no).is_none() {
            self.remove(stream_no);
        }
        self.trim();
    }

    // --- server side ---

    pub(super) fn handle_message(&mut self, parsed: &Message, now: Instant) {
        let message = Bytes::clone(parsed);
        match parsed.kind() {
            Kind::Response { id, .. } => self.handle_response(&Id::from_raw(id), message, now),
            Kind::Request { .. } => self.handle_server_request(parsed, now),
            Kind::Notification(about) => {
                let stream_no = match about {
                    NotificationTarget::Progress(token) => match self.tokens.get(token) {
                        Some(stream_no) if self.event_streams.contains(stream_no) => *stream_no,
                        Some(_) => STANDALONE,
                        // Progress of a task continues after the response (2025-11-25, tasks).
                        None if self.tasks.contains(token) => STANDALONE,
                        None => {
                            return tracing::debug!("dropped a progress notification for a finished call");
                        }
                    },
                    NotificationTarget::Cancelled(id) => {
                        self.server_requests.remove(id).map_or(STANDALONE, |(stream_no, _)| stream_no)
                    }
                    NotificationTarget::Nothing if is_standalone_notification(parsed) => STANDALONE,
                    NotificationTarget::Nothing => self.guess_stream(),
                };
                self.enqueue(stream_no, message, None, now);
            }
        }
        self.trim();
    }

    fn handle_response(&mut self, id: &Id, message: Bytes, now: Instant) {
        let Some(call) = self.in_flight.remove(id) else {
            tracing::debug!("dropped a response that matches no in-flight call");
            return;
        };

        // A client may have reused the token for a later call.
        if let Some(token) = call.token.filter(|token| self.tokens.get(token) == Some(&call.stream)) {
            self.tokens.remove(&token);
            if message.len() <= TASK_LEN_MAX && mcp::creates_task(&message) {
                self.tasks.truncate(TASKS_MAX - 1);
                self.tasks.push_front(token);
            }
        }
        self.keep_result(call.stream, &message, now);
        self.push(call.stream, message, None, now);
        self.finish_call(call.stream, now);
    }

    /// Picks the stream for a message that belongs to some call but does not identify it.
    fn guess_stream(&self) -> StreamNo {
        let has_reader = |stream_no: &&StreamNo| self.reader_of(**stream_no).is_some();
        let mut with_reader = self.event_streams.iter().rev().filter(has_reader);
        match (with_reader.next(), with_reader.next()) {
            (Some(only), None) => *only,
            _ if self.standalone_was_read => STANDALONE,
            // Possibly the wrong stream, but better than losing the message.
            (Some(latest), Some(_)) => *latest,
            (None, _) => self.event_streams.last().copied().unwrap_or(STANDALONE),
        }
    }

    /// Queues a message on a stream. The standalone stream has limited capacity while it has no reader.
    fn enqueue(&mut self, stream_no: StreamNo, message: Bytes, request_id: Option<&RawValue>, now: Instant) {
        if stream_no != STANDALONE || self.make_room_in_standalone(BridgedStream::cost_of(&message)) {
            self.push(stream_no, message, request_id, now);
        } else if let Some(id) = request_id {
            self.fail_server_request(id.to_owned());
        } else {
            tracing::debug!("dropped a notification: the standalone stream is full and has no reader");
        }
    }

    /// Drops old notifications until `cost` more bytes fit into the standalone stream. Returns whether they fit.
    fn make_room_in_standalone(&mut self, cost: usize) -> bool {
        let fits = |stream: &BridgedStream| {
            stream.reader().is_some() || stream.unread_cost() + cost <= QUEUE_LEN_MAX
        };
        let has_room = self.update_stream(STANDALONE, |stream| {
            while cost <= QUEUE_LEN_MAX && !fits(stream) && stream.drop_oldest_notification() {}
            fits(stream)
        });
        has_room == Some(true)
    }

    fn push(&mut self, stream_no: StreamNo, message: Bytes, request_id: Option<&RawValue>, now: Instant) {
        self.update_stream(stream_no, |stream| stream.push(message, request_id.map(ToOwned::to_owned), now));
        self.effects.wake.extend(self.reader_of(stream_no));
    }

    fn fail_server_request(&mut self, id: Box<RawValue>) {
        self.server_requests.remove(&Id::from_raw(&id));
        self.effects.failed_requests.push(id);
    }

    /// Counts one call on this stream as finished, and ends the stream after the last.
    fn finish_call(&mut self, stream_no: StreamNo, now: Instant) {
        let Some(stream) = self.streams.get_mut(&stream_no) else { return };
        stream.pending_calls -= 1;
        if stream.pending_calls == 0 {
            stream.end();
            self.event_streams.remove(&stream_no);
            self.ended.push_back((now + CALL_RETENTION, stream_no));
            self.effects.wake.extend(self.reader_of(stream_no));
        }
    }

    /// Handles the server's end: streams with pending calls break, and all others end normally.
    pub(super) fn close_all(&mut self) {
        let in_flight = std::mem::take(&mut self.in_flight);
        for stream in self.streams.values_mut() {
            match stream.number() {
                STANDALONE => stream.end(),
                _ if stream.is_open() => {
                    stream.calls.retain(|id| in_flight.contains_key(&Id::from_raw(id)));
                    stream.mark_broken();
                }
                _ => {}
            }
            self.effects.wake.extend(stream.reader());
        }

        self.tokens.clear();
        self.server_requests.clear();
        self.cancelled.clear();
        self.event_streams.clear();
    }

    // --- bookkeeping ---

    /// Applies `change` to a stream, and updates the total memory usage.
    fn update_stream<T>(
        &mut self,
        stream_no: StreamNo,
        change: impl FnOnce(&mut BridgedStream) -> T,
    ) -> Option<T> {
        let stream = self.streams.get_mut(&stream_no)?;
        let before = stream.usage();
        let changed = change(stream);
        let after = stream.usage();
        self.usage.pending = self.usage.pending - before.pending + after.pending;
        self.usage.retained = self.usage.retained - before.retained + after.retained;
        Some(changed)
    }

    fn remove(&mut self, stream_no: StreamNo) -> Option<BridgedStream> {
        let stream = self.streams.remove(&stream_no)?;
        self.usage.pending -= stream.usage().pending;
        self.usage.retained -= stream.usage().retained;
        self.event_streams.remove(&stream_no);
        self.effects.wake.extend(stream.reader());
        Some(stream)
    }

    fn reader_of(&self, stream_no: StreamNo) -> Option<ReaderId> {
        self.streams.get(&stream_no)?.reader()
    }

    fn standalone(&self) -> &BridgedStream {
        self.streams.get(&STANDALONE).expect("the standalone stream always exists")
    }

    fn next_reader(&mut self) -> ReaderId {
        self.last_reader += 1;
        ReaderId(self.last_reader)
    }
}

/// Returns whether a notification concerns the server as a whole rather than a call.
fn is_standalone_notification(message: &Message) -> bool {
    matches!(message.method(), Method::ResourceUpdated | Method::TaskStatus | Method::ElicitationComplete)
        || message.method_name().ends_with("/list_changed")
}

#[cfg(test)]
mod tests;
