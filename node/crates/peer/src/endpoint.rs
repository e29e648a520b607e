//! The peer port: the QUIC endpoint and its settings, plus control datagrams and lifelines on the same port number. The
//! secrets can be replaced at runtime.

use super::datagrams::{ControlInbox, ControlSocket, Traffic};
use super::frames::{FrameReader, FrameWriter};
use super::identity::{self, PeerKeys, PresentedKeys, PublicKey, SERVER_NAME};
use super::placement;
use super::runtime::EndpointRuntime;
use super::tcp_port::{PeerTls, TcpPort};
use super::tunnels::Tunnels;
use super::turns::Turns;
use super::unauthenticated::UnauthenticatedPeers;
use crate::datagrams::SEND_BATCH_MAX;
use crate::timers::{
    DIALLER_KEEP_ALIVE, ECHO_AFTER, GREETING_TIMEOUT, IDLE_MARGIN, IDLE_TIMEOUT_MIN, INITIAL_RTT, KEEP_ALIVE,
    REVOCATION_GRACE, UDP_HANDSHAKE_TIMEOUT,
};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use proto::id::{ClusterName, ClusterSecret, NodeName, NodeRef};
use proto::protocol::is_large_cluster;
use proto::wire::{CloseCode, Hello, HelloAck, Lane, StreamCode, WIRE_VERSION};
use quinn::congestion::CubicConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    Connection, ConnectionError, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig,
    VarInt,
};
use quinn_proto::{HashedConnectionIdGenerator, TransportErrorCode};
use ringway_runtime::awake;
use rustls::AlertDescription;
use rustls::pki_types::CertificateDer;
use std::convert::Infallible;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

/// Attempts to find a port that is free for both UDP and TCP.
const BIND_ATTEMPTS_MAX: usize = 16;
/// The upper bound of MTU discovery (RFC 8899), reached only on paths with jumbo frames.
const DATAGRAM_LEN_MAX: u16 = SEND_LEN_MAX / SEND_BATCH_MAX;
/// The most bytes that one system call can send over IPv4. quinn silently drops larger batches.
const SEND_LEN_MAX: u16 = 65_507;

/// The size of the socket's receive and send buffers. The default 208 KiB drops packets of large bodies, which causes
/// retransmissions and false MTU black hole detection (RFC 8899, 4.3). Linux grants at most `net.core.rmem_max` and
/// `wmem_max`.
const SOCKET_BUFFER_LEN: usize = 4 << 20;
/// The most bytes buffered per stream for a stalled reader.
pub const STREAM_WINDOW: u32 = 256 * 1024;
/// Limit on in-flight requests per connection; more load opens more connections. quinn keeps a map entry per *allowed*
/// stream: 100,000 cost 15 % of CPU, 1,024 cost 3 %, and 256 are negligible.
pub(super) const CALLS_MAX: usize = 256;
/// Limit on long-lived streams per connection. Higher than [`CALLS_MAX`], since they cost little else.
pub(super) const STREAMS_MAX: usize = 1_024;
/// Limit on in-flight requests on the control connection, and on any connection before the greeting names its lane.
pub(super) const CONTROL_MAX: usize = 64;
/// Limit on a peer's unread gossip messages and events. Peers send them one at a time, but a low limit would cost
/// packets: QUIC renews the stream credit after each eighth of the limit.
const MESSAGES_MAX: usize = 128;
/// Backlog of incoming connections. They are accepted immediately, so this only covers short bursts.
const INCOMING_MAX: usize = 1_024;

/// The identity that this node presents to peers.
#[derive(Clone, Debug)]
pub struct Greeting {
    pub name: NodeName,
    pub node: NodeRef,
    pub advertise: SocketAddr,
}

/// The QUIC endpoint and the sockets of the peer port. The node's identity must be set before dialling or accepting.
#[derive(Debug)]
pub struct PeerEndpoint {
    cluster: ClusterName,
    pub(super) quic: Endpoint,
    pub(super) control: Arc<ControlSocket>,
    pub(super) tcp: TcpPort,
    pub(super) tunnels: Arc<Tunnels>,
    pub(super) unauthenticated: Arc<UnauthenticatedPeers>,
    credentials: watch::Sender<Arc<PeerCredentials>>,
    greeting: watch::Sender<Option<Greeting>>,
    pub(super) behind_proxy: bool,
    /// The lifelines from later processes with this node's name and address.
    pub(super) successors: TaskTracker,
    pub turns: Turns,
    idle_timeout: Duration,
}

/// The keys that this node presents and accepts, derived from one list of secrets.
pub(super) struct PeerCredentials {
    pub(super) keys: PeerKeys,
    pub(super) client: quinn::ClientConfig,
    pub(super) tls: PeerTls,
}

impl fmt::Debug for PeerCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerCredentials").field("keys", &self.keys).finish_non_exhaustive()
    }
}

impl PeerCredentials {
    /// Derives the credentials, and the config for accepting QUIC connections.
    fn new(
        secrets: &[ClusterSecret],
        cluster: &ClusterName,
        idle_timeout: Duration,
    ) -> io::Result<(Self, quinn::ServerConfig)> {
        let cluster = cluster.as_str();
        let protocols = [alpn(WIRE_VERSION)];
        let (server, client) =
            identity::tls_configs(secrets, cluster, &protocols).map_err(io::Error::other)?;
        let accepting = Arc::new(transport_config(CONTROL_MAX, MESSAGES_MAX, idle_timeout));
        let server = QuicServerConfig::try_from(server).map_err(io::Error::other)?;
        let mut server = quinn::ServerConfig::with_crypto(Arc::new(server));
        server.transport_config(accepting).migration(false).max_incoming(INCOMING_MAX);

        let client = QuicClientConfig::try_from(client).map_err(io::Error::other)?;
        let mut client = quinn::ClientConfig::new(Arc::new(client));
        client.transport_config(dialling_config(Lane::Calls, idle_timeout, Duration::ZERO));

        let tls = PeerTls::new(secrets, cluster)?;
        Ok((Self { keys: PeerKeys::new(secrets, cluster), client, tls }, server))
    }
}

impl PeerEndpoint {
    /// Binds `addr` for UDP and TCP; port 0 picks a free port. Also returns the inbox for control datagrams.
    pub fn bind(
        addr: SocketAddr,
        secrets: &[ClusterSecret],
        cluster: &ClusterName,
        name: &NodeName,
    ) -> io::Result<(Self, ControlInbox)> {
        let (credentials, server) = PeerCredentials::new(secrets, cluster, IDLE_TIMEOUT_MIN)?;

        // Stable keys let a restarted node send stateless resets for its predecessor's connections (RFC 9000, 10.3).
        // They are derived from the secret that the process started with.
        let derive_key = |purpose: &str| secrets[0].derive(purpose, &format!("{cluster}|{name}"));
        let reset_key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &derive_key("reset"));
        let mut config = EndpointConfig::new(Arc::new(reset_key));
        let cid_key = u64::from_le_bytes(
            *derive_key("connection-id").first_chunk().expect("a derived key has 32 bytes"),
        );
        config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(cid_key)));

        config.max_udp_payload_size(DATAGRAM_LEN_MAX).expect("above QUIC's minimum of 1,200");

        // Otherwise a peer may clear the bit that distinguishes QUIC from control datagrams.
        config.grease_quic_bit(false);

        let (socket, listener) = bind_udp_and_tcp(addr)?;
        let unauthenticated = Arc::<UnauthenticatedPeers>::default();
        let (tunnels, arrived) = Tunnels::new();
        let (control, quic, inbox) = ControlSocket::split(
            socket,
            secrets,
            cluster,
            unauthenticated.clone(),
            tunnels.clone(),
            arrived,
        )?;

        let endpoint = Endpoint::new_with_abstract_socket(
            config,
            Some(server),
            quic,
            Arc::<EndpointRuntime>::default(),
        )?;

        let tcp = TcpPort::new(listener)?;
        let credentials = watch::Sender::new(Arc::new(credentials));
        let greeting = watch::Sender::new(None);
        let cluster = cluster.clone();
        Ok((
            Self {
                cluster,
                quic: endpoint,
                control,
                tcp,
                tunnels,
                unauthenticated,
                credentials,
                greeting,
                behind_proxy: false,
                successors: TaskTracker::new(),
                turns: Turns::default(),
                idle_timeout: IDLE_TIMEOUT_MIN,
            },
            inbox,
        ))
    }

    /// Sets whether peers connect through a proxy. A proxy may refuse or close connections while the node behind it is
    /// alive, and accept them while it is dead.
    #[must_use]
    pub fn behind_proxy(self, behind_proxy: bool) -> Self {
        Self { behind_proxy, ..self }
    }

    pub fn is_behind_proxy(&self) -> bool {
        self.behind_proxy
    }

    /// Makes connections outlast a `silence` of their peer, provided that the peer does the same.
    ///
    /// # Errors
    /// As for [`Self::set_secrets`].
    pub fn with_silence_tolerance(self, silence: Duration, secrets: &[ClusterSecret]) -> io::Result<Self> {
        let this = Self { idle_timeout: IDLE_TIMEOUT_MIN.max(silence + IDLE_MARGIN), ..self };
        this.set_secrets(secrets).map(|()| this)
    }

    /// Replaces the secrets: the first is used for sending, and all are accepted. Open connections stay until
    /// [`Peers::maintain_connections`](super::Peers::maintain_connections) or the lifelines replace them.
    ///
    /// # Errors
    /// If keys can't be derived from the secrets; nothing changes in that case.
    pub fn set_secrets(&self, secrets: &[ClusterSecret]) -> io::Result<()> {
        let (credentials, server) = PeerCredentials::new(secrets, &self.cluster, self.idle_timeout)?;
        self.control.set_secrets(secrets, &self.cluster);
        self.quic.set_server_config(Some(server));
        self.credentials.send_replace(Arc::new(credentials));
        Ok(())
    }

    pub fn cluster(&self) -> &ClusterName {
        &self.cluster
    }

    /// Returns how many control datagrams each secret has decrypted; not counted for the first secret.
    pub fn decrypt_counts(&self) -> Vec<u64> {
        self.control.decrypt_counts()
    }

    /// Returns the tracker of connection attempts without this cluster's secret.
    pub fn unauthenticated(&self) -> &UnauthenticatedPeers {
        &self.unauthenticated
    }

    pub(super) fn credentials(&self) -> Arc<PeerCredentials> {
        self.credentials.borrow().clone()
    }

    pub(super) fn watch_credentials(&self) -> watch::Receiver<Arc<PeerCredentials>> {
        self.credentials.subscribe()
    }

    /// Returns the counters of bytes sent and received.
    pub fn traffic(&self) -> [Counter; 2] {
        let Traffic { sent, received } = self.control.traffic.clone();
        [sent, received]
    }

    /// Returns the gauge of nodes that are reached through a relay.
    pub fn relayed_peers(&self) -> Gauge {
        self.control.relays.relayed.clone()
    }

    /// Looks for another path to a peer that does not respond: a tunnel, or else a relay.
    pub(super) fn report_silence(&self, peer: SocketAddr) {
        // The peer's answer may be waiting in this node's own receive buffer, and trying more paths would add to the
        // overload.
        if self.control.has_backlog() {
            return;
        }
        self.send_echo(peer);
        if self.control.echoes.is_overdue(peer) {
            self.tunnels.request(peer);
            self.control.relays.report_silence(peer);
        }
    }

    /// Returns how much longer each step of a handshake may take because this node runs late. In a large cluster,
    /// repeated packets and abandoned handshakes would keep all nodes late.
    fn handshake_patience(&self) -> Duration {
        if is_large_cluster(self.control.relays.node_count()) {
            self.control.echoes.patience()
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn handshake_timeout(&self) -> Duration {
        const STEPS: u32 = 4;
        GREETING_TIMEOUT + STEPS * self.handshake_patience()
    }

    pub(super) fn send_echo(&self, peer: SocketAddr) {
        if let Some(own) = &*self.greeting.borrow() {
            self.control.send_echo(peer, own.advertise);
        }
    }

    /// Tests the path of a handshake that takes long. QUIC's retransmissions will use the tunnel or the relay.
    async fn watch_handshake(&self, peer: SocketAddr) -> Infallible {
        let sleep = |time| awake::sleep_until(awake::Instant::now() + time);
        sleep(ECHO_AFTER).await;
        self.send_echo(peer);
        loop {
            sleep(UDP_HANDSHAKE_TIMEOUT.saturating_sub(ECHO_AFTER)).await;
            self.report_silence(peer);
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.quic.local_addr()
    }

    /// Sets this node's identity: before accepting anything, and again on each new incarnation. Closes the accepted
    /// lifelines, so that peers notice the change.
    pub fn set_greeting(&self, greeting: Greeting) {
        self.greeting.send_replace(Some(greeting));
    }

    pub fn greeting(&self) -> Greeting {
        expect_greeting(self.greeting.borrow().as_ref())
    }

    /// Returns this node's identity, and a receiver for changes to it.
    pub(super) fn watch_greeting(&self) -> (Greeting, watch::Receiver<Option<Greeting>>) {
        let mut changes = self.greeting.subscribe();
        let greeting = expect_greeting(changes.borrow_and_update().as_ref());
        (greeting, changes)
    }

    /// Asks the node at `addr` for the highest incarnation it has seen under this node's name.
    pub async fn known_incarnation(&self, addr: SocketAddr) -> Option<u64> {
        let dialled = dial(self, &self.greeting(), addr, Lane::Control).await.ok()?;
        close(&dialled.connection, CloseCode::Leaving, "");
        Some(dialled.ack.known_inc)
    }
}

/// Waits until the secret of the peer's key has been removed for [`REVOCATION_GRACE`]. The connection must then be
/// closed.
pub(super) async fn wait_for_revocation(
    mut credentials: watch::Receiver<Arc<PeerCredentials>>,
    peer: &PublicKey,
) {
    loop {
        if credentials.wait_for(|current| !current.keys.accepts(peer)).await.is_err() {
            return std::future::pending().await; // the endpoint has been closed
        }
        // The secret may be added again.
        let restored = credentials.wait_for(|current| current.keys.accepts(peer));
        if tokio::time::timeout(REVOCATION_GRACE, restored).await.is_err() {
            return;
        }
    }
}

pub(super) fn close(connection: &Connection, code: CloseCode, why: &str) {
    connection.close(VarInt::from_u32(code as u32), why.as_bytes());
}

/// Returns the ALPN protocol name (RFC 7301) of a wire version.
pub(super) fn alpn(version: u8) -> Vec<u8> {
    format!("ringway/{version}").into_bytes()
}

/// Returns whether a handshake has failed, at either end, for lack of a common wire version.
pub(super) fn is_other_wire_version(error: &ConnectionError) -> bool {
    let no_protocol = TransportErrorCode::crypto(AlertDescription::NoApplicationProtocol.into());
    matches!(error, ConnectionError::TransportError(error) if error.code == no_protocol)
        || matches!(error, ConnectionError::ConnectionClosed(close) if close.error_code == no_protocol)
}

/// Returns the key that the peer authenticated with.
pub(super) fn peer_key(connection: &Connection) -> PublicKey {
    let presented =
        connection.peer_identity().and_then(|presented| presented.downcast::<Vec<CertificateDer<'_>>>().ok());
    PublicKey::from_certificates(presented.as_ref().map(|presented| presented.as_slice()))
}

fn expect_greeting(greeting: Option<&Greeting>) -> Greeting {
    greeting.cloned().expect("the identity is set before the endpoint is used")
}

/// Binds one port number for UDP and TCP. The standard library sets SO_REUSEADDR for TCP, so a restarted node does not
/// wait for its predecessor's connections to time out.
fn bind_udp_and_tcp(addr: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let mut attempts = 1;
    loop {
        let udp = UdpSocket::bind(addr)?;
        let socket = socket2::SockRef::from(&udp);
        grow_buffer(socket.recv_buffer_size(), |len| socket.set_recv_buffer_size(len));
        grow_buffer(socket.send_buffer_size(), |len| socket.set_send_buffer_size(len));
        match TcpListener::bind(udp.local_addr()?) {
            Ok(tcp) => return Ok((udp, tcp)),
            Err(error)
                if addr.port() == 0
                    && error.kind() == io::ErrorKind::AddrInUse
                    && attempts < BIND_ATTEMPTS_MAX =>
            {
                attempts += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Grows a socket buffer towards [`SOCKET_BUFFER_LEN`]. Linux caps a size above its limit, but macOS may reject it.
fn grow_buffer(current: io::Result<usize>, set: impl Fn(usize) -> io::Result<()>) {
    let Ok(current) = current else { return };
    let mut len = SOCKET_BUFFER_LEN;
    while len > current && set(len).is_err() {
        len /= 2;
    }
}

/// Returns how many of the `allowed` streams can be relied on. quinn returns stream credit only in batches of an
/// eighth, and the greeting used one stream.
pub(super) fn usable_streams(allowed: usize) -> usize {
    allowed - allowed / 8 - 1
}

/// Returns the config for a connection on which the peer may have this many requests and messages in flight. quinn
/// allocates for each up front, which can be a tenth of an idle node's memory in a cluster of 40.
fn transport_config(requests: usize, messages: usize, idle_timeout: Duration) -> TransportConfig {
    let mut transport = TransportConfig::default();
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery.upper_bound(DATAGRAM_LEN_MAX);
    // Ten datagrams (RFC 9002, 7.2) of the maximum size: with only two, the second would wait up to a second for the
    // acknowledgement of the first.
    let mut congestion = CubicConfig::default();
    congestion.initial_window(u64::from(DATAGRAM_LEN_MAX * SEND_BATCH_MAX));

    let idle = IdleTimeout::try_from(idle_timeout).expect("minutes are within QUIC's range");
    transport
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(if requests == 0 { DIALLER_KEEP_ALIVE } else { KEEP_ALIVE }))
        .initial_rtt(INITIAL_RTT)
        .mtu_discovery_config(Some(mtu_discovery))
        .congestion_controller_factory(Arc::new(congestion))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .max_concurrent_bidi_streams(VarInt::try_from(requests).expect("a small number"))
        .max_concurrent_uni_streams(VarInt::try_from(messages).expect("a small number"))
        .datagram_receive_buffer_size(None);
    transport
}

fn dialling_config(lane: Lane, idle_timeout: Duration, patience: Duration) -> Arc<TransportConfig> {
    // Only the dialling side opens streams.
    let mut transport = transport_config(0, 0, idle_timeout);
    transport.initial_rtt(INITIAL_RTT + patience / 2);
    if lane == Lane::Control {
        // Acknowledge at once: gossip is too sparse to batch acknowledgements, and a delayed one would wake both nodes
        // again.
        let mut at_once = quinn::AckFrequencyConfig::default();
        at_once.ack_eliciting_threshold(VarInt::from_u32(0));
        transport.ack_frequency_config(Some(at_once));
    }
    Arc::new(transport)
}

/// An outgoing connection that has completed the greeting.
pub(super) struct OutgoingConnection {
    pub(super) connection: Connection,
    pub(super) ack: HelloAck,
    pub(super) presented_keys: PresentedKeys,
}

/// Opens a connection for one lane to the node at `addr`.
pub(super) async fn dial(
    endpoint: &PeerEndpoint,
    greeting: &Greeting,
    addr: SocketAddr,
    lane: Lane,
) -> Result<OutgoingConnection, DialError> {
    let credentials = endpoint.credentials();
    let dialled = async {
        let mut config = credentials.client.clone();
        placement::announce_lane(&mut config, lane);
        config.transport_config(dialling_config(lane, endpoint.idle_timeout, endpoint.handshake_patience()));
        let connecting = endpoint.quic.connect_with(config, addr, SERVER_NAME);
        let connected = tokio::select! {
            biased;
            connected = connecting.map_err(DialError::Connect)? => connected,
            never = endpoint.watch_handshake(addr) => match never {},
        };
        let connection = connected.map_err(DialError::Handshake)?;
        let (send, recv) = connection.open_bi().await.map_err(DialError::Handshake)?;
        let Greeting { name, node, advertise } = greeting.clone();
        let mut writer = FrameWriter::new(send, StreamCode::Malformed);
        let hello = Hello { lane, name, node, advertise };
        writer.write_message(&hello).await.map_err(|_| DialError::Greeting)?;
        writer.finish();
        let frame = FrameReader::new(recv).read_frame().await.map_err(|_| DialError::Greeting)?;
        let ack = frame.read::<HelloAck>().map_err(|_| DialError::Greeting)?;
        let presented_keys =
            PresentedKeys { own: credentials.keys.own().clone(), peer: peer_key(&connection) };
        Ok(OutgoingConnection { connection, ack, presented_keys })
    };
    awake::timeout(endpoint.handshake_timeout(), dialled).await.map_err(|_| DialError::TimedOut)?
}

/// Why no connection was available; nothing of the request was sent.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error(transparent)]
    Connect(quinn::ConnectError),
    #[error(transparent)]
    Handshake(ConnectionError),
    #[error("the node did not complete the greeting")]
    Greeting,
    #[error("the handshake timed out")]
    TimedOut,
    /// The connection limit is reached, and all connections are at capacity.
    #[error("too many requests to this node are in progress")]
    Full,
    /// The node has left the cluster.
    #[error("no longer in the cluster")]
    Forgotten,
}
