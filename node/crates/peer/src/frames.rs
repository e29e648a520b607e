//! Messages on QUIC streams, and the raw body that may follow them.

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use proto::wire::{CodecError, FRAME_HEAD_LEN, FrameHead, FrameKind, StreamCode, WireMessage, codec};
use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use ringway_http::body::{BodyError, BodyStream, full, poll_body, with_guard};
use ringway_http::budget::{BUDGET, BudgetPriority};
use ringway_http::headers::Headers;
use ringway_http::join::split_small_body;
use ringway_http::payload::RequestBody;
use ringway_http::read_more::FIRST_READ_LEN;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use tokio_util::sync::CancellationToken;

/// The most bytes read from a stream at once; several packets.
const CHUNK_LEN_MAX: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error(transparent)]
    Read(ReadError),
    #[error(transparent)]
    Write(WriteError),
    #[error(transparent)]
    Codec(CodecError),
    /// The stream ended within a message.
    #[error("the stream ended in the middle of a message")]
    Truncated,
    #[error("the body exceeds the size limit")]
    TooLarge,
}

/// A received message that is not decoded yet. The decoded message may borrow from these bytes.
pub struct Frame {
    pub kind: FrameKind,
    payload: Bytes,
}

impl Frame {
    pub(crate) fn from_bytes(bytes: &Bytes) -> Option<Self> {
        let (head, payload) = bytes.split_first_chunk()?;
        let head = FrameHead::read(*head).ok().filter(|head| head.len == payload.len())?;
        Some(Self { kind: head.kind, payload: bytes.slice_ref(payload) })
    }

    pub fn read<'a, M: WireMessage + Deserialize<'a>>(&'a self) -> Result<M, FrameError> {
        codec::decode_payload(self.kind, &self.payload).map_err(FrameError::Codec)
    }

    /// Returns the frame as it was sent.
    pub fn to_bytes(&self) -> Vec<u8> {
        let head = FrameHead { kind: self.kind, len: self.payload.len() };
        [&head.write()[..], &self.payload].concat()
    }

    /// Returns the payload if this is a gossip message.
    pub(crate) fn into_gossip(self) -> Result<Bytes, FrameError> {
        if self.kind == FrameKind::Gossip {
            Ok(self.payload)
        } else {
            Err(FrameError::Codec(CodecError::Unexpected(self.kind)))
        }
    }
}

/// Returns the wire form of `headers`.
#[inline]
pub fn encode_headers(headers: &Headers) -> proto::wire::Headers<'_> {
    let mut pairs = Vec::with_capacity(16); // enough for most messages
    pairs.extend(headers.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
    pairs
}

/// The reason why the peer has stopped reading a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamStopReason {
    /// The peer cancelled the stream: its client disconnected, or it has read enough.
    ByCode(VarInt),
    /// The connection to the other node broke.
    ConnectionLost,
    /// The stream was finished, and the peer has acknowledged all data.
    Acknowledged,
}

/// The sending half of a stream. Dropping it before [`finish`](Self::finish) resets the stream, so that a truncated
/// message never looks complete.
pub struct FrameWriter {
    send: SendStream,
    reset_code: StreamCode,
    finished: bool,
}

impl FrameWriter {
    pub fn new(send: SendStream, reset_code: StreamCode) -> Self {
        Self { send, reset_code, finished: false }
    }

    pub async fn write_message<M: WireMessage + Serialize>(&mut self, message: &M) -> Result<(), FrameError> {
        let frame = self.encode(message).map_err(FrameError::Codec)?;
        self.send.write_all(&frame).await.map_err(FrameError::Write)
    }

    /// Encodes a message without sending it.
    pub fn encode<M: WireMessage + Serialize>(&self, message: &M) -> Result<Vec<u8>, CodecError> {
        codec::encode_frame(message)
    }

    /// Like [`encode`](Self::encode), but moves a small `body` behind the message, which saves a write.
    pub fn encode_with_body<M: WireMessage + Serialize>(
        &self,
        message: &M,
        body: &mut BodyStream,
    ) -> Result<Bytes, CodecError> {
        let mut frame = self.encode(message)?;
        if let Some((joined, [])) = body.as_full().map(|body| split_small_body(body)) {
            frame.extend_from_slice(joined);
            *body = BodyStream::Full(Bytes::new());
        }
        Ok(frame.into())
    }

    pub async fn write_chunk(&mut self, bytes: Bytes) -> Result<(), FrameError> {
        self.send.write_chunk(bytes).await.map_err(FrameError::Write)
    }

    /// Sends a body and finishes the stream. Resets the stream if `leaving` is cancelled first.
    pub async fn write_body(mut self, mut body: BodyStream, leaving: Option<&CancellationToken>) {
        loop {
            let frame = match leaving {
                None => body.frame().await,
                Some(leaving) => match leaving.run_until_cancelled(body.frame()).await {
                    Some(frame) => frame,
                    None => return self.reset(StreamCode::Leaving),
                },
            };
            match frame {
                Some(Ok(frame)) => {
                    let Ok(bytes) = frame.into_data() else { continue };
                    if self.write_chunk(bytes).await.is_err() {
                        return;
                    }
                }
                Some(Err(BodyError::Moved)) => return self.reset(StreamCode::Leaving),
                Some(Err(BodyError::Displaced)) => return self.reset(StreamCode::Displaced),
                Some(Err(BodyError::Withdrawn)) => return self.reset(StreamCode::Withdrawn),
                Some(Err(_)) => return,
                None => return self.finish(),
            }
        }
    }

    #[inline]
    pub fn finish(mut self) {
        self.finished = true;
        let _ = self.send.finish(); // fails only if the stream has failed already
    }

    /// Resolves when the other end stops reading or is gone.
    pub fn stopped(&self) -> impl Future<Output = StreamStopReason> + use<> {
        let stopped = self.send.stopped();
        async move {
            match stopped.await {
                Ok(Some(code)) => StreamStopReason::ByCode(code),
                Ok(None) => StreamStopReason::Acknowledged,
                Err(_) => StreamStopReason::ConnectionLost,
            }
        }
    }

    /// Resets the stream with `code` instead of the default.
    pub fn reset(mut self, code: StreamCode) {
        self.reset_code = code;
    }
}

impl Drop for FrameWriter {
    fn drop(&mut self) {
        if !self.finished {
            let _ = self.send.reset(VarInt::from_u32(self.reset_code as u32));
        }
    }
}

/// The receiving half of a stream: read message by message, and then as a body.
pub struct FrameReader {
    recv: RecvStream,
    /// Bytes that were received but not read yet.
    buffered: Bytes,
}

impl FrameReader {
    pub fn new(recv: RecvStream) -> Self {
        Self { recv, buffered: Bytes::new() }
    }

    pub async fn read_frame(&mut self) -> Result<Frame, FrameError> {
        self.fill(FRAME_HEAD_LEN).await?;
        let head = self.buffered.first_chunk().expect("the buffer holds a whole head");
        let head = FrameHead::read(*head).map_err(FrameError::Codec)?;
        self.buffered.advance(FRAME_HEAD_LEN);
        Ok(Frame { kind: head.kind, payload: self.read_exact(head.len).await? })
    }

    /// Returns the next chunk of the body, or `None` at its clean end.
    pub async fn read_chunk(&mut self) -> Result<Option<Bytes>, ReadError> {
        if !self.buffered.is_empty() {
            return Ok(Some(std::mem::take(&mut self.buffered)));
        }
        Ok(self.recv.read_chunk(CHUNK_LEN_MAX, true).await?.map(|chunk| chunk.bytes))
    }

    /// Reads the whole body, up to `len_max` bytes. Returns `None` if it exceeds the memory budget.
    pub async fn read_to_end(&mut self, len_max: usize) -> Result<Option<Bytes>, FrameError> {
        let mut permit = BUDGET.permit(BudgetPriority::Request);
        let first = self.read_chunk().await.map_err(FrameError::Read)?.unwrap_or_default();
        let mut len = first.len();
        // Concatenated once at the end, since a growing buffer would copy repeatedly.
        let mut others = Vec::new();
        loop {
            if permit.grow_to(len).is_err() {
                return Ok(None);
            }
            let Some(chunk) = self.read_chunk().await.map_err(FrameError::Read)? else { break };
            len += chunk.len();
            if len > len_max {
                return Err(FrameError::TooLarge);
            }
            others.push(chunk);
        }

        if others.is_empty() {
            return Ok(Some(permit.attach(first)));
        }
        others.insert(0, first);
        Ok(Some(permit.attach(others.concat().into())))
    }

    /// Converts the rest of the stream into a streaming payload.
    pub async fn into_payload(mut self) -> Result<RequestBody, FrameError> {
        match self.read_chunk().await.map_err(FrameError::Read)? {
            None => Ok(RequestBody::Buffered(Bytes::new())),
            Some(first) => {
                self.buffered = first;
                Ok(RequestBody::streaming(self.into_body()))
            }
        }
    }

    /// Returns the rest of the stream as a body. Dropping it early makes the peer stop sending.
    pub fn into_body(mut self) -> BodyStream {
        // `read_chunk` is cancel-safe, so each poll can create a new future.
        poll_body(move |cx| {
            pin!(self.read_chunk()).poll(cx).map(|chunk| chunk.map_err(body_error).transpose())
        })
    }

    /// Returns the rest of the stream as a body in memory if all of it has arrived, as most responses have. Otherwise
    /// returns a streamed body, which holds `guard`.
    ///
    /// Waits for a body that `is_ready` at its sender. QUIC interleaves the packets of concurrent responses, so such a body
    /// often ends a few packets after its head.
    pub(super) async fn into_guarded_body(
        mut self,
        is_ready: bool,
        guard: impl Send + Unpin + 'static,
    ) -> BodyStream {
        let mut arrived = SmallVec::<Bytes, 4>::new();
        let mut len = 0;
        let mut rest = loop {
            if len > FIRST_READ_LEN {
                break self.into_body();
            }
            let next = if is_ready {
                Poll::Ready(self.read_chunk().await)
            } else {
                pin!(self.read_chunk()).poll(&mut Context::from_waker(Waker::noop()))
            };
            match next {
                Poll::Ready(Ok(Some(chunk))) => {
                    len += chunk.len();
                    arrived.push(chunk);
                }
                Poll::Ready(Ok(None)) if arrived.len() == 1 => return full(arrived.remove(0)),
                Poll::Ready(Ok(None)) => return full(arrived.concat()),
                Poll::Pending => break self.into_body(),
                // quinn reports a reset only once.
                Poll::Ready(Err(error)) => {
                    let error = body_error(error);
                    break poll_body(move |_| Poll::Ready(Some(Err(error))));
                }
            }
        };

        let mut arrived = arrived.into_iter();
        let body = poll_body(move |cx| match arrived.next() {
            Some(chunk) => Poll::Ready(Some(Ok(chunk))),
            None => rest.poll_chunk(cx),
        });
        with_guard(body, guard)
    }

    pub(super) async fn read_exact(&mut self, len: usize) -> Result<Bytes, FrameError> {
        if self.buffered.len() < len {
            self.fill(len).await?;
        }
        Ok(self.buffered.split_to(len))
    }

    /// Reads until at least `len` bytes are buffered.
    async fn fill(&mut self, len: usize) -> Result<(), FrameError> {
        if self.buffered.is_empty() {
            let chunk = self.recv.read_chunk(CHUNK_LEN_MAX, true).await.map_err(FrameError::Read)?;
            self.buffered = chunk.ok_or(FrameError::Truncated)?.bytes;
        }
        if self.buffered.len() < len {
            let mut gathered = BytesMut::from(std::mem::take(&mut self.buffered));
            while gathered.len() < len {
                let chunk = self.recv.read_chunk(CHUNK_LEN_MAX, true).await.map_err(FrameError::Read)?;
                gathered.extend_from_slice(&chunk.ok_or(FrameError::Truncated)?.bytes);
            }
            self.buffered = gathered.freeze();
        }
        Ok(())
    }
}

fn body_error(error: ReadError) -> BodyError {
    let is_reset = |code: StreamCode| error == ReadError::Reset(VarInt::from_u32(code as u32));
    if is_reset(StreamCode::UpstreamBroke) {
        BodyError::Upstream
    } else if is_reset(StreamCode::ClientGone) {
        BodyError::Client
    } else if is_reset(StreamCode::Displaced) {
        BodyError::Displaced
    } else if is_reset(StreamCode::Withdrawn) {
        BodyError::Withdrawn
    } else {
        BodyError::Hop
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::SERVER_NAME;
    use crate::test_support::{TEST_TIMEOUT, endpoint, wait_until};
    use quinn::Connection;

    /// A stream from another node whose first byte was read as a head, and whose body begins with `first`.
    struct Arrival {
        send: SendStream,
        reader: FrameReader,
        connection: Connection,
    }

    async fn arrival() -> Arrival {
        let (a, b) = (endpoint("a", &[1]), endpoint("b", &[1]));
        let addr = b.local_addr().expect("a bound socket");
        let dialling = a.quic.connect_with(a.credentials().client.clone(), addr, SERVER_NAME);
        let accepting = async { b.quic.accept().await.expect("an open endpoint").await };
        let (sender, connection) = tokio::join!(dialling.expect("a good address"), accepting);
        let connection = connection.expect("a peer");
        let mut send = sender.expect("a peer").open_uni().await.expect("a stream");
        send.write_all(b"-first").await.expect("a reader");
        let mut reader = FrameReader::new(connection.accept_uni().await.expect("a stream"));
        reader.read_exact(1).await.expect("a head");
        Arrival { send, reader, connection }
    }

    async fn collect(body: BodyStream) -> Result<Bytes, BodyError> {
        Ok(tokio::time::timeout(TEST_TIMEOUT, body.collect()).await.expect("an end")?.to_bytes())
    }

    #[tokio::test]
    async fn fully_received_body_is_buffered() {
        for rest in [String::new(), "x".repeat(15_000)] {
            let Arrival { mut send, reader, connection: _open } = arrival().await;
            send.write_all(rest.as_bytes()).await.expect("a reader");
            send.finish().expect("an open stream");
            send.stopped().await.expect("an acknowledgement");
            assert_eq!(
                *reader.into_guarded_body(false, ()).await.as_full().expect("a full body"),
                format!("first{rest}")
            );
        }
    }

    #[tokio::test]
    async fn body_continues_after_the_chunks_that_have_arrived() {
        let Arrival { mut send, reader, connection: _open } = arrival().await;
        send.write_all(b", second").await.expect("a reader");
        let body = reader.into_guarded_body(false, ()).await;
        send.write_all(b", third").await.expect("a reader");
        send.finish().expect("an open stream");
        assert_eq!(collect(body).await.expect("a whole body"), "first, second, third");
    }

    #[tokio::test]
    async fn ready_body_is_awaited_up_to_a_limit() {
        for (len, is_gathered) in [(15_000, true), (FIRST_READ_LEN, false)] {
            let Arrival { mut send, reader, connection: _open } = arrival().await;
            let rest = "x".repeat(len);
            let sending = async {
                send.write_all(rest.as_bytes()).await.expect("a reader");
                send.finish().expect("an open stream");
            };
            let (body, ()) = tokio::join!(biased; reader.into_guarded_body(true, ()), sending);
            assert_eq!(body.as_full().is_some(), is_gathered);
            assert_eq!(collect(body).await.expect("a whole body"), format!("first{rest}"));
        }
    }

    #[tokio::test]
    async fn reset_body_never_looks_complete() {
        for (has_arrived, is_ready) in [(false, false), (true, false), (false, true), (true, true)] {
            let Arrival { mut send, reader, connection } = arrival().await;
            send.reset(VarInt::from_u32(StreamCode::UpstreamBroke as u32)).expect("an open stream");
            if has_arrived {
                wait_until("the reset arrives", || connection.stats().frame_rx.reset_stream > 0).await;
            }
            assert_eq!(collect(reader.into_guarded_body(is_ready, ()).await).await, Err(BodyError::Upstream));
        }
    }
}
