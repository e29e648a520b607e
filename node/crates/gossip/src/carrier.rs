//! Adapts chitchat's transport to the links that carry its messages between nodes.

use crate::digest;
use crate::rounds::RoundState;
use crate::timers::CHITCHAT_INTERVAL;
use async_trait::async_trait;
use bytes::Bytes;
use chitchat::ChitchatMessage;
use chitchat::transport::{Socket, Transport};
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
    /// Needs no handshake. Nodes before 0.7.0 ignore such a message.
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
            let bytes = digest::encode(message, &mut self.state.locked().table)?;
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
            let mut state = self.state.locked();
            match digest::decode(&bytes, &mut state.table) {
                Ok(message) => {
                    if let ChitchatMessage::SynAck { .. } = message {
                        state.exchanges.record_answer(from);
                    }
                    return Ok((from, message));
                }
                Err(error) => tracing::warn!(%from, %error, "a gossip message can't be parsed; ignored"),
            }
        }
    }
}
