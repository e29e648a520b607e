//! Detects silent nodes by gossip's heartbeat counters, which reach every node, also through other nodes.

use proto::id::NodeRef;
use std::collections::HashMap;

/// Each node's heartbeat over the latest polls. Silence is counted in polls, so that a node that stalls does not blame
/// the others.
#[derive(Debug)]
pub struct Heartbeats {
    nodes: HashMap<NodeRef, Heartbeat>,
    silent_polls_max: u32,
}

#[derive(Debug)]
struct Heartbeat {
    counter: u64,
    /// The number of polls since the counter increased or was first seen.
    silent_polls: u32,
    has_increased: bool,
}

impl Heartbeats {
    pub fn new(silent_polls_max: u32) -> Self {
        Self { nodes: HashMap::new(), silent_polls_max }
    }

    /// Records the current counter of every node, and forgets the nodes that are not listed.
    pub fn poll(&mut self, counters: impl IntoIterator<Item = (NodeRef, u64)>) {
        let before = std::mem::take(&mut self.nodes);
        for (node, counter) in counters {
            let (silent_polls, has_increased) = match before.get(&node) {
                Some(last) if counter > last.counter => (0, true),
                Some(last) => (last.silent_polls.saturating_add(1), last.has_increased),
                None => (0, false),
            };
            self.nodes.insert(node, Heartbeat { counter, silent_polls, has_increased });
        }
    }

    /// Returns whether the node's counter has increased recently. Its first value may be stale, so a new node is
    /// neither live nor silent.
    pub fn is_live(&self, node: NodeRef) -> bool {
        self.nodes.get(&node).is_some_and(|heartbeat| heartbeat.has_increased) && !self.is_silent(node)
    }

    pub fn is_silent(&self, node: NodeRef) -> bool {
        self.nodes.get(&node).is_some_and(|heartbeat| heartbeat.silent_polls >= self.silent_polls_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, Tag};

    const NODE: NodeRef = NodeRef { tag: Tag(1), inc: Incarnation(1) };

    #[test]
    fn node_is_live_while_its_heartbeat_increases() {
        let mut heartbeats = Heartbeats::new(2);
        let states = [7, 7, 7, 8, 8, 8, 9].map(|counter| {
            heartbeats.poll([(NODE, counter)]);
            (heartbeats.is_live(NODE), heartbeats.is_silent(NODE))
        });
        let [new, live, silent] = [(false, false), (true, false), (false, true)];
        assert_eq!(states, [new, new, silent, live, live, silent, live]);
    }

    #[test]
    fn forgets_nodes_that_gossip_has_dropped() {
        let mut heartbeats = Heartbeats::new(2);
        heartbeats.poll([(NODE, 1)]);
        heartbeats.poll([]);
        assert!(heartbeats.nodes.is_empty());
    }
}
