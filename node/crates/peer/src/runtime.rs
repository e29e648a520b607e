//! The runtime that quinn spawns its tasks on.

use crate::timers::EXACT_TIMER_MAX;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use ringway_runtime::awake;
use ringway_runtime::priority::with_priority;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

/// The tokio runtime, with priority for the first spawned task. That task is the endpoint's driver, which reads the
/// socket and so receives the heartbeats of other nodes.
///
/// Its clock is [`awake`], so that this node's own pause neither times out a connection nor counts as a round trip.
#[derive(Debug, Default)]
pub(super) struct EndpointRuntime {
    has_spawned: AtomicBool,
}

impl Runtime for EndpointRuntime {
    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        if self.has_spawned.swap(true, Ordering::Relaxed) {
            tokio::spawn(task);
        } else {
            tokio::spawn(with_priority(task));
        }
    }

    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer(awake::sleep_until(round(deadline))))
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        awake::Instant::now().into_std()
    }
}

/// Delays keep-alives to the next beat, at which both nodes are awake anyway.
fn round(deadline: Instant) -> awake::Instant {
    let deadline = awake::Instant::from_std(deadline);
    if deadline - awake::Instant::now() > EXACT_TIMER_MAX { deadline.round_up() } else { deadline }
}

#[derive(Debug)]
struct Timer(awake::Sleep);

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        self.0.reset(round(deadline));
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.0).poll(cx)
    }
}
