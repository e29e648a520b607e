//! The part of a lease message that concerns the whole cluster: its seats and its era.

use crate::id::{Fingerprint, Incarnation, NodeRef, Tag};
use serde::{Deserialize, Serialize};

/// The most seats and applications that a [`Roll`] lists: seven nodes, and five that replace some of them.
pub const ROLL_NODES_MAX: usize = 12;
/// The most entries of a [`Roll`], with those of ended seats. A beat with such a roll fits a datagram.
pub const ROLL_ENTRIES_MAX: usize = 18;

/// The sender's knowledge of the seats.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Seating {
    pub era: EraId,
    /// Identifies the sender's list of seats.
    pub digest: Fingerprint,
    /// Whether the sender's acknowledgements count for its seat. They don't while a lease of another era may rest on
    /// that seat.
    pub votes: bool,
    /// Whether the sender holds a lease, and so its era lives.
    pub is_serving: bool,
    /// Whether the sender lets the lowest seat break a tie between the present seats.
    pub accepts_tie_break: bool,
    /// Sent with a heartbeat, unless the receiver is known to have the same roll, and to a node of another era.
    pub roll: Option<Box<Roll>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Roll {
    pub era: Era,
    pub seats: Vec<Seat>,
}

/// A name's place in the cluster's majority. Each incarnation in it only rises, so copies merge in any order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Seat {
    pub tag: Tag,
    /// The latest incarnation that has applied for the seat. Zero if the application is unknown.
    pub applied: Incarnation,
    /// The longest `takeover_after` of that incarnation, in milliseconds. Gossip may not list an absent node.
    pub takeover_after: u32,
    /// The latest incarnation that was granted the seat. Its successors inherit the seat.
    pub granted: Incarnation,
    /// Applications and grants up to this incarnation are void.
    pub ended: Incarnation,
    /// The node that has ended the seat because its holder was absent, or [`Self::REMOVAL_PROPOSED`].
    pub removed_by: Option<Tag>,
}

impl Seat {
    /// Marks a seat that ends once a majority knows of the mark. The highest value, so that it survives a merge.
    pub const REMOVAL_PROPOSED: Option<Tag> = Some(Tag(u32::MAX));
}

/// Orders the eras. A cluster begins in the default one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EraId {
    pub number: u32,
    /// Tells apart the eras that have the same number.
    pub digest: Fingerprint,
}

/// The beginning of an era, in which a majority of the seats continues without the absent nodes and their knowledge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Era {
    pub parent: EraId,
    /// The nodes that carry their verdicts over from the parent era.
    pub present: Vec<NodeRef>,
    pub absent: Vec<NodeRef>,
}

/// The seats of which a node's lease needs a majority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Electorate {
    /// Sorted.
    pub seats: Vec<Tag>,
    /// Whether half of the seats suffice if they include the lowest one.
    pub has_tie_break: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::WITNESSES_MAX;
    use crate::wire::codec::tests::encoded_fields;
    use crate::wire::codec::{self, tests::assert_golden};
    use crate::wire::{LeaseMessage, LeaseMessageBody};

    fn message(node: NodeRef, number: u32, era_nodes: usize, seats: usize) -> LeaseMessage {
        let era = EraId { number, digest: Fingerprint(node.inc.0) };
        let NodeRef { tag, inc } = node;
        let seat = Seat {
            tag,
            applied: inc,
            takeover_after: number,
            granted: inc,
            ended: inc,
            removed_by: Some(tag),
        };
        let roll = Roll {
            era: Era { parent: era, present: vec![node; era_nodes - 1], absent: vec![node] },
            seats: vec![seat; seats],
        };
        let seating = Seating {
            era,
            digest: era.digest,
            votes: true,
            is_serving: true,
            accepts_tie_break: false,
            roll: Some(roll.into()),
        };
        let body =
            LeaseMessageBody::Acked { sent: inc.0, stored: number, digest: inc.0, takeover_after: None };
        LeaseMessage { seating: Some(seating), ..LeaseMessage::new(node, node, body) }
    }

    #[test]
    fn seating_matches_golden_bytes() {
        let message = message(NodeRef { tag: Tag(1), inc: Incarnation(5) }, 2, 2, 1);
        let golden = [26, 23, 2, 5, 5, 1, 1, 0, 1, 2, 5, 1, 1, 5, 1, 1, 5, 1, 1, 5, 2, 5, 5, 1, 1];
        assert_eq!(encoded_fields(&message), golden);
        assert_golden(&LeaseMessage { seating: None, ..message }, "010a000000080105010501050205");
    }

    #[test]
    fn largest_roll_fits_datagram() {
        let node = NodeRef { tag: Tag(u32::MAX), inc: Incarnation(u64::MAX) };
        let message = message(node, u32::MAX, ROLL_NODES_MAX.max(WITNESSES_MAX), ROLL_ENTRIES_MAX);
        let len = codec::encode_frame(&message).expect("short enough").len();
        assert!(len <= 1_090, "{len} bytes leave no room for the other fields");
    }
}
