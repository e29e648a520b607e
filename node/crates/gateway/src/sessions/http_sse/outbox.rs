//! The ordered queue of messages for an HTTP+SSE client's stream. Messages wait while the stream is reattached, and are
//! retained briefly after being read, in case they were lost on the way to the entry node.

use super::authorization::StreamAuthorization;
use super::awaited::AwaitedCalls;
use super::listener::UpstreamListener;
use crate::timers::OUTBOX_RETENTION;
use bytes::Bytes;
use ringway_http::body::{BodyError, BodyStream, NextChunk, poll_body};
use ringway_http::budget::BUDGET;
use ringway_mcp as mcp;
use ringway_runtime::{BoxFuture, MutexExt};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Limits on the number and total size of pending messages. A sender waits for capacity, which slows it to the client's
/// pace. A single message may be larger.
const PENDING_MAX: u64 = 1_024;
const PENDING_LEN_MAX: usize = 4 * 1024 * 1024;
/// Size limit of retained messages: 640 MiB if 10,000 clients all get a message at once.
const RETAINED_LEN_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub(in crate::sessions) struct Outbox {
    pub(super) listener: UpstreamListener,
    pub(super) authorization: StreamAuthorization,
    pub(super) awaited: AwaitedCalls,
    /// The session's epoch. Each owner restarts the message numbers.
    epoch: u32,
    state: Mutex<OutboxState>,
    /// Notified when a message is added or read.
    queue_changed: Notify,
    /// Notified when a reader attaches or detaches.
    reader_changed: Notify,
}

#[derive(Debug)]
struct OutboxState {
    /// The retained messages, followed by the pending ones.
    messages: VecDeque<Bytes>,
    /// The numbers of the first retained and the first pending message.
    first: u64,
    unread: u64,
    retained_len: usize,
    pending_len: usize,
    /// The number of readers so far; only the latest is active.
    readers: u64,
    has_reader: bool,
    /// When `has_reader` last changed.
    since: Instant,
    is_closed: bool,
}

/// The next message with its number. An error if the outbox is closed and empty; `None` if a newer reader has taken over.
type ReadResult = Option<Result<(u64, Bytes), BodyError>>;

impl Outbox {
    pub(in crate::sessions) fn new(epoch: u32) -> Self {
        let state = OutboxState {
            messages: VecDeque::new(),
            first: 0,
            unread: 0,
            retained_len: 0,
            pending_len: 0,
            readers: 0,
            has_reader: false,
            since: Instant::now(),
            is_closed: false,
        };

        Self {
            listener: UpstreamListener::default(),
            authorization: StreamAuthorization::default(),
            awaited: AwaitedCalls::default(),
            epoch,
            state: Mutex::new(state),
            queue_changed: Notify::new(),
            reader_changed: Notify::new(),
        }
    }

    /// Adds a message, waiting for capacity. Returns false if the session ends first.
    pub(super) async fn put(&self, json: &Bytes) -> bool {
        loop {
            // Created before the check, so that no notification is missed.
            let queue_changed = self.queue_changed.notified();
            if self.try_put(json) {
                return true;
            }
            if self.is_closed() {
                return false;
            }
            queue_changed.await;
        }
    }

    /// Adds a message if there is capacity.
    pub(super) fn try_put(&self, json: &Bytes) -> bool {
        let mut state = self.state.locked();
        let waiting = state.end() - state.unread;
        let is_full = waiting >= PENDING_MAX || state.pending_len + json.len() > PENDING_LEN_MAX;
        if state.is_closed || (is_full && waiting > 0) {
            return false;
        }

        let id = format!("id: {}.{}\n", self.epoch, state.end());
        let event =
            Bytes::from([id.as_bytes(), &mcp::format_event(&mcp::to_single_line(json.clone()))].concat());
        state.pending_len += event.len();
        state.messages.push_back(BUDGET.count_replay_copy(event));
        drop(state);
        self.queue_changed.notify_waiters();
        true
    }

    /// Returns a stream that starts after the event id `after`, and replaces any previous reader.
    pub(in crate::sessions) fn read(self: &Arc<Self>, after: Option<&str>) -> BodyStream {
        let mut state = self.state.locked();
        state.readers += 1;
        state.set_has_reader(true);
        let last_received = after.and_then(|id| {
            let (epoch, number) = id.split_once('.')?;
            number.parse::<u64>().ok().filter(|_| epoch.parse() == Ok(self.epoch))
        });
        // A reader without an id has received nothing, so it gets all retained messages.
        let position = last_received.map_or(state.first, |number| number.saturating_add(1));
        let position = position.clamp(state.first, state.end());
        let reader_id = state.readers;
        drop(state);
        self.reader_changed.notify_waiters();
        self.queue_changed.notify_waiters(); // ends the previous reader

        let next = Some(next_message(self.clone(), reader_id, position));
        let mut reader = OutboxReader { outbox: self.clone(), reader_id, next };
        poll_body(move |cx| reader.poll_chunk(cx))
    }

    /// Waits until there has been no reader for `time`, or the outbox is closed.
    pub(super) async fn wait_unread_for(&self, time: Duration) {
        loop {
            let reader_changed = self.reader_changed.notified();
            let (has_reader, end) = {
                let state = self.state.locked();
                if state.is_closed {
                    return;
                }
                (state.has_reader, state.since + time)
            };
            if has_reader {
                reader_changed.await;
            } else if Instant::now() >= end {
                return;
            } else {
                let _ = tokio::time::timeout_at(end, reader_changed).await;
            }
        }
    }

    /// Closes the outbox. Pending messages can still be read.
    pub(in crate::sessions) fn close(&self) {
        self.state.locked().is_closed = true;
        self.listener.release_reservation();
        self.queue_changed.notify_waiters();
        self.reader_changed.notify_waiters();
    }

    /// Waits until the outbox is closed.
    pub(super) async fn closed(&self) {
        loop {
            let reader_changed = self.reader_changed.notified();
            if self.is_closed() {
                return;
            }
            reader_changed.await;
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.locked().is_closed
    }

    /// Returns whether the client's stream is open.
    pub(in crate::sessions) fn has_reader(&self) -> bool {
        self.state.locked().has_reader
    }

    fn try_read(&self, reader_id: u64, position: u64) -> Poll<ReadResult> {
        let mut state = self.state.locked();
        if state.readers != reader_id {
            return Poll::Ready(None);
        }

        // Read messages may have been dropped meanwhile.
        let position = position.max(state.first);
        let Some(event) = state.messages.get((position - state.first) as usize).cloned() else {
            return if state.is_closed { Poll::Ready(Some(Err(BodyError::Moved))) } else { Poll::Pending };
        };
        if position == state.unread {
            state.unread += 1;
            state.pending_len -= event.len();
            state.retained_len += event.len();
            state.trim_retained(RETAINED_LEN_MAX);
        }
        drop(state);
        self.queue_changed.notify_waiters(); // a sender may have capacity now
        Poll::Ready(Some(Ok((position, event))))
    }

    /// Returns whether any read messages are retained.
    fn has_retained(&self) -> bool {
        self.state.locked().retained_len > 0
    }
}

impl OutboxState {
    /// Returns the number of the next message to be added.
    fn end(&self) -> u64 {
        self.first + self.messages.len() as u64
    }

    fn trim_retained(&mut self, len_max: usize) {
        while self.retained_len > len_max && self.first < self.unread {
            let Some(oldest) = self.messages.pop_front() else { return };
            self.retained_len -= oldest.len();
            self.first += 1;
        }
        if self.messages.is_empty() {
            self.messages.shrink_to_fit();
        }
    }

    fn set_has_reader(&mut self, has_reader: bool) {
        self.has_reader = has_reader;
        self.since = Instant::now();
    }
}

/// Waits for the message at `position`, or the next available one.
fn next_message(outbox: Arc<Outbox>, reader_id: u64, position: u64) -> BoxFuture<'static, ReadResult> {
    Box::pin(async move {
        loop {
            let queue_changed = outbox.queue_changed.notified();
            if let Poll::Ready(result) = outbox.try_read(reader_id, position) {
                return result;
            }
            if !outbox.has_retained() {
                queue_changed.await;
            } else if tokio::time::timeout(OUTBOX_RETENTION, queue_changed).await.is_err() {
                outbox.state.locked().trim_retained(0);
            }
        }
    })
}

/// The event stream that the client reads.
struct OutboxReader {
    outbox: Arc<Outbox>,
    reader_id: u64,
    /// `None` after the stream's end.
    next: Option<BoxFuture<'static, ReadResult>>,
}

impl OutboxReader {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        let Some(next) = &mut self.next else { return Poll::Ready(None) };
        let result = ready!(next.as_mut().poll(cx));
        self.next = None;
        let Some((number, event)) = result.transpose()? else { return Poll::Ready(None) };
        self.next = Some(next_message(self.outbox.clone(), self.reader_id, number + 1));
        Poll::Ready(Some(Ok(event)))
    }
}

impl Drop for OutboxReader {
    fn drop(&mut self) {
        let mut state = self.outbox.state.locked();
        if state.readers == self.reader_id {
            state.set_has_reader(false);
            drop(state);
            self.outbox.reader_changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    async fn read(reader: &mut BodyStream) -> Option<String> {
        let frame = tokio::time::timeout(Duration::from_secs(1), reader.frame()).await.ok()??;
        let event = frame.expect("an open stream").into_data().expect("data");
        Some(String::from_utf8(event.to_vec()).expect("text"))
    }

    fn event(number: u64, json: &str) -> Option<String> {
        Some(format!("id: 2.{number}\nevent: message\ndata: {json}\n\n"))
    }

    #[tokio::test(start_paused = true)]
    async fn retained_messages_are_replayed_after_id() {
        let outbox = Arc::new(Outbox::new(2));
        assert!(outbox.put(&"1".into()).await); // before there is a reader
        let mut reader = outbox.read(None);
        assert_eq!(read(&mut reader).await, event(0, "1"));
        assert!(outbox.put(&"{\n}".into()).await);
        assert!(outbox.put(&"3".into()).await);
        assert_eq!(read(&mut reader).await, event(1, "{ }"));

        for (after, first) in [
            (Some("2.0"), event(1, "{ }")),
            (Some("2.1"), event(2, "3")),
            (Some("2.2"), None),
            (None, event(0, "1")),
            (Some("1.2"), event(0, "1")), // an id from another owner
            (Some("nonsense"), event(0, "1")),
            (Some("2.99"), None),
        ] {
            assert_eq!(read(&mut outbox.read(after)).await, first, "after {after:?}");
        }

        let mut reader = outbox.read(Some("2.2"));
        assert_eq!(read(&mut reader).await, None);
        tokio::time::advance(OUTBOX_RETENTION).await;
        assert_eq!(read(&mut reader).await, None);
        assert_eq!(read(&mut outbox.read(None)).await, None, "the retention has expired");
    }

    #[tokio::test(start_paused = true)]
    async fn newest_reader_replaces_older_one() {
        let outbox = Arc::new(Outbox::new(2));
        let mut old = outbox.read(None);
        let mut new = outbox.read(None);
        assert!(outbox.put(&"1".into()).await);
        assert!(old.frame().await.is_none());
        drop(old);
        assert_eq!(read(&mut new).await, event(0, "1"));
        let unread = tokio::time::timeout(OUTBOX_RETENTION, outbox.wait_unread_for(Duration::ZERO));
        assert!(unread.await.is_err(), "the old reader's end is not the new one's");
        drop(new);
        outbox.wait_unread_for(OUTBOX_RETENTION).await;
        outbox.close();
        outbox.wait_unread_for(Duration::MAX / 4).await;
    }

    #[tokio::test(start_paused = true)]
    async fn sender_waits_while_outbox_is_full() {
        let outbox = Arc::new(Outbox::new(2));
        let long = Bytes::from(vec![b'1'; PENDING_LEN_MAX + 1]);
        assert!(outbox.try_put(&long), "one message alone may be longer");
        assert!(!outbox.try_put(&"2".into()));
        let sender = tokio::spawn({
            let outbox = outbox.clone();
            async move { outbox.put(&"2".into()).await }
        });

        let mut reader = outbox.read(None);
        assert_eq!(read(&mut reader).await.map(|event| event.len() > PENDING_LEN_MAX), Some(true));
        assert_eq!(read(&mut reader).await, event(1, "2"));
        assert!(sender.await.expect("no panic"), "the message was queued");
        assert!(!outbox.has_retained() || outbox.state.locked().retained_len <= RETAINED_LEN_MAX);

        for _ in 0..PENDING_MAX {
            assert!(outbox.try_put(&"3".into()));
        }
        assert!(!outbox.try_put(&"3".into()));
        outbox.close();
        assert!(!outbox.put(&"4".into()).await, "a closed outbox rejects messages at once");
        assert_eq!(read(&mut reader).await, event(2, "3"));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_messages_are_read_before_the_stream_ends() {
        let outbox = Arc::new(Outbox::new(2));
        let mut reader = outbox.read(None);
        assert!(outbox.put(&"1".into()).await);
        outbox.close();
        assert_eq!(read(&mut reader).await, event(0, "1"));
        let end = reader.frame().await.expect("an error frame");
        assert!(matches!(end, Err(BodyError::Moved)));
        assert!(reader.frame().await.is_none());
    }
}
