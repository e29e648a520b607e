//! Sends a streaming request body, buffering its start in case the server refuses the stream.

use bytes::{Bytes, BytesMut};
use h2::{Reason, SendStream};
use hyper::body::Body;
use ringway_http::body::{BodyStream, full, with_prefix};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Size of the replay buffer. A refusal arrives within a round trip, during which the server's initial window (64 KiB
/// by default) bounds the upload.
pub(super) const REPLAY_LEN_MAX: usize = 256 * 1024;

pub(super) struct Upload {
    stream: SendStream<Bytes>,
    body: BodyStream,
    /// Data read from the body that waits for flow control.
    unsent: Bytes,
    /// All data that was sent; `None` if the body can't be replayed.
    sent: Option<BytesMut>,
    is_done: bool,
}

impl Upload {
    pub(super) fn new(stream: SendStream<Bytes>, body: BodyStream) -> Self {
        Self { stream, body, unsent: Bytes::new(), sent: Some(BytesMut::new()), is_done: false }
    }

    /// Sends the body until `response` resolves.
    pub(super) async fn run_until<T>(&mut self, mut response: impl Future<Output = T> + Unpin) -> T {
        poll_fn(|cx| {
            self.is_done = self.is_done || self.poll_send(cx).is_ready();
            Pin::new(&mut response).poll(cx)
        })
        .await
    }

    /// Returns a future that sends the rest of the body, if the response arrived before its end.
    pub(super) fn into_remainder(mut self) -> Option<impl Future> {
        self.sent = None;
        (!self.is_done).then(|| poll_fn(move |cx| self.poll_send(cx)))
    }

    /// Rebuilds the whole body for a retry, if it is still buffered.
    pub(super) fn rewind(self) -> Option<BodyStream> {
        Some(with_prefix(self.sent?.freeze(), with_prefix(self.unsent, self.body)))
    }

    /// Sends body data until none is left. Stream errors also surface through the response.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        while self.stream.poll_reset(cx).is_pending() {
            if self.unsent.is_empty() {
                match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                    Some(Ok(frame)) => match frame.into_trailers() {
                        Ok(trailers) => {
                            self.sent = None; // a replay would lack the trailers
                            return Poll::Ready(self.stream.send_trailers(trailers));
                        }
                        Err(frame) => self.unsent = frame.into_data().unwrap_or_default(),
                    },
                    Some(Err(_)) => {
                        self.sent = None;
                        self.stream.send_reset(Reason::CANCEL);
                        break;
                    }
                    None => {
                        self.body = full(Bytes::new()); // a replay must not poll an ended body
                        return Poll::Ready(self.stream.send_data(Bytes::new(), true));
                    }
                }
                continue;
            }

            self.stream.reserve_capacity(self.unsent.len());
            if self.stream.capacity() == 0 && ready!(self.stream.poll_capacity(cx)?).is_none() {
                break;
            }

            let data = self.unsent.split_to(self.stream.capacity().min(self.unsent.len()));
            match &mut self.sent {
                Some(sent) if sent.len() + data.len() <= REPLAY_LEN_MAX => sent.extend_from_slice(&data),
                Some(_) | None => self.sent = None,
            }
            self.stream.send_data(data, false)?;
        }
        Poll::Ready(Ok(()))
    }
}
