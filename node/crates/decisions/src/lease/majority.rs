//! Counts the votes of the cluster's seats for one node's lease.
//!
//! Witness sets belong to single nodes and shrink after failures, so the quorums of two nodes need not overlap. A lease
//! therefore also needs a majority of the seats, which all nodes count alike.

use super::length::Ack;
use super::seat_table::SeatTable;
use super::{LEASE, Ms};
use crate::witness::SeatQuorum;
use proto::id::{Fingerprint, NodeRef, Tag};
use proto::wire::{Electorate, Seating};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Hash)]
pub(super) struct Majority {
    me: Tag,
    pub(super) table: SeatTable,
    /// The other members, and the listed nodes.
    voters: BTreeMap<Tag, Voter>,
    /// The seats to which `tie_break_supporters` refers.
    holders: Vec<Tag>,
    pub(super) holders_changed_at: Ms,
    /// The seats that have accepted a tie-break, possibly with this node's.
    tie_break_supporters: BTreeSet<Tag>,
    /// The seats that count, as of the last [review](Self::review).
    electorate: Electorate,
}

/// What this node knows of the process that answers for another name.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Voter {
    /// When its last message arrived, or when its name first became known.
    pub(super) heard_at: Ms,
    /// The number of seats at that time.
    pub(super) seats_when_heard: usize,
    /// The silence that this process has last promised to tolerate, if it has acknowledged any beat.
    pub(super) promised: Option<Ms>,
    /// Its last message in the present era.
    pub(super) report: Option<Report>,
    vote: Option<Ack>,
}

#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Report {
    pub(super) node: NodeRef,
    digest: Fingerprint,
    pub(super) votes: bool,
}

impl Majority {
    pub(super) fn new(me: Tag, now: Ms) -> Self {
        let (table, voters, holders, tie_break_supporters, electorate) = Default::default();
        Self { me, table, voters, holders, holders_changed_at: now, tie_break_supporters, electorate }
    }

    pub(super) fn voter(&self, tag: Tag) -> Option<&Voter> {
        self.voters.get(&tag)
    }

    /// Follows a change of the table, and of the `listed` names.
    pub(super) fn review(&mut self, listed: impl Iterator<Item = Tag>, now: Ms) {
        if !self.table.holders().eq(self.holders.iter().copied()) {
            self.holders = self.table.holders().collect();
            self.holders_changed_at = now;
            self.tie_break_supporters.clear();
            // A name that was known before the cluster had formed has seen no seat come.
            for voter in self.voters.values_mut().filter(|voter| voter.seats_when_heard == 0) {
                voter.seats_when_heard = self.holders.len();
            }
        }
        let names = BTreeSet::from_iter(self.table.holders().chain(self.table.applicants()).chain(listed));
        self.voters.retain(|tag, _| names.contains(tag));
        for tag in names.into_iter().filter(|tag| *tag != self.me) {
            self.voters.entry(tag).or_insert(Voter {
                heard_at: now,
                seats_when_heard: self.holders.len(),
                promised: None,
                report: None,
                vote: None,
            });
        }

        // A silent applicant may have got its seat without this node's knowledge.
        let is_silent = |tag: &Tag| self.voters.get(tag).is_some_and(|voter| voter.heard_at + LEASE < now);
        let mut seats = Vec::from_iter(self.table.holders().chain(self.table.applicants().filter(is_silent)));
        seats.sort_unstable();
        let has_tie_break = seats == self.holders && self.has_tie_break();
        self.electorate = Electorate { seats, has_tie_break };
    }

    /// Records a message of the present era, whose roll is already in the table.
    pub(super) fn record_report(&mut self, from: NodeRef, seating: &Seating, now: Ms) {
        let Some(voter) = self.voters.get_mut(&from.tag) else { return };
        voter.heard_at = now;
        voter.seats_when_heard = self.holders.len();
        voter.report = Some(Report { node: from, digest: seating.digest, votes: seating.votes });
        if self.confirms(from.tag) && seating.accepts_tie_break {
            self.tie_break_supporters.insert(from.tag);
        }
    }

    pub(super) fn record_promise(&mut self, to: Tag, promised: Ms) {
        self.voters.entry(to).and_modify(|voter| voter.promised = Some(promised));
    }

    /// Counts an acknowledgement, which came with the voter's last report.
    pub(super) fn record_vote(&mut self, from: Tag, ack: Ack) {
        let confirms = self.confirms(from);
        let Some(voter) = self.voters.get_mut(&from) else { return };
        let is_latest = voter.vote.is_none_or(|vote| vote.sent < ack.sent);
        if confirms && is_latest && voter.report.is_some_and(|report| report.votes) {
            voter.vote = Some(ack);
        }
    }

    /// Discards what other nodes have said in the era that has ended.
    pub(super) fn end_era(&mut self) {
        for voter in self.voters.values_mut() {
            voter.report = None;
            voter.vote = None;
        }
    }

    pub(super) fn accept_tie_break(&mut self) {
        self.tie_break_supporters.insert(self.me);
    }

    pub(super) fn accepts_tie_break(&self) -> bool {
        self.tie_break_supporters.contains(&self.me)
    }

    /// Returns whether the name's node has this node's table.
    pub(super) fn confirms(&self, tag: Tag) -> bool {
        let report = self.voters.get(&tag).and_then(|voter| voter.report);
        tag == self.me || report.is_some_and(|it| it.digest == self.table.digest())
    }

    /// Returns whether the name's node has sent a message of this era after `since`.
    pub(super) fn has_heard(&self, tag: Tag, since: Ms) -> bool {
        tag == self.me
            || self.voters.get(&tag).is_some_and(|voter| voter.report.is_some() && voter.heard_at >= since)
    }

    /// Returns whether the seats that `agree` may admit a node, because the others can't be a quorum. Half of the seats are
    /// a quorum only by a tie-break, which one of the other half must have accepted.
    ///
    /// Without a tie-break, both halves are in that position. Only one of them `may_break_tie`.
    pub(super) fn may_admit(&self, may_break_tie: bool, agree: impl Fn(Tag) -> bool) -> bool {
        if self.table.next_removal().is_some() {
            return self.is_strict_majority(agree);
        }
        let seats = Vec::from_iter(self.table.holders());
        let has_tie_break = seats.iter().any(|tag| self.tie_break_supporters.contains(tag));
        let electorate = Electorate { seats, has_tie_break };
        if may_break_tie && !has_tie_break {
            return !electorate.has_quorum(|tag| !agree(tag));
        }
        Electorate { has_tie_break: self.has_tie_break(), ..electorate }.has_quorum(agree)
    }

    pub(super) fn is_strict_majority(&self, agree: impl Fn(Tag) -> bool) -> bool {
        self.table.holders().filter(|tag| agree(*tag)).count() * 2 > self.table.holders().count()
    }

    pub(super) fn electorate(&self) -> &Electorate {
        &self.electorate
    }

    /// While a seat may have ended elsewhere, half of the seats need not overlap a majority of the remaining ones.
    fn has_tie_break(&self) -> bool {
        let supporters = self.holders.iter().filter(|tag| self.tie_break_supporters.contains(tag));
        supporters.count() * 2 > self.holders.len() && self.table.next_removal().is_none()
    }

    /// Returns whether a majority has recently said that it votes in this era, though not necessarily for this node.
    pub(super) fn has_reports(&self, has_own_vote: bool, is_recent: impl Fn(Ms) -> bool) -> bool {
        let has_reported =
            |voter: &Voter| is_recent(voter.heard_at) && voter.report.is_some_and(|it| it.votes);
        let votes = |tag| self.voters.get(&tag).map_or(tag == self.me && has_own_vote, has_reported);
        self.electorate.has_quorum(|tag| self.table.has_seat(tag) && votes(tag))
    }

    /// Returns until when the votes are a majority, if each counts until its `expiry`.
    pub(super) fn quorum_until(&self, has_own_vote: bool, expiry: impl Fn(Ack) -> Ms) -> Ms {
        if !self.table.has_seat(self.me) {
            return 0;
        }
        self.electorate.quorum_until(|tag| match self.voters.get(&tag) {
            _ if !self.table.has_seat(tag) => 0,
            Some(voter) => voter.vote.map_or(0, &expiry),
            None if tag == self.me && has_own_vote => Ms::MAX,
            None => 0,
        })
    }
}
