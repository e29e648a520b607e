//! Messages about leases and verdicts: small, sealed datagrams that may be lost.

use super::{Field, FieldReader, FieldWriter, FrameKind, Seating, WireMessage};
use crate::id::NodeRef;
use serde::{Deserialize, Serialize};

/// Milliseconds of a monotonic clock that also runs while the machine sleeps, from an arbitrary zero.
pub type Ms = u64;

/// A lease protocol message between two incarnations. A later incarnation of the receiver ignores it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseMessage {
    pub from: NodeRef,
    pub to: NodeRef,
    pub body: LeaseMessageBody,
    /// Whether the sender is draining. The verdict on the sender may overtake its event and its gossip.
    #[serde(skip)]
    pub is_draining: bool,
    /// Every message from a peer has one. Verdicts that this node has fetched have none.
    #[serde(skip)]
    pub seating: Option<Seating>,
}

impl LeaseMessage {
    pub fn new(from: NodeRef, to: NodeRef, body: LeaseMessageBody) -> Self {
        Self { from, to, body, is_draining: false, seating: None }
    }

    /// Returns whether the message is a beat or an acknowledgement without news of the seats.
    pub fn is_routine(&self) -> bool {
        let has_roll = self.seating.as_ref().is_some_and(|seating| seating.roll.is_some());
        matches!(self.body, LeaseMessageBody::Beat { .. } | LeaseMessageBody::Acked { .. }) && !has_roll
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseMessageBody {
    /// From an owner to its witnesses: a heartbeat. `digest` identifies the verdicts that the owner knows.
    Beat {
        sent: Ms,
        digest: u64,
        /// The silence that the witness is asked to tolerate.
        #[serde(skip)]
        takeover_after: Option<Ms>,
    },
    /// From a witness to an owner: acknowledges the beat sent at `sent`, and reports the stored version of the witness
    /// set.
    Acked {
        sent: Ms,
        stored: u32,
        digest: u64,
        /// The silence that the witness promises to tolerate.
        #[serde(skip)]
        takeover_after: Option<Ms>,
    },
    /// From a witness to an owner: the witness has accepted a verdict on the owner.
    Fenced,
    /// From an owner to its witnesses: its witness set, to be stored.
    Declare {
        set: WitnessSet,
    },
    Stored {
        ver: u32,
    },
    /// From a proposer: Paxos phase 1 for a verdict on `over`. `ver` is the version of the witness set used, and
    /// `without` lists its dead witnesses if the others are no quorum.
    Prepare {
        over: NodeRef,
        ballot: Ballot,
        ver: u32,
        without: Vec<NodeRef>,
    },
    Promised {
        over: NodeRef,
        ballot: Ballot,
        accepted: Option<(Ballot, Vec<NodeRef>)>,
    },
    Accept {
        over: NodeRef,
        ballot: Ballot,
        ver: u32,
        without: Vec<NodeRef>,
        heirs: Vec<NodeRef>,
    },
    Accepted {
        over: NodeRef,
        ballot: Ballot,
    },
    No {
        over: NodeRef,
        ballot: Ballot,
        why: VetoReason,
    },
    /// Verdicts that have been decided.
    Verdicts(Vec<Verdict>),
}

/// The witnesses that a node has declared, itself included.
///
/// During a change there are two memberships, and a quorum needs a majority of each (Raft's joint consensus,
/// Ongaro and Ousterhout, 2014, section 6).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WitnessSet {
    /// The version of the set; increases with every change.
    pub ver: u32,
    /// The witnesses, sorted.
    pub witnesses: Vec<NodeRef>,
    /// During a change: the previous membership.
    pub before: Option<Vec<NodeRef>>,
    /// Whether the node is draining and handing its sessions to the witnesses. If so, exactly those are its heirs, even
    /// if they end.
    pub is_handing_over: bool,
}

/// A Paxos ballot: ordered, and unique because no proposer reuses a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    pub n: u32,
    pub by: NodeRef,
}

/// The agreement that an incarnation has ended: it serves nothing any more, and its heirs own its sessions.
/// Its witnesses never agree on another verdict.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Verdict {
    pub over: NodeRef,
    pub heirs: Vec<NodeRef>,
}

/// Why a witness does not agree to a verdict.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum VetoReason {
    /// The witness has no evidence of the node's death.
    NoEvidence,
    /// The witness has promised a higher ballot.
    Promised(Ballot),
    /// The node has since declared a newer witness set.
    Newer(WitnessSet),
}

impl WireMessage for LeaseMessage {
    const KIND: FrameKind = FrameKind::LeaseMessage;

    fn write_fields(&self, fields: &mut FieldWriter<'_>) {
        if let LeaseMessageBody::Beat { takeover_after: Some(silence), .. }
        | LeaseMessageBody::Acked { takeover_after: Some(silence), .. } = &self.body
        {
            fields.add(Field::TakeoverAfter, silence);
        }
        if self.is_draining {
            fields.add(Field::IsDraining, &true);
        }
        if let Some(seating) = &self.seating {
            fields.add(Field::Seating, seating);
        }
    }

    fn apply_fields(&mut self, fields: FieldReader<'_>) {
        if let LeaseMessageBody::Beat { takeover_after, .. }
        | LeaseMessageBody::Acked { takeover_after, .. } = &mut self.body
        {
            *takeover_after = fields.get(Field::TakeoverAfter);
        }
        self.is_draining = fields.get(Field::IsDraining) == Some(true);
        self.seating = fields.get(Field::Seating);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Fingerprint, Incarnation, Tag};
    use crate::wire::EraId;
    use crate::wire::codec;
    use crate::wire::codec::tests::assert_golden;
    use crate::wire::codec::tests::encoded_fields;

    fn node(tag: u32) -> NodeRef {
        NodeRef { tag: Tag(tag), inc: Incarnation(u64::from(tag) + 4) }
    }

    #[test]
    fn lease_messages_match_golden_bytes() {
        let ballot = Ballot { n: 3, by: node(1) };
        let set = WitnessSet {
            ver: 2,
            witnesses: vec![node(1), node(2)],
            before: Some(vec![node(1)]),
            is_handing_over: false,
        };
        let heirs = vec![node(1)];
        for (body, golden) in [
            (
                LeaseMessageBody::Beat { sent: 7, digest: 9, takeover_after: None },
                "010a0000000701050206000709",
            ),
            (
                LeaseMessageBody::Acked { sent: 7, stored: 2, digest: 9, takeover_after: None },
                "010a000000080105020601070209",
            ),
            (LeaseMessageBody::Fenced, "010a000000050105020602"),
            (LeaseMessageBody::Declare { set: set.clone() }, "010a0000001001050206030202010502060101010500"),
            (LeaseMessageBody::Stored { ver: 2 }, "010a00000006010502060402"),
            (
                LeaseMessageBody::Prepare { over: node(2), ballot, ver: 2, without: vec![node(3)] },
                "010a0000000e0105020605020603010502010307",
            ),
            (
                LeaseMessageBody::Promised { over: node(2), ballot, accepted: Some((ballot, heirs.clone())) },
                "010a000000110105020606020603010501030105010105",
            ),
            (
                LeaseMessageBody::Accept {
                    over: node(2),
                    ballot,
                    ver: 2,
                    without: Vec::new(),
                    heirs: heirs.clone(),
                },
                "010a0000000f010502060702060301050200010105",
            ),
            (LeaseMessageBody::Accepted { over: node(2), ballot }, "010a0000000a01050206080206030105"),
            (
                LeaseMessageBody::No { over: node(2), ballot, why: VetoReason::NoEvidence },
                "010a0000000b0105020609020603010500",
            ),
            (
                LeaseMessageBody::No { over: node(2), ballot, why: VetoReason::Promised(ballot) },
                "010a0000000e0105020609020603010501030105",
            ),
            (
                LeaseMessageBody::No { over: node(2), ballot, why: VetoReason::Newer(set) },
                "010a0000001601050206090206030105020202010502060101010500",
            ),
            (
                LeaseMessageBody::Verdicts(vec![Verdict { over: node(2), heirs }]),
                "010a0000000b010502060a010206010105",
            ),
        ] {
            assert_golden(&LeaseMessage::new(node(1), node(2), body), golden);
        }
    }

    #[test]
    fn drain_is_a_field() {
        let plain = LeaseMessage::new(node(1), node(2), LeaseMessageBody::Fenced);
        let draining = LeaseMessage { is_draining: true, ..plain.clone() };
        assert_eq!(encoded_fields(&draining), [25, 1, 1]);
        assert!(encoded_fields(&plain).is_empty());
    }

    #[test]
    fn largest_lease_message_fits_datagram() {
        let large_node = |tag: u32| NodeRef { tag: Tag(u32::MAX - tag), inc: Incarnation(u64::MAX - 1) };
        let heirs: Vec<_> = (0..7).map(large_node).collect();
        let set = WitnessSet {
            ver: u32::MAX,
            witnesses: heirs.clone(),
            before: Some(heirs.clone()),
            is_handing_over: true,
        };
        let ballot = Ballot { n: u32::MAX, by: large_node(9) };
        let verdicts = vec![Verdict { over: large_node(9), heirs: heirs.clone() }; 8];
        let (over, without, ver) = (large_node(9), vec![large_node(8); 13], u32::MAX);
        let era = EraId { number: u32::MAX, digest: Fingerprint(u64::MAX) };
        let seating = Seating {
            era,
            digest: era.digest,
            votes: true,
            is_serving: true,
            accepts_tie_break: true,
            roll: None,
        };
        for body in [
            LeaseMessageBody::Verdicts(verdicts),
            LeaseMessageBody::No { over, ballot, why: VetoReason::Newer(set) },
            LeaseMessageBody::Accept { over, ballot, ver, without, heirs },
        ] {
            let (from, to, seating) = (large_node(1), large_node(2), Some(seating.clone()));
            let message = LeaseMessage { from, to, body, is_draining: true, seating };
            let len = codec::encode_frame(&message).expect("short enough").len();
            assert!(len <= 1_100, "{len} bytes");
        }
    }
}
