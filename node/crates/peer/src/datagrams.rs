//! Control datagrams: short encrypted messages on QUIC's UDP socket. Beats use them, because QUIC would delay beats
//! under congestion and lose them with their connection.
//!
//! The first byte distinguishes the two (RFC 9443): 0x40 is set in every QUIC packet and clear in every control
//! datagram. Datagrams that fail to [decrypt](keys) are dropped silently. The receiver must detect stale payloads: a
//! datagram may be lost, duplicated, or replayed by an attacker.

mod keys;

pub(super) use keys::ControlKeys;

use super::datagram_frames::{DatagramFrames, FRAME_BYTE};
use super::echoes::{EchoPart, Echoes};
use super::recent_nonces::RecentNonces;
use super::relay::{DirectSender, ENVELOPE_BYTE, Envelope, Relays};
use super::tunnels::{DatagramBatch, TunnelInbox, Tunnels, canonical_address, to_socket_family};
use super::unauthenticated::{PeerChannel, UnauthenticatedPeers};
use bytes::Bytes;
use keys::{HEAD_LEN, SharedKeys, TAG_LEN};
use prometheus_client::metrics::counter::Counter;
use proto::id::{ClusterName, ClusterSecret};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use ringway_runtime::MutexExt;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

/// The maximum payload. With header and tag, it stays below the 1,200 bytes that every QUIC path carries unfragmented.
pub(crate) const CONTROL_LEN_MAX: usize = 1_100;
/// Inbox capacity: a few seconds of beats from a hundred peers. Older messages are useless.
const INBOX_LEN: usize = 1_024;

/// The maximum number of datagrams per send call; quinn sends no more anyway.
pub(super) const SEND_BATCH_MAX: u16 = 10;

/// The bit that is set in the first byte of QUIC packets and clear in that of control datagrams.
const QUIC_BIT: u8 = 0x40;
/// The length of a UDP probe. Equals the minimum of a QUIC Initial packet, so QUIC works if the probe arrives.
const PROBE_LEN: usize = 1_200;
/// The fill byte of a UDP probe. No other payload starts with it.
pub(super) const PROBE_BYTE: u8 = 0;

/// Receives the payloads of control datagrams, each with its sender's address.
pub type ControlInbox = mpsc::Receiver<(SocketAddr, Bytes)>;

/// Error: the payload exceeds [`CONTROL_LEN_MAX`]; nothing was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the control message has {len} bytes, at most {CONTROL_LEN_MAX} can be sent")]
pub struct ControlTooLong {
    pub len: usize,
}

/// The sending side for control datagrams.
#[derive(Debug)]
pub(super) struct ControlSocket {
    /// A separate handle to the shared socket: once quinn has filled the send buffer, the runtime treats quinn's handle
    /// as blocked until the next readiness event.
    socket: UdpSocket,
    is_ipv6: bool,
    keys: SharedKeys,
    tunnels: Arc<Tunnels>,
    pub(super) relays: Relays,
    pub(super) echoes: Echoes,
    pub(super) frames: DatagramFrames,
    pub(super) traffic: Traffic,
    /// Whether the last read filled all buffers, so that more datagrams are probably waiting.
    has_backlog: AtomicBool,
    /// Signals each read that has emptied the socket.
    emptied: Notify,
}

/// Byte counters of the peer socket, including control datagrams.
#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) sent: Counter,
    pub(crate) received: Counter,
}

impl ControlSocket {
    /// Splits one UDP socket into a control sender, a socket for quinn, and a control inbox.
    pub(super) fn split(
        socket: UdpSocket,
        secrets: &[ClusterSecret],
        cluster: &ClusterName,
        unauthenticated: Arc<UnauthenticatedPeers>,
        tunnels: Arc<Tunnels>,
        tunnel_inbox: TunnelInbox,
    ) -> io::Result<(Arc<Self>, Arc<dyn AsyncUdpSocket>, ControlInbox)> {
        socket.set_nonblocking(true)?;
        let keys = SharedKeys::new(ControlKeys::new(secrets, cluster));
        let is_ipv6 = socket.local_addr()?.is_ipv6();
        let own = socket.try_clone()?;
        let (inbox, received) = mpsc::channel(INBOX_LEN);
        let quic = TokioRuntime.wrap_udp_socket(socket)?;
        let (relays, traffic) = (Relays::new(), Traffic::default());
        let has_backlog = AtomicBool::new(false);
        let control = Arc::new(Self {
            socket: own,
            is_ipv6,
            keys,
            tunnels,
            relays,
            echoes: Echoes::default(),
            frames: DatagramFrames::new(),
            traffic,
            has_backlog,
            emptied: Notify::new(),
        });
        let shared = QuicSocket {
            quic,
            control: control.clone(),
            inbox,
            unauthenticated,
            tunnel_inbox: Mutex::new(tunnel_inbox),
            recent: RecentNonces::default(),
        };
        Ok((control, Arc::new(shared), received))
    }

    pub(super) fn send(&self, to: SocketAddr, payload: &[u8]) -> Result<(), ControlTooLong> {
        if payload.len() > CONTROL_LEN_MAX {
            return Err(ControlTooLong { len: payload.len() });
        }
        let datagram = self.keys.read().seal(payload);
        // Send both through the relay and directly: the direct path may work in this direction, or recover before the
        // relay is dropped.
        self.relays.send(self, to, None, &datagram);
        self.send_sealed(to, &datagram);
        Ok(())
    }

    fn send_sealed(&self, to: SocketAddr, datagram: &[u8]) {
        if self.tunnels.send(to, None, datagram) {
            self.traffic.sent.inc_by(datagram.len() as u64);
        }
        // Use UDP even if a tunnel is open: UDP may work again, and the tunnel's task has no priority.
        self.send_over_udp(to, datagram);
    }

    /// Sends a probe over UDP, bypassing the tunnel. The peer confirms its arrival through the tunnel.
    pub(super) fn send_udp_probe(&self, to: SocketAddr) {
        self.send_padded(to, Vec::new());
    }

    pub(super) fn send_echo(&self, to: SocketAddr, own: SocketAddr) {
        if let Some(head) = self.echoes.request(to, own) {
            self.send_padded(to, head);
        }
    }

    fn send_padded(&self, to: SocketAddr, mut payload: Vec<u8>) {
        payload.resize(PROBE_LEN - HEAD_LEN - TAG_LEN, PROBE_BYTE);
        self.send_over_udp(to, &self.keys.read().seal(&payload));
    }

    fn send_over_udp(&self, to: SocketAddr, datagram: &[u8]) {
        // A full buffer or an unreachable network drops the datagram.
        if let Ok(len) = self.socket.send_to(datagram, to_socket_family(to, self.is_ipv6)) {
            self.traffic.sent.inc_by(len as u64);
        }
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog.load(Ordering::Relaxed)
    }

    /// Waits until the datagrams that have already arrived are handled. TCP could otherwise overtake an echo.
    pub(super) async fn catch_up(&self) {
        let emptied = self.emptied.notified();
        if self.socket.peek_from(&mut [0]).is_ok() {
            emptied.await;
        }
    }

    pub(super) fn set_secrets(&self, secrets: &[ClusterSecret], cluster: &ClusterName) {
        self.keys.replace(ControlKeys::new(secrets, cluster));
    }

    pub(super) fn decrypt_counts(&self) -> Vec<u64> {
        self.keys.read().decrypt_counts()
    }
}

impl DirectSender for ControlSocket {
    fn patience(&self) -> Duration {
        self.echoes.patience()
    }

    fn send_direct(&self, to: SocketAddr, envelope: &Envelope) {
        let datagram = self.keys.read().seal(&envelope.encode());
        // Send pieces only through the tunnel, like QUIC's packets: copies over UDP would multiply at each hop.
        if envelope.is_piece() && self.tunnels.send(to, None, &datagram) {
            self.traffic.sent.inc_by(datagram.len() as u64);
        } else {
            self.send_sealed(to, &datagram);
        }
    }
}

/// The socket given to quinn, which filters out control datagrams.
#[derive(Debug)]
struct QuicSocket {
    quic: Arc<dyn AsyncUdpSocket>,
    control: Arc<ControlSocket>,
    inbox: mpsc::Sender<(SocketAddr, Bytes)>,
    unauthenticated: Arc<UnauthenticatedPeers>,
    tunnel_inbox: Mutex<TunnelInbox>,
    recent: RecentNonces,
}

impl QuicSocket {
    /// Fills buffers, and takes the control datagrams out of them.
    fn poll_batch(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // Tunnels get at most half of the buffers, so that neither they nor UDP starve.
        let half = bufs.len().div_ceil(2);
        let tunnelled = self.tunnel_inbox.locked().poll(cx, self.control.is_ipv6, &mut bufs[..half], meta);
        let received = self.quic.poll_recv(cx, &mut bufs[tunnelled..], &mut meta[tunnelled..]);
        let is_full =
            matches!(received, Poll::Ready(Ok(count)) if count > 1 && tunnelled + count == bufs.len());
        let was_full = self.control.has_backlog.swap(is_full, Ordering::Relaxed);

        let is_ready = received.is_ready();
        let filled = match received {
            Poll::Ready(received) => tunnelled + received?,
            Poll::Pending => tunnelled,
        };
        for (buffer, meta) in bufs.iter_mut().zip(meta.iter_mut()).take(filled) {
            self.control.traffic.received.inc_by(meta.len as u64);
            let from = meta.addr;
            extract_control_datagrams(buffer, meta, |datagram| self.receive(from, datagram));
        }
        // Except after a full read, `Pending` may only mean that tokio has not noticed the datagrams yet.
        if !is_full && (is_ready || was_full) {
            self.control.emptied.notify_waiters();
        }
        if filled > 0 || is_ready { Poll::Ready(Ok(filled)) } else { Poll::Pending }
    }

    fn receive(&self, from: SocketAddr, datagram: &mut [u8]) {
        let from = canonical_address(from);
        let control = &*self.control;
        let nonce = datagram.get(1..).and_then(<[u8]>::first_chunk).copied();
        if nonce.is_some_and(|nonce| self.recent.contains(nonce)) {
            return;
        }

        let opened = control.keys.read().open(datagram);
        if let (Some(nonce), Some(_)) = (nonce, &opened) {
            self.recent.insert(nonce);
        }
        match opened {
            Some(payload) if payload.first() == Some(&PROBE_BYTE) => {
                control.tunnels.confirm_probe(from);
                match control.echoes.receive(payload) {
                    Some(EchoPart::Request { from, answer }) => control.send_padded(from, answer),
                    Some(EchoPart::Answer(peer)) => control.relays.record_echo(peer),
                    None => {}
                }
            }
            Some(payload) if payload.first() == Some(&ENVELOPE_BYTE) => {
                // A relayed datagram is read like a tunnelled one, as if it came from its origin.
                if let Some((origin, bytes)) = control.relays.receive(control, payload)
                    && let Ok(stride) = u16::try_from(bytes.len())
                {
                    let _ = control.tunnels.arrived.try_send((origin, DatagramBatch { stride, bytes }));
                }
            }
            Some(payload) if payload.first() == Some(&FRAME_BYTE) => _ = control.frames.receive(payload),
            // The datagram is dropped if the inbox is full.
            Some(payload) => drop(self.inbox.try_send((from, payload))),
            None => {
                tracing::debug!(%from, "dropped a datagram that is neither QUIC nor from a peer");
                self.unauthenticated.record_failure(PeerChannel::Datagram, from);
            }
        }
    }
}

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.quic.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let (control, &Transmit { destination, segment_size, contents, .. }) = (&*self.control, transmit);
        if control.relays.send(control, destination, segment_size, contents) {
            return Ok(());
        }
        if !control.tunnels.send(destination, segment_size, contents) {
            self.quic.try_send(transmit)?;
        } else if control.tunnels.is_udp_worth_trying(destination) {
            let _ = self.quic.try_send(transmit); // QUIC discards the copy that arrives second
        }
        control.traffic.sent.inc_by(contents.len() as u64);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // quinn may read only one batch per scheduler round, which would leave beats waiting in the socket.
        let mut kept = 0;
        for _ in 0..INBOX_LEN / bufs.len() {
            let filled = match self.poll_batch(cx, &mut bufs[kept..], &mut meta[kept..])? {
                Poll::Ready(count) => kept + count,
                Poll::Pending if kept > 0 => break,
                Poll::Pending => return Poll::Pending,
            };
            let batch = kept..filled;
            for index in batch {
                if meta[index].len > 0 {
                    bufs.swap(kept, index);
                    meta.swap(kept, index);
                    kept += 1;
                }
            }
            if filled < bufs.len() || 2 * kept >= bufs.len() {
                break;
            }
        }
        // An empty buffer counts too: quinn limits its work by the number received.
        Poll::Ready(Ok(kept.max(1)))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.quic.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.quic.max_transmit_segments().min(SEND_BATCH_MAX.into())
    }

    fn max_receive_segments(&self) -> usize {
        self.quic.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.quic.may_fragment()
    }
}

/// Passes each control datagram in a receive buffer to `take`, and compacts the remaining QUIC packets. With GRO, the
/// buffer holds several datagrams of one sender: each `stride` bytes long, except for a shorter last one.
pub(super) fn extract_control_datagrams(
    buffer: &mut [u8],
    meta: &mut RecvMeta,
    mut take: impl FnMut(&mut [u8]),
) {
    let stride = meta.stride.max(1);
    // Nearly always everything is QUIC, and this check reads only each packet's first byte.
    if buffer[..meta.len].chunks(stride).all(is_quic) {
        return;
    }

    let (mut index, mut kept) = (0, 0);
    while index < meta.len {
        let end = meta.len.min(index + stride);
        if is_quic(&buffer[index..end]) {
            buffer.copy_within(index..end, kept);
            kept += end - index;
        } else {
            take(&mut buffer[index..end]);
        }
        index = end;
    }
    meta.len = kept;
}

fn is_quic(datagram: &[u8]) -> bool {
    datagram.first().is_none_or(|first| first & QUIC_BIT != 0)
}

#[cfg(test)]
mod tests {
    use super::keys::tests::keys;
    use super::*;
    use crate::test_support::{assert_echoed, echo, secrets};
    use crate::{PeerEndpoint, Peers};
    use std::net::IpAddr;
    use std::time::Duration;
    use tokio::time::timeout;

    fn bind(name: &str) -> (Arc<Peers>, SocketAddr, ControlInbox) {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let name = name.parse().expect("a plain name");
        let (endpoint, inbox) =
            PeerEndpoint::bind(address, &secrets(&[1]), &ClusterName::default(), &name).expect("a free port");
        let addr = endpoint.local_addr().expect("a bound socket");
        (Peers::new(Arc::new(endpoint)), addr, inbox)
    }

    #[test]
    fn sealed_datagram_opens_with_same_secret() {
        for len in [0, 1, 100, CONTROL_LEN_MAX] {
            let payload = vec![7; len];
            let mut datagram = keys(&[1]).seal(&payload);
            assert!(!is_quic(&datagram));
            assert!(datagram.len() < 1_200, "{}", datagram.len());
            assert_eq!(keys(&[1]).open(&mut datagram), Some(Bytes::from(payload)));
        }
    }

    #[tokio::test]
    async fn rejects_oversized_payload() {
        let ((peers, addr, _inbox), len) = (bind("a"), CONTROL_LEN_MAX + 1);
        assert_eq!(peers.send_control(addr, &vec![1; len]), Err(ControlTooLong { len }));
    }

    #[tokio::test]
    async fn control_message_overtakes_ready_tasks() {
        const BUSY_TASKS: usize = 20_000;
        ringway_runtime::priority::run(async {
            let ((a, ..), (_b, to, mut inbox)) = (bind("a"), bind("b"));
            a.send_control(to, b"start").expect("a short payload");
            inbox.recv().await.expect("a message");
            let busy: Vec<_> = (0..BUSY_TASKS).map(|_| tokio::spawn(async {})).collect();
            a.send_control(to, b"beat").expect("a short payload");
            inbox.recv().await.expect("a message");
            assert!(!busy[BUSY_TASKS - 1].is_finished());
        })
        .await;
    }

    #[tokio::test]
    async fn stalled_tunnel_does_not_delay_control_messages() {
        let (a, ..) = bind("a");
        let (_b, to, mut inbox) = bind("b");
        let (_registration, mut stalled) = a.endpoint.tunnels.add(to, proto::id::Incarnation(1));
        a.send_control(to, b"beat").expect("a short payload");
        let received = tokio::time::timeout(crate::test_support::TEST_TIMEOUT, inbox.recv()).await;
        assert_eq!(received.expect("a datagram").expect("an open inbox").1, "beat");
        assert!(stalled.try_recv().is_ok(), "the tunnel gets a copy, in case UDP is blocked");
    }

    #[tokio::test]
    async fn copies_of_a_datagram_are_delivered_once() {
        let (_b, to, mut inbox) = bind("b");
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let [first, second] = [b"one", b"two"].map(|payload| keys(&[1]).seal(payload));
        let mut forged = first.clone();
        forged[HEAD_LEN] ^= 1;
        for datagram in [&forged, &first, &first, &second] {
            socket.send_to(datagram, to).expect("loopback");
        }
        for expected in ["one", "two"] {
            assert_eq!(inbox.recv().await.expect("an open inbox").1, expected);
        }
    }

    #[tokio::test]
    async fn catching_up_handles_all_waiting_datagrams() {
        let ((a, ..), (b, addr, mut inbox)) = (bind("a"), bind("b"));
        b.endpoint.control.catch_up().await;
        for _ in 0..100 {
            a.endpoint.control.send(addr, b"beat").expect("a short payload");
        }
        while b.endpoint.control.socket.peek_from(&mut [0]).is_err() {
            std::thread::yield_now();
        }
        b.endpoint.control.catch_up().await;
        assert!(inbox.try_recv().is_ok());
        assert!(!b.endpoint.control.has_backlog());
    }

    #[tokio::test]
    async fn node_with_receive_backlog_requests_no_tunnel() {
        let (a, ..) = bind("a");
        let silent = SocketAddr::from(([127, 0, 0, 1], 9));
        for has_backlog in [true, false] {
            a.endpoint.control.has_backlog.store(has_backlog, Ordering::Relaxed);
            a.request_tunnel(silent);
            assert_eq!(a.endpoint.tunnels.wanted.locked().is_empty(), has_backlog);
        }
    }

    /// Covers every mix of up to six segments, with a full or short last one.
    #[test]
    fn extracts_control_datagrams_from_gro_buffer() {
        const STRIDE: usize = 5;
        for (count, last_len) in (1..=6).flat_map(|count| [(count, 1), (count, 3), (count, STRIDE)]) {
            for control in 0..1 << count {
                let is_control = |index: usize| control >> index & 1 == 1;
                let segment = |index: usize| {
                    let first = if is_control(index) { 0x10 } else { 0xc0 };
                    let mut bytes = vec![first + u8::try_from(index).expect("at most five"); STRIDE];
                    bytes.truncate(if index + 1 == count { last_len } else { STRIDE });
                    bytes
                };
                let mut buffer = (0..count).flat_map(segment).collect::<Vec<_>>();
                let mut meta = RecvMeta { len: buffer.len(), stride: STRIDE, ..RecvMeta::default() };
                buffer.extend_from_slice(b"of an earlier, longer read");
                let mut taken = Vec::new();
                extract_control_datagrams(&mut buffer, &mut meta, |datagram| taken.push(datagram.to_vec()));
                let wanted = |kind| (0..count).filter(move |index| is_control(*index) == kind).map(segment);
                assert_eq!(taken, wanted(true).collect::<Vec<_>>(), "{control:b} of {count}");
                let kept: Vec<_> = buffer[..meta.len].chunks(STRIDE).collect();
                assert_eq!(kept, wanted(false).collect::<Vec<_>>());
                assert_eq!(meta.stride, STRIDE);
            }
        }
    }

    #[test]
    fn ignores_empty_datagram() {
        let mut meta = RecvMeta { len: 0, stride: 0, ..RecvMeta::default() };
        extract_control_datagrams(&mut [0; 8], &mut meta, |_| panic!("nothing is there"));
        assert_eq!(meta.len, 0);
    }

    /// Sends each number until it is echoed, since UDP may lose datagrams.
    async fn assert_numbers_echoed(asking: &Peers, to: SocketAddr, answers: &mut ControlInbox, numbers: u32) {
        for number in 1..=numbers {
            let number = number.to_le_bytes(); // the first byte must not be a reserved one
            if [PROBE_BYTE, FRAME_BYTE, ENVELOPE_BYTE].contains(&number[0]) {
                continue;
            }
            let answered = async {
                while let Some((from, payload)) = answers.recv().await {
                    assert_eq!(from, to);
                    if payload == number[..] {
                        return;
                    }
                }
            };
            let mut answered = std::pin::pin!(answered);
            loop {
                asking.send_control(to, &number).expect("four bytes");
                if timeout(Duration::from_millis(50), &mut answered).await.is_ok() {
                    break;
                }
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn quic_and_control_share_socket_despite_garbage() {
        let ((a, a_addr, mut a_inbox), (b, b_addr, mut b_inbox)) = (bind("a"), bind("b"));
        tokio::spawn(echo(b.endpoint.clone()));
        let answers = tokio::spawn(async move {
            while let Some((from, payload)) = b_inbox.recv().await {
                assert_eq!((from, payload.len()), (a_addr, 4), "only node a sends");
                b.send_control(from, &payload).expect("a short payload");
            }
        });

        let garbage = tokio::spawn(async move {
            let stranger = UdpSocket::bind("127.0.0.1:0").expect("a free port");
            stranger.set_nonblocking(true).expect("a socket");
            let sealed = keys(&[9]).seal(b"a beat");
            loop {
                for garbage in [&[][..], &[0], &[0x10; 40], &[0x9f; 1_400], &sealed] {
                    for to in [a_addr, b_addr] {
                        let _ = stranger.send_to(garbage, to);
                    }
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });

        let asking = assert_numbers_echoed(&a, b_addr, &mut a_inbox, 500);
        tokio::join!(assert_echoed(&a.endpoint, b_addr), asking);
        for task in [answers, garbage] {
            assert!(!task.is_finished(), "it has not ended by a failed assertion");
            task.abort();
        }
    }

    #[tokio::test]
    #[ignore = "needs IPv6"]
    async fn dual_stack_socket_exchanges_with_ipv4_peer() {
        let name = "a".parse().expect("a plain name");
        let any = SocketAddr::new(IpAddr::from([0u16; 8]), 0);
        let (endpoint, mut inbox) =
            PeerEndpoint::bind(any, &secrets(&[1]), &ClusterName::default(), &name).expect("IPv6");
        let port = endpoint.local_addr().expect("a bound socket").port();
        let (peers, (b, b_addr, mut b_inbox)) = (Peers::new(Arc::new(endpoint)), bind("b"));
        let a_addr = SocketAddr::from(([127, 0, 0, 1], port));
        peers.send_control(b_addr, b"to b").expect("short");
        assert_eq!(b_inbox.recv().await, Some((a_addr, Bytes::from("to b"))));
        b.send_control(a_addr, b"to a").expect("short");
        assert_eq!(inbox.recv().await, Some((b_addr, Bytes::from("to a"))));
    }
}
