//! Sends gossip messages and events on the control lane, one unidirectional stream each. Delivery is best effort: they
//! are dropped if the queue is full or the peer is unreachable.

use super::endpoint::{DialError, PeerEndpoint};
use super::frames::{Frame, FrameError, FrameReader};
use super::link::{PeerLink, Peers};
use bytes::Bytes;
use proto::wire::codec::{self, PAYLOAD_LEN_MAX};
use proto::wire::{EventNotice, FrameHead, FrameKind, Lane, NodeInfo};
use quinn::RecvStream;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;

/// Queue capacity per peer: more than a second of gossip. Older messages are useless.
pub(super) const QUEUE_LEN_MAX: usize = 32;

impl Peers {
    /// Queues a gossip message, or drops it if the queue is full.
    pub fn send_gossip(self: &Arc<Self>, to: SocketAddr, message: Bytes) {
        if message.len() > PAYLOAD_LEN_MAX {
            return; // longer than chitchat itself allows (65,507)
        }
        let head = FrameHead { kind: FrameKind::Gossip, len: message.len() }.write();
        let _ = self.link(to).gossip.try_send([head.as_slice(), &message].concat().into());
    }

    /// Queues an event for another node, or drops it if the queue is full.
    pub fn send_event(self: &Arc<Self>, to: &NodeInfo, notice: &EventNotice<'_>) {
        if let Ok(frame) = codec::encode_frame(notice, to.wire) {
            let _ = self.link(to.peer).gossip.try_send(frame.into());
        }
    }
}

/// Sends the frames queued for one peer, in order.
pub(super) async fn send_queued(
    endpoint: Arc<PeerEndpoint>,
    link: Weak<PeerLink>,
    mut queue: mpsc::Receiver<Bytes>,
) {
    while let Some(frame) = queue.recv().await {
        let Some(link) = link.upgrade() else { return };
        if let Err(error) = send(&endpoint, &link, &frame).await {
            tracing::debug!(%error, "gossip not sent");
        }
    }
}

async fn send(endpoint: &Arc<PeerEndpoint>, link: &Arc<PeerLink>, frame: &[u8]) -> Result<(), DialError> {
    let permit = link.reserve_stream(endpoint, Lane::Control).await?;
    let mut stream = permit.connection().open_uni().await.map_err(DialError::Handshake)?;
    let _ = stream.write_all(frame).await;
    Ok(())
}

/// A message received on a unidirectional stream.
pub(super) enum OneWayMessage {
    Gossip(Bytes),
    Event(Frame),
}

pub(super) async fn receive(stream: RecvStream) -> Result<OneWayMessage, FrameError> {
    let mut reader = FrameReader::new(stream);
    let frame = reader.read_frame().await?;
    // Reads the stream's end. quinn would otherwise send STOP_SENDING, which the peer must acknowledge.
    let _ = reader.read_chunk().await;
    if frame.kind == FrameKind::EventNotice {
        Ok(OneWayMessage::Event(frame))
    } else {
        frame.into_gossip().map(OneWayMessage::Gossip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::node;

    #[tokio::test]
    async fn receiver_does_not_stop_finished_streams() {
        let (a, mut b) = (node("a", &[1]), node("b", &[1]));
        let peers = Peers::new(a.endpoint.clone());
        let permit = peers.reserve_stream(b.addr, Lane::Control).await.expect("a peer");
        let stops = || permit.connection().stats().frame_rx.stop_sending;
        for _ in 0..10 {
            peers.send_gossip(b.addr, Bytes::from_static(b"a message"));
            assert_eq!(b.gossip.recv().await.expect("a message").1, "a message");
        }
        assert!(stops() <= 1, "only the greeting's stream may be stopped, but {} were", stops());
    }
}
