//! Lets a majority of the seats continue where the witnesses can't, because too many of them have restarted or are absent.
//!
//! The absent nodes may be alive, and may know verdicts that the restarted nodes have forgotten. The majority therefore
//! begins a new *era*. Nodes read no message of an earlier era, and vote in the new one only once their promises from
//! before have expired. With a majority of such votes, a node knows that no absent node has a lease, and treats the absent
//! nodes as dead. One that returns discards its verdicts, as if it had restarted.

use super::{Effect, Lease, LeaseRule, Ms, RANK_STEP_SILENCE};
use crate::witness::Quorum;
use proto::id::{Fingerprint, Incarnation, NodeRef};
use proto::wire::{Era, EraId, LeaseMessage, LeaseMessageBody};
use std::collections::BTreeSet;

impl Lease {
    pub fn era(&self) -> EraId {
        self.era_id
    }

    /// Returns whether `node` has sent a message of this node's era, or this node does not exchange beats with all others.
    pub fn shares_era(&self, node: NodeRef) -> bool {
        let report = self.majority.voter(node.tag).and_then(|voter| voter.report);
        !self.counts_seats() || report.is_some_and(|report| report.node == node)
    }

    /// Returns whether `message` belongs to this node's era, after this node has followed its sender to a later one.
    pub(super) fn reconcile_era(&mut self, message: &LeaseMessage, now: Ms) -> bool {
        // No era begins while a node has a version without eras. Such a node has thus joined this one.
        let Some(seating) = message.seating.as_ref().filter(|_| self.rules.enforces(LeaseRule::SeatMajority))
        else {
            return true;
        };
        if seating.era < self.era_id && matches!(message.body, LeaseMessageBody::Beat { .. }) {
            let body = self.own.beat(message.from, self.roster.succession.digest(), now);
            self.effects.push(Effect::Send { to: message.from, body, seating: self.seating(true) });
        }
        if seating.era > self.era_id
            && let Some(roll) = &seating.roll
        {
            self.enter_era(seating.era, &roll.era, now);
        }
        seating.era == self.era_id && message.to == self.me()
    }

    pub(super) fn maintain_era(&mut self, now: Ms) {
        if !self.counts_seats() || !self.majority.has_reports(self.votes, now) {
            return;
        }
        for node in self.era.absent.clone() {
            self.treat_as_dead(node, now);
        }
        if let Some(era) = self.next_era(now) {
            self.enter_era(id_of(&era), &era, now);
        }
    }

    /// Returns a new era if a decision waits for nodes that have been silent for their `takeover_after`.
    fn next_era(&self, now: Ms) -> Option<Era> {
        let needs_witnesses =
            self.own.set.ver > 0 && !self.own.resigned && now >= self.own.lease_until(self.me());
        if !needs_witnesses && self.proposals.is_empty() {
            return None;
        }

        let mut nodes = BTreeSet::from_iter(self.roster.live_nodes());
        nodes.extend(self.own.set.voters());
        nodes.extend(self.proposals.values().flat_map(|proposal| proposal.voters()));
        nodes.retain(|node| !self.is_gone(*node));
        // The nodes take turns, because of two different eras that begin at once, one costs its nodes their sessions.
        let turn = nodes.range(..self.me()).filter(|node| !self.is_absent(**node, 0, now)).count() as Ms;
        let (absent, present): (BTreeSet<_>, BTreeSet<_>) =
            nodes.into_iter().partition(|node| self.is_absent(*node, turn * RANK_STEP_SILENCE, now));

        let living = self.roster.live_nodes().into_iter();
        let has_witnesses =
            self.own.set.is_decided(|node| present.contains(&node), |node| self.is_gone(node), living);
        let has_voters = self.proposals.iter().all(|(over, it)| it.is_decided(*over, &present, &self.roster));
        let is_blocked = (needs_witnesses && !has_witnesses) || !has_voters;
        let all_know_eras = absent.iter().chain(&present).all(|node| self.knows_eras(*node));
        (is_blocked && !absent.is_empty() && all_know_eras).then(|| Era {
            parent: self.era_id,
            present: present.into_iter().collect(),
            absent: absent.into_iter().collect(),
        })
    }

    /// Returns whether no process of this name has been heard for `delay` beyond its `takeover_after`.
    fn is_absent(&self, node: NodeRef, delay: Ms, now: Ms) -> bool {
        let voter = self.majority.voter(node.tag);
        let heard_at = voter.map_or(0, |voter| voter.heard_at);
        let promised = voter.and_then(|voter| voter.promised).unwrap_or(0);
        node != self.me()
            && self.silence.is_silent_since(heard_at, now)
            && now > heard_at + self.silence.takeover_after(node.tag, promised) + delay
    }

    /// Returns whether the name's latest process has applied for a seat, which older versions don't.
    fn knows_eras(&self, node: NodeRef) -> bool {
        let applied = self.majority.table.get(node.tag).applied;
        let mut listed = self.roster.listed.keys().filter(|listed| listed.tag == node.tag);
        applied > Incarnation(0) && listed.all(|listed| listed.inc <= applied.reborn())
    }

    fn enter_era(&mut self, id: EraId, era: &Era, now: Ms) {
        let me = self.me();
        let is_carried_over = era.parent == self.era_id && era.present.contains(&me);
        let is_outvoted = era.absent.iter().any(|node| node.tag == me.tag && node.inc >= me.inc);
        let has_stale_verdicts = !is_carried_over
            && !self.roster.succession.is_empty()
            && self.rules.enforces(LeaseRule::DiscardStaleVerdicts);
        if is_outvoted || has_stale_verdicts {
            self.restart(now);
        }
        self.era_id = id;
        self.era = era.clone();
        self.majority.end_era();
        self.review_seats(now);
        self.own.next_beat = 0;
    }

    /// Continues like a new process. The incarnation skips those that other nodes may have presumed and declared dead.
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
