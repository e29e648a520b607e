//! One stream of a bridged session: its buffered events and its reader's position. Does no IO.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::VecDeque;
use tokio::time::Instant;

/// Messages up to this size are copied into one chunk with their framing. The copy also frees the larger buffer that
/// they may point into.
pub(super) const COPIED_LEN_MAX: usize = 16 * 1024;
/// Memory per event besides its text: its entry (72 bytes), the allocation (32), and its stream, which often has only
/// this event.
const EVENT_OVERHEAD: usize = 256;

/// The number of a stream in its session. Numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamNo(pub(super) u64);

/// The standalone GET stream, which belongs to no call.
pub(super) const STANDALONE: StreamNo = StreamNo(0);

/// Identifies a reader of a stream. Later readers have greater numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReaderId(pub(super) u64);

/// The format in which a client receives its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseFormat {
    Events,
    /// Plain JSON responses, which can't be replayed.
    Json,
}

/// An event's id: session, stream and sequence number. It includes the session because a client may present ids from
/// before a reinitialize.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{:x}-{}-{}", self.session, self.stream.0, self.seq)]
pub struct EventId {
    pub(super) session: u32,
    pub(super) stream: StreamNo,
    pub(super) seq: u64,
}

/// Identifies a call's stream among those of all sessions that a client's session has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallStream(u32, u64);

/// Separates a merger's ticket from the event id before it.
const TICKET_MARK: &str = "~";

impl EventId {
    /// Returns the ticket with which a merged session's next owner can continue the event's call.
    pub fn ticket(text: &[u8]) -> Option<&str> {
        Some(std::str::from_utf8(text).ok()?.split_once(TICKET_MARK)?.1)
    }

    pub fn call_stream(self) -> CallStream {
        CallStream(self.session, self.stream.0)
    }

    pub fn is_standalone(self) -> bool {
        self.stream == STANDALONE
    }

    pub fn parse(text: &[u8]) -> Option<Self> {
        let (session, position) = std::str::from_utf8(text).ok()?.split_once('-')?;
        let (stream, seq) = position.split(TICKET_MARK).next()?.split_once('-')?;
        Some(Self {
            session: u32::from_str_radix(session, 16).ok()?,
            stream: StreamNo(stream.parse().ok()?),
            seq: seq.parse().ok()?,
        })
    }
}

/// A message framed for sending to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FramedMessage {
    Whole(Bytes),
    /// A large message and its prefix, not copied together. [`EVENT_END`] follows.
    Parts {
        prefix: Bytes,
        message: Bytes,
    },
}

pub(super) const EVENT_END: Bytes = Bytes::from_static(b"\n\n");

impl FramedMessage {
    fn new(format: ResponseFormat, id: EventId, ticket: &str, message: Bytes) -> Self {
        let prefix = match format {
            ResponseFormat::Events if !ticket.is_empty() => {
                format!("event: message\nid: {id}{TICKET_MARK}{ticket}\ndata: ")
            }
            ResponseFormat::Events => format!("event: message\nid: {id}\ndata: "),
            ResponseFormat::Json if message.len() > COPIED_LEN_MAX => return Self::Whole(message),
            ResponseFormat::Json => return Self::Whole(Bytes::copy_from_slice(&message)),
        };
        if message.len() > COPIED_LEN_MAX {
            return Self::Parts { prefix: prefix.into(), message };
        }
        Self::Whole([prefix.as_bytes(), &message, &EVENT_END].concat().into())
    }

    /// Stores a large list once for all sessions that retain it. The prefix then ends inside the message.
    fn with_shared_list(self) -> Self {
        let Self::Parts { prefix, message } = &self else { return self };
        let Some((head, list)) = ringway_merge::share_list(message) else { return self };
        Self::Parts { prefix: [prefix, head].concat().into(), message: list }
    }

    /// Returns the message of an event, which is its last line.
    fn event_data(&self) -> Bytes {
        match self {
            Self::Whole(event) => {
                let mut lines = event[..event.len() - EVENT_END.len()].rsplit(|byte| *byte == b'\n');
                event
                    .slice_ref(lines.next().and_then(|line| line.strip_prefix(b"data: ")).unwrap_or_default())
            }
            Self::Parts { message, .. } => message.clone(),
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Whole(text) => text.len(),
            Self::Parts { prefix, message } => prefix.len() + message.len() + EVENT_END.len(),
        }
    }
}

#[derive(Debug)]
struct BufferedEvent {
    seq: u64,
    text: FramedMessage,
    /// The id of the server's request that this event carries, if any.
    request_id: Option<Box<RawValue>>,
}

impl BufferedEvent {
    fn cost(&self) -> usize {
        self.text.len() + EVENT_OVERHEAD
    }
}

/// The memory used by a stream's events, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BufferUsage {
    /// Events that a connected reader has yet to read.
    pub(super) pending: usize,
    /// Events retained for replay, or for a future reader.
    pub(super) retained: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamPhase {
    Open,
    /// All events have been added.
    Ended,
    /// The server ended without responding to all calls.
    Broken,
}

/// The result of reading from a stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextEvent {
    Event(FramedMessage),
    /// No event is available yet.
    Nothing,
    End,
    Broken,
}

#[derive(Debug)]
pub(super) struct BridgedStream {
    session: u32,
    number: StreamNo,
    pub(super) format: ResponseFormat,
    /// The ids of the requests whose responses this stream carries.
    pub(super) calls: Vec<Box<RawValue>>,
    /// The number of calls without a response, plus one while calls are still being added.
    pub(super) pending_calls: usize,
    /// The ticket for the next event ids; empty if there is none.
    pub(super) ticket: String,
    pub(super) has_unsent_ticket: bool,
    /// For a resumed call, the last event that the client received from the previous owner.
    pub(super) continues: Option<EventId>,
    pub(super) opened_at: Instant,
    /// Whether the response is [kept beyond the session](super::results).
    pub(super) is_result_kept: bool,
    /// The buffered events, sorted by sequence number. The numbers may have gaps.
    events: VecDeque<BufferedEvent>,
    /// The sequence numbers of the last event added and the last event read.
    last_seq: u64,
    read: u64,
    cost: usize,
    unread_cost: usize,
    phase: StreamPhase,
    reader: Option<ReaderId>,
    /// When an event was last read, or when one became available.
    last_active: Instant,
}

impl BridgedStream {
    pub(super) fn new(
        session: u32,
        number: StreamNo,
        format: ResponseFormat,
        reader: Option<ReaderId>,
        now: Instant,
    ) -> Self {
        Self {
            session,
            number,
            format,
            calls: Vec::new(),
            pending_calls: 1,
            ticket: String::new(),
            has_unsent_ticket: false,
            continues: None,
            opened_at: now,
            is_result_kept: false,
            events: VecDeque::new(),
            last_seq: 0,
            read: 0,
            cost: 0,
            unread_cost: 0,
            phase: StreamPhase::Open,
            reader,
            last_active: now,
        }
    }

    pub(super) fn number(&self) -> StreamNo {
        self.number
    }

    pub(super) fn reader(&self) -> Option<ReaderId> {
        self.reader
    }

    pub(super) fn is_open(&self) -> bool {
        self.phase == StreamPhase::Open
    }

    pub(super) fn usage(&self) -> BufferUsage {
        match self.reader {
            Some(_) => BufferUsage { pending: self.unread_cost, retained: self.cost - self.unread_cost },
            None => BufferUsage { pending: 0, retained: self.cost },
        }
    }

    /// Returns the memory used by events that were read and are retained for replay.
    pub(super) fn read_cost(&self) -> usize {
        self.cost - self.unread_cost
    }

    pub(super) fn unread_cost(&self) -> usize {
        self.unread_cost
    }

    pub(super) fn last_id(&self) -> EventId {
        EventId { session: self.session, stream: self.number, seq: self.last_seq }
    }

    /// The id of the last event that was read.
    pub(super) fn read_id(&self) -> EventId {
        EventId { session: self.session, stream: self.number, seq: self.read }
    }

    /// Returns since when the connected reader has left events unread.
    pub(super) fn stalled_since(&self) -> Option<Instant> {
        (self.reader.is_some() && self.unread_cost > 0).then_some(self.last_active)
    }

    /// Returns the time of the last activity, if events are retained for replay.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        (self.read_cost() > 0).then_some(self.last_active)
    }

    pub(super) fn push(&mut self, message: Bytes, request_id: Option<Box<RawValue>>, now: Instant) {
        if self.unread_cost == 0 {
            self.last_active = now;
        }

        self.last_seq += 1;
        self.has_unsent_ticket = false;
        let text = FramedMessage::new(self.format, self.last_id(), &self.ticket, message);
        // A request may move to another stream, and must stay in one piece for that.
        let text = if request_id.is_none() { text.with_shared_list() } else { text };
        let event = BufferedEvent { seq: self.last_seq, text, request_id };

        self.cost += event.cost();
        self.unread_cost += event.cost();
        self.events.push_back(event);
    }

    /// Returns the memory that an event with this message would take.
    pub(super) fn cost_of(message: &Bytes) -> usize {
        message.len() + EVENT_OVERHEAD
    }

    pub(super) fn take(&mut self, now: Instant) -> NextEvent {
        let index = self.events.partition_point(|event| event.seq <= self.read);
        let Some(event) = self.events.get(index) else {
            return match self.phase {
                StreamPhase::Open => NextEvent::Nothing,
                StreamPhase::Ended => NextEvent::End,
                StreamPhase::Broken => NextEvent::Broken,
            };
        };

        self.read = event.seq;
        self.unread_cost -= event.cost();
        self.last_active = now;
        let text = event.text.clone();
        if self.format == ResponseFormat::Json {
            self.drop_read();
        }
        NextEvent::Event(text)
    }

    pub(super) fn end(&mut self) {
        self.phase = StreamPhase::Ended;
    }

    pub(super) fn mark_broken(&mut self) {
        self.phase = StreamPhase::Broken;
    }

    /// Returns whether there are, or may be, events after `seq`.
    pub(super) fn has_events_after(&self, seq: u64) -> bool {
        self.phase != StreamPhase::Ended || self.events.back().is_some_and(|event| event.seq > seq)
    }

    /// Attaches `reader` after event `after`, or else where the last reader stopped. Returns the displaced reader.
    pub(super) fn attach(&mut self, reader: ReaderId, after: Option<u64>, now: Instant) -> Option<ReaderId> {
        if let Some(seq) = after {
            self.read = seq.min(self.last_seq);
            self.unread_cost =
                self.events.iter().filter(|event| event.seq > self.read).map(BufferedEvent::cost).sum();
        }
        self.last_active = now;
        self.reader.replace(reader)
    }

    /// Removes the reader, unless another one has replaced it.
    pub(super) fn detach(&mut self, reader: ReaderId) {
        self.reader.take_if(|current| *current == reader);
    }

    /// Drops the events that were read.
    pub(super) fn drop_read(&mut self) {
        let read = self.events.partition_point(|event| event.seq <= self.read);
        self.cost -= self.events.drain(..read).map(|event| event.cost()).sum::<usize>();
    }

    /// Drops the unread events, and returns the ids of the server's requests among them.
    pub(super) fn drop_unread(&mut self) -> impl Iterator<Item = Box<RawValue>> {
        let read = self.events.partition_point(|event| event.seq <= self.read);
        self.cost -= self.unread_cost;
        self.unread_cost = 0;
        self.events.split_off(read).into_iter().filter_map(|event| event.request_id)
    }

    /// Removes the server's unread requests, and returns them with their ids.
    pub(super) fn take_unread_requests(&mut self) -> Vec<(Box<RawValue>, Bytes)> {
        let mut requests = Vec::new();
        self.events.retain_mut(|event| {
            let Some(id) = event.request_id.take_if(|_| event.seq > self.read) else { return true };
            self.cost -= event.cost();
            self.unread_cost -= event.cost();
            requests.push((id, event.text.event_data()));
            false
        });
        requests
    }

    /// Drops the oldest unread notification, and returns whether there was one.
    pub(super) fn drop_oldest_notification(&mut self) -> bool {
        let found = self.events.iter().position(|event| event.seq > self.read && event.request_id.is_none());
        let Some(event) = found.and_then(|index| self.events.remove(index)) else { return false };
        self.cost -= event.cost();
        self.unread_cost -= event.cost();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream() -> BridgedStream {
        BridgedStream::new(0xab, StreamNo(3), ResponseFormat::Events, Some(ReaderId(1)), Instant::now())
    }

    fn push(stream: &mut BridgedStream, message: &'static str) {
        stream.push(Bytes::from_static(message.as_bytes()), None, Instant::now());
    }

    fn read(stream: &mut BridgedStream) -> String {
        match stream.take(Instant::now()) {
            NextEvent::Event(FramedMessage::Whole(text)) => String::from_utf8(text.to_vec()).expect("text"),
            NextEvent::Event(FramedMessage::Parts { message, .. }) => {
                format!("{} bytes", message.len())
            }
            next @ (NextEvent::Nothing | NextEvent::End | NextEvent::Broken) => format!("{next:?}"),
        }
    }

    #[test]
    fn event_id_encodes_session_stream_and_sequence() {
        let mut stream = stream();
        push(&mut stream, "{}");
        assert_eq!(read(&mut stream), "event: message\nid: ab-3-1\ndata: {}\n\n");
        for (text, id) in [
            ("ab-3-1", Some((3, 1))),
            ("ab-0-0", Some((0, 0))),
            ("rw1.ab-3-1", None),
            ("3-1", None),
            ("ab-3-x", None),
            ("", None),
        ] {
            let expected = id.map(|(stream, seq)| EventId { session: 0xab, stream: StreamNo(stream), seq });
            assert_eq!(EventId::parse(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn new_reader_resumes_at_last_or_given_position() {
        let mut stream = stream();
        for message in ["1", "2", "3"] {
            push(&mut stream, message);
        }

        read(&mut stream);
        stream.detach(ReaderId(1));
        assert_eq!(stream.attach(ReaderId(2), None, Instant::now()), None);
        assert!(read(&mut stream).contains("data: 2"));
        assert_eq!(stream.attach(ReaderId(3), Some(0), Instant::now()), Some(ReaderId(2)));

        stream.detach(ReaderId(2)); // no effect: already displaced
        assert_eq!(stream.reader(), Some(ReaderId(3)));
        for message in ["1", "2", "3"] {
            assert!(read(&mut stream).contains(&format!("data: {message}")));
        }
        assert_eq!(read(&mut stream), "Nothing");

        stream.end();
        assert_eq!(read(&mut stream), "End");
        assert!(stream.has_events_after(2) && !stream.has_events_after(3));
    }

    #[test]
    fn usage_tracks_read_retained_and_dropped_events() {
        let mut stream = stream();
        push(&mut stream, "1");
        push(&mut stream, "2");
        let event_cost = stream.usage().pending / 2;
        read(&mut stream);
        assert_eq!(stream.usage(), BufferUsage { pending: event_cost, retained: event_cost });

        stream.detach(ReaderId(1));
        assert_eq!(stream.usage(), BufferUsage { pending: 0, retained: 2 * event_cost });
        stream.drop_read();
        assert_eq!(stream.usage().retained, event_cost);
        assert!(stream.drop_oldest_notification() && !stream.drop_oldest_notification());

        push(&mut stream, "3");
        assert_eq!(stream.drop_unread().count(), 0);
        assert_eq!(stream.usage(), BufferUsage::default());
    }

    #[test]
    fn large_message_is_not_copied() {
        let mut stream = stream();
        let message = Bytes::from(vec![b' '; 1024 * 1024]);
        stream.push(message.clone(), None, Instant::now());
        let NextEvent::Event(FramedMessage::Parts { message: passed, prefix }) = stream.take(Instant::now())
        else {
            panic!("in parts")
        };
        let expected_prefix = &b"event: message\nid: ab-3-1\ndata: "[..];
        assert_eq!((passed.as_ptr(), &prefix[..]), (message.as_ptr(), expected_prefix));
    }
}
