//! Ensures that each event stream of a session has one reader. SDK servers give a second reader a 409, or block it,
//! until they notice that the first is gone, which a disconnected client can't force. So the newest reader wins and the
//! previous one is *displaced*: its upstream connection is closed before the new request is sent.
//!
//! The entry node decides what a displaced client gets (`front::response::reattach`).

use super::parked_stream::ParkedStream;
use crate::timers::CLOSE_NOTICE_TIME;
use bytes::Bytes;
use ringway_http::body::{BodyError, BodyStream, NextChunk};
use ringway_runtime::MutexExt;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionStream {
    /// The server's standalone (GET) stream.
    Standalone,
    /// The response to the call with this number.
    Call(u64),
}

/// The stream readers of one session.
#[derive(Debug, Default)]
pub(super) struct StreamReaders(Mutex<ReaderList>);

#[derive(Debug, Default)]
struct ReaderList {
    readers: Vec<Arc<StreamReader>>,
    /// When the last displaced reader's connection was closed.
    closed: Option<Instant>,
    /// Whether this node no longer owns the session.
    is_gone: bool,
    parked: Option<Arc<ParkedStream>>,
    /// Whether the standalone stream's latest reader waits for a server instead of reading from one.
    is_silent: bool,
}

/// A stream's reader, registered before its request is sent upstream.
#[derive(Debug)]
struct StreamReader {
    /// `None` if the stream is unknown, in which case no reader is displaced.
    stream: Option<SessionStream>,
    /// Shared by successive readers of a stream, to serialize their requests.
    turn: Arc<Semaphore>,
    state: Mutex<ReaderState>,
}

#[derive(Default)]
struct ReaderState {
    /// The upstream's response, once it has arrived. Stored here rather than in the forwarding task, which may be
    /// blocked on a stalled client.
    body: Option<BodyStream>,
    ended: Option<BodyError>,
    /// Wakes the task that forwards or awaits the response.
    waker: Option<Waker>,
}

/// The right to read a stream; released on drop.
#[derive(Debug)]
pub(super) struct ReadPermit {
    readers: Arc<StreamReaders>,
    reader: Arc<StreamReader>,
    /// Held until the upstream has responded.
    turn: Option<OwnedSemaphorePermit>,
    /// Whether the stream's previous reader had no connection to the server.
    pub(super) follows_silence: bool,
}

impl StreamReaders {
    /// Registers a new reader, displacing the stream's previous one. Returns `None` if the session is gone.
    pub(super) fn admit(self: &Arc<Self>, stream: Option<SessionStream>) -> Option<ReadPermit> {
        let mut list = self.0.locked();
        if list.is_gone {
            return None;
        }
        let previous = list.readers.iter().position(|other| stream.is_some() && other.stream == stream);
        let previous = previous.map(|index| list.readers.swap_remove(index));
        if previous.as_ref().is_some_and(|previous| previous.end(BodyError::Displaced)) {
            list.closed = Some(Instant::now());
        }
        let turn = previous.map_or_else(|| Arc::new(Semaphore::new(1)), |previous| previous.turn.clone());
        let reader = Arc::new(StreamReader { stream, turn, state: Mutex::default() });
        list.readers.push(reader.clone());
        let mut follows_silence = false;
        if stream == Some(SessionStream::Standalone) {
            follows_silence = std::mem::take(&mut list.is_silent);
        }
        Some(ReadPermit { readers: self.clone(), reader, turn: None, follows_silence })
    }

    /// Registers a reader of the standalone stream that waits for a server.
    pub(super) fn admit_silent(self: &Arc<Self>) -> Option<ReadPermit> {
        let permit = self.admit(Some(SessionStream::Standalone))?;
        self.0.locked().is_silent = true;
        Some(permit)
    }

    /// Ends the stream that waits for a server, so that its entry node asks for the new server's.
    pub(super) fn end_silence(&self) {
        let list = self.0.locked();
        let standalone = list.readers.iter().find(|reader| reader.stream == Some(SessionStream::Standalone));
        if let Some(reader) = standalone.filter(|_| list.is_silent) {
            reader.end(BodyError::Moved);
        }
    }

    /// Ends all streams, because this node no longer owns the session.
    pub(super) fn end(&self) {
        let mut list = self.0.locked();
        list.is_gone = true;
        if let Some(parked) = list.parked.take() {
            parked.close();
        }
        for reader in std::mem::take(&mut list.readers) {
            reader.end(BodyError::Moved);
        }
    }

    /// Returns whether this node has lost the session.
    pub(super) fn is_closed(&self) -> bool {
        self.0.locked().is_gone
    }
}

impl StreamReader {
    /// Closes the upstream connection. Returns whether there was one.
    fn end(&self, why: BodyError) -> bool {
        let mut state = self.state.locked();
        state.ended.get_or_insert(why);
        let body = state.body.take();
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        body.is_some()
    }

    /// Stores the upstream's response, or hands it back if this reader is already displaced.
    fn set_body(&self, body: BodyStream) -> Option<BodyStream> {
        let mut state = self.state.locked();
        match state.ended {
            Some(_) => Some(body),
            None => state.body.replace(body),
        }
    }

    fn poll(&self, cx: &Context<'_>) -> Result<MutexGuard<'_, ReaderState>, BodyError> {
        let mut state = self.state.locked();
        if let Some(why) = state.ended {
            return Err(why);
        }
        if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            state.waker = Some(cx.waker().clone());
        }
        Ok(state)
    }
}

impl ReadPermit {
    /// Waits until a request to the upstream can succeed.
    pub(super) async fn await_turn(&mut self) -> Result<(), BodyError> {
        let turn = self.reader.turn.clone().acquire_owned();
        self.turn = tokio::select! {
            biased;
            why = self.ended() => return Err(why),
            turn = turn => turn.ok(), // the semaphore is never closed
        };
        if let Some(ready_at) = self.ready_at() {
            tokio::time::sleep_until(ready_at).await;
        }
        Ok(())
    }

    /// Returns when the upstream will have noticed that the previous readers are gone.
    fn ready_at(&self) -> Option<Instant> {
        self.readers.0.locked().closed.map(|closed| closed + CLOSE_NOTICE_TIME)
    }

    /// Returns the session's slot for an unread standalone stream, unless the session is gone.
    pub(super) fn parked_stream(&self) -> Option<Arc<ParkedStream>> {
        let mut list = self.readers.0.locked();
        let is_usable = !list.is_gone && self.reader.stream == Some(SessionStream::Standalone);
        is_usable.then(|| list.parked.get_or_insert_default().clone())
    }

    pub(super) fn record_close(&self) {
        self.readers.0.locked().closed = Some(Instant::now());
    }

    /// Waits until the reader is displaced or its session is lost.
    pub(super) async fn ended(&self) -> BodyError {
        poll_fn(|cx| self.reader.poll(cx).map_or_else(Poll::Ready, |_| Poll::Pending)).await
    }

    /// Polls the upstream's next chunk, preceded by whatever `first` returns.
    pub(super) fn poll_next(
        &self,
        cx: &mut Context<'_>,
        first: impl FnOnce() -> Option<Bytes>,
    ) -> Poll<NextChunk> {
        let mut state = self.reader.poll(cx)?;
        if let Some(first) = first() {
            return Poll::Ready(Some(Ok(first)));
        }
        state.body.as_mut().map_or(Poll::Ready(None), |body| body.poll_chunk(cx))
    }

    /// Returns whether the reader was displaced or its session lost.
    pub(super) fn has_ended(&self) -> bool {
        self.reader.state.locked().ended.is_some()
    }

    /// Stores the upstream's response, and lets the next reader send its request. Returns whether Ringway's own
    /// notifications may come first, which excludes the streams of calls.
    pub(super) fn begin(&mut self, body: BodyStream) -> bool {
        if let Some(unread) = self.reader.set_body(body) {
            drop(unread);
            self.record_close();
        }
        self.turn = None;
        !matches!(self.reader.stream, Some(SessionStream::Call(_)))
    }
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        let mut list = self.readers.0.locked();
        list.readers.retain(|reader| !Arc::ptr_eq(reader, &self.reader));
        if self.reader.end(BodyError::Client) {
            list.closed = Some(Instant::now());
        }
    }
}

impl std::fmt::Debug for ReaderState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State").field("ended", &self.ended).finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use ringway_http::body::{full, with_guard};

    const CALL: SessionStream = SessionStream::Call(7);

    pub(crate) fn admit(readers: &Arc<StreamReaders>, stream: Option<SessionStream>) -> ReadPermit {
        readers.admit(stream).expect("the session is here")
    }

    /// Gives the reader a response. The returned `Arc`'s count shows when that is dropped.
    fn respond(permit: &ReadPermit) -> Arc<()> {
        let held = Arc::new(());
        assert!(permit.reader.set_body(with_guard(full("x"), held.clone())).is_none(), "it is over");
        held
    }

    fn why(permit: &ReadPermit) -> Option<BodyError> {
        permit.reader.state.locked().ended
    }

    #[tokio::test]
    async fn newest_reader_displaces_previous_one() {
        let readers = Arc::<StreamReaders>::default();
        let own = admit(&readers, Some(SessionStream::Standalone));
        let call = admit(&readers, Some(CALL));
        let unknown = admit(&readers, None);
        let held = respond(&own);
        let newer = admit(&readers, Some(SessionStream::Standalone));
        // Dropped without being polled, since its client may have stopped reading.
        assert_eq!(Arc::strong_count(&held), 1);
        assert_eq!(own.ended().await, BodyError::Displaced);
        assert_eq!([&call, &unknown, &newer].map(why), [None; 3]);

        let _another_call = admit(&readers, Some(SessionStream::Call(8)));
        let _another = admit(&readers, None);
        assert_eq!([&call, &unknown, &newer].map(why), [None; 3]);
        let _resumed = admit(&readers, Some(CALL));
        assert_eq!(call.ended().await, BodyError::Displaced);
    }

    #[tokio::test]
    async fn new_reader_waits_only_after_a_close() {
        let readers = Arc::<StreamReaders>::default();
        let pending = admit(&readers, Some(SessionStream::Standalone));
        let newer = admit(&readers, Some(SessionStream::Standalone));
        assert!(pending.ready_at().is_none() && newer.ready_at().is_none(), "no connection was closed");
        let _held = respond(&newer);
        assert!(admit(&readers, Some(SessionStream::Standalone)).ready_at().is_some());
        let left = admit(&readers, Some(CALL));
        let held = respond(&left);
        drop(left);
        assert_eq!(Arc::strong_count(&held), 1);
        assert!(admit(&readers, Some(CALL)).ready_at().is_some());
    }

    #[tokio::test]
    async fn reader_displaced_before_response_reads_nothing() {
        let readers = Arc::<StreamReaders>::default();
        let mut first = admit(&readers, Some(SessionStream::Standalone));
        first.await_turn().await.expect("no earlier reader");
        let ended = ringway_runtime::spawn(async move { (first.ended().await, first) });
        tokio::task::yield_now().await;

        let mut newer = admit(&readers, Some(SessionStream::Standalone));
        let (why, first) = ended.await.expect("no panic");
        assert_eq!(why, BodyError::Displaced);
        assert!(first.reader.set_body(full("x")).is_some());

        // The newer reader waits for the first one's response, unless it is displaced itself.
        let mut turn = Box::pin(newer.await_turn());
        let mut newest = admit(&readers, Some(SessionStream::Standalone));
        assert_eq!((&mut turn).await, Err(BodyError::Displaced));
        let mut turn = Box::pin(newest.await_turn());
        let mut cx = Context::from_waker(Waker::noop());
        assert!(turn.as_mut().poll(&mut cx).is_pending());
        drop(first);
        assert_eq!(turn.await, Ok(()));
    }

    #[tokio::test]
    async fn new_server_ends_only_a_silent_stream() {
        let readers = Arc::<StreamReaders>::default();
        let call = admit(&readers, Some(CALL));
        let silent = readers.admit_silent().expect("the session is here");
        readers.end_silence();
        assert_eq!([&silent, &call].map(why), [Some(BodyError::Moved), None]);

        let reading = admit(&readers, Some(SessionStream::Standalone));
        readers.end_silence();
        assert_eq!((reading.follows_silence, why(&reading)), (true, None));
        assert!(!admit(&readers, Some(SessionStream::Standalone)).follows_silence);
    }

    #[tokio::test]
    async fn losing_a_session_ends_its_streams() {
        let readers = Arc::<StreamReaders>::default();
        let own = admit(&readers, Some(SessionStream::Standalone));
        let call = admit(&readers, Some(CALL));
        readers.end();
        assert_eq!((own.ended().await, call.ended().await), (BodyError::Moved, BodyError::Moved));
        assert!(readers.admit(None).is_none());
    }
}
