//! Checks on the wire what a node sends to clients without its secret: those that know its public key and protocol,
//! have a removed secret, or replay other nodes' handshakes.

use super::*;
use crate::identity::SERVER_NAME;
use crate::tcp_port::TcpPurpose;
use crate::test_support::relay::Recording;
use crate::test_support::{Node, TEST_TIMEOUT, loopback, node, relay, secrets, use_fast_clock, wait_until};
use crate::{LifelineEvent, Lifelines, PeerEndpoint, Peers, endpoint, identity};
use bytes::Bytes;
use proto::id::ClusterName;
use proto::wire::{Lane, WIRE_VERSION, codec};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::pki_types::ServerName;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};

/// Longer than any of a node's handshake and retransmission timeouts.
const QUIET: Duration = Duration::from_millis(2_500);
/// A distinctive node name, to detect plaintext leaks.
const NAME: &str = "a-name-that-is-nowhere-else";

/// Starts a node whose cluster has removed secret 1 and never had secret 9.
fn node_with_rotated_secret() -> Node {
    let node = node(NAME, &[1, 2]);
    for list in [[2, 1].as_slice(), &[2]] {
        node.endpoint.set_secrets(&secrets(list)).expect("good secrets");
    }
    node
}

/// Returns TLS configs that present no key, a foreign key or a removed key, and one that does not trust the node's key.
fn unauthorized_clients(alpn: &[u8]) -> [(&'static str, rustls::ClientConfig); 4] {
    let cluster = ClusterName::default();
    let cluster = cluster.as_str();
    let with = |seeds: &[u8]| {
        identity::tls_configs(&secrets(seeds), cluster, &[alpn.to_vec()]).expect("good secrets").1
    };
    [
        ("no key", identity::keyless_client(&secrets(&[2]), cluster, alpn)),
        ("another secret's key", with(&[9, 2])),
        ("a removed secret's key", with(&[1, 2])),
        ("distrusts the node's key", with(&[9])),
    ]
}

/// Sends a greeting on a new stream and returns the response.
async fn greet(node: &Node, connection: &quinn::Connection) -> Option<Vec<u8>> {
    let (mut send, mut recv) = connection.open_bi().await.ok()?;
    send.write_all(&codec::encode_frame(&node.greeting()).expect("short")).await.ok()?;
    send.finish().ok()?;
    recv.read_to_end(1 << 20).await.ok()
}

async fn wait_for_failure(node: &Node, channel: PeerChannel, before: u64, message: &str) {
    wait_until(&format!("{message} is refused"), || node.endpoint.unauthenticated.failures(channel) > before)
        .await;
}

/// Asserts that no node data is sent in plaintext.
fn assert_no_plaintext_leak(sent: &[u8]) {
    for word in [NAME, "gossip", "session", "rw1."] {
        assert!(!sent.windows(word.len()).any(|part| part == word.as_bytes()), "{word} in clear");
    }
}

#[tokio::test]
async fn unauthorized_quic_client_gets_only_handshake() {
    use_fast_clock();
    let mut node = node_with_rotated_secret();
    for (message, tls) in unauthorized_clients(&endpoint::alpn(WIRE_VERSION)) {
        let before = node.endpoint.unauthenticated.failures(PeerChannel::Connection);
        let (tap, recorded) = relay::udp(node.addr).await;
        let client = QuicClientConfig::try_from(tls).expect("TLS 1.3");
        let stranger = quinn::Endpoint::client(loopback()).expect("a free port");
        let client = quinn::ClientConfig::new(Arc::new(client));
        let connecting = stranger.connect_with(client, tap, SERVER_NAME).expect("a good address");
        // The client considers the connection established a moment before the node rejects it.
        if let Ok(connection) = timeout(TEST_TIMEOUT, connecting).await.expect("completion in time") {
            let asking = greet(&node, &connection);
            let everything = async { tokio::join!(asking, connection.accept_uni(), connection.accept_bi()) };
            let (response, uni, bi) = timeout(TEST_TIMEOUT, everything).await.expect("completion in time");
            assert!(response.is_none() && uni.is_err() && bi.is_err(), "{message}: {response:?}");
            let received = connection.stats().frame_rx;
            let of_streams = received.stream
                + received.max_data
                + received.max_stream_data
                + received.stop_sending
                + received.reset_stream;
            let frames = [of_streams, received.datagram, received.new_token, received.handshake_done.into()];
            assert_eq!(frames, [0; 4], "{message}: {received:?}");
            assert!(received.crypto > 0 && received.connection_close > 0, "{message}: {received:?}");
        } else {
            assert_eq!(message, "distrusts the node's key");
        }
        wait_for_failure(&node, PeerChannel::Connection, before, message).await;
        assert_no_plaintext_leak(&recorded.server_bytes());
        node.assert_untouched();
    }
}

#[tokio::test]
async fn unauthorized_tcp_client_gets_only_handshake() {
    use_fast_clock();
    let mut node = node_with_rotated_secret();
    for (message, tls) in unauthorized_clients(TcpPurpose::Lifeline.alpn()) {
        let before = node.endpoint.unauthenticated.failures(PeerChannel::Lifeline);
        let mut tcp = TcpStream::connect(node.addr).await.expect("an open port");
        let name = ServerName::try_from(SERVER_NAME).expect("a plain name");
        let mut tls = rustls::ClientConnection::new(Arc::new(tls), name).expect("a good config");
        let hello = codec::encode_frame(&node.greeting()).expect("short");
        let mut received = Vec::new();
        // Drive TLS manually, to see everything that the node sends before and after the handshake.
        let mut has_spoken = false;
        let mut tickets = 0;
        let talking = async {
            loop {
                if !tls.is_handshaking() && !has_spoken {
                    io::Write::write_all(&mut tls.writer(), &hello).expect("room");
                    has_spoken = true;
                }
                while tls.wants_write() {
                    let mut out = Vec::new();
                    tls.write_tls(&mut out).expect("memory");
                    if tcp.write_all(&out).await.is_err() {
                        break;
                    }
                }
                let mut bytes = [0; 4_096];
                let Ok(len @ 1..) = tcp.read(&mut bytes).await else { return };
                received.extend_from_slice(&bytes[..len]);
                let mut unread = &bytes[..len];
                while !unread.is_empty() {
                    tls.read_tls(&mut unread).expect("memory");
                    match tls.process_new_packets() {
                        Ok(state) => {
                            assert_eq!(state.plaintext_bytes_to_read(), 0, "{message} is told something")
                        }
                        Err(_) => return,
                    }
                    tickets = tls.tls13_tickets_received();
                }
            }
        };
        timeout(TEST_TIMEOUT, talking).await.expect("completion in time");
        drop(tcp);
        assert_eq!((has_spoken, tickets), (message != "distrusts the node's key", 0), "{message}");
        if has_spoken {
            wait_for_failure(&node, PeerChannel::Lifeline, before, message).await;
        }
        assert_no_plaintext_leak(&received);
        node.assert_untouched();
    }
}

#[tokio::test]
async fn dialling_unauthorized_server_leaks_nothing() {
    use_fast_clock();
    let node = node_with_rotated_secret();
    for seeds in [[9, 2], [1, 2]] {
        let name = "stranger".parse().expect("a plain name");
        let (stranger, _inbox) =
            PeerEndpoint::bind(loopback(), &secrets(&seeds), &ClusterName::default(), &name)
                .expect("a free port");
        let (tap, recorded) = relay::udp(stranger.local_addr().expect("a bound socket")).await;
        let peers = Peers::new(node.endpoint.clone());
        let accepting = async { stranger.quic.accept().await.expect("an open endpoint").await };
        let (dialled, accepted) =
            tokio::join!(peers.reserve_stream(tap, Lane::Control), timeout(TEST_TIMEOUT, accepting));
        assert!(dialled.is_err(), "{seeds:?} are a peer's");
        assert!(accepted.expect("in time").is_err(), "{seeds:?} have been shown the node's key");
        assert_no_plaintext_leak(&recorded.client_chunks().concat());
    }
}

#[tokio::test]
async fn garbage_or_partial_hello_gets_at_most_tls_alert() {
    use_fast_clock();
    let mut node = node_with_rotated_secret();
    let mut whole = Vec::new();
    let (_, tls) =
        unauthorized_clients(TcpPurpose::Lifeline.alpn()).into_iter().next().expect("a client config");
    let name = ServerName::try_from(SERVER_NAME).expect("a plain name");
    let mut tls = rustls::ClientConnection::new(Arc::new(tls), name).expect("a good config");
    tls.write_tls(&mut whole).expect("memory");

    let half = whole[..whole.len() / 2].to_vec();
    let noise: Vec<u8> = (0..4_096u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    for (message, bytes) in
        [("half a greeting", half), ("noise", noise), ("HTTP", b"GET / HTTP/1.1\r\n\r\n".to_vec())]
    {
        let mut tcp = TcpStream::connect(node.addr).await.expect("an open port");
        let _ = tcp.write_all(&bytes).await;
        let mut received = Vec::new();
        let _ = timeout(TEST_TIMEOUT, tcp.read_to_end(&mut received)).await.expect("it is closed");
        // An alert: 21, the version, two bytes of length, two bytes.
        assert!(
            received.is_empty() || (received[0] == 21 && received.len() == 7),
            "{message}: {received:02x?}"
        );
        node.assert_untouched();
    }
}

/// Records the QUIC and TCP traffic between `node` and a legitimate peer.
async fn record_peer_traffic(node: &mut Node) -> (Recording, Recording) {
    let other = crate::test_support::node("other", &[2]);
    let (quic, by_quic) = relay::udp(node.addr).await;
    let peers = Peers::new(other.endpoint.clone());
    for lane in [Lane::Control, Lane::Calls, Lane::Streams] {
        drop(peers.reserve_stream(quic, lane).await.expect("a peer"));
    }
    peers.send_gossip(quic, Bytes::from_static(b"a message"), false);

    let message =
        timeout(TEST_TIMEOUT, node.gossip.recv()).await.expect("it arrives").expect("an open channel");
    assert_eq!(message.1, b"a message"[..]);
    let (tcp, by_tcp) = relay::tcp(node.addr).await;
    let (lifelines, mut lifeline_events) = Lifelines::new(other.endpoint.clone());
    lifelines.set_targets([(node.endpoint.greeting().node, tcp)]);

    let alive = timeout(TEST_TIMEOUT, lifeline_events.recv()).await.expect("a lifeline event");
    assert_eq!(alive, Some(LifelineEvent::Alive(node.endpoint.greeting().node)));
    // Packets of a live connection that come from another address are ignored.
    let replaying = UdpSocket::bind(loopback()).await.expect("a free port");
    for datagram in by_quic.client_chunks() {
        replaying.send_to(&datagram, node.addr).await.expect("loopback");
    }
    assert_eq!(drain(&replaying).await, Vec::<Vec<u8>>::new());
    peers.close();
    wait_until("it is over", || node.endpoint.quic.open_connections() == 0).await;
    (by_quic, by_tcp)
}

#[tokio::test]
async fn replayed_traffic_gets_only_start_of_handshake() {
    use_fast_clock();
    let mut node = node_with_rotated_secret();
    let (by_quic, by_tcp) = record_peer_traffic(&mut node).await;

    let replaying = UdpSocket::bind(loopback()).await.expect("a free port");
    let recorded_datagrams = by_quic.client_chunks();
    assert!(recorded_datagrams.len() > 10, "{} datagrams", recorded_datagrams.len());
    let longest = recorded_datagrams.iter().map(Vec::len).max().expect("some");
    for _ in 0..2 {
        for datagram in &recorded_datagrams {
            replaying.send_to(datagram, node.addr).await.expect("loopback");
        }
    }

    let received = drain(&replaying).await;
    assert!(!received.is_empty(), "a first packet is answered");
    let handshakes = received.iter().filter(|datagram| datagram[0] & 0x80 != 0).count();
    assert!(handshakes > 0, "{received:02x?}");
    for short in received.iter().filter(|datagram| datagram[0] & 0x80 == 0) {
        // An unknown connection gets a stateless reset. That is always shorter than the packet that triggered it (RFC
        // 9000, 10.3.3), so it can't be a response to a request.
        assert!(short.len() < longest, "{} bytes", short.len());
    }
    assert_no_plaintext_leak(&received.concat());

    let refused = node.endpoint.unauthenticated.failures(PeerChannel::Lifeline);
    let mut tcp = TcpStream::connect(node.addr).await.expect("an open port");
    tcp.write_all(&by_tcp.client_chunks().concat()).await.expect("an open connection");
    let mut received = Vec::new();
    let _ = timeout(TEST_TIMEOUT, tcp.read_to_end(&mut received)).await.expect("it is closed");
    wait_for_failure(&node, PeerChannel::Lifeline, refused, "the replay").await;

    // The genuine connection continues with the node's greeting, in a separate record.
    let genuine = by_tcp.server_bytes();
    assert!(records(&received).len() <= records(&genuine).len(), "{} for {}", received.len(), genuine.len());
    let alert = records(&received).pop().expect("an alert at the end");
    assert!(alert.1 < 32, "an alert of {} bytes", alert.1);
    assert_no_plaintext_leak(&received);
    node.assert_untouched();
}

/// Returns the type and length of each TLS record (RFC 8446, 5.1).
fn records(mut bytes: &[u8]) -> Vec<(u8, usize)> {
    let mut records = Vec::new();
    while let [kind, _, _, high, low, rest @ ..] = bytes {
        let len = usize::from(*high) << 8 | usize::from(*low);
        records.push((*kind, len));
        bytes = rest.get(len..).unwrap_or_default();
    }
    records
}

#[tokio::test]
async fn amplification_is_limited_to_factor_four() {
    use_fast_clock();
    let mut node = node_with_rotated_secret();
    let (by_quic, _) = record_peer_traffic(&mut node).await;
    let silent = UdpSocket::bind(loopback()).await.expect("a free port");
    let first = by_quic.client_chunks().swap_remove(0);
    silent.send_to(&first, node.addr).await.expect("loopback");
    let sent: usize = drain(&silent).await.iter().map(Vec::len).sum();
    // quinn checks the amplification limit before it starts a datagram, so the last one may exceed it.
    assert!(sent > 0 && sent < 4 * first.len(), "{sent} for {}", first.len());
}

#[tokio::test]
async fn pending_handshakes_are_limited_and_expire() {
    use_fast_clock();
    let mut node = node_with_rotated_secret();
    let initial_packets = first_packets(2 * PENDING_PER_ADDRESS_MAX).await;
    let silent = UdpSocket::bind(loopback()).await.expect("a free port");
    let open = node.endpoint.quic.open_connections();
    for first in &initial_packets {
        silent.send_to(first, node.addr).await.expect("loopback");
    }
    wait_until("the first handshakes are pending", || {
        node.endpoint.unauthenticated.pending.locked().all >= RETRY_THRESHOLD
    })
    .await;

    // A Retry packet shows that the node has processed all earlier packets.
    let mut retries = 0;
    while retries == 0 {
        let mut buffer = [0; 2_048];
        let (len, _) =
            timeout(TEST_TIMEOUT, silent.recv_from(&mut buffer)).await.expect("an answer").expect("a socket");
        retries += usize::from(len > 0 && buffer[0] & 0xf0 == 0xf0); // long header, type 3
    }

    assert!(node.endpoint.quic.open_connections() - open <= PENDING_PER_ADDRESS_MAX);
    // A real peer has another address; this one shares it, and must wait for the pending handshakes to time out.
    let other = crate::test_support::node("other", &[2]);
    let peers = Peers::new(other.endpoint.clone());
    let began = Instant::now();
    while peers.reserve_stream(node.addr, Lane::Calls).await.is_err() {
        assert!(began.elapsed() < TEST_TIMEOUT, "a peer is kept out");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    wait_until("the handshakes expire", || node.endpoint.unauthenticated.pending.locked().all == 0).await;
    assert!(node.endpoint.unauthenticated.pending.locked().by_address.is_empty());
    node.assert_untouched();
}

#[test]
fn enforces_per_address_and_total_handshake_limits() {
    let peers = Arc::<UnauthenticatedPeers>::default();
    let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
    let mut slots = Vec::new();
    for _ in 0..PENDING_PER_ADDRESS_MAX {
        slots.push(peers.try_acquire(ip(1), true).expect("room"));
    }
    assert_eq!(peers.try_acquire(ip(1), true).err(), Some(HandshakeRejection::Full));
    assert_eq!(peers.try_acquire(ip(2), false).err(), Some(HandshakeRejection::NeedsValidation));

    for address in 2..=4 {
        for _ in 0..PENDING_PER_ADDRESS_MAX {
            slots.push(peers.try_acquire(ip(address), true).expect("room"));
        }
    }

    assert_eq!(slots.len(), PENDING_MAX);
    assert_eq!(peers.try_acquire(ip(5), true).err(), Some(HandshakeRejection::Full));
    slots.clear();
    assert!(peers.try_acquire(ip(1), false).is_ok());
    assert!(peers.pending.locked().by_address.is_empty());
}

#[tokio::test]
async fn tls_sessions_are_never_resumed() {
    use_fast_clock();
    // The worst case: the client was a peer a moment ago, and stores all resumption data.
    let node = node(NAME, &[1, 2]);
    let alpn = [endpoint::alpn(WIRE_VERSION)];
    let configs = identity::tls_configs(&secrets(&[1]), node.endpoint.cluster().as_str(), &alpn);
    let (_, mut tls) = configs.expect("good secrets");
    let tickets = Arc::<TicketCounter>::default();
    tls.resumption = rustls::client::Resumption::store(tickets.clone());
    tls.enable_early_data = true;

    let client = QuicClientConfig::try_from(tls).expect("TLS 1.3");
    let client = quinn::ClientConfig::new(Arc::new(client));
    let once_a_peer = quinn::Endpoint::client(loopback()).expect("a free port");
    for _ in 0..2 {
        let connecting =
            once_a_peer.connect_with(client.clone(), node.addr, SERVER_NAME).expect("a good address");
        let Err(connecting) = connecting.into_0rtt() else { panic!("the client has 0-RTT data") };
        let connection = timeout(TEST_TIMEOUT, connecting).await.expect("in time").expect("a peer");
        let response = timeout(TEST_TIMEOUT, greet(&node, &connection)).await.expect("in time");
        assert!(response.is_some_and(|response| !response.is_empty()), "it is a peer");
    }

    assert!(tickets.asked.load(Ordering::Relaxed) > 0, "the client looked for a ticket");
    assert_eq!(tickets.given.load(Ordering::Relaxed), 0, "a ticket");
    for list in [[2, 1].as_slice(), &[2]] {
        node.endpoint.set_secrets(&secrets(list)).expect("good secrets");
    }
    let connecting = once_a_peer.connect_with(client, node.addr, SERVER_NAME).expect("a good address");
    assert!(timeout(TEST_TIMEOUT, connecting).await.expect("in time").is_err(), "the node shows another key");
}

/// A TLS session store that counts the tickets received and requested.
#[derive(Debug, Default)]
struct TicketCounter {
    asked: AtomicU64,
    given: AtomicU64,
}

impl rustls::client::ClientSessionStore for TicketCounter {
    fn set_kx_hint(&self, _: ServerName<'static>, _: rustls::NamedGroup) {}

    fn kx_hint(&self, _: &ServerName<'_>) -> Option<rustls::NamedGroup> {
        None
    }

    fn set_tls12_session(&self, _: ServerName<'static>, _: rustls::client::Tls12ClientSessionValue) {}

    fn tls12_session(&self, _: &ServerName<'_>) -> Option<rustls::client::Tls12ClientSessionValue> {
        None
    }

    fn remove_tls12_session(&self, _: &ServerName<'static>) {}

    fn insert_tls13_ticket(&self, _: ServerName<'static>, _: rustls::client::Tls13ClientSessionValue) {
        self.given.fetch_add(1, Ordering::Relaxed);
    }

    fn take_tls13_ticket(&self, _: &ServerName<'static>) -> Option<rustls::client::Tls13ClientSessionValue> {
        self.asked.fetch_add(1, Ordering::Relaxed);
        None
    }
}

/// Captures the Initial packets of `count` quinn connections.
async fn first_packets(count: usize) -> Vec<Vec<u8>> {
    let sink = UdpSocket::bind(loopback()).await.expect("a free port");
    let (_, tls) =
        unauthorized_clients(&endpoint::alpn(WIRE_VERSION)).into_iter().next().expect("a client config");
    let client = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).expect("TLS 1.3")));
    let to = sink.local_addr().expect("a bound socket");
    let mut initial_packets = Vec::new();
    while initial_packets.len() < count {
        let endpoint = quinn::Endpoint::client(loopback()).expect("a free port");
        let _connecting = endpoint.connect_with(client.clone(), to, SERVER_NAME).expect("a good address");
        let mut buffer = [0; 2_048];
        loop {
            let received =
                timeout(TEST_TIMEOUT, sink.recv_from(&mut buffer)).await.expect("an Initial packet");
            let (len, from) = received.expect("a socket");
            // The previous endpoint may still send its close.
            if Some(from) == endpoint.local_addr().ok() {
                break initial_packets.push(buffer[..len].to_vec());
            }
        }
    }
    initial_packets
}

/// Receives datagrams until the socket is quiet.
async fn drain(socket: &UdpSocket) -> Vec<Vec<u8>> {
    let mut got = Vec::new();
    let mut buffer = [0; 2_048];
    while let Ok(received) = timeout(QUIET, socket.recv_from(&mut buffer)).await {
        let (len, _) = received.expect("a socket");
        got.push(buffer[..len].to_vec());
    }
    got
}
