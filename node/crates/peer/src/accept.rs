//! Accepts QUIC connections from other nodes and passes their streams to a [`Handler`].

use super::endpoint::{
    CALLS_MAX, CONTROL_MAX, PeerEndpoint, STREAMS_MAX, close, is_other_wire_version, peer_key,
    wait_for_revocation,
};
use super::frames::{Frame, FrameError, FrameReader, FrameWriter};
use super::gossip;
use super::placement::{Placement, announced_lane};
use super::unauthenticated::{ConnectionSlot, PeerChannel};
use bytes::Bytes;
use proto::id::{NodeName, NodeRef, Tag};
use proto::wire::{CloseCode, EventNotice, FrameKind, Hello, HelloAck, Lane, StreamCode};
use quinn::{Connection, ConnectionError, Incoming, VarInt};
use quinn_proto::TransportErrorCode;
use ringway_runtime::awake;
use ringway_runtime::pin_in_place;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

/// Handles requests and events from other nodes.
pub trait Handler: Send + Sync + 'static {
    /// Returns the highest incarnation that this node has seen for `tag`, or 0.
    fn known_incarnation(&self, tag: Tag) -> u64;

    /// Returns whether to reject the requests of `node`. Its gossip still passes.
    fn refuses(&self, _node: NodeRef) -> bool {
        false
    }

    /// Handles an operator-facing event from another node.
    fn handle_event(&self, news: &EventNotice<'_>);

    /// Serves one request on its own bidirectional stream.
    fn handle_request(
        self: Arc<Self>,
        reader: FrameReader,
        writer: FrameWriter,
    ) -> impl Future<Output = ()> + Send;
}

/// Accepts QUIC connections from other nodes.
#[derive(Debug)]
pub struct PeerAcceptor<H> {
    pub endpoint: Arc<PeerEndpoint>,
    pub handler: Arc<H>,
    /// The sink for received gossip messages, each with its sender's address.
    pub gossip: mpsc::Sender<(SocketAddr, Bytes)>,
    /// Tracks in-flight requests, so that a drain can wait for them.
    pub requests: TaskTracker,
}

impl<H: Handler> PeerAcceptor<H> {
    /// Accepts connections until the endpoint is closed.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.accept_connections() => {}
            () = self.receive_datagram_frames() => {}
        }
    }

    async fn accept_connections(self: &Arc<Self>) {
        let placement = Placement::new();
        while let Some(incoming) = self.endpoint.quic.accept().await {
            let Some((incoming, handshake_slot)) = self.endpoint.unauthenticated.admit(incoming) else {
                continue;
            };
            let acceptor = self.clone();
            let lane = announced_lane(&incoming);
            placement.spawn(lane, move || acceptor.serve_connection(incoming, handshake_slot));
            tokio::task::yield_now().await; // lets beats pass between handshakes
        }
    }

    async fn serve_connection(self: Arc<Self>, incoming: Incoming, handshake_slot: ConnectionSlot) {
        let from = incoming.remote_address();
        // Fails if the other end lacks the secret, or if the network lost packets.
        let connection = match awake::timeout(self.endpoint.handshake_timeout(), incoming.into_future()).await
        {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => {
                if is_refusal(&error) {
                    self.endpoint.unauthenticated.record_failure(PeerChannel::Connection, from);
                }
                if is_other_wire_version(&error) {
                    self.endpoint.unauthenticated.other_wire_version.send_replace(Some(from));
                }
                return tracing::debug!(%from, %error, "peer handshake failed");
            }
            Err(_) => return tracing::debug!(%from, "peer handshake timed out"),
        };
        let hello = match awake::timeout(self.endpoint.handshake_timeout(), self.greet(&connection)).await {
            Ok(Ok(hello)) => hello,
            Ok(Err(error)) if connection.close_reason().is_some() => {
                return tracing::debug!(%from, %error, "a peer left before its greeting");
            }
            Ok(Err(error)) => {
                tracing::warn!(%from, %error, "an authenticated peer did not complete the greeting");
                return close(&connection, CloseCode::BadHello, "greeting expected");
            }
            Err(_) => return close(&connection, CloseCode::BadHello, "no greeting"),
        };

        drop(handshake_slot);
        let streams = match hello.lane {
            Lane::Control => CONTROL_MAX,
            Lane::Calls => CALLS_MAX,
            Lane::Streams => STREAMS_MAX,
        };
        connection.set_max_concurrent_bi_streams(VarInt::try_from(streams).expect("a small number"));

        let peer = peer_key(&connection);
        let credentials = self.endpoint.watch_credentials();
        tokio::select! {
            _ = async { tokio::join!(self.serve_requests(&connection, hello.node), self.receive_messages(&connection, &hello)) } => {}
            () = wait_for_revocation(credentials, &peer) => {
                tracing::info!(%from, name = %hello.name, "connection closed: it was authenticated by a secret that has been removed");
                close(&connection, CloseCode::OldSecret, "a removed secret");
            }
        }
    }

    async fn greet(&self, connection: &Connection) -> Result<Hello, FrameError> {
        let (send, recv) = connection.accept_bi().await.map_err(|_| FrameError::Truncated)?;
        let hello = FrameReader::new(recv).read_frame().await?.read::<Hello>()?;
        let known_inc = self.handler.known_incarnation(hello.node.tag);
        let me = self.endpoint.greeting();
        let mut writer = FrameWriter::new(send, StreamCode::Malformed);
        writer.write_message(&HelloAck { name: me.name, node: me.node, known_inc }).await?;
        writer.finish();
        Ok(hello)
    }

    async fn serve_requests(&self, connection: &Connection, from: NodeRef) {
        while let Ok((send, recv)) = connection.accept_bi().await {
            let writer = FrameWriter::new(send, StreamCode::UpstreamBroke);
            if self.handler.refuses(from) {
                writer.reset(StreamCode::Malformed);
                continue;
            }
            let handler = self.handler.clone();
            // Boxed, since a task's future is moved as a whole when it starts and ends.
            self.requests.spawn(pin_in_place(|| handler.handle_request(FrameReader::new(recv), writer)));
        }
    }

    async fn receive_messages(&self, connection: &Connection, hello: &Hello) {
        while let Ok(stream) = connection.accept_uni().await {
            let Ok(frame) = gossip::receive(stream).await else { continue };
            if frame.kind == FrameKind::Gossip {
                self.endpoint.control.frames.record_stream(hello.advertise);
            }
            self.handle_message(frame, hello.advertise, Some(&hello.name));
        }
    }

    async fn receive_datagram_frames(&self) {
        let mut inbox = self.endpoint.control.frames.inbox.lock().await;
        while let Some((from, bytes)) = inbox.recv().await {
            if let Some(frame) = Frame::from_bytes(&bytes) {
                self.handle_message(frame, from, None);
            }
        }
    }

    /// A connection's greeting gives the sender's `name`.
    fn handle_message(&self, frame: Frame, from: SocketAddr, name: Option<&NodeName>) {
        if frame.kind == FrameKind::EventNotice {
            match frame.read::<EventNotice<'_>>() {
                Ok(notice) if name.is_none_or(|name| notice.by == *name) => {
                    self.handler.handle_event(&notice)
                }
                Ok(_) | Err(_) => tracing::debug!(%from, "unreadable event from another node"),
            }
        } else if let Ok(message) = frame.into_gossip() {
            let _ = self.gossip.try_send((from, message)); // dropped if the inbox is full
        }
    }
}

/// Returns whether TLS at one end rejected the other end. Other errors also occur between nodes: a dialler may give up,
/// or continue after a partition with a handshake that this node has already dropped.
fn is_refusal(error: &ConnectionError) -> bool {
    let is_tls_alert = |code: TransportErrorCode| (0x100..0x200).contains(&u64::from(code)); // RFC 9000, 20.1
    match error {
        ConnectionError::TransportError(error) => is_tls_alert(error.code),
        ConnectionError::ConnectionClosed(close) => is_tls_alert(close.error_code),
        ConnectionError::VersionMismatch
        | ConnectionError::ApplicationClosed(_)
        | ConnectionError::Reset
        | ConnectionError::TimedOut
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Peers;
    use crate::identity::SERVER_NAME;
    use crate::test_support::{REFUSED, endpoint, node};
    use proto::wire::{GetLoad, LoadReport};

    /// Returns how a handshake fails at a node with secret 1, whose dialler has `secret`.
    async fn handshake_error(secret: u8, gives_up: bool) -> ConnectionError {
        let (a, b) = (endpoint("a", &[secret]), endpoint("b", &[1]));
        let addr = b.local_addr().expect("a bound socket");
        let dialling = a.quic.connect_with(a.credentials().client.clone(), addr, SERVER_NAME);
        let mut dialling = Some(dialling.expect("a good address"));
        let incoming = b.quic.accept().await.expect("an open endpoint");
        dialling.take_if(|_| gives_up);
        incoming.await.expect_err("a failed handshake")
    }

    #[tokio::test]
    async fn only_gossip_of_a_refused_node_passes() {
        let (refused, mut other) = (node(REFUSED, &[1]), node("other", &[1]));
        let peers = Peers::new(refused.endpoint.clone());
        let answer = peers.call::<LoadReport>(other.greeting().node, other.addr, &GetLoad {}).await;
        assert_eq!(answer, None);
        other.assert_untouched();

        peers.send_gossip(other.addr, Bytes::from_static(b"a message"), false);
        assert_eq!(other.gossip.recv().await.expect("a message").1, "a message");
    }

    #[tokio::test]
    async fn abandoned_handshake_is_not_an_authentication_failure() {
        assert!(is_refusal(&handshake_error(2, false).await));
        let abandoned = handshake_error(1, true).await;
        assert!(matches!(abandoned, ConnectionError::ConnectionClosed(_)), "{abandoned:?}");
        assert!(!is_refusal(&abandoned));
        for code in [TransportErrorCode::PROTOCOL_VIOLATION, TransportErrorCode::NO_ERROR] {
            assert!(!is_refusal(&ConnectionError::TransportError(code.into())));
        }
    }
}
