//! State of the record store. Sibling modules implement its transitions.

use super::copies::{CopyStore, ExpiryQueue};
use super::corrections::{Corrections, MergeBase};
use super::ends::EndedSessions;
use super::handovers::Handovers;
use super::interner::RecordInterner;
use super::standbys::StandbyList;
use crate::lease::{LeaseRules, Ms};
use crate::ring::Ring;
use crate::succession::{ExpectedVerdicts, Succession};
use proto::id::{NodeRef, Nonce};
use proto::wire::Record;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The number of copies of a record besides the owner's.
pub const STANDBYS: usize = 2;

/// The sequence number step for a client's change. Internal bumps add only 1, so that they never outrank a copy that has a
/// client's change.
pub(super) const CLIENT_REV_STEP: u32 = 16;

#[derive(Clone, Debug)]
pub struct RecordStore {
    pub(super) me: NodeRef,
    pub(super) rules: LeaseRules,
    /// The latest verdicts passed to the store.
    pub(super) succession: Succession,
    /// The expected verdicts on the draining nodes that have handed sessions over to this node.
    pub(super) expected: ExpectedVerdicts,
    /// How many times this process has switched to a new incarnation.
    pub(super) rebirths: u32,
    pub(super) owned: BTreeMap<Nonce, OwnedRecord>,
    /// Sessions handed over by an owner that has no verdict yet. By the verdicts they are not this node's, so their
    /// earlier standbys are unknown.
    pub(super) unknown_standbys: BTreeSet<Nonce>,
    pub(super) interner: RecordInterner,
    pub(super) copies: CopyStore,
    /// The senders of copies whose epoch is ahead of the known verdicts.
    pub(super) early_copy_senders: BTreeMap<Nonce, NodeRef>,
    /// Records from this process's earlier incarnations. Returned to other nodes on request, but never taken over.
    pub(super) past: CopyStore,
    pub(super) handovers: Handovers,
    pub(super) corrections: Corrections,
    pub(super) ended: EndedSessions,
    /// When the standbys of each owned record are next checked. May also list sessions that are no longer owned.
    pub(super) due: BTreeSet<(Ms, Nonce)>,
    /// The ring over this node's heirs, which selects the standbys.
    pub(super) heirs: Arc<Ring>,
    /// The heirs in this node's own zone; `None` if this node has no zone.
    pub(super) heirs_in_zone: Option<Vec<NodeRef>>,
    /// The position of the running scan that rechecks the standbys of all owned sessions after a change of heirs or
    /// incarnation.
    pub(super) recheck_owned_from: Option<Nonce>,
    pub(super) backlog: Backlog,
}

#[derive(Clone, Debug)]
pub(super) struct OwnedRecord {
    pub(super) record: Arc<Record>,
    pub(super) standbys: StandbyList,
    /// Set for a session that had earlier owners.
    pub(super) merge_base: Option<MergeBase>,
    /// The value of `rebirths` when the record's epoch was last set.
    pub(super) rebirths: u32,
    /// When the record's standbys are next checked.
    pub(super) due: Ms,
}

impl OwnedRecord {
    /// Returns the record with its epoch advanced to the incarnation after `rebirths` rebirths.
    pub(super) fn at_current_epoch(&self, rebirths: u32, succession: &Succession) -> Arc<Record> {
        let missed_rebirths = rebirths - self.rebirths;
        if missed_rebirths == 0 {
            return self.record.clone();
        }

        // Each incarnation has its own epoch, even if it never touched the session.
        let epoch = succession.owner_of(&self.record).epoch.max(self.record.epoch + missed_rebirths);
        Record { epoch, ..(*self.record).clone() }.into()
    }
}

/// Deferred work resulting from verdicts.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    pub(super) claims: VecDeque<PendingInheritance>,
    /// Records of this node's earlier incarnations that have yet to be moved to the `past` records.
    pub(super) former: Vec<FormerRecords>,
    /// The cursor of a scan over handed-over sessions, whose recipient may have ended.
    pub(super) recheck_handovers_from: Option<Nonce>,
}

/// The detached expiry queues of an ended owner's sessions, waiting to be taken over or reassigned.
#[derive(Clone, Debug)]
pub(super) struct PendingInheritance {
    pub(super) from: NodeRef,
    pub(super) copies: ExpiryQueue,
    pub(super) past: ExpiryQueue,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FormerRecords {
    pub(super) copies: CopyStore,
    pub(super) handovers: Handovers,
    pub(super) owned: BTreeMap<Nonce, OwnedRecord>,
}
