//! The response to one call, written once and read from any offset.

use bytes::Bytes;
use futures_util::stream::try_unfold;
use http_body_util::StreamBody;
use hyper::StatusCode;
use hyper::body::Frame;
use proto::wire::Refusal;
use ringway_http::body::{BodyError, BodyStream, IntoBodyStream};
use ringway_http::headers::Headers;
use ringway_http::response::{Response, ResponseHead};
use ringway_mcp::CALL_RETENTION;
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Smaller chunks are copied, since each may pin a large read buffer.
const COPIED_LEN_MAX: usize = 4 * 1024;
/// The memory of a chunk besides its bytes.
const CHUNK_OVERHEAD: usize = 64;
/// One read joins chunks until it has this much.
const READ_LEN: usize = 256 * 1024;

/// The start of a kept response.
#[derive(Clone, Debug, Default)]
pub(crate) struct Head {
    pub(crate) status: StatusCode,
    pub(crate) headers: Headers,
    /// The upstream that has responded.
    pub(crate) upstream: Option<Arc<str>>,
}

impl Head {
    /// Also names the upstream in the current request's context.
    pub(crate) fn into_response(self, body: BodyStream) -> Response {
        let Self { status, headers, upstream } = self;
        if let Some(upstream) = upstream {
            ringway_log::request_context::set_upstream(upstream);
        }
        Response::from_parts(ResponseHead { status, headers, ..ResponseHead::default() }, body)
    }
}

/// Why nothing more is written to a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogEnd {
    Complete,
    /// The call has failed without a response.
    Refused(Refusal),
    /// The server has broken the response off.
    Broken,
    /// The route's `call_timeout` has passed.
    TimedOut,
    /// The caller has lost the right to the rest.
    Withdrawn,
    /// This node has no more of the response. Another node, or the server, may have.
    Lost,
}

/// Why a call is no longer read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Abandonment {
    /// Its client has the answer, or resumes at the server.
    Released,
    /// The node to which the call was forwarded keeps it alone.
    Delegated,
    /// No reader has come in time, or there is no memory to wait for one.
    Unattended,
    TimedOut,
}

#[derive(Debug, Default)]
pub(super) struct ResponseLog {
    state: Mutex<LogState>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct LogState {
    head: Option<Head>,
    /// Each chunk with its offset in the body, from `start` to `end`.
    chunks: VecDeque<(u64, Bytes)>,
    start: u64,
    end: u64,
    /// The highest offset that a reader has reached.
    read: u64,
    /// The offset up to which the body may be dropped, since it has been sent or a reader has asked for more.
    received: u64,
    outcome: Option<LogEnd>,
    /// Whether the server has sent the whole response. Outlasts the response.
    has_completed: bool,
    /// Set if the body is an event stream that its server may be able to resume.
    server_ids: Option<EventIdWatch>,
    readers: usize,
    has_had_reader: bool,
    unattended_since: Option<Instant>,
    /// Whether the client has its answer, although the server may keep the stream open.
    is_answered: bool,
}

impl LogState {
    fn size(&self) -> usize {
        (self.end - self.start) as usize + self.chunks.len() * CHUNK_OVERHEAD
    }

    fn has(&self, offset: u64) -> bool {
        let is_lost = self.outcome == Some(LogEnd::Lost) && offset == self.end;
        (self.start..=self.end).contains(&offset) && !is_lost
    }

    /// `offset` must be below `end`, and not below `start`. Only the bytes before it are known to have reached the reader.
    fn read_at(&mut self, offset: u64) -> Bytes {
        self.received = offset;
        let index = self.chunks.partition_point(|(start, _)| *start <= offset) - 1;
        let (start, first) = &self.chunks[index];
        let mut data = first.slice((offset - start) as usize..);
        data.truncate(READ_LEN);
        if data.len() < READ_LEN && index + 1 < self.chunks.len() {
            let mut joined = data.to_vec();
            for (_, chunk) in self.chunks.range(index + 1..) {
                if joined.len() + chunk.len() > READ_LEN {
                    break;
                }
                joined.extend_from_slice(chunk);
            }
            data = joined.into();
        }
        self.read = self.read.max(offset + data.len() as u64);
        data
    }

    fn clear(&mut self) {
        self.head = None;
        self.chunks = VecDeque::new();
        self.start = self.end;
        self.read = self.end;
        self.outcome = Some(LogEnd::Lost);
    }

    /// Returns whether the call needs no further reader.
    fn is_released(&self) -> bool {
        // The next reader goes to the server, and some servers would make that reader wait for this one.
        self.is_answered || self.server_ids.is_some_and(EventIdWatch::can_resume)
    }
}

// The writer's side.
impl ResponseLog {
    /// Returns the log of a call whose response was dropped.
    pub(super) fn dropped(has_completed: bool) -> Self {
        let state = LogState { outcome: Some(LogEnd::Lost), has_completed, ..LogState::default() };
        Self { state: Mutex::new(state), ..Self::default() }
    }

    fn update<T>(&self, change: impl FnOnce(&mut LogState) -> T) -> T {
        let changed = change(&mut self.state.locked());
        self.changed.notify_waiters();
        changed
    }

    async fn wait_for<T>(&self, mut check: impl FnMut(&mut LogState) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified(); // registers before the check
            if let Some(found) = check(&mut self.state.locked()) {
                return found;
            }
            changed.await;
        }
    }

    /// Begins the body at `offset`. `may_have_ids` is whether event ids in it would let the server resume it.
    pub(super) fn begin(&self, head: Head, offset: u64, may_have_ids: bool) {
        self.update(|state| {
            state.head = Some(head);
            state.server_ids = may_have_ids.then(EventIdWatch::default);
            state.start = offset;
            state.end = offset;
            state.read = offset;
        });
    }

    /// Adds a chunk, and returns the log's size. `is_sent` counts the chunk as received.
    pub(super) fn append(&self, chunk: Bytes, is_sent: bool) -> usize {
        let chunk = if chunk.len() < COPIED_LEN_MAX { Bytes::copy_from_slice(&chunk) } else { chunk };
        self.update(|state| {
            if let Some(ids) = &mut state.server_ids {
                ids.advance(&chunk);
            }
            let offset = state.end;
            state.end += chunk.len() as u64;
            if !chunk.is_empty() {
                state.chunks.push_back((offset, chunk));
            }
            if is_sent {
                state.read = state.end;
                state.received = state.end;
            }
            state.size()
        })
    }

    /// Drops received chunks until the log fits `size_max`, and returns its size.
    pub(super) fn trim(&self, size_max: usize) -> usize {
        let state = &mut *self.state.locked();
        while state.size() > size_max
            && let Some((offset, chunk)) = state.chunks.front()
            && offset + chunk.len() as u64 <= state.received
        {
            state.start += chunk.len() as u64;
            state.chunks.pop_front();
        }
        state.size()
    }

    /// Only the first end counts.
    pub(super) fn finish(&self, end: LogEnd) {
        self.update(|state| state.has_completed |= *state.outcome.get_or_insert(end) == LogEnd::Complete);
    }

    pub(super) fn has_completed(&self) -> bool {
        self.state.locked().has_completed
    }

    /// Returns the first offset that is kept of a complete response.
    pub(super) fn start_of_result(&self) -> Option<u64> {
        let state = self.state.locked();
        (state.outcome == Some(LogEnd::Complete)).then_some(state.start)
    }

    /// Returns whether the log has, or may get, the whole body from `offset`.
    pub(super) fn may_deliver(&self, offset: u64) -> bool {
        let state = self.state.locked();
        state.start <= offset && matches!(state.outcome, None | Some(LogEnd::Complete))
    }

    pub(super) fn is_finished(&self) -> bool {
        self.state.locked().outcome.is_some()
    }

    /// Counts the whole log as unread, because what was sent may not have arrived.
    pub(super) fn mark_unread(&self) {
        self.update(|state| {
            state.read = state.start;
            state.received = state.start;
        });
    }

    pub(super) fn mark_answered(&self) {
        self.update(|state| state.is_answered = true);
    }

    pub(super) fn has_had_reader(&self) -> bool {
        self.state.locked().has_had_reader
    }

    pub(super) fn is_unattended(&self) -> bool {
        self.state.locked().readers == 0
    }

    pub(super) fn is_read(&self) -> bool {
        let state = self.state.locked();
        state.head.is_some() && state.read == state.end
    }

    pub(super) async fn wait_until_read(&self) {
        self.wait_for(|state| (state.read == state.end).then_some(())).await;
    }

    /// Waits until another chunk may be added. A reader sets the pace; without one, the log grows to `size_max`.
    pub(super) async fn wait_for_room(&self, size_max: usize) {
        let has_room = |state: &LogState| {
            let is_caught_up = state.read == state.end;
            if state.readers == 0 { state.size() < size_max } else { is_caught_up }
        };
        self.wait_for(|state| has_room(state).then_some(())).await;
    }

    /// Waits until the log has no reader. Returns since when, or `None` if the call needs none any more.
    pub(super) async fn wait_until_unattended(&self) -> Option<Instant> {
        self.wait_for(|state| {
            if state.readers > 0 {
                return None;
            }
            let left_at = *state.unattended_since.get_or_insert_with(Instant::now);
            Some((!state.is_released()).then_some(left_at))
        })
        .await
    }

    /// Completes when no reader is expected any more. Waits for one at most until `expires_at`.
    pub(super) async fn wait_until_abandoned(&self, expires_at: Option<Instant>) -> Abandonment {
        while let Some(left_at) = self.wait_until_unattended().await {
            let has_changed = self.wait_for(|state| {
                (state.unattended_since != Some(left_at) || state.is_released()).then_some(())
            });
            let deadline = expires_at.into_iter().fold(left_at + CALL_RETENTION, Instant::min);
            match timeout_at(deadline, has_changed).await {
                Ok(()) => {}
                Err(_) if expires_at == Some(deadline) => return Abandonment::TimedOut,
                Err(_) => return Abandonment::Unattended,
            }
        }
        Abandonment::Released
    }

    /// Copies the log out of the buffers that it points into.
    pub(super) fn compact(&self) {
        let mut state = self.state.locked();
        let mut body = Vec::with_capacity((state.end - state.start) as usize);
        for (_, chunk) in &state.chunks {
            body.extend_from_slice(chunk);
        }
        state.chunks = VecDeque::from([(state.start, body.into())]);
        if let Some(head) = &mut state.head {
            head.headers.shrink_to_fit();
        }
    }

    /// Returns the memory of the head and the body.
    pub(super) fn size(&self) -> usize {
        let state = self.state.locked();
        state.size() + state.head.as_ref().map_or(0, |head| head.headers.written_len_max())
    }

    /// Frees the response. The log then only shows that its call has run.
    pub(super) fn clear(&self) {
        self.update(LogState::clear);
    }

    /// Clears the log, unless it has had a reader since `left_at`. Returns whether it has.
    pub(super) fn clear_if_unattended(&self, left_at: Instant) -> bool {
        self.update(|state| {
            let is_unattended = state.unattended_since == Some(left_at);
            if is_unattended {
                state.clear();
            }
            is_unattended
        })
    }
}

/// Reads a log, and keeps its call from being abandoned.
#[derive(Debug)]
pub(crate) struct LogReader(Arc<ResponseLog>);

impl LogReader {
    pub(super) fn new(log: Arc<ResponseLog>) -> Self {
        log.update(|state| {
            state.readers += 1;
            state.has_had_reader = true;
            state.unattended_since = None;
        });
        Self(log)
    }

    /// Returns whether the log has, or may get, the body from `offset`.
    pub(crate) fn has(&self, offset: u64) -> bool {
        self.0.state.locked().has(offset)
    }

    pub(super) fn has_completed(&self) -> bool {
        self.0.has_completed()
    }

    /// Waits for the head. Returns `None` if the log will never have one.
    pub(crate) async fn head(&self) -> Option<Result<Head, Refusal>> {
        self.0
            .wait_for(|state| match (&state.head, state.outcome) {
                (Some(head), _) => Some(Some(Ok(head.clone()))),
                (None, Some(LogEnd::Refused(refusal))) => Some(Some(Err(refusal))),
                (None, Some(_)) => Some(None),
                (None, None) => None,
            })
            .await
    }

    /// Waits for the bytes at `offset`. Returns `None` at the body's end, and [`BodyError::Hop`] if the log lacks them.
    pub(super) async fn read(&self, offset: u64) -> Result<Option<Bytes>, BodyError> {
        let next = self.0.wait_for(|state| {
            if !state.has(offset) {
                return Some(Err(BodyError::Hop));
            }
            if offset < state.end {
                return Some(Ok(Some(state.read_at(offset))));
            }
            Some(match state.outcome? {
                LogEnd::Complete => Ok(None),
                LogEnd::Broken => Err(BodyError::Upstream),
                LogEnd::TimedOut => Err(BodyError::CallTimeout),
                LogEnd::Withdrawn => Err(BodyError::Withdrawn),
                LogEnd::Refused(_) | LogEnd::Lost => Err(BodyError::Hop),
            })
        });
        let next = next.await;
        self.0.changed.notify_waiters(); // the writer may have room now
        next
    }

    pub(crate) fn into_body(self, offset: u64) -> BodyStream {
        let reader = Arc::new(self);
        body_by_offset(offset, move |offset| {
            let reader = reader.clone();
            async move { reader.read(offset).await }
        })
    }
}

impl Drop for LogReader {
    fn drop(&mut self) {
        self.0.update(|state| state.readers -= 1);
    }
}

/// Returns a body whose chunks `read` fetches by their offsets, starting at `offset`.
pub(super) fn body_by_offset<F>(offset: u64, read: impl Fn(u64) -> F + Send + 'static) -> BodyStream
where
    F: Future<Output = Result<Option<Bytes>, BodyError>> + Send + 'static,
{
    let frames = try_unfold(offset, move |offset| {
        let reading = read(offset);
        async move {
            let Some(chunk) = reading.await? else { return Ok(None) };
            let next = offset + chunk.len() as u64;
            Ok(Some((Frame::data(chunk), next)))
        }
    });
    StreamBody::new(frames).into_body_stream()
}

/// Notices whether an event stream has ids, without parsing it.
#[derive(Clone, Copy, Debug, Default)]
struct EventIdWatch {
    has_id: bool,
    is_in_line: bool,
    is_in_event: bool,
}

impl EventIdWatch {
    /// May miss an id that is split across chunks, which only keeps the call for longer.
    fn advance(&mut self, chunk: &[u8]) {
        let Some(last) = chunk.last() else { return };
        self.has_id = self.has_id
            || (!self.is_in_line && chunk.starts_with(b"id:"))
            || memchr::memmem::find(chunk, b"\nid:").is_some();
        let is_empty_line = !self.is_in_line && chunk == b"\n";
        self.is_in_event = !(is_empty_line || chunk.ends_with(b"\n\n") || chunk.ends_with(b"\n\r\n"));
        self.is_in_line = *last != b'\n';
    }

    fn can_resume(self) -> bool {
        self.has_id && !self.is_in_event
    }
}
