//! The link to each peer: dials on demand, adds connections when a [pool](super::lane_pool) has no room, and closes them
//! when the peer is gone.

use super::endpoint::{
    CALLS_MAX, CONTROL_MAX, DialError, OutgoingConnection, PeerEndpoint, STREAMS_MAX, close, dial,
    usable_streams, wait_for_revocation,
};
use super::lane_pool::{LanePool, PeerStreamPermit};
use crate::datagrams::ControlTooLong;
use crate::timers::{SUSPECT_BEHIND_PROXY_FOR, SUSPECT_FOR};
use bytes::Bytes;
use proto::id::NodeRef;
use proto::wire::{CloseCode, Lane};
use quinn::VarInt;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// The connections to all peers.
#[derive(Debug)]
pub struct Peers {
    pub(super) endpoint: Arc<PeerEndpoint>,
    links: Mutex<BTreeMap<SocketAddr, Arc<PeerLink>>>,
    /// Nodes whose lifeline has just closed. Requests to them are held back, so that they are known not to have run.
    suspects: Mutex<HashMap<NodeRef, Instant>>,
    /// See [`Peers::keep_connected`].
    kept: Mutex<Option<Vec<SocketAddr>>>,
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

impl Peers {
    pub fn new(endpoint: Arc<PeerEndpoint>) -> Arc<Self> {
        Arc::new(Self {
            endpoint,
            links: Mutex::default(),
            suspects: Mutex::default(),
            kept: Mutex::default(),
        })
    }

    /// Reserves a stream to the node at `addr`, dialling if necessary.
    pub(super) async fn reserve_stream(
        self: &Arc<Self>,
        addr: SocketAddr,
        lane: Lane,
    ) -> Result<PeerStreamPermit, DialError> {
        self.link(addr).reserve_stream(&self.endpoint, lane).await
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
            ringway_runtime::spawn(super::gossip::send_queued(
                self.endpoint.clone(),
                Arc::downgrade(&link),
                queue,
            ));
            link
        });
        link.clone()
    }

    /// Closes the connections to nodes that are gone, so that in-flight requests fail now instead of timing out. Also
    /// removes the links to addresses whose node has died.
    pub fn disconnect(&self, is_gone: impl Fn(NodeRef) -> bool, died_at: impl Fn(SocketAddr) -> bool) {
        self.links.locked().retain(|addr, link| {
            let kept = link.close_connections_to_gone_nodes(&is_gone) || !died_at(*addr);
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

    pub fn is_suspect(&self, node: NodeRef) -> bool {
        let mut suspects = self.suspects.locked();
        let suspect_for = if self.endpoint.behind_proxy { SUSPECT_BEHIND_PROXY_FOR } else { SUSPECT_FOR };
        // A full scan is cheap, because the map is small and mostly empty.
        suspects.retain(|_, since| since.elapsed() < suspect_for);
        suspects.contains_key(&node)
    }

    /// Sends a control datagram, best effort and without blocking. Needs neither a connection nor a runtime.
    pub fn send_control(&self, to: SocketAddr, payload: &[u8]) -> Result<(), ControlTooLong> {
        self.endpoint.control.send(to, payload)
    }

    /// Requests a tunnel to an unresponsive node, in case only UDP is blocked, and a relay in case that fails.
    pub fn request_tunnel(&self, addr: SocketAddr) {
        self.endpoint.report_silence(addr);
    }

    /// Tests whether datagrams of full size pass both ways, which the short beats can't show. Call this repeatedly: a call
    /// that finds an earlier test unanswered looks for another path.
    pub fn test_path(&self, addr: SocketAddr) {
        if self.is_relayed(addr) || self.endpoint.tunnels.is_open(addr) {
            return;
        }
        if self.endpoint.control.echoes.is_lost(addr) {
            self.endpoint.report_silence(addr);
        } else {
            self.endpoint.send_echo(addr);
        }
    }

    /// Records how late this node has run at the time of a beat, so that its lateness does not count against a path.
    pub fn record_lateness(&self, lateness: Duration) {
        self.endpoint.control.echoes.record_lateness(lateness);
    }

    /// Sets the peer addresses of the live nodes. Datagrams are relayed only for them and through them.
    pub fn set_nodes(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.endpoint.control.relays.set_nodes(self.endpoint.greeting().advertise, addresses);
    }

    /// Sets the peers whose connections stay open while unused. `None`, the default, means all.
    pub fn keep_connected(&self, addresses: Option<Vec<SocketAddr>>) {
        *self.kept.locked() = addresses;
    }

    pub fn is_relayed(&self, addr: SocketAddr) -> bool {
        self.endpoint.control.relays.relay_to(addr).is_some()
    }

    /// Returns the transport in use for `addr`: "udp", "tcp" through a tunnel, or "relay" through another node.
    pub fn transport(&self, addr: SocketAddr) -> &'static str {
        if self.is_relayed(addr) {
            return "relay";
        }
        if self.endpoint.tunnels.is_open(addr) { "tcp" } else { "udp" }
    }

    pub fn close(&self) {
        self.endpoint.quic.close(VarInt::from_u32(CloseCode::Leaving as u32), b"leaving");
    }

    /// Waits until everything sent before [`close`](Self::close) has been delivered.
    pub async fn closed(&self) {
        self.endpoint.quic.wait_idle().await;
    }

    pub(super) fn connected_links(&self) -> Vec<Arc<PeerLink>> {
        let is_connected = |link: &&Arc<PeerLink>| !link.pools().into_iter().all(LanePool::is_empty);
        self.links.locked().values().filter(is_connected).cloned().collect()
    }
}

impl PeerLink {
    pub(super) async fn reserve_stream(
        self: &Arc<Self>,
        endpoint: &Arc<PeerEndpoint>,
        lane: Lane,
    ) -> Result<PeerStreamPermit, DialError> {
        let pool = self.lane(lane);
        if let Some(permit) = pool.try_reserve() {
            return Ok(permit);
        }
        let (waiter, granted) = oneshot::channel();
        if pool.enqueue(waiter) {
            self.spawn_dialler(endpoint, lane);
        }
        granted.await.unwrap_or(Err(DialError::Forgotten))
    }

    /// Dials until no request waits. A task of its own does this, so that a cancelled request can't abort a dial that
    /// other requests wait for.
    #[cold]
    fn spawn_dialler(self: &Arc<Self>, endpoint: &Arc<PeerEndpoint>, lane: Lane) {
        let (link, endpoint) = (self.clone(), endpoint.clone());
        ringway_runtime::spawn(async move {
            let pool = link.lane(lane);
            let mut first = None;
            while pool.grant_permits(first) {
                match link.add_connection(&endpoint, lane).await {
                    Ok(permit) => first = Some(permit),
                    Err(error) => return pool.fail_waiters(&error),
                }
            }
        });
    }

    async fn add_connection(
        &self,
        endpoint: &PeerEndpoint,
        lane: Lane,
    ) -> Result<PeerStreamPermit, DialError> {
        let pool = self.lane(lane);
        if self.forgotten.load(Ordering::Relaxed) {
            return Err(DialError::Forgotten);
        }
        if pool.is_full() {
            return Err(DialError::Full);
        }
        let permit = pool.add(self.dial(endpoint, lane).await?);
        if pool.is_full() {
            tracing::warn!(addr = %self.addr, lane = lane.as_str(), "reached the limit on connections to a peer; further requests may have to wait");
        }
        Ok(permit)
    }

    async fn dial(&self, endpoint: &PeerEndpoint, lane: Lane) -> Result<OutgoingConnection, DialError> {
        let dialled = dial(endpoint, &endpoint.greeting(), self.addr, lane).await?;
        tracing::debug!(peer = %dialled.ack.name, addr = %self.addr, lane = lane.as_str(), "connected");
        let open = dialled.connection.clone();
        let peer = dialled.presented_keys.peer.clone();
        let credentials = endpoint.watch_credentials();
        ringway_runtime::spawn(async move {
            tokio::select! {
                _ = open.closed() => {}
                () = wait_for_revocation(credentials, &peer) => {
                    tracing::info!("connection closed: it was authenticated by a secret that has been removed");
                    close(&open, CloseCode::OldSecret, "a removed secret");
                }
            }
        });
        Ok(dialled)
    }

    fn pools(&self) -> [&LanePool; 3] {
        [&self.control, &self.calls, &self.streams]
    }

    fn lane(&self, lane: Lane) -> &LanePool {
        match lane {
            Lane::Control => &self.control,
            Lane::Calls => &self.calls,
            Lane::Streams => &self.streams,
        }
    }

    /// Replaces connections with outdated secrets, retires surplus ones, closes idle retired ones, and reports an
    /// unresponsive peer.
    pub(super) async fn maintain(&self, Peers { endpoint, kept, .. }: &Peers, lane: Lane) {
        let pool = self.lane(lane);
        if pool.has_connection_with_old_key(&endpoint.credentials().keys) {
            match self.dial(endpoint, lane).await {
                Ok(next) => pool.replace(next, &endpoint.credentials().keys),
                // If the peer does not accept the new secret yet, the old connection stays in use.
                Err(error) => {
                    tracing::debug!(addr = %self.addr, %error, "can't replace a connection after a change of secrets")
                }
            }
        }

        if pool.has_unresponsive_connection() {
            endpoint.report_silence(self.addr);
        }
        pool.close_idle_retired();
        pool.retire_unneeded(kept.locked().as_ref().is_none_or(|kept| kept.contains(&self.addr)));
    }

    /// Closes the connections to nodes that are gone. Returns whether any open connection remains.
    fn close_connections_to_gone_nodes(&self, is_gone: impl Fn(NodeRef) -> bool) -> bool {
        self.pools().map(|pool| pool.close_connections_to_gone_nodes(&is_gone)).contains(&true)
    }
}

#[cfg(test)]
mod tests;
