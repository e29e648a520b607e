//! Simulates only the lease protocol with up to 1,000 nodes, to measure its traffic and how fast a join and a death
//! propagate. Gossip is modelled as a delay; [`membership`](mod@crate::membership) runs its code.

use super::rng::Rng;
use proto::id::{Incarnation, NodeRef, Tag};
use proto::wire::{LeaseMessage, Phase, WitnessSet, codec};
use ringway_decisions::lease::{Effect, Lease, LeaseRules, Ms};
use ringway_decisions::witness::Quorum;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

const TICK: Ms = 50;
/// The duration of a gossip round. An update reaches all nodes in about log2(nodes) rounds.
const ROUND: Ms = 200;
const JOINS_AT: Ms = 4_000;
const DIES_AT: Ms = 9_000;
const ENDS_AT: Ms = 15_000;

/// The measurements of one large-cluster run.
#[derive(Clone, Copy, Debug)]
pub struct ScaleReport {
    pub nodes: usize,
    /// Time from a node's start until all nodes know it and it may serve.
    pub join_ms: Option<Ms>,
    /// Time from a node's death until all nodes know the verdict.
    pub death_ms: Option<Ms>,
    /// Datagrams that a node sends per second in a steady state.
    pub sent_per_node_and_s: f64,
    /// The bytes of their payloads.
    pub bytes_per_node_and_s: f64,
    /// The most datagrams that one node sent in the second after the death.
    pub burst: u64,
}

struct LargeCluster {
    rng: Rng,
    now: Ms,
    nodes: Vec<Option<Lease>>,
    index: BTreeMap<Tag, usize>,
    /// When each node learns of the joining node.
    join_seen_at: Vec<Ms>,
    deliveries: BinaryHeap<Reverse<(Ms, u64, usize)>>,
    waiting: BTreeMap<u64, LeaseMessage>,
    sent: u64,
    sent_bytes: usize,
    sent_by: Vec<u64>,
}

/// Runs `count` nodes for 15 s, during which one more joins and one dies.
pub fn large(count: usize, seed: u64) -> ScaleReport {
    let mut rng = Rng::new(seed);
    let refs: Vec<NodeRef> = (0..=count)
        .map(|_| NodeRef { tag: Tag((rng.next() >> 32) as u32), inc: Incarnation(1_000_000) })
        .collect();
    let rounds = u64::from(usize::BITS - count.leading_zeros()) + 1;
    let join_seen_at =
        (0..=count).map(|_| JOINS_AT + ROUND * rng.between(1, rounds) + rng.below(ROUND)).collect();
    let mut nodes: Vec<_> =
        refs[..count].iter().map(|me| Some(Lease::new(*me, 0, LeaseRules::ALL))).collect();
    nodes.push(None);
    let mut cluster = LargeCluster {
        rng,
        now: 0,
        nodes,
        index: refs.iter().enumerate().map(|(index, node)| (node.tag, index)).collect(),
        join_seen_at,
        deliveries: BinaryHeap::new(),
        waiting: BTreeMap::new(),
        sent: 0,
        sent_bytes: 0,
        sent_by: vec![0; count + 1],
    };
    let mut measured = ScaleReport {
        nodes: count,
        join_ms: None,
        death_ms: None,
        sent_per_node_and_s: 0.0,
        bytes_per_node_and_s: 0.0,
        burst: 0,
    };
    cluster.update_nodes(&refs, |_| true);
    let victim = count / 2;
    let mut quiet_from = 0;
    while cluster.now < ENDS_AT {
        cluster.step(&refs, victim);
        if cluster.now == JOINS_AT - 1_000 {
            quiet_from = cluster.sent;
            cluster.sent_bytes = 0;
        }
        if cluster.now == JOINS_AT {
            measured.sent_per_node_and_s = (cluster.sent - quiet_from) as f64 / count as f64;
            measured.bytes_per_node_and_s = cluster.sent_bytes as f64 / count as f64;
        }
        if cluster.now == DIES_AT {
            cluster.sent_by.fill(0);
        }
        if cluster.now == DIES_AT + 1_000 {
            measured.burst = cluster.sent_by.iter().copied().max().unwrap_or(0);
        }
        let joined = cluster.now >= JOINS_AT
            && cluster.join_seen_at.iter().all(|time| *time <= cluster.now)
            && cluster.nodes[count]
                .as_ref()
                .is_some_and(|lease| lease.is_settled() && lease.may_serve(cluster.now));
        if joined && measured.join_ms.is_none() {
            measured.join_ms = Some(cluster.now - JOINS_AT);
        }
        let mut living = cluster.nodes.iter().flatten();
        if cluster.now >= DIES_AT
            && measured.death_ms.is_none()
            && living.all(|lease| lease.succession().has_verdict(refs[victim]))
        {
            measured.death_ms = Some(cluster.now - DIES_AT);
        }
    }
    measured
}

impl LargeCluster {
    fn update_nodes(&mut self, refs: &[NodeRef], is_selected: impl Fn(usize) -> bool) {
        let now = self.now;
        let last = refs.len() - 1;
        for index in (0..refs.len()).filter(|index| is_selected(*index)) {
            let knows_last = index == last || self.join_seen_at[index] <= now;
            let known = refs.iter().enumerate().filter(|(other, _)| *other != last || knows_last);
            let nodes = known.map(|(_, node)| (*node, Phase::Active));
            if let Some(node) = &mut self.nodes[index] {
                node.set_nodes(nodes, true, now);
            }
        }
    }

    fn step(&mut self, refs: &[NodeRef], victim: usize) {
        self.now += TICK;
        let now = self.now;
        while let Some(Reverse((time, id, to))) = self.deliveries.peek().copied() {
            if time > now {
                break;
            }
            self.deliveries.pop();
            let Some(message) = self.waiting.remove(&id) else { continue };
            if let Some(node) = &mut self.nodes[to] {
                node.handle_message(&message, time);
                self.send_effects(to, time);
            }
        }
        if now == JOINS_AT {
            let last = refs.len() - 1;
            self.nodes[last] = Some(Lease::new(refs[last], now, LeaseRules::ALL));
            self.join_seen_at[last] = now;
        }

        let join_seen_at = self.join_seen_at.clone();
        self.update_nodes(refs, |index| join_seen_at[index] <= now && now < join_seen_at[index] + TICK);
        if now == DIES_AT {
            self.kill(refs[victim], victim);
        }

        for index in 0..self.nodes.len() {
            if let Some(node) = &mut self.nodes[index] {
                node.tick(now);
                self.send_effects(index, now);
            }
        }
    }

    /// Kills a node. Its witnesses, and the nodes that it witnessed, get proof of its exit.
    fn kill(&mut self, victim: NodeRef, index: usize) {
        let Some(dead) = self.nodes[index].take() else { return };
        let witnesses = WitnessSet::voters(dead.witnesses());
        for node in self.nodes.iter_mut().flatten() {
            if witnesses.contains(&node.me()) || node.witnesses().witnesses.contains(&victim) {
                node.record_exit(victim, self.now + self.rng.between(5, 80));
            }
        }
    }

    fn send_effects(&mut self, index: usize, now: Ms) {
        let Some(node) = &mut self.nodes[index] else { return };
        let me = node.me();
        for effect in node.effects() {
            let Effect::Send { to, body, seating } = effect else { continue };
            self.sent += 1;
            self.sent_by[index] += 1;
            let Some(host) = self.index.get(&to.tag) else { continue };
            let message = LeaseMessage { seating, ..LeaseMessage::new(me, to, body) };
            self.sent_bytes += codec::encode_frame(&message).expect("a short message").len();
            self.waiting.insert(self.sent, message);
            self.deliveries.push(Reverse((now + self.rng.between(1, 6), self.sent, *host)));
        }
    }
}
