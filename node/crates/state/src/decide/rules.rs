//! Names the safety rules, so that the simulator can show that each is needed. They are always on in the product.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A lapse of the lease, during which a quorum of witnesses died, ends a node's tenure.
    LapseEndsTenure,
    /// A holder is dropped only after it has been notified, or has ended.
    AwaitRelease,
    /// A reader needs all but one of the holders, since any one of them may be behind.
    ReadQuorum,
    /// A holder may be left behind only once all current nodes know who the holders are.
    AgreeOnHolders,
    /// A copy that has refilled an empty disk says nothing about what the node had stored before.
    FillIsNoCopy,
    /// A fenced owner claims its state again only if no other owner has used the state.
    RenewOnlyUnused,
    /// A new holder's copy becomes current only after the other holders know of the new holder.
    ConfirmLater,
    /// A new caller's state is acknowledged only once all live nodes know that it exists.
    AwaitAnnouncement,
    /// A node that has not compared its list with the others' can't tell that a state does not exist.
    CompareLists,
    /// Nodes with empty disks create no state while a seed is missing.
    AwaitSeeds,
    /// A holder that has only the state's head, without the data, counts as having lost its copy.
    PointerIsNoCopy,
    /// A claimant that has lost its disk counts as a possible loss of changes, just as a holder does.
    ClaimantIsHolder,
    /// A node claims a state only once the current holders know its incarnation.
    ClaimantIsKnown,
    /// A node that returns after a drain gets no state until its peer has recorded the return on disk.
    SaveReturns,
    /// A claim counts only if a holder has it on disk.
    StoreClaim,
    /// A survey is incomplete while a reporting node knows a live node that was not asked.
    AwaitUnaskedPeers,
    /// A node whose peers have died acknowledges no change.
    TwoCopies,
    /// A state expires only when all nodes' clocks agree.
    ClocksAgree,
    /// An export checks that its version is the newest.
    ExportNewest,
    /// The deletion of a caller's state is remembered forever, and that of a session's state beyond its retention and
    /// while a node is dead.
    KeepTombstones,
    /// Until the cluster is complete, a state is created only if the backup lacks it.
    AskIfAbsent,
    /// A state whose last changes may be lost is compared with the backup.
    AskAfterLoss,
    /// Until the cluster is complete, a state from before the restart is compared with the backup.
    AskAfterRestart,
}

ringway_runtime::switchable_rules!(Rule);
