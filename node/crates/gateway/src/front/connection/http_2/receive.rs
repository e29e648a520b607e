//! The body of an HTTP/2 request.
//!
//! h2 would hold an unread body frame by frame, where no limit of the node sees it. The stream's task therefore moves each
//! frame into an [`Inbox`], which joins small frames and counts against the node's [`BUDGET`]. The client may send more
//! only when the reader has taken data out, so a stalled reader stops its own stream and no other.

use super::LastHeard;
use bytes::{Bytes, BytesMut};
use h2::{FlowControl, RecvStream};
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::CONTENT_LENGTH;
use ringway_http::body::BodyError;
use ringway_http::budget::{BUDGET, Budget, BudgetExhausted, BudgetPriority, Permit};
use ringway_http::headers::parse_length;
use ringway_http::request::{ClientStream, Request};
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use tokio::time::Instant;

/// A shorter frame is copied if others wait, since it would keep a whole read buffer alive.
const JOINED_LEN_MAX: usize = 4 * 1024;

/// Returns the request, and the receiver of its body if it has one.
pub(super) fn request(
    request: hyper::Request<RecvStream>,
    last_heard: &LastHeard,
) -> (Request, Option<Receiver>) {
    let (head, mut stream) = request.into_parts();
    if stream.is_end_stream() {
        return (hyper::Request::from_parts(head, ClientStream::default()).into(), None);
    }

    let inbox = Arc::new(Mutex::new(Inbox::new(&BUDGET)));
    // h2 resets a stream whose data differs from this length.
    let remaining = head.headers.get(CONTENT_LENGTH).and_then(|len| parse_length(len.as_bytes()));
    let window = stream.flow_control().clone();
    let body = RequestStream { inbox: inbox.clone(), window, remaining, last_heard: last_heard.clone() };
    let receiver = Receiver { stream, inbox };
    (hyper::Request::from_parts(head, body.boxed()).into(), Some(receiver))
}

/// What has arrived of a body, and has not been read yet.
struct Inbox {
    chunks: VecDeque<Bytes>,
    /// Small frames that follow `chunks`.
    joined: BytesMut,
    len: usize,
    permit: Permit,
    /// The trailers or the error that follow the data, once the client has sent all.
    end: Option<Result<Option<HeaderMap>, BodyError>>,
    is_abandoned: bool,
    reader: Option<Waker>,
    receiver: Option<Waker>,
}

impl Inbox {
    fn new(budget: &'static Budget) -> Self {
        Self {
            chunks: VecDeque::new(),
            joined: BytesMut::new(),
            len: 0,
            permit: budget.permit(BudgetPriority::Request),
            end: None,
            is_abandoned: false,
            reader: None,
            receiver: None,
        }
    }

    fn push(&mut self, data: Bytes) -> Result<(), BudgetExhausted> {
        self.permit.grow_to(self.len + data.len())?;
        let is_first = self.len == 0;
        self.len += data.len();
        if data.len() < JOINED_LEN_MAX && !is_first {
            self.joined.extend_from_slice(&data);
        } else if !data.is_empty() {
            self.finish_joined();
            self.chunks.push_back(data);
        }
        Ok(())
    }

    fn pop(&mut self) -> Option<Bytes> {
        self.finish_joined();
        let data = self.chunks.pop_front()?;
        self.len -= data.len();
        if self.len == 0 {
            self.permit.release();
        }
        Some(data)
    }

    fn finish_joined(&mut self) {
        if !self.joined.is_empty() {
            self.chunks.push_back(std::mem::take(&mut self.joined).freeze());
        }
    }
}

/// Moves a stream's frames into its inbox.
pub(super) struct Receiver {
    stream: RecvStream,
    inbox: Arc<Mutex<Inbox>>,
}

impl Receiver {
    /// Resolves when the body has arrived, has failed, or has lost its reader.
    pub(super) async fn run(mut self) {
        poll_fn(|cx| {
            let mut inbox = self.inbox.locked();
            if inbox.is_abandoned {
                return Poll::Ready(());
            }

            match receive(&mut self.stream, &mut inbox, cx) {
                Poll::Ready(end) => inbox.end = Some(end),
                Poll::Pending => inbox.receiver = Some(cx.waker().clone()),
            }
            let has_ended = inbox.end.is_some();
            if (has_ended || inbox.len > 0)
                && let Some(reader) = inbox.reader.take()
            {
                reader.wake();
            }
            if has_ended { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// Moves all frames that have arrived. Returns the trailers at the body's end.
fn receive(
    stream: &mut RecvStream,
    inbox: &mut Inbox,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<HeaderMap>, BodyError>> {
    while let Some(data) = ready!(stream.poll_data(cx)) {
        let data = data.map_err(|_| BodyError::Client)?;
        inbox.push(data).map_err(|BudgetExhausted| BodyError::NoMemory)?;
    }
    stream.poll_trailers(cx).map_err(|_| BodyError::Client)
}

struct RequestStream {
    inbox: Arc<Mutex<Inbox>>,
    window: FlowControl,
    /// The bytes still to come, if the client has declared a length.
    remaining: Option<u64>,
    last_heard: LastHeard,
}

impl Body for RequestStream {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let mut inbox = this.inbox.locked();
        if let Some(data) = inbox.pop() {
            let _ = this.window.release_capacity(data.len()); // fails only on a closed stream
            this.remaining = this.remaining.map(|left| left.saturating_sub(data.len() as u64));
            *this.last_heard.locked() = Instant::now();
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        match &mut inbox.end {
            Some(Ok(trailers)) => Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(trailers)))),
            Some(Err(error)) => Poll::Ready(Some(Err(*error))),
            None => {
                inbox.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let inbox = self.inbox.locked();
        inbox.len == 0 && matches!(inbox.end, Some(Ok(None)))
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for RequestStream {
    fn drop(&mut self) {
        let mut inbox = self.inbox.locked();
        inbox.is_abandoned = true;
        if let Some(receiver) = inbox.receiver.take() {
            receiver.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_frames_are_joined_in_order() {
        static BUDGET: Budget = Budget::new(1024 * 1024);
        let mut inbox = Inbox::new(&BUDGET);
        let large = Bytes::from(vec![b'x'; JOINED_LEN_MAX]);
        for frame in ["".into(), "a".into(), "b".into(), "c".into(), large.clone(), "d".into()] {
            inbox.push(frame).expect("room");
        }
        let chunks = Vec::from_iter(std::iter::from_fn(|| inbox.pop()));
        assert_eq!(chunks, ["a".into(), "bc".into(), large, "d".into()]);
    }

    #[test]
    fn unread_data_counts_until_it_is_read() {
        static BUDGET: Budget = Budget::new(48 * 1024);
        let frame = Bytes::from(vec![0; 16 * 1024]);
        let mut inbox = Inbox::new(&BUDGET);
        let pushed = [(); 4].map(|()| inbox.push(frame.clone()).is_ok());
        assert_eq!((pushed, BUDGET.used()), ([true, true, true, false], 48 * 1024));
        while inbox.pop().is_some() {}
        assert_eq!(BUDGET.used(), 0);
    }
}
