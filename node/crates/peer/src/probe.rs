//! Identifies what listens at an address, and why it can't be joined. Used for seeds and for other processes with this
//! node's name.

use super::endpoint::{DialError, close, dial, is_other_wire_version};
use super::link::Peers;
use super::tcp_port::{PeerTlsStream, TcpOpenError, TcpPurpose, open};
use crate::ConnectResult;
use crate::lifeline::connect_lifeline;
use crate::timers::{CONNECT_TIMEOUT, GREETING_TIMEOUT};
use proto::id::{ClusterName, NodeRef};
use proto::wire::{CloseCode, CodecError, Lane};
use quinn::ConnectionError;
use rustls::{CertificateError, Error as TlsError};
use std::io;
use std::net::SocketAddr;
use tokio::net::TcpStream;
use tokio::sync::watch;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerProbeResult {
    /// Connections are refused, or closed by a proxy.
    Refused,
    /// The connection attempt timed out or failed.
    Silent,
    /// The listener does not speak the peer protocol.
    NotRingway,
    /// A node with another secret or another cluster name.
    OtherCluster,
    /// A node that speaks another version of the protocol.
    OtherVersion(u8),
    Node(NodeRef),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuicProbeResult {
    Responds,
    Silent,
    OtherWireVersion,
}

impl Peers {
    /// Identifies the node listening at `addr`. A refusal shows that none is there now; it does not prove a death.
    pub async fn identify(&self, addr: SocketAddr) -> ConnectResult<()> {
        match connect_lifeline(&self.endpoint, addr).await {
            ConnectResult::Greeted(node, _) => ConnectResult::Greeted(node, ()),
            ConnectResult::Refused => ConnectResult::Refused,
            ConnectResult::Inconclusive => ConnectResult::Inconclusive,
        }
    }

    /// Returns this node's advertised address.
    pub fn own_address(&self) -> SocketAddr {
        self.endpoint.greeting().advertise
    }

    /// Returns whether a later process of this node waits to take over its address.
    pub fn has_successor(&self) -> bool {
        !self.endpoint.successors.is_empty()
    }

    /// See [`Turns::is_waiting`](crate::Turns::is_waiting).
    pub fn is_waiting_for_turn(&self) -> bool {
        self.endpoint.turns.is_waiting()
    }

    /// Returns the last address from which a peer without this cluster's secret has come.
    pub fn last_unauthenticated(&self) -> Option<SocketAddr> {
        self.endpoint.unauthenticated.last_source()
    }

    pub fn cluster_name(&self) -> &ClusterName {
        self.endpoint.cluster()
    }

    /// Probes `addr` over TCP by opening a lifeline.
    pub async fn probe(&self, addr: SocketAddr) -> PeerProbeResult {
        let tcp = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await {
            Ok(Ok(tcp)) => tcp,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return PeerProbeResult::Refused;
            }
            Ok(Err(_)) | Err(_) => return PeerProbeResult::Silent,
        };
        match tokio::time::timeout(GREETING_TIMEOUT, open(&self.endpoint, tcp, TcpPurpose::Lifeline)).await {
            Ok(Ok(PeerTlsStream { hello, .. })) => PeerProbeResult::Node(hello.node),
            Ok(Err(TcpOpenError::Handshake(error))) if is_other_key(&error) => PeerProbeResult::OtherCluster,
            Ok(Err(TcpOpenError::Greeting(error))) => match downcast_source::<CodecError>(&error) {
                Some(CodecError::Version(version)) => PeerProbeResult::OtherVersion(*version),
                // The peer closed the connection because it does not accept this node's key.
                _ => PeerProbeResult::OtherCluster,
            },
            Ok(Err(TcpOpenError::Handshake(error)))
                if self.endpoint.behind_proxy && is_closed_by_peer(&error) =>
            {
                PeerProbeResult::Refused
            }
            Ok(Err(TcpOpenError::Handshake(_))) | Err(_) => PeerProbeResult::NotRingway,
        }
    }

    /// Probes a node over QUIC: over UDP, or through a tunnel.
    pub async fn probe_quic(&self, addr: SocketAddr) -> QuicProbeResult {
        match dial(&self.endpoint, &self.endpoint.greeting(), addr, Lane::Control).await {
            Ok(dialled) => {
                close(&dialled.connection, CloseCode::Leaving, "");
                QuicProbeResult::Responds
            }
            Err(DialError::TimedOut | DialError::Handshake(ConnectionError::TimedOut)) => {
                QuicProbeResult::Silent
            }
            Err(DialError::Handshake(error)) if is_other_wire_version(&error) => {
                QuicProbeResult::OtherWireVersion
            }
            Err(_) => QuicProbeResult::Responds, // an error from the peer is a response too
        }
    }

    /// Watches the last address that has dialled this node with another wire version. It need not be a node's.
    pub fn watch_other_wire_version(&self) -> watch::Receiver<Option<SocketAddr>> {
        self.endpoint.unauthenticated.other_wire_version.subscribe()
    }
}

/// Returns whether the peer presented a node key of another cluster.
fn is_other_key(error: &io::Error) -> bool {
    let pinned = TlsError::InvalidCertificate(CertificateError::ApplicationVerificationFailure);
    downcast_source::<TlsError>(error).is_some_and(|error| *error == pinned)
}

/// Returns whether the connection was closed without a response, as a proxy without a backend does.
fn is_closed_by_peer(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
    )
}

fn downcast_source<E: std::error::Error + 'static>(error: &io::Error) -> Option<&E> {
    error.get_ref()?.downcast_ref()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::alpn;
    use crate::identity::{SERVER_NAME, tls_configs};
    use crate::test_support::{Node, TEST_TIMEOUT, loopback, node, secrets, use_fast_clock};
    use crate::{Greeting, PeerEndpoint, accept_tcp};
    use proto::wire::WIRE_VERSION;
    use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
    use std::net::TcpListener;
    use std::sync::Arc;
    use tokio::io::AsyncWriteExt;

    fn peers(node: &Node) -> Arc<Peers> {
        Peers::new(node.endpoint.clone())
    }

    #[tokio::test]
    async fn classifies_node_closed_port_and_mute_listener() {
        use_fast_clock();
        let (me, peer) = (node("me", &[1]), node("peer", &[1]));
        assert_eq!(peers(&me).probe(peer.addr).await, PeerProbeResult::Node(peer.endpoint.greeting().node));
        assert_eq!(peers(&me).probe_quic(peer.addr).await, QuicProbeResult::Responds);

        let closed = TcpListener::bind(loopback()).and_then(|port| port.local_addr()).expect("a free port");
        assert_eq!(peers(&me).probe(closed).await, PeerProbeResult::Refused);
        let mute = TcpListener::bind(loopback()).expect("a free port");
        let mute_at = mute.local_addr().expect("a bound socket");
        assert_eq!(peers(&me).probe(mute_at).await, PeerProbeResult::NotRingway);
        assert_eq!(peers(&me).probe_quic(mute_at).await, QuicProbeResult::Silent);
    }

    #[tokio::test]
    async fn other_secret_or_name_means_other_cluster() {
        use_fast_clock();
        // In the last two cases only one end accepts the other's key, as after a botched rotation.
        for (own, theirs) in [([1].as_slice(), [2].as_slice()), (&[1, 2], &[2]), (&[1], &[2, 1])] {
            let me = node("me", own);
            let stranger = node("stranger", theirs);
            let result = peers(&me).probe(stranger.addr).await;
            assert_eq!(result, PeerProbeResult::OtherCluster, "{own:?} {theirs:?}");
        }

        let me = node("me", &[1]);
        let name = "other".parse().expect("a plain name");
        let cluster = ClusterName::default();
        let other_name = "staging".parse().expect("a plain name");
        for (cluster, is_stranger) in [(other_name, true), (cluster, false)] {
            let (endpoint, _inbox) =
                PeerEndpoint::bind(loopback(), &secrets(&[1]), &cluster, &name).expect("a free port");
            let addr = endpoint.local_addr().expect("a bound socket");
            let greeting = me.endpoint.greeting();
            endpoint.set_greeting(Greeting { name: name.clone(), ..greeting });
            let _accepting = tokio::spawn(accept_tcp(Arc::new(endpoint)));
            assert_eq!(
                peers(&me).probe(addr).await == PeerProbeResult::OtherCluster,
                is_stranger,
                "{cluster}"
            );
        }
    }

    #[tokio::test]
    async fn other_wire_version_shows_in_both_directions() {
        let (me, other) = (node("me", &[1]), node("other", &[1]));
        let protocols = [alpn(WIRE_VERSION - 1)];
        let (server, client) =
            tls_configs(&secrets(&[1]), ClusterName::default().as_str(), &protocols).expect("keys");
        let server = QuicServerConfig::try_from(server).expect("TLS 1.3");
        other.endpoint.quic.set_server_config(Some(quinn::ServerConfig::with_crypto(Arc::new(server))));
        assert_eq!(peers(&me).probe_quic(other.addr).await, QuicProbeResult::OtherWireVersion);

        let mut dialler = peers(&me).watch_other_wire_version();
        let client = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(client).expect("TLS 1.3")));
        let dialling =
            other.endpoint.quic.connect_with(client, me.addr, SERVER_NAME).expect("a good address");
        dialling.await.expect_err("no common version");
        let noticed = tokio::time::timeout(TEST_TIMEOUT, dialler.wait_for(Option::is_some)).await;
        assert_eq!(*noticed.expect("in time").expect("an open endpoint"), Some(other.addr));
    }

    #[tokio::test]
    async fn reports_version_of_incompatible_node() {
        use_fast_clock();
        let (me, later) = (node("me", &[1]), node("later", &[1]));
        let port = tokio::net::TcpListener::bind(loopback()).await.expect("a free port");
        let addr = port.local_addr().expect("a bound socket");
        tokio::spawn(async move {
            let (tcp, _) = port.accept().await.expect("a connection");
            let mut stream =
                later.endpoint.credentials().tls.acceptor.accept(tcp).await.expect("an authenticated peer");
            let _ = stream.write_all(&[2, 1, 0, 0, 0, 0]).await;
            let _ = stream.flush().await;
            std::future::pending::<()>().await;
        });
        assert_eq!(peers(&me).probe(addr).await, PeerProbeResult::OtherVersion(2));
    }
}
