//! Tunnels: datagrams over TCP, for peers that UDP does not reach. Datagrams for the peer's UDP port go through a TLS
//! connection to the same TCP port instead, so that QUIC and beats work unchanged.
//!
//! A tunnel is opened when a peer does not respond over UDP ([`Tunnels::request`]). While it is open, each end sends a
//! QUIC-sized probe over UDP every second, and the other end confirms its arrival through the tunnel. Once probes have
//! passed both ways for some seconds, the tunnel is closed.
//!
//! A frame holds a batch of equally long datagrams, of which the last may be shorter: `stride (2) | total length (2) |
//! datagrams`. A total length of zero confirms a probe.

use super::endpoint::{PeerEndpoint, wait_for_revocation};
use super::identity::PublicKey;
use super::tcp_port::{PeerTlsStream, TcpPurpose, open};
use super::tunnels::{DatagramBatch, Tunnels, canonical_address};
use crate::timers::{GREETING_TIMEOUT, TUNNEL_HANDSHAKE_TIMEOUT, TUNNEL_RETRY, UDP_PROBE_INTERVAL};
use proto::id::Incarnation;
use ringway_runtime::MutexExt;
use ringway_runtime::awake;
use std::collections::{HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

/// The most bytes per write.
const WRITE_LEN_MAX: usize = 64 * 1024;

/// Opens requested tunnels, and closes those that are no longer needed.
pub async fn manage_tunnels(endpoint: Arc<PeerEndpoint>) {
    // Otherwise another node's new process could take this one for the node, and the two would form a second cluster.
    endpoint.turns.wait_for_address().await;

    let mut tried = HashMap::<SocketAddr, Instant>::new();
    // Tunnels that are open or connecting; at most one per peer.
    let mut open = JoinSet::new();
    let mut open_to = HashSet::new();
    let mut probe_ticks = tokio::time::interval(UDP_PROBE_INTERVAL);
    probe_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            () = endpoint.tunnels.is_wanted.notified() => {}
            _ = probe_ticks.tick() => {
                for peer in endpoint.tunnels.close_unneeded() {
                    endpoint.control.send_udp_probe(peer);
                }
                // A relay hides the silence of the direct path, so nothing else would ask for a tunnel again.
                for peer in endpoint.control.relays.relayed_addresses() {
                    endpoint.report_silence(peer);
                }
            }
            Some(Ok(peer)) = open.join_next() => drop(open_to.remove(&peer)),
        }

        tried.retain(|_, tried_at| tried_at.elapsed() < TUNNEL_RETRY);
        for peer in std::mem::take(&mut *endpoint.tunnels.wanted.locked()) {
            let is_open = endpoint.tunnels.is_open(peer) || open_to.contains(&peer);
            if !is_open && !tried.contains_key(&peer) {
                tried.insert(peer, Instant::now());
                open_to.insert(peer);
                let endpoint = endpoint.clone();
                open.spawn(async move {
                    open_and_run(&endpoint, peer).await;
                    peer
                });
            }
        }
    }
}

/// Opens a tunnel and runs it until it closes.
async fn open_and_run(endpoint: &PeerEndpoint, peer: SocketAddr) {
    let began = awake::Instant::now();
    let tcp = match awake::timeout(GREETING_TIMEOUT, TcpStream::connect(peer)).await {
        Ok(Ok(tcp)) => tcp,
        Ok(Err(error)) => return tracing::debug!(%peer, %error, "can't open a tunnel"),
        Err(_) => return tracing::debug!(%peer, "opening a tunnel timed out"),
    };
    let opening = async {
        let opened = open(endpoint, tcp, TcpPurpose::Tunnel).await?;
        endpoint.control.catch_up().await;
        io::Result::Ok(opened)
    };
    match awake::timeout(TUNNEL_HANDSHAKE_TIMEOUT, opening).await {
        // The echo was sent first, so a peer that was only slow has answered it before the handshake.
        Ok(Ok(_)) if endpoint.control.echoes.has_answered(peer, began) => {
            tracing::debug!(%peer, "no tunnel is needed");
        }
        Ok(Ok(PeerTlsStream { stream, presented_keys, hello })) => {
            // The peer answers through its oldest tunnel, and QUIC ignores answers from another address. So a tunnel to a
            // seed's second address must give way to one to the advertised address.
            let is_second_address = canonical_address(hello.advertise) != peer;
            tokio::select! {
                biased;
                () = endpoint.tunnels.wait_until_open(hello.advertise), if is_second_address => {}
                () = run_tunnel(endpoint, peer, hello.node.inc, stream, &presented_keys.peer) => {}
            }
        }
        Ok(Err(error)) => tracing::debug!(%peer, %error, "can't open a tunnel"),
        Err(_) => tracing::debug!(%peer, "opening a tunnel timed out"),
    }
}

/// Copies datagrams until the connection closes or is no longer needed.
pub(super) async fn run_tunnel(
    endpoint: &PeerEndpoint,
    peer: SocketAddr,
    process: Incarnation,
    stream: impl AsyncRead + AsyncWrite,
    key: &PublicKey,
) {
    let peer = canonical_address(peer);
    let (read, write) = tokio::io::split(stream);
    let (_registration, outgoing) = endpoint.tunnels.add(peer, process);
    let ended = tokio::select! {
        ended = receive(&endpoint.tunnels, peer, process, read) => ended,
        ended = send(outgoing, write) => ended,
        () = wait_for_revocation(endpoint.watch_credentials(), key) => Ok(()),
    };
    tracing::debug!(%peer, error = ended.err().map(|error| error.to_string()), "tunnel closed");
}

pub(super) async fn receive(
    tunnels: &Tunnels,
    peer: SocketAddr,
    process: Incarnation,
    stream: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let mut stream = BufReader::with_capacity(WRITE_LEN_MAX, stream);
    loop {
        let (stride, len) = (stream.read_u16().await?, stream.read_u16().await?);
        if len == 0 {
            tunnels.record_confirmation(peer);
            continue;
        }
        if stride == 0 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut bytes = vec![0; len.into()];
        stream.read_exact(&mut bytes).await?;
        if tunnels.admit(peer, process)
            && tunnels.arrived.send((peer, DatagramBatch { stride, bytes })).await.is_err()
        {
            return Ok(()); // the endpoint has been closed
        }
    }
}

async fn send(
    mut outgoing: mpsc::Receiver<DatagramBatch>,
    mut stream: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut out = Vec::new();
    while let Some(mut next) = outgoing.recv().await {
        loop {
            let len = u16::try_from(next.bytes.len()).map_err(io::Error::other)?;
            out.extend_from_slice(&next.stride.to_be_bytes());
            out.extend_from_slice(&len.to_be_bytes());
            out.append(&mut next.bytes);
            match outgoing.try_recv() {
                Ok(another) if out.len() < WRITE_LEN_MAX => next = another,
                Ok(another) => {
                    stream.write_all(&out).await?;
                    out.clear();
                    next = another;
                }
                Err(_) => break,
            }
        }
        stream.write_all(&out).await?;
        stream.flush().await?;
        out.clear();
    }
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{
        TEST_TIMEOUT, assert_echoed, echo, loopback, node, relay, secrets, use_fast_clock, wait_until,
    };
    use crate::{Greeting, Peers, accept_tcp};
    use proto::id::{ClusterName, Incarnation, NodeRef, Tag};
    use proto::wire::Lane;
    use quinn::udp::RecvMeta;
    use std::io::IoSliceMut;
    use std::task::{Context, Waker};
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    #[tokio::test]
    async fn falls_back_to_tcp_when_udp_is_blocked() {
        use_fast_clock();
        let (a, b) = (node("a", &[1]), node("b", &[1]));
        // The relay has no UDP port.
        let (addr, _) = relay::tcp(b.addr).await;
        let peers = Peers::new(a.endpoint.clone());
        assert_eq!(peers.transport(addr), "udp");

        for lane in [Lane::Control, Lane::Calls, Lane::Streams] {
            let permit = timeout(TEST_TIMEOUT, peers.reserve_stream(addr, lane))
                .await
                .expect("in time")
                .expect("a peer");
            assert_eq!(permit.node(), b.endpoint.greeting().node);
        }
        assert_eq!(peers.transport(addr), "tcp");
        assert!(b.endpoint.tunnels.is_open(a.addr), "it answers in the tunnel");
    }

    #[tokio::test]
    async fn advertised_address_works_after_a_tunnel_to_another_address() {
        use_fast_clock();
        let (a, b) = (node("a", &[1]), node("b", &[1]));
        let ((seed, _), (advertise, _)) = (relay::tcp(b.addr).await, relay::tcp(b.addr).await);
        b.endpoint.set_greeting(Greeting { advertise, ..b.endpoint.greeting() });
        let peers = Peers::new(a.endpoint.clone());
        for addr in [seed, advertise] {
            let reserved = timeout(TEST_TIMEOUT, peers.reserve_stream(addr, Lane::Calls)).await;
            reserved.expect("in time").expect("a peer");
        }
        assert!(!a.endpoint.tunnels.is_open(seed));
    }

    #[tokio::test]
    async fn peer_that_is_only_slow_gets_no_tunnel() {
        // `b` reads its socket, but never gets to a QUIC handshake.
        let [a, b] = ["a", "b"].map(|name| {
            let endpoint = crate::test_support::endpoint(name, &[1]);
            let advertise = endpoint.local_addr().expect("a bound socket");
            let node = NodeRef { tag: Tag(advertise.port().into()), inc: Incarnation(1) };
            endpoint.set_greeting(Greeting { name: name.parse().expect("a plain name"), node, advertise });
            endpoint
        });
        tokio::spawn(accept_tcp(b.clone()));
        let addr = b.greeting().advertise;
        a.report_silence(addr);
        timeout(TEST_TIMEOUT, open_and_run(&a, addr)).await.expect("the tunnel is given up");
        assert!(!a.tunnels.is_open(addr));
    }

    #[tokio::test]
    async fn frequent_requests_do_not_postpone_the_next_attempt() {
        let (a, proxy) = (node("a", &[1]), TcpListener::bind(loopback()).await.expect("a free port"));
        let addr = proxy.local_addr().expect("a bound socket");
        for attempt in ["a first attempt", "a retry"] {
            wait_until(attempt, || {
                a.endpoint.tunnels.request(addr);
                proxy.poll_accept(&mut Context::from_waker(Waker::noop())).is_ready()
            })
            .await;
        }
    }

    #[tokio::test]
    async fn tunnel_closes_once_udp_works() {
        use_fast_clock();
        let (a, b) = (node("a", &[1]), node("b", &[1]));
        // Both ends request a tunnel, as when a firewall changes under a running cluster.
        a.endpoint.tunnels.request(b.addr);
        b.endpoint.tunnels.request(a.addr);
        let [there, back] =
            [(&a, b.addr), (&b, a.addr)].map(|(from, to)| move || from.endpoint.tunnels.is_open(to));
        wait_until("there are tunnels", || there() && back()).await;
        wait_until("there are none", || !there() && !back()).await;
    }

    #[tokio::test]
    async fn stalled_tunnel_does_not_hold_up_quic() {
        let (a, b) = (node("a", &[1]), node("b", &[1]));
        let _stalled = a.endpoint.tunnels.add(b.addr, Incarnation(1));
        let peers = Peers::new(a.endpoint.clone());
        timeout(TEST_TIMEOUT, peers.reserve_stream(b.addr, Lane::Calls))
            .await
            .expect("in time")
            .expect("UDP works");
        assert!(a.endpoint.tunnels.is_open(b.addr));
    }

    #[test]
    fn tunnelled_peer_also_uses_udp_only_while_probes_arrive() {
        let ((tunnels, _inbox), peer) =
            (crate::tunnels::Tunnels::new(), SocketAddr::from(([192, 0, 2, 1], 7400)));
        let _open = tunnels.add(peer, Incarnation(1));
        for _ in 0..2 {
            let is_tried =
                |_: &u32| !tunnels.close_unneeded().is_empty() && tunnels.is_udp_worth_trying(peer);
            assert!((20..40).contains(&(0..100).take_while(is_tried).count()));
            tunnels.confirm_probe(peer);
        }
    }

    #[tokio::test]
    async fn unauthenticated_node_gets_no_tunnel() {
        use_fast_clock();
        let (a, stranger) = (node("a", &[1]), node("stranger", &[2]));
        stranger.endpoint.tunnels.request(a.addr);
        let seen = &a.endpoint.unauthenticated;
        wait_until("the tunnel is rejected", || seen.failures(crate::PeerChannel::Lifeline) == 1).await;
        assert!(!a.endpoint.tunnels.is_open(stranger.addr) && !stranger.endpoint.tunnels.is_open(a.addr));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn large_stream_passes_tunnel_intact() {
        let bind = |name: &str, inc| {
            let name = name.parse().expect("a plain name");
            let (endpoint, inbox) =
                PeerEndpoint::bind(loopback(), &secrets(&[1]), &ClusterName::default(), &name)
                    .expect("a free port");
            let advertise = endpoint.local_addr().expect("a bound socket");
            let greeted_as = NodeRef { tag: Tag(inc), inc: Incarnation(1) };
            endpoint.set_greeting(Greeting { name, node: greeted_as, advertise });
            (Arc::new(endpoint), inbox, advertise)
        };
        let ((a, _a_inbox, _), (b, _b_inbox, b_addr)) = (bind("a", 1), bind("b", 2));
        let (addr, _) = relay::tcp(b_addr).await;
        tokio::spawn(manage_tunnels(a.clone()));
        tokio::spawn(accept_tcp(b.clone()));

        let echoing = tokio::spawn(echo(b));
        a.tunnels.request(addr);
        assert_echoed(&a, addr).await;
        timeout(TEST_TIMEOUT, echoing).await.expect("the connection is closed").expect("no failed assertion");
    }

    /// Pins the wire format, which nodes of other versions read.
    #[tokio::test]
    async fn frames_hold_stride_length_and_datagrams() {
        let (queue, outgoing) = mpsc::channel(3);
        for (stride, bytes) in [(2, &b"abcde"[..]), (0, b""), (4, b"fghi")] {
            queue.try_send(DatagramBatch { stride, bytes: bytes.to_vec() }).expect("room");
        }
        drop(queue);

        let mut written = Vec::new();
        send(outgoing, &mut written).await.expect("writing to memory succeeds");
        assert_eq!(written, b"\0\x02\0\x05abcde\0\0\0\0\0\x04\0\x04fghi");

        let ((tunnels, mut arrived), from) = (Tunnels::new(), loopback());
        let (_registration, _waiting) = tunnels.add(from, Incarnation(1));
        let ended =
            receive(&tunnels, from, Incarnation(1), written.as_slice()).await.expect_err("an end in time");
        assert_eq!(ended.kind(), io::ErrorKind::UnexpectedEof);
        assert!(tunnels.has_confirmed(from), "the confirmation");

        // Receive into buffers too small for a whole batch.
        let (mut cx, mut buffers) = (Context::from_waker(Waker::noop()), [[0; 4]; 5]);
        let mut bufs = buffers.each_mut().map(|buffer| IoSliceMut::new(buffer));
        let mut meta = [RecvMeta::default(); 5];
        assert_eq!(arrived.poll(&mut cx, false, &mut bufs, &mut meta), 3);
        let read = std::iter::zip(&buffers, &meta).map(|(buffer, meta)| (&buffer[..meta.len], meta.stride));
        assert_eq!(read.take(3).collect::<Vec<_>>(), [(&b"abcd"[..], 2), (b"e", 2), (b"fghi", 4)]);
    }
}
