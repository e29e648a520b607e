//! The SSE body for one sessionless request, which ends with its response.

use super::super::keep_alive::{COMMENT, KeepAliveTimer};
use super::server::{CallHandle, CallMessage};
use bytes::Bytes;
use ringway_http::body::{BodyError, BodyStream, NextChunk, poll_body, pop_chunk};
use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

const EVENT_PREFIX: Bytes = Bytes::from_static(b"event: message\ndata: ");
const EVENT_SUFFIX: Bytes = Bytes::from_static(b"\n\n");

struct CallEventBody {
    /// `None` after the response.
    call: Option<CallHandle>,
    /// Chunks to send before the next message is received. They count as unread until then.
    ready: VecDeque<Bytes>,
    message: Option<CallMessage>,
    keep_alive: KeepAliveTimer,
}

pub(super) fn event_stream(call: CallHandle, first: Option<CallMessage>) -> BodyStream {
    let mut events = CallEventBody {
        call: Some(call),
        ready: VecDeque::new(),
        message: None,
        keep_alive: KeepAliveTimer::new(),
    };
    match first {
        Some(first) => events.push(first),
        None => events.ready.push_back(COMMENT),
    }
    poll_body(move |cx| events.poll_chunk(cx))
}

impl CallEventBody {
    fn push(&mut self, next: CallMessage) {
        self.ready.extend([EVENT_PREFIX, Bytes::clone(&next.message), EVENT_SUFFIX]);
        if next.message.is_response() {
            self.call = None;
        }
        self.message = Some(next);
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        if self.ready.is_empty() {
            self.message = None;
            let Some(call) = &mut self.call else { return Poll::Ready(None) };
            match call.poll_next(cx) {
                Poll::Ready(Some(message)) => self.push(message),
                Poll::Ready(None) => {
                    self.call = None;
                    return Poll::Ready(Some(Err(BodyError::Upstream)));
                }
                Poll::Pending => {
                    let comment = ready!(self.keep_alive.poll(cx));
                    self.ready.push_back(comment);
                }
            }
        }
        self.keep_alive.reset();
        Poll::Ready(pop_chunk(&mut self.ready).map(Ok))
    }
}
