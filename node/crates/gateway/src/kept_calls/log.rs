//! The response to one call, written once and read from any offset.

use crate::timers::CALL_RETENTION;
use bytes::Bytes;
use futures_util::stream::try_unfold;
use http_body_util::StreamBody;
use hyper::StatusCode;
use hyper::body::Frame;
use proto::wire::Refusal;
use ringway_http::body::{BodyError, BodyStream, IntoBodyStream};
use ringway_http::budget::REPLAYED_LEN_MAX;
use ringway_http::headers::Headers;
use ringway_http::response::{Response, ResponseHead};
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

/// How much of a response is kept behind its readers, and how much is read ahead while it has none.
pub(super) const WINDOW_LEN: usize = REPLAYED_LEN_MAX;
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
    /// The upstream that has responded, if the entry node has asked for its name.
    pub(crate) upstream: Option<String>,
}

impl Head {
    /// Also names the upstream in the current request's context.
    pub(crate) fn into_response(self, body: BodyStream) -> Response {
        let Self { status, headers, upstream } = self;
        if let Some(upstream) = upstream {
            ringway_log::request_context::set_upstream(upstream.into());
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
    /// This node has no more of the response. Another node, or the server, may have.
    Lost,
}

/// Why a call is no longer read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Abandonment {
    /// Its client has the answer, or resumes at the server.
    Released,
    /// No reader has come in time, or too many calls wait for one.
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
    /// The size beyond which received bytes are dropped.
    window: usize,
    outcome: Option<LogEnd>,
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
        self.trim(offset);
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

    /// Drops chunks before the offset `received`, until the log fits its window.
    fn trim(&mut self, received: u64) {
        while self.size() > self.window
            && let Some((offset, chunk)) = self.chunks.front()
            && offset + chunk.len() as u64 <= received
        {
            self.start += chunk.len() as u64;
            self.chunks.pop_front();
        }
    }
}

// The writer's side.
impl ResponseLog {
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
    pub(super) fn append(&self, chunk: Bytes, is_sent: bool, window: usize) -> usize {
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
            state.window = window;
            if is_sent {
                state.read = state.end;
                state.trim(state.end);
            }
            state.size()
        })
    }

    /// Only the first end counts.
    pub(super) fn finish(&self, end: LogEnd) {
        self.update(|state| _ = state.outcome.get_or_insert(end));
    }

    pub(super) fn is_finished(&self) -> bool {
        self.state.locked().outcome.is_some()
    }

    /// Counts the whole log as unread, because what was sent may not have arrived.
    pub(super) fn mark_unread(&self) {
        self.update(|state| state.read = state.start);
    }

    pub(super) fn mark_answered(&self) {
        self.update(|state| state.is_answered = true);
    }

    pub(super) fn has_had_reader(&self) -> bool {
        self.state.locked().has_had_reader
    }

    pub(super) fn is_read(&self) -> bool {
        let state = self.state.locked();
        state.head.is_some() && state.read == state.end
    }

    pub(super) async fn wait_until_read(&self) {
        self.wait_for(|state| (state.read == state.end).then_some(())).await;
    }

    /// Waits until another chunk may be added. A reader sets the pace; without one, the log fills its `window`.
    pub(super) async fn wait_for_room(&self, window: usize) {
        let has_room =
            |state: &LogState| state.read == state.end || (state.readers == 0 && state.size() < window);
        self.wait_for(|state| has_room(state).then_some(())).await;
    }

    /// Completes when no reader is expected any more. A log holds one of the `permits` while it has no reader, and waits
    /// for one at most until `expires_at`.
    pub(super) async fn wait_until_abandoned(
        &self,
        permits: &Semaphore,
        expires_at: Option<Instant>,
    ) -> Abandonment {
        loop {
            let left_at = self
                .wait_for(|state| {
                    (state.readers == 0).then(|| *state.unattended_since.get_or_insert_with(Instant::now))
                })
                .await;
            let Ok(_permit) = permits.try_acquire() else {
                tracing::warn!("too many calls have lost their client; this one is not kept");
                return Abandonment::Unattended;
            };

            let is_wanted = self.wait_for(|state| {
                if state.unattended_since != Some(left_at) {
                    return Some(true);
                }
                // The next reader goes to the server, and some servers would make that reader wait for this one.
                let resumes_at_server = state.server_ids.is_some_and(EventIdWatch::can_resume);
                (state.is_answered || resumes_at_server).then_some(false)
            });
            let deadline = expires_at.into_iter().fold(left_at + CALL_RETENTION, Instant::min);
            match timeout_at(deadline, is_wanted).await {
                Ok(true) => {}
                Ok(false) => return Abandonment::Released,
                Err(_) if expires_at == Some(deadline) => return Abandonment::TimedOut,
                Err(_) => return Abandonment::Unattended,
            }
        }
    }

    /// Copies the log out of the buffers that it points into, and returns its size.
    pub(super) fn compact(&self) -> usize {
        let mut state = self.state.locked();
        let mut body = Vec::with_capacity((state.end - state.start) as usize);
        for (_, chunk) in &state.chunks {
            body.extend_from_slice(chunk);
        }
        state.chunks = VecDeque::from([(state.start, body.into())]);

        let Some(head) = &mut state.head else { return state.size() };
        head.headers.shrink_to_fit();
        head.headers.written_len_max() + state.size()
    }

    /// Frees the response. The log then only shows that its call has run.
    pub(super) fn clear(&self) {
        self.update(|state| {
            state.head = None;
            state.chunks = VecDeque::new();
            state.start = state.end;
            state.read = state.end;
            state.outcome = Some(LogEnd::Lost);
        });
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
