//! The runtime that quinn spawns its tasks on.

use crate::timers::DISTANT_DEADLINE;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use ringway_runtime::periodic;
use ringway_runtime::priority::with_priority;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;
use tokio::time::{Sleep, sleep_until};

/// The tokio runtime, with priority for the first spawned task. That task is the endpoint's driver, which reads the
/// socket and so receives the heartbeats of other nodes.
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
        let mut timer = Box::pin(ConnectionTimer(Box::pin(sleep_until(deadline.into()))));
        timer.as_mut().reset(deadline);
        timer
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// A connection's timer, which lets the keep-alives of all connections share a wake-up with the node's periodic tasks.
#[derive(Debug)]
struct ConnectionTimer(Pin<Box<Sleep>>);

impl AsyncTimer for ConnectionTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        let deadline = tokio::time::Instant::from_std(deadline);
        if deadline < tokio::time::Instant::now() + DISTANT_DEADLINE {
            self.0.as_mut().reset(deadline);
        } else {
            // After a reset to a later time, tokio would still wake at the former deadline.
            self.0.set(sleep_until(periodic::round_up(deadline)));
        }
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::time::Duration;
    use std::time::SystemTime;

    #[tokio::test(start_paused = true)]
    async fn only_distant_deadlines_are_delayed_to_the_grid() {
        let runtime = EndpointRuntime::default();
        periodic::align(SystemTime::UNIX_EPOCH);
        let origin = runtime.now();
        let mut timer = runtime.new_timer(origin);
        for (deadline_ms, expected_ms) in [(27, 27), (927, 1_000), (1_499, 1_499), (2_001, 2_100)] {
            timer.as_mut().reset(origin + Duration::from_millis(deadline_ms));
            poll_fn(|cx| timer.as_mut().poll(cx)).await;
            assert_eq!(runtime.now() - origin, Duration::from_millis(expected_ms));
        }
    }
}
