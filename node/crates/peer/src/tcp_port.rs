//! TCP connections on the peer port: [`lifeline`](super::lifeline)s, [`tunnel`](super::tunnel)s where UDP is
//! blocked, and [`turns`](super::turns). ALPN distinguishes them.

use super::endpoint::{Greeting, PeerEndpoint};
use super::identity::{self, PresentedKeys, PublicKey, SERVER_NAME};
use crate::timers::{TCP_KEEPALIVE_IDLE, TCP_KEEPALIVE_INTERVAL};
use proto::id::ClusterSecret;
use proto::wire::{FRAME_HEAD_LEN, FrameHead, Hello, Lane, codec};
use rustls::CommonState;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

const KEEPALIVE_RETRIES: u32 = 3;

/// The kind of a TCP connection between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TcpPurpose {
    Lifeline,
    Tunnel,
    Turn,
}

impl TcpPurpose {
    pub(super) fn alpn(self) -> &'static [u8] {
        match self {
            Self::Lifeline => b"ringway-lifeline/1",
            Self::Tunnel => b"ringway-tunnel/1",
            Self::Turn => b"ringway-turn/1",
        }
    }
}

/// The peer port's TCP listener. It stays open even while nothing accepts, since a closed port counts as proof of
/// death.
#[derive(Debug)]
pub(super) struct TcpPort {
    pub(super) listener: std::net::TcpListener,
}

impl TcpPort {
    pub(super) fn new(listener: std::net::TcpListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Ok(Self { listener })
    }
}

/// The TLS settings for both ends of a connection.
pub(super) struct PeerTls {
    pub(super) acceptor: TlsAcceptor,
    lifelines: TlsConnector,
    tunnels: TlsConnector,
    turns: TlsConnector,
}

impl PeerTls {
    pub(super) fn new(secrets: &[ClusterSecret], cluster: &str) -> io::Result<Self> {
        let alpn = [TcpPurpose::Turn, TcpPurpose::Tunnel, TcpPurpose::Lifeline]
            .map(|purpose| purpose.alpn().to_vec());
        let (server, client) = identity::tls_configs(secrets, cluster, &alpn).map_err(io::Error::other)?;
        let [turns, tunnels, lifelines] = alpn.map(|protocol| {
            let mut client = client.clone();
            client.alpn_protocols = vec![protocol];
            Arc::new(client).into()
        });
        Ok(Self { acceptor: Arc::new(server).into(), lifelines, tunnels, turns })
    }

    pub(super) fn connector(&self, purpose: TcpPurpose) -> &TlsConnector {
        match purpose {
            TcpPurpose::Lifeline => &self.lifelines,
            TcpPurpose::Tunnel => &self.tunnels,
            TcpPurpose::Turn => &self.turns,
        }
    }
}

/// The reason why a TCP connection did not become a lifeline or tunnel.
pub(super) enum TcpOpenError {
    /// The TLS handshake failed.
    Handshake(io::Error),
    /// The other end has authenticated, but its greeting is invalid.
    Greeting(io::Error),
}

impl From<TcpOpenError> for io::Error {
    fn from(open_error: TcpOpenError) -> Self {
        let (TcpOpenError::Handshake(error) | TcpOpenError::Greeting(error)) = open_error;
        error
    }
}

/// An authenticated connection, after the greeting.
pub(super) struct PeerTlsStream {
    pub(super) stream: TlsStream<TcpStream>,
    pub(super) presented_keys: PresentedKeys,
    pub(super) hello: Hello,
}

pub(super) async fn open(
    endpoint: &PeerEndpoint,
    tcp: TcpStream,
    purpose: TcpPurpose,
) -> Result<PeerTlsStream, TcpOpenError> {
    set_socket_options(&tcp);
    let name = ServerName::try_from(SERVER_NAME).expect("a plain name");
    let credentials = endpoint.credentials();
    let connecting = credentials.tls.connector(purpose).connect(name, tcp);
    let mut stream = connecting.await.map_err(TcpOpenError::Handshake)?;
    let hello = greet(&mut stream, &endpoint.greeting()).await.map_err(TcpOpenError::Greeting)?;
    let presented_keys =
        PresentedKeys { own: credentials.keys.own().clone(), peer: peer_key(stream.get_ref().1) };
    Ok(PeerTlsStream { stream, presented_keys, hello })
}

/// Returns the key that the peer authenticated with.
pub(super) fn peer_key(tls: &CommonState) -> PublicKey {
    PublicKey::from_certificates(tls.peer_certificates())
}

/// Exchanges greetings; returns the other end's.
pub(super) async fn greet(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    own: &Greeting,
) -> io::Result<Hello> {
    let Greeting { name, node, advertise } = own.clone();
    let own = codec::encode_frame(&Hello { lane: Lane::Control, name, node, advertise });
    stream.write_all(&own.map_err(io::Error::other)?).await?;
    stream.flush().await?;
    let mut head = [0; FRAME_HEAD_LEN];
    stream.read_exact(&mut head).await?;
    let head = FrameHead::read(head).map_err(io::Error::other)?;
    let mut payload = vec![0; head.len];
    stream.read_exact(&mut payload).await?;
    codec::decode_payload::<Hello>(head.kind, &payload).map_err(io::Error::other)
}

pub(super) fn set_socket_options(tcp: &TcpStream) {
    let _ = tcp.set_nodelay(true);
    let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE_IDLE).with_interval(TCP_KEEPALIVE_INTERVAL);
    let _ = SockRef::from(tcp).set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_RETRIES));
}
