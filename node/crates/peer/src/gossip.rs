//! Sends gossip messages and events, in [datagrams](super::datagram_frames) or on the control lane, one unidirectional
//! stream each. Delivery is best effort: they are dropped if the queue is full or the peer is unreachable.

use super::datagram_frames::FRAME_LEN_MAX;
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
    pub fn send_gossip(self: &Arc<Self>, to: SocketAddr, message: Bytes, may_use_datagrams: bool) {
        if message.len() > PAYLOAD_LEN_MAX {
            return; // longer than chitchat itself allows (65,507)
        }
        let head = FrameHead { kind: FrameKind::Gossip, len: message.len() }.write();
        self.send_frame(to, [head.as_slice(), &message].concat(), may_use_datagrams);
    }

    pub fn send_event(self: &Arc<Self>, to: &NodeInfo, notice: &EventNotice<'_>, may_use_datagrams: bool) {
        // Nobody repeats an event, and only a connection finds out that its peer needs a tunnel too.
        let has_path = self.endpoint.tunnels.is_empty() || self.endpoint.tunnels.is_open(to.peer);
        if let Ok(frame) = codec::encode_frame(notice) {
            self.send_frame(to.peer, frame, may_use_datagrams && has_path);
        }
    }

    /// Returns whether the last gossip message of `peer` came in datagrams.
    pub fn gossips_in_datagrams(&self, peer: SocketAddr) -> bool {
        self.endpoint.control.frames.are_used_by(peer)
    }

    fn send_frame(self: &Arc<Self>, to: SocketAddr, frame: Vec<u8>, may_use_datagrams: bool) {
        if may_use_datagrams && frame.len() <= FRAME_LEN_MAX {
            for payload in self.endpoint.control.frames.encode(self.own_address(), &frame) {
                self.send_control(to, &payload).expect("a piece fits a datagram");
            }
        } else {
            let _ = self.link(to).gossip.try_send(frame.into());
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

pub(super) async fn receive(stream: RecvStream) -> Result<Frame, FrameError> {
    let mut reader = FrameReader::new(stream);
    let frame = reader.read_frame().await?;
    // Reads the stream's end. quinn would otherwise send STOP_SENDING, which the peer must acknowledge.
    let _ = reader.read_chunk().await;
    Ok(frame)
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
            peers.send_gossip(b.addr, Bytes::from_static(b"a message"), false);
            assert_eq!(b.gossip.recv().await.expect("a message").1, "a message");
        }
        assert!(stops() <= 1, "only the greeting's stream may be stopped, but {} were", stops());
    }
}
