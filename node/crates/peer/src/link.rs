//! The connection pool for each peer: dials on demand, adds connections when full, and closes them when the peer is
//! gone.

use super::endpoint::{
    CALLS_MAX, CONTROL_MAX, DialError, OutgoingConnection, PeerEndpoint, STREAMS_MAX, close, dial,
    usable_streams, wait_for_revocation,
};
use super::frames::FrameWriter;
use super::identity::{KeyStatus, PeerKeys, PresentedKeys};
use crate::datagrams::ControlTooLong;
use bytes::Bytes;
use proto::id::NodeRef;
use proto::wire::{CloseCode, Lane, StreamCode, WireVersion};
use quinn::{Connection, SendStream, VarInt};
use ringway_runtime::MutexExt;
use ringway_runtime::out_of_line;
use std::collections::BTreeMap;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Limit on connections per lane and peer; beyond it, requests are rejected rather than queued. 64 x 256 calls and 64 x
/// 1,024 streams far exceed what one node serves.
const CONNECTIONS_MAX: usize = 64;

/// A connection that has had more concurrent streams than this is closed once idle. quinn retains about 400 bytes per
/// peak stream for the life of the connection, and a new connection takes 2 ms.
pub(super) const PEAK_STREAMS_MAX: usize = 256;

/// This many consecutive unanswered packets suggest that UDP is blocked.
const UNANSWERED_MIN: u64 = 4;

/// How long requests are held back after a lifeline closes. Proving a death takes about 30 ms; this bounds the delay if
/// the lifeline closed for another reason.
const SUSPECT_FOR: Duration = Duration::from_millis(300);
/// Replaces [`SUSPECT_FOR`] behind a proxy, where only silence reveals a death. Lifelines cut by the proxy reconnect
/// sooner.
const SUSPECT_BEHIND_PROXY_FOR: Duration = Duration::from_secs(2);

/// The connections to all peers.
#[derive(Debug)]
pub struct Peers {
    pub(super) bound: Arc<PeerEndpoint>,
    links: Mutex<BTreeMap<SocketAddr, Arc<PeerLink>>>,
    /// Nodes whose lifeline has just closed. Requests to them are held back, so that they are known not to have run.
    suspects: Mutex<HashMap<NodeRef, Instant>>,
}

/// The connections to one peer address.
#[derive(Debug)]
pub(super) struct PeerLink {
    addr: SocketAddr,
    control: LanePool,
    calls: LanePool,
    streams: LanePool,
    pub(super) gossip: mpsc::Sender<Bytes>,
    /// Set once the peer is gone, to stop further dialling.
    forgotten: AtomicBool,
}

#[derive(Debug)]
struct LanePool {
    open: Mutex<Vec<Arc<PooledConnection>>>,
    /// Outdated or surplus connections, which finish their in-flight requests but get no new ones.
    retired: Mutex<Vec<RetiredConnection>>,
    /// Held while dialling, so that a burst of requests opens one connection. Stores the last failure for the requests
    /// that waited for that dial.
    dialling: tokio::sync::Mutex<Option<(Instant, DialError)>>,
    in_flight_max: usize,
}

/// A pooled connection that has completed the greeting.
#[derive(Debug)]
struct PooledConnection {
    connection: Connection,
    version: WireVersion,
    node: NodeRef,
    proof: PresentedKeys,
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
        FrameWriter::new(send, self.pooled.version, StreamCode::ClientGone)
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

impl Peers {
    pub fn new(bound: Arc<PeerEndpoint>) -> Arc<Self> {
        Arc::new(Self { bound, links: Mutex::default(), suspects: Mutex::default() })
    }

    /// Reserves a stream to the node at `addr`, dialling if necessary.
    pub(super) async fn reserve_stream(
        self: &Arc<Self>,
        addr: SocketAddr,
        lane: Lane,
    ) -> Result<PeerStreamPermit, DialError> {
        self.link(addr).reserve_stream(&self.bound, lane).await
    }

    pub(super) fn link(self: &Arc<Self>, addr: SocketAddr) -> Arc<PeerLink> {
        let mut links = self.links.locked();
        let link = links.entry(addr).or_insert_with(|| {
            let (gossip, queue) = mpsc::channel(super::gossip::QUEUE_LEN_MAX);
            let link = Arc::new(PeerLink {
                addr,
                control: LanePool::new(usable_streams(CONTROL_MAX)),
                calls: LanePool::new(usable_streams(CALLS_MAX)),
                streams: LanePool::new(usable_streams(STREAMS_MAX)),
                gossip,
                forgotten: AtomicBool::new(false),
            });
            // The task ends when the link is forgotten and its queue closes.
            tokio::spawn(super::gossip::send_queued(self.bound.clone(), Arc::downgrade(&link), queue));
            link
        });
        link.clone()
    }

    /// Closes the connections to nodes that are gone, so that in-flight requests fail now instead of timing out. Also
    /// removes the links to addresses whose node has died.
    pub fn disconnect(&self, is_gone: impl Fn(NodeRef) -> bool, died_at: impl Fn(SocketAddr) -> bool) {
        self.links.locked().retain(|addr, link| {
            let kept = link.close_gone(&is_gone) || !died_at(*addr);
            link.forgotten.store(!kept, Ordering::Relaxed);
            kept
        });
    }

    /// Holds back requests to the node for a moment, because its lifeline has closed.
    pub fn mark_suspect(&self, node: NodeRef) {
        self.suspects.locked().insert(node, Instant::now());
    }

    pub fn clear_suspect(&self, node: NodeRef) {
        self.suspects.locked().remove(&node);
    }

    pub(super) fn is_suspect(&self, node: NodeRef) -> bool {
        let mut suspects = self.suspects.locked();
        let suspect_for = if self.bound.behind_proxy { SUSPECT_BEHIND_PROXY_FOR } else { SUSPECT_FOR };
        // The map is small and mostly empty.
        suspects.retain(|_, since| since.elapsed() < suspect_for);
        suspects.contains_key(&node)
    }

    /// Sends a control datagram, best effort and without blocking. Needs neither a connection nor a runtime.
    pub fn send_control(&self, to: SocketAddr, payload: &[u8]) -> Result<(), ControlTooLong> {
        self.bound.control.send(to, payload)
    }

    /// Requests a tunnel to an unresponsive node, in case only UDP is blocked.
    pub fn request_tunnel(&self, addr: SocketAddr) {
        self.bound.tunnels.request(addr);
    }

    /// Returns the transport in use for `addr`: "udp", or "tcp" if there is a tunnel.
    pub fn transport(&self, addr: SocketAddr) -> &'static str {
        if self.bound.tunnels.is_open(addr) { "tcp" } else { "udp" }
    }

    pub fn close(&self) {
        self.bound.endpoint.close(VarInt::from_u32(CloseCode::Leaving as u32), b"leaving");
    }

    /// Waits until everything sent before [`close`](Self::close) has been delivered.
    pub async fn closed(&self) {
        self.bound.endpoint.wait_idle().await;
    }

    /// Returns all links, including those without an open connection.
    pub(super) fn all_links(&self) -> Vec<Arc<PeerLink>> {
        self.links.locked().values().cloned().collect()
    }
}

impl PeerLink {
    pub(super) async fn reserve_stream(
        &self,
        bound: &PeerEndpoint,
        lane: Lane,
    ) -> Result<PeerStreamPermit, DialError> {
        match self.lane(lane).try_reserve() {
            Some(slot) => Ok(slot),
            None => out_of_line(|| self.dial_and_reserve(bound, lane)).await,
        }
    }

    async fn dial_and_reserve(
        &self,
        bound: &PeerEndpoint,
        lane: Lane,
    ) -> Result<PeerStreamPermit, DialError> {
        let pool = self.lane(lane);
        let asked = Instant::now();
        let mut failure = pool.dialling.lock().await;
        if let Some(slot) = pool.try_reserve() {
            return Ok(slot);
        }
        if self.forgotten.load(Ordering::Relaxed) {
            return Err(DialError::Forgotten);
        }
        if let Some((_, error)) = failure.as_ref().filter(|(at, _)| *at >= asked) {
            return Err(error.clone());
        }
        let dialled = self.dial(bound, lane).await;
        let pooled = dialled.inspect_err(|error| *failure = Some((Instant::now(), error.clone())))?;
        pool.add(pooled)
    }

    async fn dial(&self, bound: &PeerEndpoint, lane: Lane) -> Result<PooledConnection, DialError> {
        let OutgoingConnection { connection, version, ack, proof } =
            dial(bound, &bound.greeting(), self.addr, lane).await?;
        tracing::debug!(peer = %ack.name, addr = %self.addr, ?lane, "connected");
        let open = connection.clone();
        let peer = proof.peer.clone();
        let credentials = bound.watch_credentials();
        tokio::spawn(async move {
            tokio::select! {
                _ = open.closed() => {}
                () = wait_for_revocation(credentials, &peer) => {
                    tracing::info!("connection closed: it was authenticated by a secret that has been removed");
                    close(&open, CloseCode::OldSecret, "a removed secret");
                }
            }
        });
        let (in_flight, peak, packets) = Default::default();
        Ok(PooledConnection { connection, version, node: ack.node, proof, in_flight, peak, packets })
    }

    fn lane(&self, lane: Lane) -> &LanePool {
        match lane {
            Lane::Control => &self.control,
            Lane::Calls => &self.calls,
            Lane::Streams => &self.streams,
        }
    }

    /// Replaces connections with outdated secrets, retires surplus ones, closes idle retired ones, and requests a
    /// tunnel if the peer is unresponsive.
    pub(super) async fn maintain(&self, bound: &PeerEndpoint, lane: Lane) {
        let pool = self.lane(lane);
        if pool.has_outdated(&bound.credentials().keys) {
            match self.dial(bound, lane).await {
                Ok(next) => pool.replace(next, &bound.credentials().keys),
                // If the peer does not accept the new secret yet, the old connection stays in use.
                Err(error) => {
                    tracing::debug!(addr = %self.addr, %error, "can't replace a connection after a change of secrets")
                }
            }
        }
        if pool.open.locked().iter().any(|pooled| pooled.is_unanswered()) {
            bound.tunnels.request(self.addr);
        }
        pool.close_idle_retired();
        pool.retire_unneeded();
    }

    /// Closes the connections to nodes that are gone. Returns whether any open connection remains.
    fn close_gone(&self, is_gone: impl Fn(NodeRef) -> bool) -> bool {
        let stays = |pooled: &PooledConnection| {
            let gone = is_gone(pooled.node);
            if gone {
                close(&pooled.connection, CloseCode::NotThePeer, "not a member any more");
            }
            !gone
        };
        let mut any = false;
        for lane in [&self.control, &self.calls, &self.streams] {
            let mut open = lane.open.locked();
            open.retain(|pooled| stays(pooled));
            any |= !open.is_empty();
            lane.retired.locked().retain(|retired| stays(&retired.pooled));
        }
        any
    }
}

impl LanePool {
    fn new(in_flight_max: usize) -> Self {
        Self {
            open: Mutex::default(),
            retired: Mutex::default(),
            dialling: tokio::sync::Mutex::new(None),
            in_flight_max,
        }
    }

    fn has_outdated(&self, keys: &PeerKeys) -> bool {
        self.open.locked().iter().any(|pooled| pooled.is_outdated(keys))
    }

    /// Swaps the outdated connections for `next` atomically, so that the lane always has a connection.
    fn replace(&self, next: PooledConnection, keys: &PeerKeys) {
        let mut open = self.open.locked();
        let (outdated, mut current): (Vec<_>, Vec<_>) =
            open.drain(..).partition(|pooled| pooled.is_outdated(keys));
        current.push(Arc::new(next));
        *open = current;
        drop(open);
        let mut retired = self.retired.locked();
        retired.extend(outdated.into_iter().map(|pooled| RetiredConnection { pooled, was_idle: false }));
        // Happens only if the secrets change many times in quick succession.
        while retired.len() > CONNECTIONS_MAX {
            retired.remove(0).close();
        }
    }

    /// Retires all idle connections but one spare, whose stream peak must not exceed [`PEAK_STREAMS_MAX`].
    fn retire_unneeded(&self) {
        let mut open = self.open.locked();
        let mut has_spare = false;
        let unneeded = open.extract_if(.., |pooled| {
            let is_idle = pooled.in_flight.load(Ordering::Relaxed) == 0;
            let is_spare = is_idle && !has_spare && pooled.peak.load(Ordering::Relaxed) <= PEAK_STREAMS_MAX;
            has_spare |= is_spare;
            is_idle && !is_spare
        });
        let unneeded: Vec<_> = unneeded.map(|pooled| RetiredConnection { pooled, was_idle: false }).collect();
        drop(open);
        self.retired.locked().extend(unneeded);
    }

    /// Closes retired connections that were idle at two consecutive checks: at the first, the peer may not know yet
    /// that its last response has arrived.
    fn close_idle_retired(&self) {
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

    fn try_reserve(&self) -> Option<PeerStreamPermit> {
        let mut open = self.open.locked();
        open.retain(|pooled| pooled.connection.close_reason().is_none());
        let pooled =
            open.iter().find(|pooled| pooled.in_flight.load(Ordering::Relaxed) < self.in_flight_max)?;
        Some(pooled.permit())
    }

    fn add(&self, pooled: PooledConnection) -> Result<PeerStreamPermit, DialError> {
        let mut open = self.open.locked();
        if open.len() >= CONNECTIONS_MAX {
            return Err(DialError::Full);
        }
        let pooled = Arc::new(pooled);
        open.push(pooled.clone());
        Ok(pooled.permit())
    }
}

impl PooledConnection {
    /// Takes a stream permit. The caller holds the lock on the open connections, so that none is retired meanwhile.
    fn permit(self: &Arc<Self>) -> PeerStreamPermit {
        let in_flight = self.in_flight.fetch_add(1, Ordering::Relaxed) + 1;
        if in_flight > self.peak.load(Ordering::Relaxed) {
            self.peak.store(in_flight, Ordering::Relaxed);
        }
        PeerStreamPermit { pooled: self.clone() }
    }

    /// Returns whether several packets have been sent since the last one was received.
    fn is_unanswered(&self) -> bool {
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
        self.connection.close_reason().is_none() && keys.status_of(&self.proof) != KeyStatus::Current
    }
}

impl RetiredConnection {
    fn close(&self) {
        close(&self.pooled.connection, CloseCode::Unneeded, "nothing is in progress on it");
    }
}
