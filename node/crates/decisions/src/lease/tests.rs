//! The clusters on which the lease protocol is tested.

mod one_way;
mod parking;
mod probes;
mod replays;
mod seats;
mod stalls;
mod verdicts;

use super::silence::OUTAGE_GRACE;
use super::*;
use crate::view::View;
use crate::view::tests::node_info;
use crate::witness;
use proto::wire::{Ballot, NodeInfo, Phase, VetoReason, WitnessSet};
use std::collections::BTreeSet;
use std::time::Duration;

fn incarnation(tag: u32, inc: u64) -> NodeRef {
    NodeRef { tag: Tag(tag), inc: Incarnation(inc) }
}

fn node(tag: u32) -> NodeRef {
    incarnation(tag, 1)
}

/// A cluster of two nodes, with a log of every message that they have sent.
struct NodePair {
    nodes: [Lease; 2],
    log: Vec<LeaseMessage>,
    now: Ms,
}

impl NodePair {
    /// Starts two nodes. Node 2 needs node 1 for its lease, since the lowest node breaks ties in an even set.
    fn new() -> Self {
        let nodes = [1, 2].map(|tag| Lease::new(node(tag), 0, LeaseRules::ALL));
        let mut pair = Self { nodes, log: Vec::new(), now: 0 };
        for index in [0, 1] {
            let other = pair.nodes[1 - index].me();
            pair.nodes[index].set_nodes([(other, Phase::Active)].into_iter(), true, 0);
        }
        for _ in 0..50 {
            pair.advance(20, |_| true);
        }
        let both_serve = pair.nodes.iter().all(|node| node.may_serve(pair.now));
        assert!(both_serve, "both serve before anybody interferes");
        pair
    }

    /// Advances time, and delivers the messages for which `arrives` is true.
    fn advance(&mut self, ms: Ms, arrives: impl Fn(&LeaseMessage) -> bool) {
        self.now += ms;
        for index in [0, 1] {
            self.nodes[index].tick(self.now);
        }
        for _ in 0..4 {
            for index in [0, 1] {
                let from = self.nodes[index].me();
                for effect in self.nodes[index].effects() {
                    let Effect::Send { to, body, seating } = effect else { continue };
                    let message = LeaseMessage { seating, ..LeaseMessage::new(from, to, body) };
                    if arrives(&message) {
                        self.nodes[1 - index].handle_message(&message, self.now);
                    }
                    self.log.push(message);
                }
            }
        }
    }

    fn last_message(&self, from: NodeRef, kind: impl Fn(&LeaseMessageBody) -> bool) -> LeaseMessage {
        let messages = self.log.iter().rev().find(|message| message.from == from && kind(&message.body));
        messages.expect("such a message was sent").clone()
    }
}

fn is_beat(body: &LeaseMessageBody) -> bool {
    matches!(body, LeaseMessageBody::Beat { .. })
}

fn is_ack(body: &LeaseMessageBody) -> bool {
    matches!(body, LeaseMessageBody::Acked { .. })
}

/// A cluster on a lossless network. Nodes in `ended` neither send nor receive.
struct TestCluster {
    nodes: BTreeMap<NodeRef, Lease>,
    ended: BTreeSet<NodeRef>,
    now: Ms,
}

impl TestCluster {
    fn with_nodes(count: u32) -> Self {
        let nodes = (1..=count).map(|tag| (node(tag), Lease::new(node(tag), 0, LeaseRules::ALL))).collect();
        let mut cluster = Self { nodes, ended: BTreeSet::new(), now: 0 };
        cluster.sync_nodes();
        cluster.advance(2_000);
        cluster
    }

    fn join(&mut self, tag: u32) {
        self.nodes.insert(node(tag), Lease::new(node(tag), self.now, LeaseRules::ALL));
        self.sync_nodes();
    }

    /// Gives every node the full node list, as gossip would.
    fn sync_nodes(&mut self) {
        let all: Vec<_> = self.nodes.keys().map(|node| (*node, Phase::Active)).collect();
        for lease in self.nodes.values_mut() {
            lease.set_nodes(all.iter().copied(), true, self.now);
        }
    }

    fn advance(&mut self, ms: Ms) {
        let until = self.now + ms;
        while self.now < until {
            self.now += 20;
            for (node, lease) in &mut self.nodes {
                if !self.ended.contains(node) {
                    lease.tick(self.now);
                }
            }
            self.deliver();
        }
    }

    fn deliver(&mut self) {
        loop {
            let messages: Vec<_> = self
                .nodes
                .iter_mut()
                .filter(|(node, _)| !self.ended.contains(node))
                .flat_map(|(from, lease)| lease.effects().into_iter().map(|effect| (*from, effect)))
                .filter_map(|(from, effect)| match effect {
                    Effect::Send { to, body, seating } => {
                        Some(LeaseMessage { seating, ..LeaseMessage::new(from, to, body) })
                    }
                    Effect::IncarnationEnded(_) | Effect::Gone(_) | Effect::Reborn { .. } => None,
                })
                .collect();
            if messages.is_empty() {
                return;
            }
            for message in messages.iter().filter(|message| !self.ended.contains(&message.to)) {
                self.nodes
                    .get_mut(&message.to)
                    .expect("a node of this cluster")
                    .handle_message(message, self.now);
            }
        }
    }

    /// Returns whether `from` would send a request to `to`, immediately or after a probe.
    fn can_reach(&mut self, from: NodeRef, to: NodeRef) -> bool {
        let now = self.now;
        let answers =
            |cluster: &mut Self| cluster.nodes.get_mut(&from).expect("a node").probe_is_alive(to, now);
        answers(self) || {
            self.deliver();
            answers(self)
        }
    }

    /// Tells all nodes the settings that `configure` gives each.
    fn configure(&mut self, configure: impl Fn(&mut NodeInfo)) {
        let nodes = self.nodes.keys().map(|node| {
            let mut info =
                NodeInfo { node: *node, ..node_info(&format!("n{}", node.tag.0), 1, Phase::Active) };
            configure(&mut info);
            info
        });
        let view = View::new(nodes.collect());
        for lease in self.nodes.values_mut() {
            lease.set_node_settings(&view);
        }
        self.advance(1_000);
    }

    /// Lets requests at all live nodes wait for the ended nodes. Returns how many of those have a verdict afterwards.
    fn wait_for_ended(&mut self, ms: Ms) -> usize {
        let ended = self.ended.clone();
        for _ in 0..ms / 500 {
            for from in self.live_nodes() {
                let lease = self.nodes.get_mut(&from).expect("a node");
                for node in &ended {
                    lease.probe(*node, self.now);
                }
            }
            self.advance(500);
        }
        let observer = &self.nodes[&self.live_nodes()[0]];
        ended.iter().filter(|node| observer.succession().has_verdict(**node)).count()
    }

    fn live_nodes(&self) -> Vec<NodeRef> {
        self.nodes.keys().copied().filter(|node| !self.ended.contains(node)).collect()
    }
}
