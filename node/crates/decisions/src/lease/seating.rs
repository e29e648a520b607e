//! Decides who has a seat in the cluster, and exchanges the seats with every lease message.
//!
//! A node gets a seat once a quorum of the seats knows of its application. It loses the seat by a drain, by `forget`,
//! or to a new name after its death.

use super::length::Ack;
use super::seat_table::{self, SeatTable};
use super::{Lease, LeaseRule, Ms, SILENCE_TIMEOUT};
use crate::witness::{self, SeatQuorum};
use proto::id::{Fingerprint, Incarnation, NodeRef, Tag};
use proto::protocol::{LEASE, is_large_cluster};
use proto::wire::{Electorate, LeaseMessage, LeaseMessageBody, Phase, ROLL_NODES_MAX, Roll, Seating};
use std::collections::BTreeSet;

/// This process's claim to the seat of its name.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Claim {
    /// The incarnation in this process's application.
    application: Incarnation,
    /// Whether an earlier process has held the seat, and so may have renewed leases that still last.
    pub(super) has_predecessor: bool,
    /// Whether this name is new to the cluster, and may still take the place of a dead node.
    may_replace: bool,
}

impl Claim {
    pub(super) fn new(application: Incarnation) -> Self {
        Self { application, has_predecessor: false, may_replace: true }
    }
}

impl Lease {
    /// Lets a joining node apply for its seat. Call this instead of [`tick`](Self::tick), until the node
    /// [has applied](Self::has_applied).
    pub fn apply_for_seat(&mut self, now: Ms) {
        self.maintain_seats(now);
        let peers = if self.keeps_seats() { self.live_members() } else { Vec::new() };
        let digest = self.roster.succession.digest();
        let messages =
            self.own.due_messages(self.me(), digest, |_| false, [].into_iter(), peers.into_iter(), now);
        self.send_all(messages);
    }

    /// Returns whether every peer that answers knows this node's application, so that the node may become active. If too
    /// few peers answer, the node has no seat yet, and will be parked.
    pub fn has_applied(&self) -> bool {
        let knows = |node: &NodeRef| self.majority.confirms(node.tag) || self.own.unanswered.is_silent(*node);
        !self.counts_seats() || self.live_members().iter().all(knows)
    }

    /// Returns the seats of which this node's lease needs a majority, or `None` if the lease needs only its witnesses.
    pub fn electorate(&self) -> Option<Electorate> {
        self.counts_seats().then(|| self.majority.electorate())
    }

    /// Returns whether the cluster is small enough for its seats to fit a datagram.
    fn keeps_seats(&self) -> bool {
        let living = self.roster.listed.values().filter(|phase| **phase != Phase::Dead);
        self.rules.enforces(LeaseRule::SeatMajority) && living.take(ROLL_NODES_MAX).count() < ROLL_NODES_MAX
    }

    /// Returns whether a lease needs a majority of the seats, which it does if all nodes are each other's witnesses.
    pub(super) fn counts_seats(&self) -> bool {
        if !self.keeps_seats() {
            return false;
        }
        let seats = Vec::from_iter(self.majority.table.holders());
        !is_large_cluster(seats.len()) && !witness::has_dominant_zone(&seats, |tag| self.zones.get(&tag))
    }

    /// Returns until when a majority of the seats has voted for this node, if each vote counts until its `expiry`.
    pub(super) fn majority_until(&self, expiry: impl Fn(Ack) -> Ms) -> Ms {
        if self.counts_seats() { self.majority.quorum_until(self.votes, expiry) } else { Ms::MAX }
    }

    pub(super) fn has_majority(&self, now: Ms) -> bool {
        now < self.majority_until(|ack| self.own.length.expiry(ack))
    }

    /// Returns whether the seats that answer this node's beats are a majority.
    pub(super) fn reaches_majority(&self) -> bool {
        let Some(electorate) = self.electorate() else { return true };
        let peers = self.live_members();
        let answers = |node: &NodeRef| {
            let report = self.majority.voter(node.tag).and_then(|voter| voter.report);
            !self.own.unanswered.is_silent(*node) && report.is_none_or(|report| report.votes)
        };
        let votes = |tag| {
            if tag == self.me().tag {
                self.votes
            } else {
                peers.iter().any(|node| node.tag == tag && answers(node))
            }
        };
        self.majority.table.has_seat(self.me().tag) && electorate.has_quorum(votes)
    }

    /// Returns the other nodes that may be alive, except those that have left.
    pub(super) fn live_members(&self) -> Vec<NodeRef> {
        let mut nodes = self.roster.live_nodes();
        nodes.retain(|node| {
            let is_dead = self.roster.listed.get(node) == Some(&Phase::Dead)
                && (self.roster.succession.has_verdict(*node) || self.own.unanswered.is_silent(*node));
            *node != self.me() && !is_dead && !self.majority.table.excludes(*node)
        });
        nodes
    }

    // --- messages ---

    /// Returns the seating for a message to `to`.
    pub(super) fn seating_for(&self, to: NodeRef, body: &LeaseMessageBody) -> Option<Seating> {
        let is_heartbeat = matches!(body, LeaseMessageBody::Beat { .. } | LeaseMessageBody::Acked { .. });
        let report = self.majority.voter(to.tag).and_then(|voter| voter.report);
        let has_roll = report.is_some_and(|report| report.node == to) && self.majority.confirms(to.tag);
        self.seating(is_heartbeat && !has_roll && self.keeps_seats())
    }

    pub(super) fn seating(&self, with_roll: bool) -> Option<Seating> {
        let roll = || Roll { era: self.era.clone(), seats: self.majority.table.entries().copied().collect() };
        self.rules.enforces(LeaseRule::SeatMajority).then(|| Seating {
            era: self.era_id,
            digest: self.majority.table.digest(),
            votes: self.votes,
            accepts_tie_break: self.majority.accepts_tie_break(),
            roll: with_roll.then(|| roll().into()),
        })
    }

    /// Reads the seating of a message of the present era.
    pub(super) fn receive_seating(&mut self, message: &LeaseMessage, now: Ms) {
        let seating = message.seating.as_ref();
        // Only a heartbeat without a seating shows an older version. Fetched verdicts have none either.
        if !self.keeps_seats() || (seating.is_none() && !message.is_routine()) {
            return;
        }
        let digest = self.majority.table.digest();
        if let Some(roll) = seating.and_then(|seating| seating.roll.as_ref()) {
            self.merge_roll(roll);
            self.review_seats(now);
        }
        self.majority.record_report(message.from, seating, now);
        self.admit_applicants();
        self.publish_changes(digest, now);
    }

    fn merge_roll(&mut self, roll: &Roll) {
        for seat in &roll.seats {
            if seat.tag == self.me().tag {
                let is_foreign = seat.granted != self.claim.application;
                self.claim.has_predecessor |= is_foreign && seat_table::is_held(seat);
                self.claim.may_replace &= !is_foreign || seat.granted == Incarnation(0);
            }
            self.majority.table.merge(seat);
        }
    }

    // --- changes of the table ---

    /// Applies what this node has observed to the table.
    pub(super) fn maintain_seats(&mut self, now: Ms) {
        let digest = self.majority.table.digest();
        self.review_seats(now);
        if !self.keeps_seats() {
            return;
        }
        self.seat_active_nodes();
        self.release_exited_nodes(now);
        self.found_cluster();
        self.admit_applicants();
        self.replace_dead_node();
        self.publish_changes(digest, now);

        // A node that has just left may return, and a new cluster may still grow. Either breaks a tie better.
        let has_all_seats = self.roster.listed.keys().all(|node| self.majority.table.has_seat(node.tag));
        if self.roster.settled && has_all_seats {
            self.majority.accept_tie_break();
        }
    }

    fn publish_changes(&mut self, earlier_digest: Fingerprint, now: Ms) {
        if self.majority.table.digest() != earlier_digest {
            self.review_seats(now);
            self.own.next_beat = 0;
        }
    }

    /// Renews this node's application, and updates what depends on the table and the time.
    pub(super) fn review_seats(&mut self, now: Ms) {
        let me = self.me();
        let keeps_seats = self.keeps_seats();
        if !keeps_seats || self.majority.table.member_count() > ROLL_NODES_MAX {
            self.majority.table = SeatTable::default();
            self.majority.table.grant(me);
        }
        if !self.is_leaving {
            let had_seat = self.majority.table.has_seat(me.tag);
            let application = self.majority.table.apply(me);
            if !had_seat {
                self.claim.application = application;
            }
        }
        let listed = self.roster.listed.keys().map(|node| node.tag).filter(|_| keeps_seats);
        self.majority.review(listed, now);
        self.votes = self.has_no_foreign_promise(now);
    }

    /// Seats the active nodes whose application is unknown. Older versions don't apply, and any other such node has got
    /// its seat elsewhere.
    fn seat_active_nodes(&mut self) {
        let has_seat = self.majority.table.has_seat(self.me().tag);
        for (node, phase) in &self.roster.listed {
            let report = self.majority.voter(node.tag).and_then(|voter| voter.report);
            let is_older = report.is_some_and(|report| report.digest.is_none());
            let is_unknown =
                !self.majority.table.is_member(node.tag) && !self.roster.has_verdict_or_is_gone(*node);
            if *phase == Phase::Active && is_unknown && (has_seat || is_older) {
                self.majority.table.grant(*node);
            }
        }
    }

    /// Lets the remaining nodes continue as a smaller cluster, if too many processes have exited for a majority.
    fn release_exited_nodes(&mut self, now: Ms) {
        let table = &self.majority.table;
        let mut released = Vec::from_iter(table.applicants().filter(|tag| self.roster.has_exited(*tag)));
        let (exited, remaining): (Vec<_>, Vec<_>) =
            table.holders().partition(|tag| self.roster.has_exited(*tag));
        let is_in_contact = |tag: &Tag| {
            self.majority
                .voter(*tag)
                .is_none_or(|voter| voter.report.is_some() && now < voter.heard_at + LEASE)
        };
        if exited.len() >= remaining.len() && remaining.iter().all(is_in_contact) {
            released.extend(exited);
        }
        for tag in released {
            self.majority.table.vacate(tag, None);
        }
    }

    /// Seats all applicants of a new cluster, once most known nodes have confirmed that they know of no seat either.
    fn found_cluster(&mut self) {
        let table = &self.majority.table;
        let is_unheard = |(node, phase): (&NodeRef, &Phase)| {
            *phase == Phase::Active && !table.is_member(node.tag) && !self.is_gone(*node)
        };
        if table.holders().next().is_some() || self.roster.listed.iter().any(is_unheard) {
            return;
        }
        let known = self.roster.live_nodes().into_iter().filter(|node| !table.excludes(*node));
        let names = BTreeSet::from_iter(known.map(|node| node.tag).chain(table.applicants()));
        let founders = Electorate { seats: names.into_iter().collect(), has_tie_break: false };
        if founders.has_quorum(|tag| self.majority.confirms(tag)) {
            for tag in Vec::from_iter(table.applicants()) {
                self.majority.table.admit(tag);
            }
        }
    }

    fn admit_applicants(&mut self) {
        let table = &self.majority.table;
        if table.applicants().next().is_none() || table.holders().next().is_none() {
            return;
        }
        let tie_breaker = table.last_to_leave();
        let is_admitted = |tag: &Tag| {
            let is_confirmed =
                self.majority.is_confirmed(tie_breaker.is_none_or(|returning| returning == *tag));
            is_confirmed || !self.counts_seats() || !self.rules.enforces(LeaseRule::AdmitByQuorum)
        };
        for tag in Vec::from_iter(table.applicants().filter(is_admitted)) {
            self.majority.table.admit(tag);
        }
    }

    /// Lets a new name take the place of one dead node. New nodes choose the same dead node, and all but one choose again.
    fn replace_dead_node(&mut self) {
        let me = self.me().tag;
        let table = &self.majority.table;
        let is_ready = self.roster.settled && table.has_seat(me) && self.majority.is_confirmed(false);
        if !self.claim.may_replace || !is_ready || table.entries().any(|seat| seat.replacement == Some(me)) {
            return;
        }
        let living = self.live_members();
        let is_dead = |tag: &Tag| *tag != me && living.iter().all(|node| node.tag != *tag);
        let dead = table.holders().find(is_dead);
        match dead {
            Some(dead) => self.majority.table.vacate(dead, Some(me)),
            None => self.claim.may_replace = false,
        }
    }

    /// Returns whether all leases that this seat has renewed for nodes of other eras have expired. A process does not know
    /// in which era its predecessor has renewed leases.
    fn has_no_foreign_promise(&self, now: Ms) -> bool {
        let is_clear = |tag: Tag| {
            let Some(voter) = self.majority.voter(tag) else { return true };
            let may_have_promise = voter.promised.is_some() || self.claim.has_predecessor;
            let promise = self.silence.takeover_after(tag, voter.promised.unwrap_or(SILENCE_TIMEOUT));
            voter.report.is_some()
                || !may_have_promise
                || now > voter.heard_at + promise
                || self.roster.has_exited(tag)
        };
        self.majority.table.holders().all(is_clear) || !self.rules.enforces(LeaseRule::AwaitForeignLeases)
    }
}
