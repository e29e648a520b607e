use super::*;
use crate::Peers;
use crate::test_support::{TEST_TIMEOUT, assert_echoed, echo, endpoint, node, wait_until};
use crate::{Greeting, PeerEndpoint};
use proto::id::{Incarnation, NodeRef, Tag};
use std::cell::RefCell;
use std::sync::Arc;

/// Records what a node sends.
#[derive(Default)]
struct Outbox(RefCell<Vec<(SocketAddr, Bytes)>>);

impl DirectSender for Outbox {
    fn send_direct(&self, to: SocketAddr, envelope: &Envelope) {
        self.0.borrow_mut().push((to, envelope.encode().into()));
    }
}

fn addr(node: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], node))
}

/// Nodes in memory, numbered from 0.
struct Network {
    nodes: Vec<Relays>,
    /// The senders and receivers between which everything is lost.
    cuts: Vec<(u16, u16)>,
    sent: usize,
}

impl Network {
    fn new(count: u16, cuts: &[(u16, u16)]) -> Self {
        let peer_addr = |own| {
            let relays = Relays::new();
            relays.set_nodes(addr(own), (0..count).map(addr));
            relays
        };
        Self { nodes: (0..count).map(peer_addr).collect(), cuts: cuts.to_vec(), sent: 0 }
    }

    /// Delivers what `from` has sent, and all that follows from it. Returns the datagrams that arrive.
    fn deliver(&mut self, from: u16, outbox: &Outbox) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut arrived = Vec::new();
        for (to, payload) in outbox.0.take() {
            self.sent += 1;
            if !self.cuts.contains(&(from, to.port())) {
                let next = Outbox::default();
                arrived.extend(self.nodes[usize::from(to.port())].receive(&next, payload));
                arrived.extend(self.deliver(to.port(), &next));
            }
        }
        arrived
    }

    fn run(&mut self, rounds: usize) {
        for node in (0..rounds).flat_map(|_| 0..self.nodes.len()).collect::<Vec<_>>() {
            let outbox = Outbox::default();
            self.nodes[node].run_round(&outbox);
            self.deliver(node.try_into().expect("a few nodes"), &outbox);
        }
    }

    /// Returns the relays that nodes 0 and 1 use for each other.
    fn relays(&self) -> [Option<u16>; 2] {
        [self.nodes[0].relay_to(addr(1)), self.nodes[1].relay_to(addr(0))]
            .map(|relay| relay.map(|address| address.port()))
    }
}

#[test]
fn both_ends_switch_to_working_relay_after_one_way_loss() {
    // Node 2 does not reach node 0 either.
    let mut network = Network::new(4, &[(0, 1), (2, 0)]);
    network.nodes[1].report_silence(addr(0));
    network.run(5);
    assert_eq!(network.relays(), [Some(3); 2]);

    let outbox = Outbox::default();
    assert!(network.nodes[0].send(&outbox, addr(1), Some(1_500), &[7; 1_600]));
    assert_eq!(network.deliver(0, &outbox), [(addr(0), vec![7; 1_500]), (addr(0), vec![7; 100])]);

    network.cuts = vec![(0, 1), (3, 0), (3, 1)];
    network.run(5);
    assert_eq!(network.relays(), [Some(2); 2]);

    network.cuts.clear();
    network.run(15);
    assert_eq!(network.relays(), [None; 2]);
    network.sent = 0;
    network.run(15);
    assert_eq!(network.sent, 0, "a healthy cluster sends nothing");
}

#[test]
fn echo_ends_a_search() {
    let mut network = Network::new(3, &[(0, 1)]);
    network.nodes[0].report_silence(addr(1));
    network.run(1);
    network.nodes[0].record_echo(addr(1));
    network.run(5);
    assert_eq!(network.relays(), [None; 2]);
}

#[test]
fn relay_does_not_use_its_own_relay() {
    // A chain: 0 - 2 - 3 - 1.
    let mut network = Network::new(4, &[(0, 1), (0, 3), (2, 1)]);
    network.nodes[2].report_silence(addr(1));
    network.run(5);
    assert_eq!(network.nodes[2].relay_to(addr(1)), Some(addr(3)));
    network.nodes[0].report_silence(addr(1));
    network.run(10);
    assert_eq!(network.relays(), [None; 2]);
}

#[test]
fn search_for_dead_node_costs_the_same_in_any_cluster() {
    let [small, large] = [5, 60].map(|count| {
        let mut network = Network::new(count, &(0..count).map(|from| (from, 1)).collect::<Vec<_>>());
        network.nodes[0].report_silence(addr(1));
        network.run(50);
        network.sent
    });
    assert!(small == large && (1..100).contains(&large), "{small} and {large} datagrams");
}

#[test]
fn ignores_envelopes_of_unknown_nodes_and_stale_answers() {
    let (network, outbox) = (Network::new(3, &[]), Outbox::default());
    let node = &network.nodes[0];
    let receive = |leg, origin, target, body| {
        node.receive(
            &outbox,
            Envelope { leg, origin: addr(origin), target: addr(target), body }.encode().into(),
        );
        outbox.0.take().len()
    };

    let ping = |hop| Body::Ping(Probe { round: 0, first_hop: addr(hop) });
    for (leg, origin, target, hop, sent) in [
        (Leg::ToRelay, 1, 2, 0, 1),
        (Leg::ToRelay, 1, 9, 0, 0),
        (Leg::ToRelay, 9, 2, 0, 0),
        (Leg::ToRelay, 1, 0, 0, 0),
        (Leg::FromRelay, 1, 2, 2, 0),
        (Leg::FromRelay, 1, 0, 9, 0),
        (Leg::FromRelay, 1, 0, 2, 1),
        (Leg::Direct, 9, 0, 0, 0),
    ] {
        assert_eq!(
            receive(leg, origin, target, ping(hop)),
            sent,
            "{leg:?} from {origin} to {target} via {hop}"
        );
    }

    for _ in 0..=ANSWER_ROUNDS_MAX + 1 {
        node.run_round(&outbox);
    }
    for (age, relay) in [(ANSWER_ROUNDS_MAX + 1, None), (ANSWER_ROUNDS_MAX, Some(addr(2)))] {
        let round = node.table.locked().round - age;
        receive(Leg::FromRelay, 1, 0, Body::Pong(Probe { round, first_hop: addr(2) }));
        node.run_round(&outbox);
        assert_eq!(node.relay_to(addr(1)), relay);
    }
}

/// Nodes `a` and `b` are known by the addresses of two forwarders, which pass on only what `c` sends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_stream_passes_relay_intact() {
    let nodes = ["a", "b", "c"].map(|name| endpoint(name, &[1]));
    let [a_real, b_real, c] =
        nodes.each_ref().map(|peer_endpoint| peer_endpoint.local_addr().expect("a bound socket"));
    let addresses = [forward_only_from(c, a_real).await, forward_only_from(c, b_real).await, c];
    let start = |peer_endpoint: &Arc<PeerEndpoint>, advertise| {
        let node = NodeRef { tag: Tag(1), inc: Incarnation(1) };
        peer_endpoint.set_greeting(Greeting { name: "n".parse().expect("a plain name"), node, advertise });
        let peers = Peers::new(peer_endpoint.clone());
        peers.set_nodes(addresses);
        tokio::spawn(peers.clone().maintain_connections());
        peers
    };
    let peers: Vec<_> =
        nodes.iter().zip(addresses).map(|(peer_endpoint, addr)| start(peer_endpoint, addr)).collect();
    let echoing = tokio::spawn(echo(nodes[1].clone()));
    peers[0].request_tunnel(addresses[1]);
    wait_until("a uses a relay", || peers[0].transport(addresses[1]) == "relay").await;
    assert_echoed(&nodes[0], addresses[1]).await;
    assert_eq!(nodes[0].relayed_peers().get(), 1);
    assert_eq!(peers[0].transport(c), "udp");
    tokio::time::timeout(TEST_TIMEOUT, echoing)
        .await
        .expect("a closed connection")
        .expect("no failed assertion");
}

#[tokio::test]
async fn relayed_peer_is_still_tried_over_tcp() {
    let (a, relay) = (node("a", &[1]), node("relay", &[1]));
    let listener = tokio::net::TcpListener::bind(addr(0)).await.expect("a free port");
    let peer = listener.local_addr().expect("a bound socket");
    let relays = &a.endpoint.control.relays;
    relays.set_nodes(a.addr, [peer, relay.addr]);
    relays.report_silence(peer);
    relays.run_round(&Outbox::default());
    relays.table.locked().searches.get_mut(&peer).expect("a search").record_answer(Some(relay.addr), 0);
    relays.run_round(&Outbox::default());
    assert_eq!(relays.relay_to(peer), Some(relay.addr));

    for attempt in ["a first attempt", "a retry"] {
        tokio::time::timeout(TEST_TIMEOUT, listener.accept()).await.expect(attempt).expect("a connection");
    }
}

async fn forward_only_from(sender: SocketAddr, to: SocketAddr) -> SocketAddr {
    let socket = tokio::net::UdpSocket::bind(addr(0)).await.expect("a free port");
    let address = socket.local_addr().expect("a bound socket");
    tokio::spawn(async move {
        let mut buffer = [0; 1_200]; // truncates what the smallest MTU would not carry
        while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
            if from == sender {
                let _ = socket.send_to(&buffer[..len], to).await;
            }
        }
    });
    address
}
