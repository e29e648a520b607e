//! Decides from which copy of a durable state a new owner continues.
//!
//! An owner acknowledges a change once all but one of the holders in the version's [`StateHead`] have synced it. It changes
//! the holders only after each of them has been notified or has ended. So the reported versions include the newest if
//! either
//!
//! - a node reports that it is *current*, which means that it has been a holder throughout one
//!   [tenure](super::standing), and either that node is the last writer, or all but one of the holders that it knows
//!   report what they have stored, or
//! - all holders of the newest reported version have responded, and so has the last node that claimed the state.
//!
//! Otherwise an absent node may have a newer version, and the new owner waits for it.

use super::rules::Rule;
use super::unverified;
use proto::id::{NodeName, NodeRef};
use proto::wire::{StateHead, StateVersion, TimelineId};
use ringway_decisions::records::STANDBYS;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Identifies a backup, and the cluster that writes it. Another writer may add states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTerm {
    pub backup: u64,
    pub writer: u64,
}

/// An id that no store has. In a claim, it records that an earlier claimant has lost its disk.
pub(crate) const LOST_STORE: u64 = u64::MAX;

/// A node's bid to own a state. A node that has accepted it rejects versions of lower terms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnershipClaim {
    pub term: u64,
    pub by: NodeName,
    /// The id of the claimant's store, until the claimant's first version arrives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_id: Option<u64>,
}

impl OwnershipClaim {
    /// Creates the claim of a node that the stored head names as a holder.
    pub(crate) fn of_holder(term: u64, by: NodeName) -> Self {
        Self { term, by, store_id: None }
    }
}

/// The metadata that a node has on disk about a state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMetadata {
    pub claim: Option<OwnershipClaim>,
    pub head: Option<StateHead>,
    /// Whether the node has the content; otherwise the head only points to the holders.
    pub has_data: bool,
    /// The node has got the content as a future holder, and had none before. An earlier disk of the node may have had a
    /// later version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_fill: bool,
}

impl StoredMetadata {
    /// Whether the writer of `version` has been replaced.
    pub fn is_writer_fenced(&self, version: StateVersion) -> bool {
        version.term < self.term()
            || self.head.as_ref().is_some_and(|own| version.history < own.version.history)
    }

    /// Returns the timeline (the state's life from creation to deletion) whose earlier versions the node may keep.
    pub(crate) fn timeline_id(&self) -> Option<TimelineId> {
        self.head.as_ref().filter(|_| self.has_data)?.timeline_id()
    }

    pub(crate) fn version_with_data(&self) -> Option<StateVersion> {
        self.head.as_ref().filter(|_| self.has_data).map(|head| head.version)
    }

    pub fn term(&self) -> u64 {
        let claimed = self.claim.as_ref().map_or(0, |claim| claim.term);
        claimed.max(self.head.as_ref().map_or(0, |head| head.version.term))
    }
}

/// One node's report about a durable state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderReport {
    pub node: NodeName,
    #[serde(default)]
    pub incarnation: Option<NodeRef>,
    /// Names under which the node's store was used before.
    pub former_names: Vec<NodeName>,
    pub stored: StoredMetadata,
    /// The node has a file that it can't read.
    pub is_damaged: bool,
    /// The node has a lease, and has been a holder in one tenure ever since it stored its version.
    pub is_current: bool,
    /// A change may have been acknowledged without this node. That is not so for the last writer, or if
    /// [no holder may lag](crate::Network::may_holders_lag).
    #[serde(default)]
    pub may_lag: bool,
    /// The node started without state, and has not reached all its seeds yet.
    pub is_blank: bool,
    /// The node owns the state now.
    pub is_open: bool,
    /// One of the node's sessions needs the state.
    pub is_wanted: bool,
    /// The age of the oldest change that the node, as the owner, has not saved.
    pub unsaved_ms: u64,
    /// Nodes that may know states that this node does not.
    pub awaited: Vec<NodeName>,
    /// The node is draining.
    pub is_leaving: bool,
    /// The node knows of every caller's state.
    pub is_informed: bool,
    /// The node knows of every caller's state in the backup, too. See [`recovery`](crate::recovery).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_for: Option<BackupTerm>,
    /// Forgotten nodes may have had states that the node has never heard of.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_miss_states: bool,
    /// The node has never lost a peer since its disk was empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pristine: bool,
    /// A later version that the node has heard of, while it keeps the data of `stored`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later: Option<Box<StateHead>>,
    /// The head in `stored` is only in the node's memory so far.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unstored: bool,
    /// The node has created the state, and none of its saves has succeeded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unacknowledged: bool,
    /// Nodes that have drained while this node ran. Empty if any other node is missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drained: Vec<NodeName>,
    /// The incarnations that may be current, as far as the node knows.
    pub holder_nodes: Vec<NodeRef>,
    /// The node's wall clock.
    #[serde(default)]
    pub now_s: Option<u64>,
    /// The id of the node's store, which changes when the node starts with an empty disk.
    #[serde(default)]
    pub store_id: Option<u64>,
    /// The node's disk hangs or fails, so that a restart would lose the claim in `stored`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disk_down: bool,
    /// The node has yet to send its earlier versions to a new holder.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_sharing_history: bool,
    /// The other nodes that this node considers alive. Empty in lists of states.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<(NodeName, NodeRef)>,
}

/// Returns whether so many of a version's holders include one that has stored any given change.
pub(crate) fn is_read_quorum(count: usize, head: &StateHead) -> bool {
    count + 1 >= head.holders.len() || !Rule::ReadQuorum.is_enabled()
}

/// Returns whether the `remaining` nodes can open a state whose `head` was sent to `holder_nodes`.
pub(crate) fn opens_at(head: &StateHead, holder_nodes: &[NodeRef], remaining: &[NodeRef]) -> bool {
    is_read_quorum(holder_nodes.iter().filter(|node| remaining.contains(node)).count(), head)
}

impl HolderReport {
    /// Returns whether the node still has all that it has ever confirmed to an owner: it is the process to which the owner
    /// has written, or it has kept its disk.
    fn has_kept_its_copy(&self, holder_nodes: &[NodeRef]) -> bool {
        let is_same_process = self.incarnation.is_some_and(|node| holder_nodes.contains(&node));
        let is_same_disk = self.stored.has_data && (!self.stored.is_fill || !Rule::FillIsNoCopy.is_enabled());
        !self.is_damaged && (is_same_process || is_same_disk)
    }

    /// Returns whether a draining node may discard its copy of `head`: this node stays, and has that content, a later
    /// version or a later deletion.
    ///
    /// Two nodes that drain at the same time can't confirm each other's copies, because a node is marked as draining
    /// before it requests a confirmation.
    pub fn confirms_handover_of(&self, head: &StateHead) -> bool {
        // Compare the content too: the first transfer to a new standby gets a version number that no other node stores.
        let content = |head: &StateHead| (head.version.history, head.root, head.is_incomplete);
        let is_enough = |own: &StateHead| {
            (own.version >= head.version || (head.root.is_some() && content(own) == content(head)))
                && (self.stored.has_data || own.root.is_none() || head.root.is_none())
        };
        !self.is_leaving && !self.is_unstored && self.stored.head.as_ref().is_some_and(is_enough)
    }
}

/// The reports of all live nodes about one state.
#[derive(Clone, Debug, Default)]
pub struct StateSurvey {
    pub reports: Vec<HolderReport>,
    /// Nodes that have not responded.
    pub silent: Vec<NodeName>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartingPoint<'a> {
    /// Continue from this version, or with an empty state.
    From { head: Option<&'a StateHead>, may_have_lost: bool },
    /// These nodes may have a newer version.
    WaitFor(Vec<NodeName>),
    /// The state exists, but no copy is readable.
    Damaged,
}

impl StateSurvey {
    /// The highest term that any node has seen.
    pub fn term(&self) -> u64 {
        let later = self.later_heads().map(|head| head.version.term);
        self.reports.iter().map(|report| report.stored.term()).chain(later).max().unwrap_or(0)
    }

    /// Adds to `silent` the live nodes that appear in the reports, but that this node has not heard of and so did not
    /// ask.
    ///
    /// Gossip takes a moment to spread a new incarnation. That incarnation may already own the state, or may need to be
    /// notified of a new state.
    pub(crate) fn add_unasked_peers(&mut self, is_gone: impl Fn(NodeRef) -> bool) {
        for (name, node) in self.reports.iter().flat_map(|report| &report.peers) {
            let was_asked = self.silent.contains(name) || self.report_of(name).is_some();
            if !was_asked && !is_gone(*node) && Rule::AwaitUnaskedPeers.is_enabled() {
                self.silent.push(name.clone());
            }
        }
    }

    /// Returns the current holders that have not heard of this node's incarnation `me`.
    ///
    /// Such a holder would not tell a later claimant to ask this node, so the state could get two owners.
    pub(crate) fn holders_unaware_of(&self, name: &NodeName, me: NodeRef) -> Vec<NodeName> {
        let is_unaware = |report: &&HolderReport| {
            let reports_peers = report.store_id.is_some() && Rule::ClaimantIsKnown.is_enabled();
            reports_peers && report.node != *name && report.peers.iter().all(|(_, node)| *node != me)
        };
        let current = self.reports.iter().filter(|report| report.is_current);
        current.filter(is_unaware).map(|report| report.node.clone()).collect()
    }

    /// Returns whether the disks of all reporting holders of `head` are down, so that none could store a claim. After a
    /// restart, these holders would not wait for the claimant.
    pub(crate) fn is_claim_unstored(&self, head: &StateHead) -> bool {
        let mut holders = head.holders.iter().filter_map(|name| self.report_of(name)).peekable();
        holders.peek().is_some() && holders.all(|report| report.is_disk_down) && Rule::StoreClaim.is_enabled()
    }

    pub(crate) fn latest_claim(&self) -> Option<&OwnershipClaim> {
        self.reports.iter().filter_map(|report| report.stored.claim.as_ref()).max_by_key(|claim| claim.term)
    }

    /// Returns whether the latest claimant may have written a version that no node reports, and has lost its copy since.
    pub(crate) fn has_lost_claimant(&self) -> bool {
        let (Some(claim), Some(newest)) = (self.latest_claim(), self.newest()) else { return false };
        let is_lost = |report: &HolderReport| {
            report.is_damaged || (claim.store_id.is_some() && claim.store_id != report.store_id)
        };
        claim.term > newest.version.term
            && self.report_of(&claim.by).is_some_and(is_lost)
            && Rule::ClaimantIsHolder.is_enabled()
    }

    /// Like [`Self::has_lost_claimant`], for a claimant that an operator has declared gone.
    pub(crate) fn has_forgotten_claimant(&self, is_forgotten: impl Fn(&NodeName) -> bool) -> bool {
        let (Some(claim), Some(newest)) = (self.latest_claim(), self.newest()) else { return false };
        claim.term > newest.version.term
            && self.report_of(&claim.by).is_none()
            && matches!(self.decide(None, is_forgotten), StartingPoint::From { may_have_lost: true, .. })
    }

    /// Returns whether a node may have had a version that no node reports, although none was acknowledged.
    pub(crate) fn may_hide_version(&self) -> bool {
        let holders = self.newest().into_iter().flat_map(|newest| &newest.holders);
        let mut writers = holders.chain(self.latest_claim().map(|claim| &claim.by));
        writers.any(|name| self.report_of(name).is_none_or(|report| report.stored.head.is_none()))
    }

    /// Returns whether no node has the state, and none can know yet which states exist.
    pub(crate) fn is_existence_unknown(&self) -> bool {
        self.newest().is_none() && self.reports.iter().all(|report| report.is_blank)
    }

    /// Returns whether the cluster looks new: all nodes have responded, and none has lost a peer since its disk was
    /// empty.
    ///
    /// The seeds of an older cluster look the same if their disks were wiped while the other nodes are down.
    pub(crate) fn is_cluster_pristine(&self) -> bool {
        self.silent.is_empty() && self.reports.iter().all(|report| report.is_pristine)
    }

    pub fn owner(&self) -> Option<&HolderReport> {
        self.reports.iter().filter(|report| report.is_open).max_by_key(|report| report.stored.term())
    }

    pub fn newest(&self) -> Option<&StateHead> {
        self.all_heads().filter(|head| !self.is_obsolete_tombstone(head)).max_by_key(|head| head.version)
    }

    /// Returns whether a node has a tombstone from before the state's creation. The state then needs a new history,
    /// because that node rejects the present one.
    pub(crate) fn has_obsolete_tombstone(&self) -> bool {
        self.all_heads().map(|head| head.version).max() != self.newest().map(|head| head.version)
    }

    /// Returns whether a node still has a copy with changes that are lost if the state continues from `head`.
    pub(crate) fn has_diverged_copy(&self, head: &StateHead) -> bool {
        let copies = self.reports.iter().filter(|report| report.stored.has_data && !report.is_unacknowledged);
        copies.flat_map(|report| &report.stored.head).any(|other| is_unreported_loss(head, other))
    }

    fn is_obsolete_tombstone(&self, head: &StateHead) -> bool {
        self.all_heads().any(|other| unverified::is_deletion_before(head, other))
    }

    pub(super) fn all_heads(&self) -> impl Iterator<Item = &StateHead> {
        self.later_heads().chain(self.heads(|_| true))
    }

    /// The newest version whose content can be fetched.
    pub fn newest_with_data(&self) -> Option<&StateHead> {
        self.heads(|stored| stored.has_data).max_by_key(|head| head.version)
    }

    fn heads(&self, include: fn(&StoredMetadata) -> bool) -> impl Iterator<Item = &StateHead> {
        let included = self.reports.iter().filter(move |report| include(&report.stored));
        included.flat_map(|report| &report.stored.head)
    }

    fn later_heads(&self) -> impl Iterator<Item = &StateHead> {
        self.reports.iter().filter_map(|report| report.later.as_deref())
    }

    fn report_of(&self, name: &NodeName) -> Option<&HolderReport> {
        let reports =
            self.reports.iter().filter(|report| report.node == *name || report.former_names.contains(name));
        reports.max_by_key(|report| report.stored.term())
    }

    /// Returns whether a current node knows the holders, and enough of those have reported.
    fn has_read_quorum(&self) -> bool {
        self.reports.iter().filter(|report| report.is_current).any(|current| {
            let Some(head) = &current.stored.head else { return false };
            let reports = head.holders.iter().filter_map(|name| self.report_of(name));
            let count = reports.filter(|report| report.has_kept_its_copy(&current.holder_nodes)).count();
            !current.may_lag || is_read_quorum(count, head)
        })
    }

    /// Returns the holders of the newest version, if every node that may be current knows them.
    ///
    /// A new holder becomes current only after all others have stored its name. So the holder that does not report as
    /// current is either the new one, or knows the others.
    pub(crate) fn agreed_holders(&self) -> Option<BTreeSet<NodeRef>> {
        let newest = self.newest()?;
        let current = self.reports.iter().filter(|report| report.is_current);
        let lists =
            Vec::from_iter(current.map(|report| BTreeSet::from_iter(report.holder_nodes.iter().copied())));
        let holders = lists.first().filter(|first| lists.iter().all(|list| list == *first))?;
        (holders.len() == newest.holders.len() && lists.len() + 1 >= holders.len()).then(|| holders.clone())
    }

    /// Returns whether all nodes with data saw a node drain, so that one of the reporting nodes has its last version.
    fn has_handed_over(&self, name: &NodeName) -> bool {
        let Some(available) = self.newest_with_data() else { return false };
        // A version that a holder has only heard of, and that no other node has, may be at the drained node.
        let is_version_missing = self.later_heads().any(|later| later.version > available.version);
        let mut with_data = self.reports.iter().filter(|report| report.stored.has_data);
        self.silent.is_empty() && !is_version_missing && with_data.all(|report| report.drained.contains(name))
    }

    /// Returns the nodes that may know of states or versions that no reporting node knows of.
    fn awaited_nodes(&self) -> impl Iterator<Item = &NodeName> {
        let is_informed = self.reports.iter().any(|report| report.is_informed);
        let awaited = self.reports.iter().flat_map(|report| &report.awaited);
        awaited.filter(move |_| !is_informed).chain(&self.silent)
    }

    /// Returns whether the `active` nodes hold fewer copies of the state than they should, and can make more.
    pub fn lacks_copies(&self, active: &[NodeName], is_forgotten: impl Fn(&NodeName) -> bool) -> bool {
        let can_copy = match self.decide(None, is_forgotten) {
            StartingPoint::From { head, .. } => head.is_some(),
            // An active holder is not absent. The holder lists no report if it has returned with an empty disk.
            StartingPoint::WaitFor(nodes) => nodes.iter().all(|name| active.contains(name)),
            StartingPoint::Damaged => false,
        };
        let is_copy = |report: &&HolderReport| {
            report.is_current && report.stored.has_data && active.contains(&report.node)
        };
        // A draining owner is one of the holders for as long as its server has work.
        let is_owner_leaving = self.owner().is_some_and(|owner| !active.contains(&owner.node));
        let wanted = if is_owner_leaving { STANDBYS } else { STANDBYS + 1 };
        let lacks_history = self.reports.iter().any(|report| report.is_sharing_history);
        can_copy && (lacks_history || self.reports.iter().filter(is_copy).count() < active.len().min(wanted))
    }

    /// Returns whether the silent nodes can have no later version, and no server of the state.
    pub(crate) fn is_conclusive(&self) -> bool {
        matches!(self.decide(None, |_| false), StartingPoint::From { head: Some(_), may_have_lost: false })
    }

    /// Chooses the version to continue from. `expected` is a node known to have stored the state, and `is_forgotten`
    /// returns whether an operator has declared a node permanently gone.
    pub fn decide(
        &self,
        expected: Option<&NodeName>,
        is_forgotten: impl Fn(&NodeName) -> bool,
    ) -> StartingPoint<'_> {
        let newest = self.newest().filter(|head| head.root.is_some());
        let head = newest.and(self.newest_with_data());
        let claimant = self.latest_claim().map(|claim| &claim.by);
        let is_certain = head == newest && self.has_read_quorum();

        let has_lost_its_copy = |name: &NodeName| {
            let is_empty = |stored: &StoredMetadata| {
                if Rule::PointerIsNoCopy.is_enabled() { !stored.has_data } else { stored.head.is_none() }
            };
            self.report_of(name).is_some_and(|report| is_empty(&report.stored))
        };
        let has_empty_holder = newest
            .is_some_and(|newest| newest.holders.iter().any(has_lost_its_copy) || self.has_lost_claimant());

        let mut absent: Vec<_> = match newest {
            // A silent claimant may still be serving, and a silent writer must learn that it is no longer the last.
            Some(newest) if is_certain => {
                let owners = claimant.into_iter().chain(newest.holders.first());
                owners.filter(|name| self.silent.contains(name)).collect()
            }
            // Wait for all holders and the claimant. If a holder has lost its copy, also wait for all awaited nodes,
            // since that holder may have transferred the state to any of them.
            Some(newest) => {
                let awaited = self.awaited_nodes().filter(|_| has_empty_holder);
                newest.holders.iter().chain(claimant).chain(awaited).collect()
            }
            None => self.awaited_nodes().chain(expected.filter(|_| self.newest().is_none())).collect(),
        };
        absent.retain(|name| self.report_of(name).is_none() && !self.has_handed_over(name));
        absent.sort();
        absent.dedup();

        let awaited: Vec<_> = absent.iter().copied().filter(|name| !is_forgotten(name)).cloned().collect();
        if !awaited.is_empty() {
            return StartingPoint::WaitFor(awaited);
        }

        let is_deleted = newest != self.newest();
        if head.is_none() && !is_deleted && self.reports.iter().any(|report| report.is_damaged) {
            return StartingPoint::Damaged;
        }

        let may_have_lost = match newest {
            Some(_) if is_certain => false,
            Some(newest) => head != Some(newest) || !absent.is_empty() || has_empty_holder,
            None => {
                expected.is_some()
                    || (!is_deleted && self.reports.iter().any(|report| report.may_miss_states))
            }
        };
        StartingPoint::From { head, may_have_lost }
    }
}

/// Returns whether `head` lacks changes of `other` that no client knows to be lost. A forgotten node's earlier changes
/// were reported as lost when the new history began.
pub(crate) fn is_unreported_loss(head: &StateHead, other: &StateHead) -> bool {
    head.lacks_changes_of(other.version)
        && (head.origin == Default::default() || other.saved_s * 1_000 > head.version.history)
}

#[cfg(test)]
mod tests;
