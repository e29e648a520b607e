//! Test helpers: a node that accepts peers, and a relay that records traffic.

pub(super) mod relay;

use super::identity::SERVER_NAME;
use super::{
    FrameReader, FrameWriter, Greeting, Handler, PeerAcceptor, PeerEndpoint, accept_tcp, manage_tunnels,
};
use bytes::Bytes;
use proto::id::{ClusterName, ClusterSecret, Incarnation, NodeName, NodeRef, Tag};
use proto::wire::{EventNotice, Hello, Lane};
use quinn::ConnectionError;
pub(super) use ringway_runtime::test_util::use_fast_clock;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// A generous timeout, so that tests pass on busy machines.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The name of a node whose requests all others refuse.
pub(super) const REFUSED: &str = "refused";

/// A node that accepts peers and lifelines.
pub(super) struct Node {
    pub(super) endpoint: Arc<PeerEndpoint>,
    handler: Arc<CountingHandler>,
    pub(super) addr: SocketAddr,
    pub(super) gossip: mpsc::Receiver<(SocketAddr, Bytes)>,
    _accepting: [JoinHandle<()>; 3],
}

/// A handler that counts the requests and events that reach it.
#[derive(Debug, Default)]
struct CountingHandler(AtomicUsize);

impl Handler for CountingHandler {
    fn known_incarnation(&self, _: Tag) -> u64 {
        0
    }

    fn refuses(&self, node: NodeRef) -> bool {
        node.tag == Tag::from_name(ClusterName::default().as_str(), &REFUSED.parse().expect("a plain name"))
    }

    fn handle_event(&self, _: &EventNotice<'_>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    async fn handle_request(self: Arc<Self>, _: FrameReader, _: FrameWriter) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

pub(super) fn secrets(seeds: &[u8]) -> Vec<ClusterSecret> {
    seeds.iter().map(|seed| ClusterSecret::from_entropy([*seed; 32])).collect()
}

pub(super) fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// Binds an endpoint that accepts no connections by itself.
pub(super) fn endpoint(name: &str, seeds: &[u8]) -> Arc<PeerEndpoint> {
    ringway_os::sys::open_files::raise(); // macOS starts with 256 for all tests together
    let name: NodeName = name.parse().expect("a plain name");
    let endpoint = PeerEndpoint::bind(loopback(), &secrets(seeds), &ClusterName::default(), &name);
    Arc::new(endpoint.expect("a free port").0)
}

pub(super) fn node(name: &str, seeds: &[u8]) -> Node {
    let peer_endpoint = endpoint(name, seeds);
    let name: NodeName = name.parse().expect("a plain name");
    let cluster = ClusterName::default();
    let node = NodeRef { tag: Tag::from_name(cluster.as_str(), &name), inc: Incarnation(7) };
    let addr = peer_endpoint.local_addr().expect("a bound socket");
    peer_endpoint.set_greeting(Greeting { name: name.clone(), node, advertise: addr });

    let ((inbox, gossip), handler) = (mpsc::channel(64), Arc::<CountingHandler>::default());
    let requests = TaskTracker::new();
    let acceptor =
        PeerAcceptor { endpoint: peer_endpoint.clone(), handler: handler.clone(), gossip: inbox, requests };
    let lifelines = accept_tcp(peer_endpoint.clone());
    let accepting = [
        tokio::spawn(async { drop(lifelines.await) }),
        tokio::spawn(async { Arc::new(acceptor).run().await }),
        tokio::spawn(manage_tunnels(peer_endpoint.clone())),
    ];
    Node { endpoint: peer_endpoint, handler, addr, gossip, _accepting: accepting }
}

impl Node {
    pub(super) fn greeting(&self) -> Hello {
        let Greeting { name, node, advertise } = self.endpoint.greeting();
        Hello { lane: Lane::Control, name, node, advertise }
    }

    /// Asserts that nothing has reached the handler.
    pub(super) fn assert_untouched(&mut self) {
        assert!(self.gossip.try_recv().is_err(), "unauthenticated gossip");
        assert_eq!(self.handler.0.load(Ordering::Relaxed), 0, "an unauthenticated request");
    }
}

/// Accepts one connection and echoes its first stream.
pub(super) async fn echo(endpoint: Arc<PeerEndpoint>) -> ConnectionError {
    let connection = endpoint.quic.accept().await.expect("an open endpoint").await.expect("a peer");
    let (mut send, mut recv) = connection.accept_bi().await.expect("a stream");
    while let Some(chunk) = recv.read_chunk(usize::MAX, true).await.expect("a whole stream") {
        send.write_chunk(chunk.bytes).await.expect("a reader");
    }
    send.finish().expect("an open stream");
    connection.closed().await
}

/// Asserts that 4 MiB sent to an [`echo`] server at `addr` come back intact.
pub(super) async fn assert_echoed(endpoint: &PeerEndpoint, addr: SocketAddr) {
    const LEN: usize = 4 * 1024 * 1024;
    let client = endpoint.credentials().client.clone();
    let connecting = endpoint.quic.connect_with(client, addr, SERVER_NAME).expect("a good address");
    let connection = connecting.await.expect("a peer");
    let (mut send, mut recv) = connection.open_bi().await.expect("a stream");
    let bytes: Vec<u8> = (0..LEN).map(|index| (index / 7 % 251) as u8).collect();
    let writing = async {
        send.write_all(&bytes).await.expect("a reader");
        send.finish().expect("an open stream");
    };
    let ((), back) = tokio::join!(writing, recv.read_to_end(LEN));
    assert!(back.expect("the whole echo") == bytes, "the stream came back altered");
    assert!(connection.close_reason().is_none());
}

pub(super) async fn wait_until(message: &str, condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TEST_TIMEOUT, "timed out waiting until {message}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
