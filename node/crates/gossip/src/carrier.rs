//! Adapts chitchat's transport to the closure and the channel that carry its messages between nodes.

use super::silence::SilenceCodec;
use async_trait::async_trait;
use bytes::Bytes;
use chitchat::ChitchatMessage;
use chitchat::transport::{Socket, Transport};
use ringway_runtime::MutexExt;
use std::net::SocketAddr;
use std::sync::Mutex;
use tokio::sync::mpsc;

/// The send callback and the inbox for gossip messages. Sending never blocks; unsendable messages are dropped.
pub struct GossipChannel {
    pub send: Box<dyn Fn(SocketAddr, Bytes) + Send + Sync>,
    pub inbox: mpsc::Receiver<(SocketAddr, Bytes)>,
}

/// A chitchat transport that hands its channel to the single socket that chitchat opens.
pub(super) struct GossipTransport(Mutex<Option<GossipChannel>>);

impl GossipTransport {
    pub(super) fn new(channel: GossipChannel) -> Self {
        Self(Mutex::new(Some(channel)))
    }
}

#[async_trait]
impl Transport for GossipTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let channel = self.0.locked().take();
        let channel = channel.ok_or_else(|| anyhow::anyhow!("the gossip channel is already in use"))?;
        Ok(Box::new(GossipSocket { channel, codec: SilenceCodec::default() }))
    }
}

struct GossipSocket {
    channel: GossipChannel,
    codec: SilenceCodec,
}

#[async_trait]
impl Socket for GossipSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // An exchange ends with the changes that the peer lacks. Usually there are none, and no peer waits for them.
        if message != (ChitchatMessage::Ack { delta: Default::default() }) {
            (self.channel.send)(to, Bytes::from(self.codec.encode(message)?));
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (from, bytes) = self
                .channel
                .inbox
                .recv()
                .await
                .ok_or_else(|| anyhow::anyhow!("the peer endpoint is closed"))?;
            match self.codec.decode(&bytes) {
                Ok(message) => return Ok((from, message)),
                Err(error) => tracing::warn!(%from, %error, "a gossip message can't be parsed; ignored"),
            }
        }
    }
}
