//! Exchanges the cluster's seats with every lease message, and applies them to this node's lease.

use super::length::Ack;
use super::seat_table::{self, SeatTable};
use super::{LEASE, Lease, LeaseRule, Ms};
use crate::witness::{self, SeatQuorum};
use proto::id::{Fingerprint, Incarnation, NodeRef, Tag};
use proto::protocol::is_large_cluster;
use proto::wire::{Electorate, LeaseMessage, LeaseMessageBody, Phase, ROLL_NODES_MAX, Roll, Seat, Seating};
use std::collections::BTreeSet;

/// This process's claim to the seat of its name.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Claim {
    /// The incarnation in this process's application.
    application: Incarnation,
    /// Whether an earlier process has held the seat, and so may have renewed leases that still last.
    pub(super) has_predecessor: bool,
}

impl Claim {
    pub(super) fn new(application: Incarnation) -> Self {
        Self { application, has_predecessor: false }
    }
}

impl Lease {
    /// Lets a joining node apply for its seat. Call this instead of [`tick`](Self::tick), until the node
    /// [has applied](Self::has_applied).
    pub fn apply_for_seat(&mut self, now: Ms) {
        self.silence.on_tick(now);
        self.detect_deaths_from_refusals(now);
        self.maintain_seats(now);
        let peers = if self.keeps_seats() { self.live_members() } else { Vec::new() };
        let digest = self.roster.succession.digest();
        let messages =
            self.own.due_messages(self.me(), digest, |_| false, [].into_iter(), peers.into_iter(), now);
        self.send_all(messages);
    }

    /// Returns whether the node may become active: its name has a seat, and every peer that answers knows this node's
    /// application.
    pub fn has_applied(&self) -> bool {
        let knows = |node: &NodeRef| self.majority.confirms(node.tag) || self.own.unanswered.is_silent(*node);
        !self.counts_seats || (self.has_seat(self.me().tag) && self.live_members().iter().all(knows))
    }

    pub fn has_seat(&self, tag: Tag) -> bool {
        self.majority.table.has_seat(tag)
    }

    /// Returns whether a majority has ended the name's seat for its absence.
    pub fn was_removed(&self, tag: Tag) -> bool {
        self.majority.table.was_removed(tag)
    }

    /// Returns the seats of which this node's lease needs a majority, or `None` if the lease needs only its witnesses.
    pub fn electorate(&self) -> Option<Electorate> {
        self.counts_seats.then(|| self.majority.electorate().clone())
    }

    /// Returns whether the cluster is small enough for its seats to fit a datagram.
    pub(super) fn keeps_seats(&self) -> bool {
        let living = self.roster.listed.values().filter(|phase| **phase != Phase::Dead);
        self.rules.enforces(LeaseRule::SeatMajority) && living.take(ROLL_NODES_MAX).count() < ROLL_NODES_MAX
    }

    /// Returns whether all seats are each other's witnesses.
    fn are_all_witnesses(&self) -> bool {
        let seats = Vec::from_iter(self.majority.table.holders());
        !is_large_cluster(seats.len()) && !witness::has_dominant_zone(&seats, |tag| self.zones.get(&tag))
    }

    /// Returns until when a majority of the seats has voted for this node, if each vote counts until its `expiry`.
    pub(super) fn majority_until(&self, expiry: impl Fn(Ack) -> Ms) -> Ms {
        if self.counts_seats { self.majority.quorum_until(self.votes, expiry) } else { Ms::MAX }
    }

    pub(super) fn has_majority(&self, now: Ms) -> bool {
        now < self.majority_until(|ack| self.own.length.expiry(ack))
    }

    /// Returns whether the seats that answer this node's beats are a majority. New seats get [`LEASE`] to answer,
    /// since an application may arrive before gossip has the applicant's address.
    pub(super) fn reaches_majority(&self, now: Ms) -> bool {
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
        let are_seats_new = now < self.majority.holders_changed_at + LEASE;
        self.majority.table.has_seat(self.me().tag) && (are_seats_new || electorate.has_quorum(votes))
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
            is_serving: self.is_serving,
            accepts_tie_break: self.majority.accepts_tie_break(),
            roll: with_roll.then(|| roll().into()),
        })
    }

    /// Reads the seating of a message of the present era.
    pub(super) fn receive_seating(&mut self, message: &LeaseMessage, now: Ms) {
        let Some(seating) = &message.seating else { return };
        if !self.keeps_seats() {
            return;
        }
        let digest = self.majority.table.digest();
        if let Some(roll) = &seating.roll {
            self.merge_roll(message.from.tag, roll, now);
            self.review_seats(now);
        }
        self.majority.record_report(message.from, seating, now);
        self.admit_applicants();
        self.complete_removal();
        self.publish_changes(digest, now);
    }

    fn merge_roll(&mut self, from: Tag, roll: &Roll, now: Ms) {
        let me = self.me().tag;
        let own_seat = roll.seats.iter().find(|seat| seat.tag == me && seat_table::is_held(seat));
        let is_founder = own_seat.is_some_and(|seat| seat.granted == self.claim.application);
        self.claim.has_predecessor |= own_seat.is_some() && !is_founder;

        let is_forming = self.majority.table.holders().next().is_none();
        let has_cluster = roll.seats.iter().any(seat_table::is_held);
        let takes_all = (is_forming && !has_cluster) || !self.rules.enforces(LeaseRule::ApplyToQuorum);
        if is_forming && !takes_all && !is_founder {
            // These applications were for a new cluster.
            self.majority.table.keep_only(me);
        }

        let is_new_application = |seat: &&Seat| {
            seat_table::is_wanted(seat) && seat.tag != me && !self.majority.table.is_member(seat.tag)
        };
        let (applications, others): (Vec<_>, Vec<_>) = roll.seats.iter().partition(is_new_application);
        for seat in others {
            self.majority.table.merge(seat);
        }
        for seat in applications {
            if takes_all || self.has_seat(from) || (seat.tag == from && self.takes_application(from, now)) {
                self.majority.table.merge(seat);
            }
        }
    }

    /// Sends the table at once if it has changed.
    pub(super) fn publish_changes(&mut self, earlier_digest: Fingerprint, now: Ms) {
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
            let takeover_after = u32::try_from(self.own.length.takeover_after()).unwrap_or(u32::MAX);
            let application = self.majority.table.apply(me, takeover_after);
            if !had_seat {
                self.claim.application = application;
            }
        }
        let listed = self.roster.listed.keys().map(|node| node.tag).filter(|_| keeps_seats);
        self.majority.review(listed, now);
        self.counts_seats = keeps_seats && self.are_all_witnesses();
        self.roster.strangers = self.find_strangers();
        self.votes = self.has_no_foreign_promise(now);
        self.is_serving = self.may_serve(now);
    }

    fn find_strangers(&self) -> BTreeSet<NodeRef> {
        if !self.counts_seats || !self.has_seat(self.me().tag) {
            return BTreeSet::new();
        }
        let dead =
            self.roster.listed.iter().filter(|(_, phase)| **phase == Phase::Dead).map(|(node, _)| *node);
        let has_joined = |node: &NodeRef| self.roster.peers.get(node).is_some_and(|peer| peer.has_joined);
        dead.filter(|node| !self.majority.table.contains(node.tag) && !has_joined(node)).collect()
    }

    /// Returns the silence after which no promise to a process of this name is open.
    pub(super) fn longest_lease(&self, tag: Tag) -> Ms {
        let promised = self.majority.voter(tag).and_then(|voter| voter.promised).unwrap_or(0);
        self.silence.takeover_after(tag, promised.max(self.majority.table.get(tag).takeover_after.into()))
    }

    /// Returns whether all leases that this seat has renewed for nodes of other eras have expired. A process does not know
    /// in which era its predecessor has renewed leases.
    fn has_no_foreign_promise(&self, now: Ms) -> bool {
        let is_clear = |tag: Tag| {
            let Some(voter) = self.majority.voter(tag) else { return true };
            let may_have_promise = voter.promised.is_some() || self.claim.has_predecessor;
            voter.report.is_some()
                || !may_have_promise
                || now > voter.heard_at + self.longest_lease(tag)
                || self.roster.has_exited(tag)
        };
        self.majority.table.holders().all(is_clear) || !self.rules.enforces(LeaseRule::AwaitForeignLeases)
    }
}
