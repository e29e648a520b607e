//! Ends the seats of nodes that stay absent, so that a cluster whose nodes come and go keeps a quorum that it can reach.
//!
//! Silence proves nothing, and the absent node may itself be ending seats. So, as in Raft's changes of membership, one seat
//! ends at a time, and only after a majority has the proposal. Any two majorities overlap, so the later of two removals
//! knows the earlier one.

use super::{LEASE, Lease, LeaseRule, Ms};
use proto::id::Tag;

/// A smaller cluster survives no sudden loss, so only a new name can take the place of one of these seats.
const SEATS_MIN: usize = 3;

impl Lease {
    /// Returns the seats whose nodes are dead, and have been silent for their `takeover_after`.
    pub fn absent_seats(&self, now: Ms) -> Vec<Tag> {
        let living = self.live_members();
        let is_absent = |tag: &Tag| {
            let Some(voter) = self.majority.voter(*tag) else { return false };
            let has_verdict =
                self.last_incarnation(*tag).is_some_and(|node| self.succession().has_verdict(node));
            let is_dead = has_verdict || (self.roster.settled && living.iter().all(|node| node.tag != *tag));
            is_dead
                && self.silence.is_silent_since(voter.heard_at, now)
                && now > voter.heard_at + self.longest_lease(*tag)
        };
        self.majority.table.holders().filter(is_absent).collect()
    }

    pub(super) fn propose_removal(&mut self, now: Ms) {
        let table = &self.majority.table;
        let is_changing = table.next_removal().is_some() || table.applicants().next().is_some();
        let mut surplus = table.holders().filter(|tag| self.is_surplus(*tag)).peekable();
        if surplus.peek().is_none() || is_changing || !self.rules.enforces(LeaseRule::EndAbsentSeats) {
            return;
        }

        let is_present =
            |tag| self.majority.confirms(tag) && self.majority.has_heard(tag, now.saturating_sub(LEASE));
        if !self.may_serve(now) || !self.majority.is_strict_majority(is_present) {
            return;
        }
        let absent = self.absent_seats(now);
        let Some(tag) = surplus.find(|tag| absent.contains(tag)) else { return };
        drop(surplus);
        self.majority.table.propose_removal(tag);
        if !self.rules.enforces(LeaseRule::RemoveByMajority) {
            self.majority.table.vacate(tag, Some(self.me().tag));
        }
    }

    /// A removal can't be withdrawn. A node that has returned meanwhile applies again.
    pub(super) fn complete_removal(&mut self) {
        let table = &self.majority.table;
        let Some(tag) = table.next_removal() else { return };
        if table.applicants().next().is_none()
            && self.majority.is_strict_majority(|tag| self.majority.confirms(tag))
        {
            self.majority.table.vacate(tag, Some(self.me().tag));
        }
    }

    /// Returns whether the cluster can do without a seat, if its node is absent.
    ///
    /// A node that the seeds name is expected back. Its seat stays, because restarted nodes count the seeds to tell whether
    /// they are a majority.
    fn is_surplus(&self, tag: Tag) -> bool {
        let Some(voter) = self.majority.voter(tag) else { return false };
        let seats = self.majority.table.holders().count();
        let is_replaced = seats > voter.seats_when_heard;
        let is_long_gone = self.roster.listed.keys().all(|node| node.tag != tag);
        let is_unexpected = self.seeds.withdrawn.contains(&tag) || (is_long_gone && seats > self.seeds.nodes);
        is_replaced || (seats > SEATS_MIN && is_unexpected)
    }
}
