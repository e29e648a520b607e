//! Decides who has a seat in the cluster.
//!
//! A node gets a seat once a quorum of the seats knows of its application. It loses the seat by a drain, by `forget`, by
//! its [removal](super::removal) after its death, or when half of all processes have exited.

use super::{LEASE, Lease, LeaseRule, Ms};
use proto::id::{NodeRef, Tag};
use proto::wire::Phase;
use std::collections::BTreeSet;

impl Lease {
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
        self.propose_removal(now);
        self.complete_removal();
        self.publish_changes(digest, now);

        // A node that has just left may return, and a new cluster may still grow. Either breaks a tie better.
        let has_all_seats = self.roster.listed.keys().all(|node| self.majority.table.has_seat(node.tag));
        if self.roster.settled && has_all_seats {
            self.majority.accept_tie_break();
        }
    }

    /// Seats the active nodes whose name is unknown. Such a node has got its seat elsewhere.
    fn seat_active_nodes(&mut self) {
        if !self.majority.table.has_seat(self.me().tag) {
            return;
        }
        for (node, phase) in &self.roster.listed {
            let is_unknown =
                !self.majority.table.contains(node.tag) && !self.roster.has_verdict_or_is_gone(*node);
            if *phase == Phase::Active && is_unknown {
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
            *phase == Phase::Active && !table.is_member(node.tag) && !self.roster.is_gone(*node)
        };
        if table.holders().next().is_some() || self.roster.listed.iter().any(is_unheard) {
            return;
        }
        if self.is_confirmed_by_most(self.missing_seeds.silent) {
            for tag in Vec::from_iter(table.applicants()) {
                self.majority.table.admit(tag);
            }
        }
    }

    pub(super) fn admit_applicants(&mut self) {
        let table = &self.majority.table;
        if table.applicants().next().is_none() || table.holders().next().is_none() {
            return;
        }
        let is_admitted = |tag: &Tag| {
            let is_confirmed =
                self.majority.may_admit(self.may_break_tie(*tag), |tag| self.majority.confirms(tag));
            is_confirmed || !self.counts_seats || !self.rules.enforces(LeaseRule::AdmitByQuorum)
        };
        for tag in Vec::from_iter(table.applicants().filter(is_admitted)) {
            self.majority.table.admit(tag);
        }
    }

    /// Returns whether this node takes an application from the applicant itself. An applicant that falls silent counts as
    /// an absent seat, so a node that could not have it admitted must not take it.
    pub(super) fn takes_application(&self, applicant: Tag, now: Ms) -> bool {
        let table = &self.majority.table;
        let may_break_tie = table.last_to_leave().is_none_or(|returning| returning == applicant);
        let is_in_contact = |tag| self.majority.has_heard(tag, now.saturating_sub(LEASE));
        table.has_seat(self.me().tag)
            && (self.majority.may_admit(may_break_tie, is_in_contact) || !self.counts_seats)
    }

    /// Returns whether this node has found its cluster, but too few of the seats to get one itself.
    pub fn awaits_admission(&self, now: Ms) -> bool {
        let table = &self.majority.table;
        let may_answer = |tag| self.majority.voter(tag).is_some_and(|voter| now < voter.heard_at + LEASE);
        table.holders().next().is_some()
            && !table.has_seat(self.me().tag)
            && !self.is_leaving
            && !self.majority.is_strict_majority(may_answer)
    }

    /// Returns whether half of the seats may admit `applicant`, which must rule out that the other half admits a node too.
    fn may_break_tie(&self, applicant: Tag) -> bool {
        if let Some(returning) = self.majority.table.last_to_leave() {
            return applicant == returning;
        }
        self.is_confirmed_by_most(self.missing_seeds.all)
    }

    /// Returns whether most nodes have this node's table, of the members, the listed nodes and some `unknown` ones.
    fn is_confirmed_by_most(&self, unknown: usize) -> bool {
        let table = &self.majority.table;
        let listed = self.roster.live_nodes().into_iter().filter(|node| !table.excludes(*node));
        let names =
            BTreeSet::from_iter(listed.map(|node| node.tag).chain(table.holders()).chain(table.applicants()));
        names.iter().filter(|tag| self.majority.confirms(**tag)).count() * 2 > names.len() + unknown
    }
}
