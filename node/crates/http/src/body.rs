//! Streamed bodies and their errors. [`poll_body`] makes a body from a source of chunks, and a [`Stage`] inspects or
//! changes one.

use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Frame, SizeHint};
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::mpsc;

/// Why a body was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    #[error("the connection to the upstream broke")]
    Upstream,
    #[error("the connection to the owner was lost")]
    Hop,
    /// The session or subscription belongs elsewhere now.
    #[error("the session has moved to another node")]
    Moved,
    #[error("a newer request has taken over the stream")]
    Displaced,
    /// The client's connection broke during its request.
    #[error("the client's connection broke")]
    Client,
    /// The unread part of a request does not fit the node's [budget](crate::budget).
    #[error("the node has no memory left for the unread request")]
    NoMemory,
    /// The entry node could not complete a partly sent response.
    #[error("the response could not be completed")]
    Response,
    #[error("the route's call_timeout has passed")]
    CallTimeout,
    #[error("the caller's access was withdrawn")]
    Withdrawn,
}

/// The next part of a body; `None` at its end.
pub type NextChunk = Option<Result<Bytes, BodyError>>;

/// A buffered or streamed body.
#[derive(Debug)]
pub enum BodyStream {
    /// A buffered body, the common case. Empty once read.
    Full(Bytes),
    Boxed(UnsyncBoxBody<Bytes, BodyError>),
}

/// Boxes any body as a [`BodyStream`], in the style of [`BodyExt`].
pub trait IntoBodyStream {
    fn into_body_stream(self) -> BodyStream;
}

impl<B: Body<Data = Bytes, Error = BodyError> + Send + 'static> IntoBodyStream for B {
    fn into_body_stream(self) -> BodyStream {
        BodyStream::Boxed(self.boxed_unsync())
    }
}

impl Body for BodyStream {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut *self {
            Self::Full(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Full(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Boxed(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Full(bytes) => bytes.is_empty(),
            Self::Boxed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Boxed(body) => body.size_hint(),
        }
    }
}

/// Returns a body of bytes that are already in memory.
pub fn full(bytes: impl Into<Bytes>) -> BodyStream {
    BodyStream::Full(bytes.into())
}

impl BodyStream {
    /// Returns the whole body if it is in memory.
    pub fn as_full(&self) -> Option<&Bytes> {
        match self {
            Self::Full(bytes) => Some(bytes),
            Self::Boxed(_) => None,
        }
    }

    /// Polls for the next chunk, skipping trailers.
    #[inline]
    pub fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        loop {
            let frame = ready!(Pin::new(&mut *self).poll_frame(cx)?);
            if let Ok(chunk) = frame.map(Frame::into_data).transpose() {
                return Poll::Ready(chunk.map(Ok));
            }
        }
    }

    /// Passes this body through `stage`. Both are dropped together, the body first.
    pub fn through(self, stage: impl Stage) -> Self {
        StagedBody { body: self, stage }.into_body_stream()
    }
}

/// What a [`Stage`] does to a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StageEffect {
    /// The stage changes nothing, so the body's length stays known.
    Observes,
    /// The stage forwards chunks and trailers unchanged, but may add chunks or end the body early.
    Interrupts,
    /// The stage replaces chunks and drops trailers.
    Rewrites,
}

/// One step that a body passes through.
pub trait Stage: Send + Unpin + 'static {
    const EFFECT: StageEffect;

    /// Called before each poll of the body. A ready value is yielded instead of polling the body.
    fn poll_interrupt(&mut self, _cx: &mut Context<'_>) -> Poll<NextChunk> {
        Poll::Pending
    }

    /// Called when the body has nothing to yield. A ready value is yielded instead of waiting.
    fn poll_stalled(&mut self, _cx: &mut Context<'_>) -> Poll<NextChunk> {
        Poll::Pending
    }

    /// Returns the bytes to forward for `chunk`, which may be none. May replace the `rest` of the body.
    fn on_chunk(&mut self, chunk: Bytes, _rest: &mut BodyStream) -> Result<Bytes, BodyError> {
        Ok(chunk)
    }

    /// Returns the bytes to add after the body's clean end. Called until it returns none.
    fn on_end(&mut self) -> Option<Bytes> {
        None
    }

    /// Called when the body fails.
    fn on_error(&mut self) {}
}

struct StagedBody<S> {
    body: BodyStream,
    stage: S,
}

impl<S: Stage> Body for StagedBody<S> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { body, stage } = self.get_mut();
        if let own @ Poll::Ready(_) = stage.poll_interrupt(cx) {
            return own.map_ok(Frame::data);
        }
        loop {
            let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx).map(Option::transpose) else {
                return stage.poll_stalled(cx).map_ok(Frame::data);
            };
            let Some(mut frame) = frame.inspect_err(|_| stage.on_error())? else {
                let last = stage.on_end().inspect(|_| *body = full(""));
                return Poll::Ready(last.map(|last| Ok(Frame::data(last))));
            };
            if let Some(chunk) = frame.data_mut() {
                *chunk = stage.on_chunk(std::mem::take(chunk), body)?;
            }
            if S::EFFECT != StageEffect::Rewrites || frame.data_ref().is_some_and(|chunk| !chunk.is_empty()) {
                return Poll::Ready(Some(Ok(frame)));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        S::EFFECT == StageEffect::Observes && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if S::EFFECT == StageEffect::Observes { self.body.size_hint() } else { SizeHint::default() }
    }
}

/// Returns a body whose chunks come from `poll`.
pub fn poll_body(
    poll: impl FnMut(&mut Context<'_>) -> Poll<NextChunk> + Send + Unpin + 'static,
) -> BodyStream {
    PollBody(poll).into_body_stream()
}

struct PollBody<F>(F);

impl<F: FnMut(&mut Context<'_>) -> Poll<NextChunk> + Unpin> Body for PollBody<F> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        (self.get_mut().0)(cx).map_ok(Frame::data)
    }
}

/// Returns a body that has no data and never ends.
pub fn pending_body() -> BodyStream {
    poll_body(|_| Poll::Pending)
}

/// Returns a body that yields a channel's chunks until all senders are dropped.
pub fn channel_body(mut chunks: mpsc::Receiver<Bytes>) -> BodyStream {
    poll_body(move |cx| chunks.poll_recv(cx).map(|chunk| chunk.map(Ok)))
}

/// Pops the next chunk from a queue. Large messages are sliced, so that later stages that copy chunks never hold a full
/// copy outside the memory budget.
pub fn pop_chunk(queue: &mut VecDeque<Bytes>) -> Option<Bytes> {
    const LEN_MAX: usize = 64 * 1024;
    let first = queue.front_mut()?;
    if first.len() > LEN_MAX { Some(first.split_to(LEN_MAX)) } else { queue.pop_front() }
}

/// Attaches `guard`, such as a permit, to a body so that both are dropped together.
pub fn with_guard<T: Send + Unpin + 'static>(body: BodyStream, guard: T) -> BodyStream {
    struct Guard<T>(T);
    impl<T: Send + Unpin + 'static> Stage for Guard<T> {
        const EFFECT: StageEffect = StageEffect::Observes;
    }
    body.through(Guard(guard))
}

/// Returns a body that declares `len` as its size. The receiver of the body checks that.
pub fn with_len(body: BodyStream, len: u64) -> BodyStream {
    SizedBody { body, remaining: len }.into_body_stream()
}

struct SizedBody {
    body: BodyStream,
    remaining: u64,
}

impl Body for SizedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)?);
        let len = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        self.remaining = self.remaining.saturating_sub(len as u64);
        Poll::Ready(frame.map(Ok))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}

/// Returns a body that yields the already read bytes `first`, then `rest`.
pub fn with_prefix(first: Bytes, rest: BodyStream) -> BodyStream {
    rest.through(Prefix(Some(first)))
}

struct Prefix(Option<Bytes>);

impl Stage for Prefix {
    const EFFECT: StageEffect = StageEffect::Interrupts;

    fn poll_interrupt(&mut self, _: &mut Context<'_>) -> Poll<NextChunk> {
        self.0.take().map_or(Poll::Pending, |first| Poll::Ready(Some(Ok(first))))
    }
}

/// Returns a body that ends when `signal` resolves: with `error`, or else cleanly.
pub fn until(
    body: BodyStream,
    signal: impl Future<Output = ()> + Send + 'static,
    error: Option<BodyError>,
) -> BodyStream {
    body.through(Until { signal: Some(Box::pin(signal)), error })
}

struct Until<F> {
    /// `None` once it has resolved.
    signal: Option<Pin<Box<F>>>,
    error: Option<BodyError>,
}

impl<F: Future + Send + 'static> Stage for Until<F> {
    const EFFECT: StageEffect = StageEffect::Interrupts;

    fn poll_interrupt(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        self.signal.take_if(|signal| signal.as_mut().poll(cx).is_ready());
        if self.signal.is_some() { Poll::Pending } else { Poll::Ready(self.error.map(Err)) }
    }
}
