//! Adapts chitchat's transport to the links that carry its messages between nodes.

use crate::digest;
use crate::rounds::RoundState;
use crate::timers::CHITCHAT_INTERVAL;
use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable};
use ringway_runtime::{MutexExt, periodic};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior};

/// The sender of the messages that this node passes to its own chitchat.
const LOCAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// A node that has fallen further behind skips the oldest messages. Later exchanges make up for them.
const BACKLOG_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carrier {
    /// Needs no handshake.
    Datagrams,
    /// Looks for a tunnel or a relay if the peer does not answer.
    Connection,
}

/// Sends to peers without blocking, and drops what can't be sent.
pub trait GossipSender: Send + Sync {
    /// Sends up to 64 KiB to the peer's [`GossipChannel::inbox`]. An answer has no `carrier`, and uses the peer's.
    fn send_message(&self, to: SocketAddr, message: Bytes, carrier: Option<Carrier>);

    /// Sends up to 1,100 bytes to the peer's [`Gossip::receive_datagram`](crate::Gossip::receive_datagram).
    fn send_datagram(&self, to: SocketAddr, datagram: &[u8]);
}

pub struct GossipChannel {
    pub sender: Arc<dyn GossipSender>,
    pub inbox: mpsc::Receiver<(SocketAddr, Bytes)>,
}

/// A chitchat transport with the single socket that chitchat opens.
pub(super) struct GossipTransport(Mutex<Option<GossipSocket>>);

impl GossipTransport {
    pub(super) fn new(channel: GossipChannel, state: Arc<Mutex<RoundState>>) -> Self {
        let mut reports = periodic::interval(CHITCHAT_INTERVAL);
        reports.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self(Mutex::new(Some(GossipSocket { channel, state, reports })))
    }
}

#[async_trait]
impl Transport for GossipTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.locked().take();
        Ok(Box::new(socket.ok_or_else(|| anyhow::anyhow!("the gossip channel is already in use"))?))
    }
}

struct GossipSocket {
    channel: GossipChannel,
    state: Arc<Mutex<RoundState>>,
    /// chitchat removes the nodes whose heartbeats it does not see.
    reports: Interval,
}

#[async_trait]
impl Socket for GossipSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let mut carrier = None;
        let is_wanted = match &message {
            ChitchatMessage::Syn { .. } => {
                carrier = self.state.locked().exchanges.mark_sent(to);
                carrier.is_some()
            }
            // An exchange ends with the changes that the peer lacks. No peer waits for them.
            ChitchatMessage::Ack { delta } => to != LOCAL && *delta != Default::default(),
            ChitchatMessage::SynAck { .. } | ChitchatMessage::BadCluster => true,
        };
        if is_wanted {
            let bytes = encode(to, message, &mut self.state.locked())?;
            self.channel.sender.send_message(to, bytes.into(), carrier);
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // An exchange takes milliseconds in a large cluster, and beats must pass in between.
        tokio::task::yield_now().await;
        loop {
            let received = tokio::select! {
                received = self.channel.inbox.recv() => received,
                _ = self.reports.tick() => return Ok((LOCAL, digest::heartbeat_report(&self.state.locked().table)?)),
            };
            let (from, bytes) = received.ok_or_else(|| anyhow::anyhow!("the peer endpoint is closed"))?;
            if self.channel.inbox.len() > BACKLOG_MAX {
                continue;
            }
            match decode(from, &bytes, &mut self.state.locked()) {
                Ok(Some(message)) => return Ok((from, message)),
                Ok(None) => tracing::debug!(%from, "a node of another cluster has a lost node's address"),
                Err(error) => tracing::warn!(%from, %error, "a gossip message can't be parsed; ignored"),
            }
        }
    }
}

/// A search for a lost node does not introduce this cluster to whoever has that node's address now.
fn encode(to: SocketAddr, message: ChitchatMessage, state: &mut RoundState) -> anyhow::Result<Vec<u8>> {
    if let ChitchatMessage::Syn { cluster_id, .. } = &message
        && !state.exchanges.is_addressed(to)
        && !state.table.has_present_node(to)
    {
        return digest::encode_anonymous(cluster_id.clone());
    }
    digest::encode(message, &mut state.table)
}

/// Returns `None` for a stranger's answer to a search.
fn decode(
    from: SocketAddr,
    mut bytes: &[u8],
    state: &mut RoundState,
) -> anyhow::Result<Option<ChitchatMessage>> {
    let message = ChitchatMessage::deserialize(&mut bytes)?;
    if let ChitchatMessage::SynAck { digest, .. } = &message {
        let is_addressed = state.exchanges.is_addressed(from);
        state.exchanges.record_answer(from);
        if !is_addressed && !state.table.recognizes(&digest::processes(digest)?) {
            return Ok(None);
        }
    }
    digest::observe(message, bytes, &mut state.table).map(Some)
}
