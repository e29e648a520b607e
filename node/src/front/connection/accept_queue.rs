//! Takes connections from the kernel's accept queue, and keeps excess clients out while the node is overloaded.
//!
//! If clients connect faster than a node serves them, the queue stays full, and each connection waits until its client
//! has given up. The node would then spend all its time on abandoned requests. Rejecting those requests would not help,
//! because accepting and closing a connection costs about as much as a call. An overloaded node therefore shortens the
//! queue: the kernel drops excess handshakes, and the clients' TCP retries them.

use ringway_telemetry::Gauge;
use socket2::SockRef;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

/// The usual length of the queue, for bursts of a few thousand connections.
pub(super) const BACKLOG: u32 = 4_096;
/// The length of the queue during an overload, so short that a queued client is still waiting when it is accepted.
const SHORT_BACKLOG: u32 = 16;
/// Connections accepted before other tasks get to run. Below tokio's budget of 128 operations, at which a full queue
/// would look empty.
const BATCH_LEN: u32 = 64;
/// A TLS handshake can cost as much as twenty calls.
const TLS_BATCH_LEN: u32 = 4;
/// During an overload, scheduler rounds between two clients that fill no vacancy. On a busy core, each such client
/// displaces a connected one, which costs more than a call.
const ROUNDS_PER_EXTRA_CLIENT: u32 = 4;
/// An overload ends when the short queue is empty, and has not been full for this long.
const CALM_TIME: Duration = Duration::from_secs(1);

/// Counts the clients that have closed their connection after getting their response.
///
/// A new client in the place of such a client adds no load, so an overloaded node accepts it at once. Clients that open a
/// connection for each call would otherwise keep a busy node overloaded after the flood has ended.
#[derive(Debug, Default)]
pub(super) struct Vacancies(AtomicU32);

impl Vacancies {
    pub(super) fn add(&self) {
        let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
            (count < BATCH_LEN).then_some(count + 1)
        });
    }

    /// Takes a vacancy, and returns whether there was one.
    pub(super) fn take(&self) -> bool {
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1)).is_ok()
    }
}

#[derive(Debug)]
pub(super) struct AcceptQueue {
    listener: TcpListener,
    batch_len: u32,
    vacancies: Arc<Vacancies>,
    detector: OverloadDetector,
    /// 1 during an overload.
    overloaded: Gauge,
}

impl AcceptQueue {
    /// `listener` must have a queue of [`BACKLOG`].
    pub(super) fn new(
        listener: TcpListener,
        is_tls: bool,
        vacancies: Arc<Vacancies>,
        overloaded: Gauge,
    ) -> Self {
        let batch_len = if is_tls { TLS_BATCH_LEN } else { BATCH_LEN };
        Self { listener, batch_len, vacancies, detector: OverloadDetector::default(), overloaded }
    }

    /// Accepts the next connection. Cancel safe.
    pub(super) async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        for _ in 0..self.detector.rounds_before_accept(self.batch_len, &self.vacancies) {
            tokio::task::yield_now().await;
        }
        let accepted = match self.try_accept().await {
            Some(accepted) => accepted,
            None => self.wait_for_client().await,
        }?;
        self.update(|detector| detector.record_accept(Instant::now()));
        Ok(accepted)
    }

    /// Accepts a queued connection without yielding. Returns `None` if the queue is empty or tokio's budget is spent.
    pub(super) async fn try_accept(&self) -> Option<io::Result<(TcpStream, SocketAddr)>> {
        match poll_fn(|cx| Poll::Ready(self.listener.poll_accept(cx))).await {
            Poll::Ready(accepted) => Some(accepted),
            Poll::Pending => None,
        }
    }

    async fn wait_for_client(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        loop {
            self.update(|detector| detector.record_empty(Instant::now()));
            let Some(calm_at) = self.detector.calm_at else { return self.listener.accept().await };
            if let Ok(accepted) = tokio::time::timeout_at(calm_at, self.listener.accept()).await {
                return accepted;
            }
        }
    }

    /// Updates the detector, and resizes the queue if an overload has begun or ended.
    fn update(&mut self, change: impl FnOnce(&mut OverloadDetector)) {
        let was_overloaded = self.detector.is_overloaded();
        change(&mut self.detector);
        let backlog = match (was_overloaded, self.detector.is_overloaded()) {
            (false, true) => {
                tracing::warn!(
                    "overloaded: clients connect faster than this node serves them; new connections wait"
                );
                SHORT_BACKLOG
            }
            (true, false) => {
                tracing::info!("no longer overloaded");
                BACKLOG
            }
            (false, false) | (true, true) => return,
        };
        self.overloaded.set(self.detector.is_overloaded().into());
        // On a listening socket, `listen` only changes the limit. Queued connections stay.
        if let Err(error) = SockRef::from(&self.listener).listen(backlog as i32) {
            tracing::warn!(%error, "can't resize the accept queue");
        }
    }
}

impl Drop for AcceptQueue {
    fn drop(&mut self) {
        self.overloaded.set(0);
    }
}

/// Tells an overload from a burst: the queue empties after a burst, however slow the node is. Does no IO.
#[derive(Debug, Default)]
struct OverloadDetector {
    /// Connections accepted since the queue was last empty.
    streak: u32,
    /// When the overload ends, unless the queue fills again. `None` without an overload.
    calm_at: Option<Instant>,
    /// The most connections that may still be queued from before the overload.
    old_queued: u32,
}

impl OverloadDetector {
    fn is_overloaded(&self) -> bool {
        self.calm_at.is_some()
    }

    /// Returns how often other tasks should run before the next accept. During an overload they run before every
    /// accept that fills no vacancy, so that the number of clients grows only while the node has time for them. The long
    /// queue is emptied in batches first, because no new client can connect until then.
    fn rounds_before_accept(&self, batch_len: u32, vacancies: &Vacancies) -> u32 {
        if self.streak == 0 {
            0
        } else if self.is_overloaded() && self.old_queued == 0 && !vacancies.take() {
            ROUNDS_PER_EXTRA_CLIENT
        } else {
            self.streak.is_multiple_of(batch_len).into()
        }
    }

    fn record_accept(&mut self, now: Instant) {
        self.streak = self.streak.wrapping_add(1);
        self.old_queued = self.old_queued.saturating_sub(1);
        match self.is_overloaded() {
            false if self.streak > BACKLOG => {
                self.calm_at = Some(now + CALM_TIME);
                self.old_queued = BACKLOG;
            }
            true if self.streak > SHORT_BACKLOG => self.calm_at = Some(now + CALM_TIME),
            true | false => {}
        }
    }

    fn record_empty(&mut self, now: Instant) {
        self.streak = 0;
        self.old_queued = 0;
        self.calm_at.take_if(|calm_at| *calm_at <= now);
    }
}

#[cfg(test)]
mod tests;
