//! Lets a majority of the seats continue where the witnesses can't, because too many of them have restarted or are absent.
//!
//! The absent nodes may be alive, and may know verdicts that the restarted nodes have forgotten. The majority therefore
//! begins a new *era*. Nodes read no message of another era, and vote in the new one only once their promises from
//! before have expired. With a majority of such votes, a node knows that no absent node has a lease, and decides without
//! the absent nodes. One that returns discards its verdicts, as if it had restarted.

use super::{Effect, LEASE, Lease, LeaseRule, Ms, RANK_STEP_SILENCE};
use crate::witness::Quorum;
use proto::id::{Fingerprint, Incarnation, NodeRef, Tag};
use proto::wire::{Era, EraId, LeaseMessage, LeaseMessageBody, Seating, Verdict};
use std::collections::BTreeSet;

struct Attendance {
    present: BTreeSet<NodeRef>,
    absent: BTreeSet<NodeRef>,
}

impl Lease {
    pub fn era(&self) -> EraId {
        self.era_id
    }

    /// Returns whether `node` has sent a message of this node's era, or this node does not exchange beats with all others.
    pub fn shares_era(&self, node: NodeRef) -> bool {
        let report = self.majority.voter(node.tag).and_then(|voter| voter.report);
        !self.counts_seats || report.is_some_and(|report| report.node == node)
    }

    /// Returns whether `message` belongs to this node's era, after this node has followed its sender to another one.
    pub(super) fn reconcile_era(&mut self, message: &LeaseMessage, now: Ms) -> bool {
        // Fetched verdicts have no seating, and come from a node of this era.
        let Some(seating) = message.seating.as_ref().filter(|_| self.rules.enforces(LeaseRule::SeatMajority))
        else {
            return true;
        };
        if seating.era != self.era_id {
            self.review_seats(now);
            if let Some(roll) = seating.roll.as_ref().filter(|roll| self.yields_to(seating, &roll.era)) {
                self.enter_era(seating.era, &roll.era, now);
            } else if matches!(message.body, LeaseMessageBody::Beat { .. }) {
                let body = LeaseMessageBody::Verdicts(Vec::new());
                self.effects.push(Effect::Send { to: message.from, body, seating: self.seating(true) });
            }
        }
        seating.era == self.era_id && message.to == self.me()
    }

    /// Returns whether another era prevails over this node's. An era prevails over its parent. Of unrelated eras, the one
    /// with a lease prevails, so that a returning minority costs the majority no session.
    fn yields_to(&self, other: &Seating, era: &Era) -> bool {
        let outranks = (other.is_serving, other.era) > (self.is_serving, self.era_id);
        let is_own_parent = self.era_id.number > 0 && self.era.parent == other.era;
        (other.era.number > 0 && era.parent == self.era_id) || (outranks && !is_own_parent)
    }

    pub(super) fn maintain_era(&mut self, now: Ms) {
        let is_recent = |heard_at| now < heard_at + LEASE && !self.silence.may_be_backlog(heard_at);
        if !self.counts_seats || !self.majority.has_reports(self.votes, is_recent) {
            return;
        }
        for node in self.era.absent.clone() {
            if !self.roster.is_gone(node) && self.is_absent(node, 0, now) {
                self.record_exit(node, now);
                self.roster.outvoted.insert(node);
            }
        }
        if let Some(attendance) = self.find_blocking_absence(now) {
            self.begin_era(attendance, now);
        }
    }

    /// Ends one of two histories that have met, as after a majority has restarted out of the other nodes' reach. The verdict
    /// with more heirs prevails, since it stems from the larger part of the cluster.
    pub(super) fn yield_to_rival(&mut self, rival: &Verdict, now: Ms) {
        let is_weaker = |own: Verdict| (own.heirs.len(), &own.heirs) < (rival.heirs.len(), &rival.heirs);
        if self.succession().verdict(rival.over).is_some_and(is_weaker) && self.can_begin_era() {
            self.restart(now);
        }
    }

    /// The nodes that were absent before stay absent, since some present nodes may not have outvoted them yet.
    fn begin_era(&mut self, attendance: Attendance, now: Ms) {
        let Attendance { mut present, mut absent } = attendance;
        let is_relevant = |node: &NodeRef| {
            let has_successor = self.roster.latest.get(&node.tag).is_some_and(|latest| *latest > node.inc);
            self.majority.table.is_member(node.tag) && !has_successor
        };
        absent.extend(self.era.absent.iter().copied().filter(is_relevant));
        present.retain(|node| !absent.contains(node));
        let era =
            Era { parent: self.era_id, present: Vec::from_iter(present), absent: Vec::from_iter(absent) };
        self.enter_era(id_of(&era), &era, now);
    }

    fn can_begin_era(&self) -> bool {
        self.counts_seats && self.majority.table.holders().all(|tag| self.has_application(tag))
    }

    /// Returns who is present, if a decision waits for nodes that have been silent for their `takeover_after`.
    fn find_blocking_absence(&self, now: Ms) -> Option<Attendance> {
        let needs_witnesses =
            self.own.set.ver > 0 && !self.own.resigned && now >= self.own.lease_until(self.me());
        if !needs_witnesses && self.proposals.is_empty() {
            return None;
        }

        let mut nodes = BTreeSet::from_iter(self.roster.live_nodes());
        nodes.extend(self.own.set.voters());
        nodes.extend(self.proposals.keys());
        nodes.extend(self.proposals.values().flat_map(|proposal| proposal.voters()));
        nodes.retain(|node| !self.roster.is_gone(*node));
        // The nodes take turns, because of two different eras that begin at once, one costs its nodes their sessions.
        let turn = nodes.range(..self.me()).filter(|node| !self.is_absent(**node, 0, now)).count() as Ms;
        let (absent, present): (BTreeSet<_>, BTreeSet<_>) =
            nodes.into_iter().partition(|node| self.is_absent(*node, turn * RANK_STEP_SILENCE, now));

        let living = self.roster.live_nodes().into_iter();
        let has_witnesses =
            self.own.set.is_decided(|node| present.contains(&node), |node| self.roster.is_gone(node), living);
        let has_voters = self.proposals.iter().all(|(over, it)| it.is_decided(*over, &present, &self.roster));
        let is_blocked = (needs_witnesses && !has_witnesses) || !has_voters;
        let have_all_applied =
            self.can_begin_era() && absent.iter().chain(&present).all(|node| self.has_application(node.tag));
        (is_blocked && !absent.is_empty() && have_all_applied).then_some(Attendance { present, absent })
    }

    /// Returns whether no process of this name has been heard for `delay` beyond its `takeover_after`. That time begins
    /// again when the seats change, because the node's lease may rest on a majority of the earlier seats.
    fn is_absent(&self, node: NodeRef, delay: Ms, now: Ms) -> bool {
        let heard_at = self.majority.voter(node.tag).map_or(0, |voter| voter.heard_at);
        let since = heard_at.max(self.majority.holders_changed_at);
        node != self.me()
            && self.silence.is_silent_since(heard_at, now)
            && now > since + self.longest_lease(node.tag) + delay
    }

    /// Returns whether the table has the application of the name's latest process, and so its `takeover_after`.
    fn has_application(&self, tag: Tag) -> bool {
        let applied = self.majority.table.get(tag).applied;
        let mut listed = self.roster.listed.keys().filter(|listed| listed.tag == tag);
        applied > Incarnation(0) && listed.all(|listed| listed.inc <= applied.reborn())
    }

    fn enter_era(&mut self, id: EraId, era: &Era, now: Ms) {
        let me = self.me();
        let is_carried_over = era.parent == self.era_id && era.present.contains(&me);
        let is_outvoted = era.absent.iter().any(|node| node.tag == me.tag && node.inc >= me.inc);
        let has_history = !self.roster.succession.is_empty() || !self.roster.outvoted.is_empty();
        let has_stale_verdicts = !is_carried_over && has_history;
        if (is_outvoted || has_stale_verdicts) && self.rules.enforces(LeaseRule::DiscardStaleVerdicts) {
            self.restart(now);
        }
        self.era_id = id;
        self.era = era.clone();
        self.majority.end_era();
        self.review_seats(now);
        self.own.next_beat = 0;
    }

    /// Continues like a new process. The incarnation skips those that other nodes may have presumed, and ended.
    fn restart(&mut self, now: Ms) {
        let was = self.me();
        let next = NodeRef { inc: Incarnation::at_start(was.inc.0, Some(was.inc)), ..was };
        self.roster.restart(now);
        self.probed.clear();
        self.reincarnate(next, false, now);
    }
}

/// Nodes that begin the same era at once give it the same id.
fn id_of(era: &Era) -> EraId {
    let mut bytes = Vec::from(era.parent.digest.0.to_be_bytes());
    bytes.extend((era.present.len() as u64).to_be_bytes());
    for node in era.present.iter().chain(&era.absent) {
        bytes.extend(node.tag.0.to_be_bytes());
        bytes.extend(node.inc.0.to_be_bytes());
    }
    EraId { number: era.parent.number.saturating_add(1), digest: Fingerprint::from_bytes(&bytes) }
}
