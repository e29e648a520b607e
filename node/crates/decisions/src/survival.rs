//! Computes which nodes a cluster can do without, from the nodes' witnesses and their working links.

use crate::witness::{Quorum, SeatQuorum};
use proto::id::NodeRef;
use proto::wire::{Electorate, WitnessSet};

/// What a serving node reports of itself.
#[derive(Clone, Debug)]
pub struct ServingNode {
    pub node: NodeRef,
    pub witnesses: WitnessSet,
    /// `None` if the node needs only its witnesses.
    pub electorate: Option<Electorate>,
    /// The peers that the node reaches only through a relay.
    pub relayed: Vec<NodeRef>,
}

/// The nodes that still serve after others have gone.
#[derive(Debug)]
pub struct Remainder<'a> {
    all: &'a [ServingNode],
    remaining: Vec<&'a ServingNode>,
}

impl<'a> Remainder<'a> {
    pub fn without(all: &'a [ServingNode], gone: &[NodeRef]) -> Self {
        Self { all, remaining: all.iter().filter(|serving| !gone.contains(&serving.node)).collect() }
    }

    pub fn is_empty(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Returns two nodes that have neither a link nor a relay.
    pub fn separated_pair(&self) -> Option<[NodeRef; 2]> {
        for one in &self.remaining {
            for other in self.remaining.iter().filter(|other| one.relayed.contains(&other.node)) {
                if !self.remaining.iter().any(|relay| is_direct(one, relay) && is_direct(relay, other)) {
                    return Some([one.node, other.node]);
                }
            }
        }
        None
    }

    /// Returns whether all sessions are served although the other nodes have fallen silent. The remaining nodes need
    /// their leases, and the silent ones need verdicts. A drain needs no such quorum, because the leaving node votes.
    pub fn survives_silence(&self) -> bool {
        let votes = |node| self.remaining.iter().any(|serving| serving.node == node);
        let has_seat = |tag| self.remaining.iter().any(|serving| serving.node.tag == tag);
        let has_quorum = |serving: &ServingNode| {
            serving.witnesses.has_quorum(votes)
                && serving.electorate.iter().all(|seats| seats.has_quorum(has_seat))
        };
        self.separated_pair().is_none() && self.all.iter().all(has_quorum)
    }
}

fn is_direct(one: &ServingNode, other: &ServingNode) -> bool {
    !one.relayed.contains(&other.node) && !other.relayed.contains(&one.node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, Tag};

    fn node(tag: u32) -> NodeRef {
        NodeRef { tag: Tag(tag), inc: Incarnation(1) }
    }

    fn cluster(count: u32) -> Vec<ServingNode> {
        let witnesses = WitnessSet { witnesses: (0..count).map(node).collect(), ..WitnessSet::default() };
        (0..count)
            .map(|tag| ServingNode {
                node: node(tag),
                witnesses: witnesses.clone(),
                electorate: None,
                relayed: Vec::new(),
            })
            .collect()
    }

    fn fatal_losses(all: &[ServingNode]) -> Vec<u32> {
        let fatal = all.iter().filter(|lost| !Remainder::without(all, &[lost.node]).survives_silence());
        fatal.map(|lost| lost.node.tag.0).collect()
    }

    #[test]
    fn loss_needs_a_quorum_of_the_present_witnesses() {
        assert_eq!(fatal_losses(&cluster(1)), [0]);
        assert_eq!(fatal_losses(&cluster(2)), [0]);
        assert_eq!(fatal_losses(&cluster(3)), [0; 0]);
        assert_eq!(fatal_losses(&cluster(3)[..2]), [0, 1], "one witness is silent already");
    }

    #[test]
    fn dead_node_keeps_its_seat() {
        let mut all = cluster(2);
        for serving in &mut all {
            serving.electorate = Some(Electorate { seats: (0..3).map(Tag).collect(), has_tie_break: false });
        }
        assert_eq!(fatal_losses(&all), [0, 1]);
    }

    #[test]
    fn only_the_last_relay_is_needed() {
        for (count, expected) in [(3, &[2][..]), (4, &[])] {
            let mut all = cluster(count);
            all[0].relayed.push(node(1));
            assert_eq!(fatal_losses(&all), expected);
        }
    }
}
