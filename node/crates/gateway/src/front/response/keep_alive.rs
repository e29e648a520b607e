//! Wakes an idle client stream when the node drains or the credential ends, and to send a comment before proxies or
//! clients time out.

use crate::callers::stream_credential::StreamCredential;
use crate::front::drain_signal::{DrainSignal, StreamTurn};
use crate::timers::KEEP_ALIVE_INTERVAL;
use ringway_runtime::BoxFuture;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::time::{Instant, timeout_at};

#[derive(Clone, Copy, Debug)]
pub(in crate::front) enum StreamKind {
    /// The response to a call. It ends by itself or at the drain's deadline, and gets keep-alive comments because a
    /// tool may be silent for minutes.
    Call,
    /// An HTTP+SSE client's only stream, without which its session ends. Treated like a call.
    HttpSse,
    /// The server's standalone (GET) stream. It never ends by itself, so a drain ends it in its turn.
    Standalone { turn: StreamTurn },
}

pub(in crate::front) struct StreamTimer {
    drain_signal: Arc<DrainSignal>,
    kind: StreamKind,
    /// When data was last sent to the client.
    last_sent: Instant,
    alarm: BoxFuture<'static, StreamAlarm>,
    credential_end: Option<BoxFuture<'static, ()>>,
}

pub(in crate::front) enum StreamAlarm {
    /// The client must resume the stream, at another node or with another credential.
    Reconnect,
    /// Nothing was sent for [`KEEP_ALIVE_INTERVAL`].
    Idle,
}

impl StreamTimer {
    pub(in crate::front) fn new(drain_signal: &Arc<DrainSignal>, kind: StreamKind) -> Self {
        let last_sent = Instant::now();
        let alarm = Box::pin(next_alarm(drain_signal.clone(), kind, last_sent));
        Self { drain_signal: drain_signal.clone(), kind, last_sent, alarm, credential_end: None }
    }

    pub(in crate::front) fn ending_with(self, credential: Option<Box<StreamCredential>>) -> Self {
        Self { credential_end: credential.map(|credential| Box::pin(credential.ended()) as _), ..self }
    }

    pub(in crate::front) fn record_send(&mut self) {
        self.last_sent = Instant::now();
    }

    pub(in crate::front) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<StreamAlarm> {
        if self.credential_end.take_if(|end| end.as_mut().poll(cx).is_ready()).is_some() {
            return Poll::Ready(StreamAlarm::Reconnect);
        }
        loop {
            if let StreamAlarm::Reconnect = ready!(self.alarm.as_mut().poll(cx)) {
                return Poll::Ready(StreamAlarm::Reconnect);
            }
            // The timer is rearmed only when it fires, not on each event.
            let now = Instant::now();
            let is_silent = now >= self.last_sent + KEEP_ALIVE_INTERVAL;
            if is_silent {
                self.last_sent = now;
            }
            self.alarm = Box::pin(next_alarm(self.drain_signal.clone(), self.kind, self.last_sent));
            if is_silent {
                return Poll::Ready(StreamAlarm::Idle);
            }
        }
    }
}

async fn next_alarm(drain_signal: Arc<DrainSignal>, kind: StreamKind, last_sent: Instant) -> StreamAlarm {
    let idle_at = last_sent + KEEP_ALIVE_INTERVAL;
    let drained = match kind {
        StreamKind::Call | StreamKind::HttpSse => timeout_at(idle_at, drain_signal.aborted()).await,
        StreamKind::Standalone { turn } => timeout_at(idle_at, drain_signal.wait_turn(turn)).await,
    };
    if drained.is_ok() { StreamAlarm::Reconnect } else { StreamAlarm::Idle }
}
