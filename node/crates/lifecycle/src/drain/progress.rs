//! Tells operators and the service manager what a drain still waits for.

use super::handovers::HandoverStatus;
use crate::timers::DRAIN_LOG_EVERY;
use ringway_gateway::backends::Backends;
use ringway_gateway::events::{Event, Events};
use ringway_gateway::front::ConnectionTable;
use ringway_gateway::front::drain_signal::{DrainBacklog, DrainSignal};
use ringway_gateway::timers::STATUS_INTERVAL;
use socket2::{Domain, SockAddr, Socket, Type};
use std::io;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Asks systemd to wait another 30 s for this process to exit (sd_notify(3)).
const EXTEND_TIMEOUT: &[u8] = b"EXTEND_TIMEOUT_USEC=30000000";

pub(super) struct Progress {
    pub(super) events: Arc<Events>,
    pub(super) drain_signal: Arc<DrainSignal>,
    pub(super) backends: Arc<Backends>,
    pub(super) connections: Arc<ConnectionTable>,
    pub(super) peer_requests: TaskTracker,
    pub(super) handovers: watch::Receiver<Option<HandoverStatus>>,
    pub(super) abort_at: watch::Receiver<Instant>,
}

impl Progress {
    /// Reports the progress periodically. Never returns.
    pub(super) async fn report(&self) {
        let mut notify_socket = std::env::var("NOTIFY_SOCKET").ok();
        let mut reported = None;
        let mut logged_at = Instant::now();
        loop {
            if let Some(Err(error)) = notify_socket.as_deref().map(extend_stop_timeout) {
                tracing::warn!(%error, "can't extend systemd's stop timeout");
                notify_socket.take_if(|_| error.kind() != io::ErrorKind::WouldBlock);
            }

            let remaining = self.handovers.borrow().map(|status| status.remaining);
            if let Some(current) = remaining.filter(|_| remaining != reported) {
                self.events.emit(Event::DrainProgress { sessions: current.all, busy: current.busy });
                reported = remaining;
            }

            let backlog = self.backlog();
            self.drain_signal.set_backlog(remaining.map(|_| backlog));
            if logged_at.elapsed() >= DRAIN_LOG_EVERY {
                tracing::info!(
                    sessions = backlog.sessions,
                    busy_sessions = backlog.busy_sessions,
                    client_requests = backlog.client_requests,
                    forwarded_requests = backlog.forwarded_requests,
                    tasks = backlog.tasks,
                    questions = backlog.questions,
                    seconds_left = backlog.seconds_left,
                    "the drain is waiting for work in progress"
                );
                logged_at = Instant::now();
            }

            if remaining.is_some() {
                tokio::time::sleep(STATUS_INTERVAL).await;
            } else {
                let _ = self.handovers.clone().wait_for(Option::is_some).await;
            }
        }
    }

    /// Reports the work that the deadline cuts off, and returns whether there is any.
    pub(super) fn report_aborted_work(&self) -> bool {
        let DrainBacklog { busy_sessions, client_requests, forwarded_requests, tasks, questions, .. } =
            self.backlog();
        let has_work = busy_sessions + client_requests + forwarded_requests + tasks + questions > 0;
        if has_work {
            tracing::warn!(
                busy_sessions,
                client_requests,
                forwarded_requests,
                tasks,
                questions,
                "the drain's deadline cuts off work in progress; to let it finish, raise drain_timeout or --deadline"
            );
        }
        has_work
    }

    fn backlog(&self) -> DrainBacklog {
        let remaining = self.handovers.borrow().map(|status| status.remaining);
        let work = self.backends.open_work();
        DrainBacklog {
            tasks: work.tasks,
            questions: work.questions,
            sessions: remaining.map_or(0, |remaining| remaining.all),
            busy_sessions: remaining.map_or(0, |remaining| remaining.busy),
            client_requests: self.connections.requests_in_flight(),
            forwarded_requests: self.peer_requests.len(),
            seconds_left: self.abort_at.borrow().saturating_duration_since(Instant::now()).as_secs(),
        }
    }
}

/// Keeps systemd from killing a node that is still draining. An `@` starts an abstract socket address.
fn extend_stop_timeout(address: &str) -> io::Result<()> {
    let path = address.strip_prefix('@').map_or_else(|| address.to_owned(), |name| format!("\0{name}"));
    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    socket.send_to(EXTEND_TIMEOUT, &SockAddr::unix(path)?).map(drop)
}
