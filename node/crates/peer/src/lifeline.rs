//! Lifelines: one idle TCP connection to each peer, on its QUIC port number. When a process exits for any reason, the
//! kernel closes its connections and its port at once. So a closed lifeline followed by a refused connection proves a
//! death within milliseconds, where a timeout would take seconds.
//!
//! When the cluster's secrets change, the new lifeline is opened before the old one is closed, so that neither end sees
//! an interruption.

mod death_detector;

use super::endpoint::{Greeting, PeerEndpoint, wait_for_revocation};
use super::identity::{KeyStatus, PresentedKeys, PublicKey};
use super::tcp_port::{PeerTlsStream, TcpPurpose, open};
use crate::timers::{GREETING_TIMEOUT, LIFELINE_SPACING, REDIAL_BACKOFF_MAX};
use death_detector::{DeathDetector, LifelineFinding};
use proto::id::NodeRef;
use proto::wire::Hello;
use ringway_runtime::{MutexExt, Pacer, awake};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Capacity of the event channel, more than a cluster needs. When it is full, lifelines wait.
const EVENTS_MAX: usize = 1_024;

/// A lifeline's observation about a peer process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifelineEvent {
    /// The process responds at its address.
    Alive(NodeRef),
    /// The lifeline has closed. `Alive` or `Dead` usually follows within moments.
    Ended(NodeRef),
    /// The address refuses connections, but that is not proof of death. Repeated while the refusals last.
    Refuses(NodeRef),
    /// The process is proven dead. This is the last event about it.
    Dead(NodeRef),
}

/// The lifelines that this node holds to others.
#[derive(Debug)]
pub struct Lifelines {
    endpoint: Arc<PeerEndpoint>,
    events: mpsc::Sender<LifelineEvent>,
    tasks: Mutex<HashMap<NodeRef, LifelineTask>>,
    /// New lifelines open in turns, so that a joining node's handshakes don't delay its beats.
    pacer: Arc<Pacer>,
}

/// The task that maintains one lifeline; aborted on drop.
#[derive(Debug)]
struct LifelineTask {
    addr: SocketAddr,
    /// Cancelled once the lifeline must not wait for its turn.
    patience: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

impl Lifelines {
    pub fn new(endpoint: Arc<PeerEndpoint>) -> (Self, mpsc::Receiver<LifelineEvent>) {
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        (Self { endpoint, events, tasks: Mutex::default(), pacer: Arc::default() }, receiver)
    }

    /// Sets the nodes to hold lifelines to. A node proven dead is not redialled while it stays in the list. Events
    /// about a removed node may still arrive.
    pub fn set_targets(&self, nodes: impl IntoIterator<Item = (NodeRef, SocketAddr)>) {
        let wanted: HashMap<_, _> = nodes.into_iter().collect();
        let count = wanted.len() as u64;
        let mut tasks = self.tasks.locked();
        tasks.retain(|node, task| wanted.get(node) == Some(&task.addr));
        for (node, addr) in wanted {
            tasks.entry(node).or_insert_with(|| {
                let patience = CancellationToken::new();
                let lifeline = maintain(
                    self.endpoint.clone(),
                    node,
                    addr,
                    self.events.clone(),
                    self.pacer.clone(),
                    patience.clone(),
                );
                // Spreads the handshakes that a new node gets from all others.
                let place = RandomState::new().hash_one(()) % count;
                let delay =
                    tokio::time::timeout(LIFELINE_SPACING * place as u32, patience.clone().cancelled_owned());
                let task = ringway_runtime::spawn(async move {
                    let _ = delay.await;
                    lifeline.await;
                });
                LifelineTask { addr, patience, _task: AbortOnDropHandle::new(task) }
            });
        }
    }

    pub fn has_target(&self, node: NodeRef) -> bool {
        self.tasks.locked().contains_key(&node)
    }

    /// Opens the lifelines to some of the targets at once.
    pub fn hurry(&self, is_urgent: impl Fn(NodeRef) -> bool) {
        for (node, task) in self.tasks.locked().iter() {
            if !task.patience.is_cancelled() && is_urgent(*node) {
                task.patience.cancel();
            }
        }
    }
}

/// An established outgoing lifeline.
pub(crate) struct Lifeline {
    stream: TlsStream<TcpStream>,
    presented_keys: PresentedKeys,
}

/// Keeps an accepted lifeline open until the peer closes it, its secret is removed, or this node changes incarnation.
pub(super) async fn serve_lifeline(
    endpoint: &PeerEndpoint,
    mut stream: impl AsyncRead + Unpin,
    hello: Hello,
    mut changes: watch::Receiver<Option<Greeting>>,
    key: &PublicKey,
) {
    let node = hello.node;
    tracing::debug!(%node, "lifeline accepted");
    let _successor = is_successor(endpoint, &hello).then(|| endpoint.successors.token());
    tokio::select! {
        () = wait_for_eof(&mut stream) => {}
        () = wait_for_revocation(endpoint.watch_credentials(), key) => tracing::info!(%node, "closed a peer's liveness connection: its cluster secret has been removed"),
        _ = changes.changed() => {}
    }
}

/// Returns whether the greeting comes from a later process with this node's name and address.
pub(super) fn is_successor(endpoint: &PeerEndpoint, hello: &Hello) -> bool {
    let own = endpoint.greeting();
    hello.node.tag == own.node.tag && hello.node.inc > own.node.inc && hello.advertise == own.advertise
}

/// Holds a lifeline to an earlier process of this node, if the proxy at this node's address still leads to one. That
/// process then reports itself unready, so that balancers avoid the address before the proxy switches.
pub async fn notify_predecessor(endpoint: &PeerEndpoint) {
    let own = endpoint.greeting();
    if endpoint.behind_proxy
        && let ConnectResult::Greeted(node, mut lifeline) = connect_lifeline(endpoint, own.advertise).await
        && node.tag == own.node.tag
        && node.inc < own.node.inc
    {
        tracing::info!(
            "an earlier process of this node still runs at its address; joining when that process has left"
        );
        wait_for_eof(&mut lifeline.stream).await;
    }
}

/// Maintains the lifeline to one process until that process is proven dead.
async fn maintain(
    endpoint: Arc<PeerEndpoint>,
    node: NodeRef,
    addr: SocketAddr,
    events: mpsc::Sender<LifelineEvent>,
    pacer: Arc<Pacer>,
    patience: CancellationToken,
) {
    let mut detector = DeathDetector::new(node);
    loop {
        tokio::time::sleep(detector.backoff()).await;
        let result = pacer.run_until_urgent(patience.cancelled(), connect_lifeline(&endpoint, addr)).await;
        patience.cancel();
        match detector.record_attempt(result, Instant::now()) {
            LifelineFinding::Established(lifeline) => {
                let since = Instant::now();
                if events.send(LifelineEvent::Alive(node)).await.is_err() {
                    return; // the receiver is gone
                }
                wait_for_close(&endpoint, node, addr, lifeline).await;
                let _ = events.send(LifelineEvent::Ended(node)).await;
                tracing::debug!(%node, %addr, "lifeline ended");
                detector.record_close(since.elapsed());
            }
            // A proxy sends new connections to a node's next process while the earlier one still drains.
            LifelineFinding::Gone(_) if endpoint.behind_proxy => {}
            LifelineFinding::Gone(successor) => {
                // Report the successor first, so that it is counted in decisions that exclude the dead incarnation.
                if let Some(successor) = successor {
                    let _ = events.send(LifelineEvent::Alive(successor)).await;
                }
                let _ = events.send(LifelineEvent::Dead(node)).await;
                return;
            }
            LifelineFinding::Refuses => {
                let _ = events.send(LifelineEvent::Refuses(node)).await;
            }
            LifelineFinding::Inconclusive => {}
        }
    }
}

/// Waits until the lifeline closes, replacing it whenever the secrets change.
async fn wait_for_close(endpoint: &PeerEndpoint, node: NodeRef, addr: SocketAddr, mut lifeline: Lifeline) {
    loop {
        let Lifeline { stream, presented_keys } = &mut lifeline;
        lifeline = tokio::select! {
            () = wait_for_eof(stream) => return,
            () = wait_for_revocation(endpoint.watch_credentials(), &presented_keys.peer) => return,
            next = renew_on_rotation(endpoint, node, addr, presented_keys) => next,
        };
        tracing::debug!(%node, %addr, "lifeline replaced after a change of secrets");
    }
}

/// Waits until the secrets change, then opens a replacement lifeline.
async fn renew_on_rotation(
    endpoint: &PeerEndpoint,
    node: NodeRef,
    addr: SocketAddr,
    presented_keys: &PresentedKeys,
) -> Lifeline {
    let mut credentials = endpoint.watch_credentials();
    loop {
        if credentials
            .wait_for(|current| current.keys.status_of(presented_keys) != KeyStatus::Current)
            .await
            .is_err()
        {
            return std::future::pending().await; // the endpoint has been closed
        }
        if let ConnectResult::Greeted(responder, lifeline) = connect_lifeline(endpoint, addr).await
            && responder == node
        {
            return lifeline;
        }
        // The other end may not accept the new secret yet; the old lifeline stays valid.
        tokio::time::sleep(REDIAL_BACKOFF_MAX).await;
    }
}

/// The result of one attempt to open a lifeline.
#[derive(Debug, PartialEq, Eq)]
pub enum ConnectResult<L> {
    Refused,
    Greeted(NodeRef, L),
    /// Any failure that a live process could also cause.
    Inconclusive,
}

/// Makes one attempt to open a lifeline to `addr`.
pub(super) async fn connect_lifeline(endpoint: &PeerEndpoint, addr: SocketAddr) -> ConnectResult<Lifeline> {
    let connecting = async {
        let tcp = match TcpStream::connect(addr).await {
            Ok(tcp) => tcp,
            // A proxy that restarts refuses connections, and also silences the live node behind it.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && !endpoint.behind_proxy => {
                return Ok(ConnectResult::Refused);
            }
            Err(error) => return Err(error),
        };
        let PeerTlsStream { stream, presented_keys, hello } =
            open(endpoint, tcp, TcpPurpose::Lifeline).await?;
        Ok(ConnectResult::Greeted(hello.node, Lifeline { stream, presented_keys }))
    };
    match awake::timeout(GREETING_TIMEOUT, connecting).await {
        Ok(Ok(result)) => result,
        Ok(Err(error)) => {
            tracing::debug!(%addr, %error, "can't open a lifeline");
            ConnectResult::Inconclusive
        }
        Err(_) => ConnectResult::Inconclusive,
    }
}

/// Waits until the peer closes the connection or becomes unreachable. Discards any data, which only a later version
/// might send.
pub(super) async fn wait_for_eof(stream: &mut (impl AsyncRead + Unpin)) {
    let mut discarded = [0; 64];
    while stream.read(&mut discarded).await.is_ok_and(|len| len > 0) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accept_tcp::{HANDSHAKES_MAX, accept_tcp};
    use crate::identity::SERVER_NAME;
    use crate::tcp_port::{PeerTls, greet};
    use crate::test_support::{loopback, secrets, use_fast_clock, wait_until};
    use proto::id::{ClusterName, Incarnation, Tag};
    use rustls::pki_types::ServerName;
    use std::time::Duration;
    use tokio::net::TcpListener;
    use tokio::sync::mpsc::error::TryRecvError;
    use tokio::task::JoinHandle;
    use tokio::time::timeout;

    pub(super) fn incarnation(inc: u64) -> NodeRef {
        NodeRef { tag: Tag(7), inc: Incarnation(inc) }
    }

    fn greet_as(endpoint: &PeerEndpoint, node: NodeRef) {
        let name = "a".parse().expect("a plain name");
        endpoint.set_greeting(Greeting { name, node, advertise: loopback() });
    }

    /// Binds a peer port with this secret, without accepting connections.
    fn bind(secret: u8, node: NodeRef) -> (Arc<PeerEndpoint>, SocketAddr) {
        let name = "a".parse().expect("a plain name");
        let (endpoint, _inbox) =
            PeerEndpoint::bind(loopback(), &secrets(&[secret]), &ClusterName::default(), &name)
                .expect("a free port");
        greet_as(&endpoint, node);
        let addr = endpoint.local_addr().expect("a bound socket");
        (Arc::new(endpoint), addr)
    }

    /// Starts a fake process that accepts lifelines until [`kill`].
    fn start(node: NodeRef) -> (Arc<PeerEndpoint>, SocketAddr, JoinHandle<io::Result<()>>) {
        let (endpoint, addr) = bind(1, node);
        let accepting = tokio::spawn(accept_tcp(endpoint.clone()));
        (endpoint, addr, accepting)
    }

    /// Closes the process's sockets, as the kernel does on a kill.
    async fn kill(endpoint: Arc<PeerEndpoint>, accepting: JoinHandle<io::Result<()>>) {
        accepting.abort();
        assert!(accepting.await.expect_err("it does not end by itself").is_cancelled());
        drop(Arc::into_inner(endpoint).expect("the last one"));
    }

    fn watcher() -> (Lifelines, mpsc::Receiver<LifelineEvent>) {
        let (endpoint, _) = bind(1, NodeRef { tag: Tag(1), inc: Incarnation(1) });
        Lifelines::new(endpoint)
    }

    /// Returns the next event other than `Ended`. The timeout is generous, for busy machines.
    async fn next(events: &mut mpsc::Receiver<LifelineEvent>) -> Option<LifelineEvent> {
        loop {
            match timeout(Duration::from_secs(20), events.recv()).await.expect("a lifeline event") {
                Some(LifelineEvent::Ended(_)) => {}
                event => return event,
            }
        }
    }

    #[tokio::test]
    async fn killed_process_is_reported_dead() {
        let (lifelines, mut events) = watcher();
        let (endpoint, addr, accepting) = start(incarnation(5));
        lifelines.set_targets([(incarnation(5), addr)]);
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Alive(incarnation(5))));
        kill(endpoint, accepting).await;
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Dead(incarnation(5))));
    }

    #[tokio::test]
    async fn refusals_without_prior_lifeline_do_not_prove_death() {
        let (lifelines, mut events) = watcher();
        let (endpoint, addr, accepting) = start(incarnation(5));
        kill(endpoint, accepting).await;
        lifelines.set_targets([(incarnation(5), addr)]);
        for _ in 0..4 {
            let event = next(&mut events).await;
            assert_eq!(event, Some(LifelineEvent::Refuses(incarnation(5))), "it may be open to QUIC alone");
        }
    }

    #[tokio::test]
    async fn refusal_by_a_proxy_is_no_evidence() {
        let (endpoint, addr, accepting) = start(incarnation(5));
        let (direct, _) = bind(1, incarnation(1));
        kill(endpoint, accepting).await;
        assert!(matches!(connect_lifeline(&direct, addr).await, ConnectResult::Refused));
        let proxied = Arc::into_inner(direct).expect("the only one").behind_proxy(true);
        assert!(matches!(connect_lifeline(&proxied, addr).await, ConnectResult::Inconclusive));
    }

    #[tokio::test]
    async fn successor_behind_a_proxy_does_not_prove_death() {
        let (watching, _) = bind(1, incarnation(1));
        let proxied = Arc::into_inner(watching).expect("the only one").behind_proxy(true);
        let (lifelines, mut events) = Lifelines::new(Arc::new(proxied));
        let (endpoint, addr) = bind(1, incarnation(6));
        lifelines.set_targets([(incarnation(5), addr)]);

        let listener = endpoint.tcp.listener.try_clone().and_then(TcpListener::from_std).expect("a socket");
        let (tcp, _) = listener.accept().await.expect("a connection");
        let mut stream = endpoint.credentials().tls.acceptor.accept(tcp).await.expect("the same secret");
        greet(&mut stream, &endpoint.greeting()).await.expect("a greeting");

        greet_as(&endpoint, incarnation(5));
        let _accepting = tokio::spawn(accept_tcp(endpoint));
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Alive(incarnation(5))));
    }

    #[tokio::test]
    async fn process_knows_of_its_successor_while_that_runs() {
        let (old, advertise, _accepting) = start(incarnation(5));
        let new = Arc::into_inner(bind(1, incarnation(6)).0).expect("the only one").behind_proxy(true);
        for endpoint in [&*old, &new] {
            endpoint.set_greeting(Greeting { advertise, ..endpoint.greeting() });
        }
        let notifying = tokio::spawn(async move { notify_predecessor(&new).await });
        wait_until("the successor is known", || !old.successors.is_empty()).await;
        notifying.abort();
        wait_until("the successor is gone", || old.successors.is_empty()).await;
    }

    #[tokio::test]
    async fn open_but_silent_port_does_not_prove_death() {
        use_fast_clock();
        let (lifelines, mut events) = watcher();
        let (_bound, addr) = bind(1, incarnation(5));
        lifelines.set_targets([(incarnation(5), addr)]);
        let event = timeout(GREETING_TIMEOUT + REDIAL_BACKOFF_MAX, events.recv()).await;
        assert!(event.is_err(), "silence is not proof");
    }

    #[tokio::test]
    async fn process_that_accepts_late_is_reported_alive() {
        let (lifelines, mut events) = watcher();
        let (endpoint, addr) = bind(1, incarnation(5));
        lifelines.set_targets([(incarnation(5), addr)]);
        let _accepting = tokio::spawn(accept_tcp(endpoint));
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Alive(incarnation(5))));
    }

    #[tokio::test]
    async fn rebirth_reports_previous_incarnation_dead() {
        let (lifelines, mut events) = watcher();
        let (endpoint, addr, _accepting) = start(incarnation(5));
        lifelines.set_targets([(incarnation(5), addr)]);
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Alive(incarnation(5))));
        greet_as(&endpoint, incarnation(6));
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Alive(incarnation(6))));
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Dead(incarnation(5))));
        lifelines.set_targets([(incarnation(6), addr)]);
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Alive(incarnation(6))));
    }

    #[tokio::test]
    async fn removing_target_closes_its_lifeline() {
        let (lifelines, mut events) = watcher();
        let (endpoint, addr, accepting) = start(incarnation(5));
        lifelines.set_targets([(incarnation(5), addr)]);
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Alive(incarnation(5))));
        lifelines.set_targets([]);
        kill(endpoint, accepting).await;
        drop(lifelines);
        assert_eq!(next(&mut events).await, None);
    }

    #[tokio::test]
    async fn foreign_node_at_address_does_not_prove_death() {
        use_fast_clock();
        let (lifelines, mut events) = watcher();
        let (stranger, addr) = bind(2, incarnation(6));
        let listener = stranger.tcp.listener.try_clone().and_then(TcpListener::from_std).expect("a socket");
        lifelines.set_targets([(incarnation(5), addr)]);
        for _ in 0..4 {
            let (tcp, _) = listener.accept().await.expect("an attempt");
            assert!(stranger.credentials().tls.acceptor.accept(tcp).await.is_err(), "it must not be trusted");
        }
        assert_eq!(events.try_recv(), Err(TryRecvError::Empty));
    }

    #[tokio::test]
    async fn drops_unauthenticated_and_silent_clients() {
        use_fast_clock();
        let (_bound, addr, _accepting) = start(incarnation(5));
        // The client trusts this node, but presents the key of another secret.
        let (stranger, _) = bind(2, incarnation(6));
        let tls = PeerTls::new(&secrets(&[2, 1]), ClusterName::default().as_str()).expect("two secrets");
        let tcp = TcpStream::connect(addr).await.expect("an open port");
        let name = ServerName::try_from(SERVER_NAME).expect("a plain name");
        let mut stream =
            tls.connector(TcpPurpose::Lifeline).connect(name, tcp).await.expect("the node is known to it");
        greet(&mut stream, &stranger.greeting()).await.expect_err("no greeting for a stranger");

        let mut silent = TcpStream::connect(addr).await.expect("an open port");
        let closed = timeout(Duration::from_secs(20), silent.read(&mut [0; 1])).await;
        assert!(matches!(closed, Ok(Ok(0) | Err(_))), "{closed:?}");
    }

    #[tokio::test]
    async fn many_silent_clients_do_not_block_peers() {
        use_fast_clock();
        let (lifelines, mut events) = watcher();
        let (_bound, addr, _accepting) = start(incarnation(5));
        ringway_os::sys::open_files::raise();
        let mut silent = Vec::new();
        for _ in 0..HANDSHAKES_MAX * 2 {
            silent.push(TcpStream::connect(addr).await.expect("an open port"));
        }
        lifelines.set_targets([(incarnation(5), addr)]);
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Alive(incarnation(5))));
    }

    #[tokio::test]
    async fn port_can_be_rebound_right_after_kill() {
        let (lifelines, mut events) = watcher();
        let (endpoint, addr, accepting) = start(incarnation(5));
        lifelines.set_targets([(incarnation(5), addr)]);
        assert_eq!(next(&mut events).await, Some(LifelineEvent::Alive(incarnation(5))));
        kill(endpoint, accepting).await;
        // quinn closes the UDP half a moment later. A process that another test is spawning may briefly hold the
        // TCP half; TIME_WAIT would outlast this wait.
        wait_until("the port is free", || std::net::TcpListener::bind(addr).is_ok()).await;
    }
}
