//! The safety rules that keep two nodes from owning one session. They are named so that a simulation can disable each
//! and show that it is needed.

/// A safety rule of the lease protocol. Its rationale is documented where it is enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LeaseRule {
    /// A node serves only while a quorum of its witnesses has recently acknowledged a beat.
    Lease,
    /// A witness that has accepted a verdict on a node stops acknowledging its beats.
    AgreeingFences,
    /// The silence timeout is longer than a lease.
    SilenceOutlastsLease,
    /// A witness accepts a verdict only on its own evidence.
    OwnEvidence,
    /// A witness that has stalled ignores silence for a grace period.
    ObserverGrace,
    /// A lease starts when the acknowledged beat was sent, not when the acknowledgement arrived.
    LeaseFromSending,
    /// A proposer reuses the heirs from the accepted proposal with the highest ballot, as Paxos requires.
    AdoptAcceptedProposal,
    /// A witness that has promised a higher ballot accepts no lower one.
    KeepPromises,
    /// A change of witnesses needs a quorum of the old and of the new ones.
    JointChange,
    /// A witness that has stored a newer set rejects proposals based on an older one.
    LatestSet,
    /// A standby keeps the newest version of a record, regardless of arrival order.
    RecordsNeverRegress,
    /// A node stops serving a session that it has handed over, even without a confirmation.
    HandoverIsFinal,
    /// A new session's id is returned to the client only after a standby has its record.
    CopiedBeforeAnswered,
    /// A late copy of a record does not revive an ended session.
    EndedStaysEnded,
    /// A call that may have run is retried only if that is safe.
    NeverTwice,
    /// No request is sent to a node that has not recently shown that it is alive.
    SignOfLife,
    /// A witness that has heard from no node for a while ignores silence for a grace period once it does again.
    OutageGrace,
    /// A witness waits for a silent node for that node's `takeover_after`.
    TakeoverDelay,
    /// No zone has half of a node's witnesses.
    WitnessesSpanZones,
    /// One of a record's standbys is outside the owner's zone.
    StandbysSpanZones,
    /// A draining node passes on the sessions that it got from a node which is still draining.
    ExpectedVerdicts,
    /// The living nodes renew the lease of a draining node whose witnesses have left.
    SubstituteWitnesses,
    /// A node looks alive only to peers whose answers it receives.
    BothDirections,
    /// A node that others have taken over chooses witnesses again only after a peer has answered.
    RejoinAfterAnswer,
    /// A lease also needs a majority of the cluster's seats.
    SeatMajority,
    /// A node gets a seat only once a quorum of the seats knows of its application.
    AdmitByQuorum,
    /// Only a node that reaches a quorum takes an application.
    ApplyToQuorum,
    /// A serving majority ends the seats of nodes that stay absent.
    EndAbsentSeats,
    /// Such a seat ends only once a majority has the proposal.
    RemoveByMajority,
    /// A seat votes in an era only once the leases that it has renewed in other eras have expired.
    AwaitForeignLeases,
    /// A node that was absent at the beginning of an era discards its verdicts.
    DiscardStaleVerdicts,
    /// A later process of a name does not prove that the earlier one has exited, so its lease must expire first.
    AwaitNamesake,
}

impl LeaseRule {
    pub const ALL: [Self; 32] = [
        Self::Lease,
        Self::AgreeingFences,
        Self::SilenceOutlastsLease,
        Self::OwnEvidence,
        Self::ObserverGrace,
        Self::LeaseFromSending,
        Self::AdoptAcceptedProposal,
        Self::KeepPromises,
        Self::JointChange,
        Self::LatestSet,
        Self::RecordsNeverRegress,
        Self::HandoverIsFinal,
        Self::CopiedBeforeAnswered,
        Self::EndedStaysEnded,
        Self::NeverTwice,
        Self::SignOfLife,
        Self::OutageGrace,
        Self::TakeoverDelay,
        Self::WitnessesSpanZones,
        Self::StandbysSpanZones,
        Self::ExpectedVerdicts,
        Self::SubstituteWitnesses,
        Self::BothDirections,
        Self::RejoinAfterAnswer,
        Self::SeatMajority,
        Self::AdmitByQuorum,
        Self::ApplyToQuorum,
        Self::EndAbsentSeats,
        Self::RemoveByMajority,
        Self::AwaitForeignLeases,
        Self::DiscardStaleVerdicts,
        Self::AwaitNamesake,
    ];
}

/// The set of enforced rules: all, or all but one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LeaseRules {
    without: Option<LeaseRule>,
}

impl LeaseRules {
    pub const ALL: Self = Self { without: None };

    /// Disables one rule, for simulations that are expected to fail.
    pub const fn without(rule: LeaseRule) -> Self {
        Self { without: Some(rule) }
    }

    pub fn enforces(self, rule: LeaseRule) -> bool {
        self.without != Some(rule)
    }
}
