//! Adds what hyper's HTTP/1 server lacks to a request of a transparent route: interim responses, a `100 Continue` that
//! the upstream decides on, and patience with a client that has closed its sending half.
//!
//! [`LentIo`](super::long_lived::LentIo) calls this between hyper and the socket.

use super::socket::Socket;
use super::table::{RequestGuard, RequestWatch};
use crate::timers::HALF_CLOSE_TIMEOUT;
use bytes::{Buf, Bytes};
use ringway_http::client_link::ClientLink;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep};

/// What hyper writes as soon as the body of a request with `Expect` is read.
const OWN_CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

#[derive(Debug)]
pub(super) struct PlainExchange {
    request: RequestWatch,
    link: Arc<ClientLink>,
    /// The rest of an interim response.
    unsent: Bytes,
    /// Whether hyper has the final response, which no interim one may follow.
    is_answered: bool,
    /// Whether hyper has begun to write the final response, whose body may contain any text.
    is_writing_answer: bool,
    /// Runs from the client's half-close, and restarts with each write.
    half_close_timer: Option<Pin<Box<Sleep>>>,
}

impl PlainExchange {
    pub(super) fn new(guard: &RequestGuard) -> Option<Self> {
        let link = guard.link().filter(|link| link.may_half_close)?.clone();
        Some(Self {
            request: guard.watch(),
            link,
            unsent: Bytes::new(),
            is_answered: false,
            is_writing_answer: false,
            half_close_timer: None,
        })
    }

    /// Resolves when hyper may see the end of the client's input, at which it would cancel the request.
    pub(super) fn poll_half_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.half_close_timer.get_or_insert_with(|| Box::pin(sleep(HALF_CLOSE_TIMEOUT))).as_mut().poll(cx)
    }

    /// Notes a write of hyper. Returns the number of bytes at its start that the client must not get.
    pub(super) fn intercept_write(&mut self, data: &[u8]) -> Option<usize> {
        if let Some(timer) = &mut self.half_close_timer {
            timer.as_mut().reset(Instant::now() + HALF_CLOSE_TIMEOUT);
        }
        let is_premature = !self.is_writing_answer
            && data.starts_with(OWN_CONTINUE)
            && self.link.has_passed_expect.load(Ordering::Relaxed);
        // After a quick answer, hyper's interim response and the final one begin the same write.
        self.is_writing_answer = self.is_answered;
        is_premature.then_some(OWN_CONTINUE.len())
    }

    /// Writes the waiting interim responses. Call this only while hyper has nothing left to write.
    pub(super) fn poll_write_interims(
        &mut self,
        socket: &mut Socket,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.has_interim(cx) {
            match ready!(Pin::new(&mut *socket).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                len => self.unsent.advance(len),
            }
            cx.waker().wake_by_ref(); // `poll_answer` may be waiting, in this task
        }
        Poll::Ready(Ok(()))
    }

    /// Resolves when hyper may have the final response.
    pub(super) fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_interim(cx) {
            return Poll::Pending;
        }
        self.is_answered = true;
        Poll::Ready(())
    }

    pub(super) fn has_ended(&self) -> bool {
        self.request.has_ended()
    }

    pub(super) fn is_half_closed(&self) -> bool {
        self.half_close_timer.is_some()
    }

    fn has_interim(&mut self, cx: &mut Context<'_>) -> bool {
        if self.unsent.is_empty()
            && !self.is_answered
            && let Poll::Ready(interim) = self.link.poll_interim(cx)
        {
            self.unsent = interim.to_http_1().into();
        }
        !self.unsent.is_empty()
    }
}
