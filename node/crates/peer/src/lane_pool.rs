//! The connections of one lane to one peer, and the requests that wait for room on them. [`link`](super::link) dials.

use super::endpoint::{DialError, OutgoingConnection, close};
use super::frames::FrameWriter;
use super::identity::{KeyStatus, PeerKeys, PresentedKeys};
use proto::id::NodeRef;
use proto::wire::{CloseCode, StreamCode};
use quinn::{Connection, SendStream};
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

/// Limit on connections per lane and peer; beyond it, requests are rejected rather than queued. 64 x 256 calls and 64 x
/// 1,024 streams far exceed what one node serves.
pub(super) const CONNECTIONS_MAX: usize = 64;

/// A connection that has had more concurrent streams than this is closed once idle. quinn retains about 400 bytes per
/// peak stream for the life of the connection, and a new connection takes 2 ms.
pub(super) const PEAK_STREAMS_MAX: usize = 256;

/// Checks, a second apart, after which an unused connection closes. Its keep-alives have cost a handshake by then.
pub(super) const UNUSED_CHECKS_MAX: usize = 10;

/// This many consecutive unanswered packets suggest that UDP is blocked.
const UNANSWERED_MIN: u64 = 4;

/// Receives a request's permit, or the reason why there is none.
pub(super) type Waiter = oneshot::Sender<Result<PeerStreamPermit, DialError>>;

#[derive(Debug)]
pub(super) struct LanePool {
    open: Mutex<Vec<Arc<PooledConnection>>>,
    /// Outdated or surplus connections, which finish their in-flight requests but get no new ones.
    retired: Mutex<Vec<RetiredConnection>>,
    /// The requests that wait for a new connection, oldest first. Empty unless a task is dialling for them.
    waiters: Mutex<VecDeque<Waiter>>,
    in_flight_max: usize,
    /// Checks since a stream was last requested.
    unused_checks: AtomicUsize,
    /// The checks before which a stream was requested.
    used_checks: AtomicUsize,
}

/// A pooled connection that has completed the greeting.
#[derive(Debug)]
struct PooledConnection {
    connection: Connection,
    node: NodeRef,
    presented_keys: PresentedKeys,
    in_flight: AtomicUsize,
    /// The highest number of concurrent streams so far.
    peak: AtomicUsize,
    packets: Mutex<PacketCounts>,
}

/// A connection's packet counters as of the last time a packet was received.
#[derive(Debug, Default)]
struct PacketCounts {
    sent: u64,
    received: u64,
}

#[derive(Debug)]
struct RetiredConnection {
    pooled: Arc<PooledConnection>,
    /// Whether the connection was idle at the last check.
    was_idle: bool,
}

/// A permit to open one stream; released on drop.
#[derive(Debug)]
pub(super) struct PeerStreamPermit {
    pooled: Arc<PooledConnection>,
}

impl PeerStreamPermit {
    pub(super) fn connection(&self) -> &Connection {
        &self.pooled.connection
    }

    /// Wraps a stream of this connection in a writer.
    pub(super) fn writer(&self, send: SendStream) -> FrameWriter {
        FrameWriter::new(send, StreamCode::ClientGone)
    }

    /// The node at the other end.
    pub(super) fn node(&self) -> NodeRef {
        self.pooled.node
    }
}

impl Drop for PeerStreamPermit {
    fn drop(&mut self) {
        self.pooled.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

impl LanePool {
    pub(super) fn new(in_flight_max: usize) -> Self {
        Self {
            open: Mutex::default(),
            retired: Mutex::default(),
            waiters: Mutex::default(),
            in_flight_max,
            unused_checks: AtomicUsize::new(0),
            used_checks: AtomicUsize::new(0),
        }
    }

    /// Returns whether a connection has sent several packets without a response.
    pub(super) fn has_unresponsive_connection(&self) -> bool {
        self.open.locked().iter().any(|pooled| pooled.is_unresponsive())
    }

    pub(super) fn has_connection_with_old_key(&self, keys: &PeerKeys) -> bool {
        self.open.locked().iter().any(|pooled| pooled.is_outdated(keys))
    }

    /// Swaps the outdated connections for `next` atomically, so that the lane always has a connection.
    pub(super) fn replace(&self, next: OutgoingConnection, keys: &PeerKeys) {
        let mut open = self.open.locked();
        let (outdated, mut current): (Vec<_>, Vec<_>) =
            open.drain(..).partition(|pooled| pooled.is_outdated(keys));
        current.push(PooledConnection::new(next));
        *open = current;
        drop(open);
        let mut retired = self.retired.locked();
        retired.extend(outdated.into_iter().map(|pooled| RetiredConnection { pooled, was_idle: false }));
        // Happens only if the secrets change many times in quick succession.
        while retired.len() > CONNECTIONS_MAX {
            retired.remove(0).close();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.locked().is_empty() && self.retired.locked().is_empty()
    }

    /// Retires all idle connections but one spare, whose stream peak must not exceed [`PEAK_STREAMS_MAX`]. An unused
    /// pool has a spare only if it `is_kept`.
    pub(super) fn retire_unneeded(&self, is_kept: bool) {
        let mut open = self.open.locked();
        let unused_checks = self.unused_checks.fetch_add(1, Ordering::Relaxed);
        self.used_checks.fetch_add((unused_checks == 0).into(), Ordering::Relaxed);
        // A joining node asks each peer once.
        let is_reused = self.used_checks.load(Ordering::Relaxed) > 1;
        let mut wants_spare = is_kept || (is_reused && unused_checks < UNUSED_CHECKS_MAX);
        let unneeded = open.extract_if(.., |pooled| {
            let is_idle = pooled.in_flight.load(Ordering::Relaxed) == 0;
            let is_spare = is_idle && wants_spare && pooled.peak.load(Ordering::Relaxed) <= PEAK_STREAMS_MAX;
            wants_spare &= !is_spare;
            is_idle && !is_spare
        });
        let unneeded: Vec<_> = unneeded.map(|pooled| RetiredConnection { pooled, was_idle: false }).collect();
        drop(open);
        self.retired.locked().extend(unneeded);
    }

    /// Closes retired connections that were idle at two consecutive checks: at the first, the peer may not know yet
    /// that its last response has arrived.
    pub(super) fn close_idle_retired(&self) {
        self.retired.locked().retain_mut(|retired| {
            let is_idle = retired.pooled.in_flight.load(Ordering::Relaxed) == 0;
            let is_done = is_idle && retired.was_idle;
            if is_done {
                retired.close();
            }
            retired.was_idle = is_idle;
            !is_done && retired.pooled.connection.close_reason().is_none()
        });
    }

    pub(super) fn try_reserve(&self) -> Option<PeerStreamPermit> {
        let mut open = self.open.locked();
        self.unused_checks.store(0, Ordering::Relaxed);
        open.retain(|pooled| pooled.connection.close_reason().is_none());
        let pooled =
            open.iter().find(|pooled| pooled.in_flight.load(Ordering::Relaxed) < self.in_flight_max)?;
        Some(pooled.permit())
    }

    pub(super) fn is_full(&self) -> bool {
        self.open.locked().len() >= CONNECTIONS_MAX
    }

    /// Adds a connection, and returns its first permit.
    pub(super) fn add(&self, dialled: OutgoingConnection) -> PeerStreamPermit {
        let pooled = PooledConnection::new(dialled);
        let mut open = self.open.locked();
        open.push(pooled.clone());
        pooled.permit()
    }

    /// Queues a request. Returns `true` if it is the first, whose caller must start dialling.
    pub(super) fn enqueue(&self, waiter: Waiter) -> bool {
        let mut waiters = self.waiters.locked();
        waiters.push_back(waiter);
        waiters.len() == 1
    }

    /// Gives `first` and all free permits to the oldest waiters. Returns whether any waiter is left.
    pub(super) fn grant_permits(&self, mut first: Option<PeerStreamPermit>) -> bool {
        let mut waiters = self.waiters.locked();
        waiters.retain(|waiter| !waiter.is_closed());
        while !waiters.is_empty()
            && let Some(permit) = first.take().or_else(|| self.try_reserve())
            && let Some(waiter) = waiters.pop_front()
        {
            let _ = waiter.send(Ok(permit));
        }
        !waiters.is_empty()
    }

    pub(super) fn fail_waiters(&self, error: &DialError) {
        for waiter in self.waiters.locked().drain(..) {
            let _ = waiter.send(Err(error.clone()));
        }
    }

    /// Closes the connections to nodes that are gone. Returns whether any open connection remains.
    pub(super) fn close_connections_to_gone_nodes(&self, is_gone: impl Fn(NodeRef) -> bool) -> bool {
        let stays = |pooled: &PooledConnection| {
            let gone = is_gone(pooled.node);
            if gone {
                close(&pooled.connection, CloseCode::NotThePeer, "no longer in the cluster");
            }
            !gone
        };
        let mut open = self.open.locked();
        open.retain(|pooled| stays(pooled));
        self.retired.locked().retain(|retired| stays(&retired.pooled));
        !open.is_empty()
    }
}

impl PooledConnection {
    fn new(OutgoingConnection { connection, ack, presented_keys: proof }: OutgoingConnection) -> Arc<Self> {
        let (in_flight, peak, packets) = Default::default();
        Arc::new(Self { connection, node: ack.node, presented_keys: proof, in_flight, peak, packets })
    }

    /// Takes a stream permit. The caller holds the lock on the open connections, so that none is retired meanwhile.
    fn permit(self: &Arc<Self>) -> PeerStreamPermit {
        let in_flight = self.in_flight.fetch_add(1, Ordering::Relaxed) + 1;
        if in_flight > self.peak.load(Ordering::Relaxed) {
            self.peak.store(in_flight, Ordering::Relaxed);
        }
        PeerStreamPermit { pooled: self.clone() }
    }

    /// Returns whether several packets have been sent since the last one was received.
    fn is_unresponsive(&self) -> bool {
        let stats = self.connection.stats();
        let sent = stats.udp_tx.datagrams;
        let received = stats.udp_rx.datagrams;
        let mut last = self.packets.locked();
        if received != last.received {
            *last = PacketCounts { sent, received };
        }
        sent >= last.sent + UNANSWERED_MIN
    }

    fn is_outdated(&self, keys: &PeerKeys) -> bool {
        self.connection.close_reason().is_none() && keys.status_of(&self.presented_keys) != KeyStatus::Current
    }
}

impl RetiredConnection {
    fn close(&self) {
        close(&self.pooled.connection, CloseCode::Unneeded, "nothing is in progress on it");
    }
}
