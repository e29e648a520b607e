//! Runs many nodes' gossip over a network in memory, and counts what they send. Meant for a paused clock.

use crate::{Carrier, Gossip, GossipChannel, GossipSender, SeedResolver};
use bytes::Bytes;
use proto::id::{ClusterName, Incarnation, NodeName, NodeRef, Tag};
use proto::wire::{NodeInfo, Phase};
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::mpsc;

const DELAY_MS_MAX: u16 = 64;

/// Nodes have numbers from 1.
#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<Links>>);

#[derive(Default)]
struct Links {
    nodes: HashMap<SocketAddr, Receivers>,
    is_cut: Option<fn(u16, u16) -> bool>,
    traffic: Traffic,
    /// The number of messages and datagrams for each address, in the same period as `traffic`.
    contacts: HashMap<SocketAddr, usize>,
}

#[derive(Clone)]
struct Receivers {
    gossip: Weak<Gossip>,
    inbox: mpsc::Sender<(SocketAddr, Bytes)>,
}

/// The payloads that all nodes have sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub datagrams: usize,
    pub datagram_bytes: usize,
    pub message_bytes: usize,
    /// The bytes of messages that have arrived.
    pub exchanged_bytes: usize,
}

struct Sender {
    network: Network,
    from: SocketAddr,
}

pub fn node_info(number: u16) -> NodeInfo {
    let name: NodeName = format!("n{number}").parse().expect("a plain name");
    let node = NodeRef { tag: Tag::from_name(ClusterName::default().as_str(), &name), inc: Incarnation(1) };
    NodeInfo::at(name, node, Phase::Active, ([127, 0, 0, 1], number).into())
}

/// Returns the number of nodes that `gossip` lists in `phase`.
pub fn count_in(phase: Phase, gossip: &Gossip) -> usize {
    gossip.census.borrow().iter().filter(|(info, _)| info.phase == phase).count()
}

impl Network {
    /// The node vanishes when the result is dropped.
    pub async fn start(&self, number: u16, seed: u16) -> Arc<Gossip> {
        self.start_as(node_info(number), seed).await
    }

    pub async fn start_as(&self, me: NodeInfo, seed: u16) -> Arc<Gossip> {
        let (inbox_tx, inbox) = mpsc::channel(1_024);
        let channel =
            GossipChannel { sender: Arc::new(Sender { network: self.clone(), from: me.peer }), inbox };
        let seeds = SeedResolver::start([node_info(seed).peer.to_string()]);
        let gossip = Gossip::start(&me, &ClusterName::default(), seeds, channel, Arc::default()).await;
        let gossip = Arc::new(gossip.expect("the channel is unused"));
        self.0.locked().nodes.insert(me.peer, Receivers { gossip: Arc::downgrade(&gossip), inbox: inbox_tx });
        gossip.announce(&me).await;
        gossip
    }

    /// Starts the nodes 1 to `count` at once, with the first as their seed.
    pub async fn start_all(&self, count: u16) -> Vec<Arc<Gossip>> {
        let mut nodes = Vec::new();
        for number in 1..=count {
            nodes.push(self.start(number, 1).await);
        }
        nodes
    }

    /// Drops everything for whose sender and receiver `is_cut` holds.
    pub fn cut(&self, is_cut: fn(u16, u16) -> bool) {
        self.0.locked().is_cut = Some(is_cut);
    }

    pub async fn run_for(&self, time: Duration) -> Traffic {
        self.0.locked().traffic = Traffic::default();
        self.0.locked().contacts.clear();
        tokio::time::sleep(time).await;
        self.0.locked().traffic
    }

    /// Returns how often the address of a node was contacted in the last [run](Self::run_for).
    pub fn contacts(&self, number: u16) -> usize {
        self.0.locked().contacts.get(&node_info(number).peer).copied().unwrap_or(0)
    }
}

impl Sender {
    /// All rounds of one process coincide. So each sender has its own delay, which spreads the arrivals as real hosts'
    /// clocks do. No heartbeat makes two hops in one round.
    fn deliver(&self, to: SocketAddr, receive: impl FnOnce(&Gossip, &Receivers) + Send + 'static) -> bool {
        let mut links = self.network.0.locked();
        *links.contacts.entry(to).or_default() += 1;
        let is_cut = links.is_cut.is_some_and(|is_cut| is_cut(self.from.port(), to.port()));
        let node = links.nodes.get(&to).filter(|node| !is_cut && node.gossip.strong_count() > 0);
        let Some(node) = node.cloned() else { return false };
        let delay = Duration::from_millis((1 + self.from.port() % DELAY_MS_MAX).into());
        ringway_runtime::spawn(async move {
            tokio::time::sleep(delay).await;
            node.gossip.upgrade().inspect(|gossip| receive(gossip, &node));
        });
        true
    }
}

impl GossipSender for Sender {
    fn send_message(&self, to: SocketAddr, message: Bytes, _: Option<Carrier>) {
        let (from, len) = (self.from, message.len());
        let arrives = self.deliver(to, move |_, node| drop(node.inbox.try_send((from, message))));
        let traffic = &mut self.network.0.locked().traffic;
        traffic.message_bytes += len;
        traffic.exchanged_bytes += if arrives { len } else { 0 };
    }

    fn send_datagram(&self, to: SocketAddr, datagram: &[u8]) {
        let copy = datagram.to_vec();
        self.deliver(to, move |gossip, _| assert!(gossip.receive_datagram(&copy)));
        let traffic = &mut self.network.0.locked().traffic;
        traffic.datagrams += 1;
        traffic.datagram_bytes += datagram.len();
    }
}
