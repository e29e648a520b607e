//! Decides who has a seat in the cluster.
//!
//! A node gets a seat once a quorum of the seats knows of its application. It loses the seat by a drain, by `forget`, to
//! a new name after its death, or when half of all processes have exited.

use super::majority::Voter;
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
        self.replace_dead_node();
        self.publish_changes(digest, now);

        // A node that has just left may return, and a new cluster may still grow. Either breaks a tie better.
        let has_all_seats = self.roster.listed.keys().all(|node| self.majority.table.has_seat(node.tag));
        if self.roster.settled && has_all_seats {
            self.majority.accept_tie_break();
        }
    }

    /// Seats the active nodes whose application is unknown. Such a node has got its seat elsewhere.
    fn seat_active_nodes(&mut self) {
        if !self.majority.table.has_seat(self.me().tag) {
            return;
        }
        for (node, phase) in &self.roster.listed {
            let is_unknown =
                !self.majority.table.is_member(node.tag) && !self.roster.has_verdict_or_is_gone(*node);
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
            let is_confirmed = self.majority.is_confirmed(self.may_break_tie(*tag));
            is_confirmed || !self.counts_seats || !self.rules.enforces(LeaseRule::AdmitByQuorum)
        };
        for tag in Vec::from_iter(table.applicants().filter(is_admitted)) {
            self.majority.table.admit(tag);
        }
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

    /// Lets a new name take the place of one node that has died before it. New nodes choose the same dead node, and all
    /// but one choose again.
    fn replace_dead_node(&mut self) {
        let me = self.me().tag;
        let table = &self.majority.table;
        let is_ready = table.has_seat(me) && self.majority.is_confirmed(false);
        if !self.claim.may_replace || !is_ready || table.entries().any(|seat| seat.replacement == Some(me)) {
            return;
        }
        let is_unheard = |voter: &Voter| voter.report.is_none() && voter.promised.is_none();
        let unheard =
            Vec::from_iter(table.holders().filter(|tag| self.majority.voter(*tag).is_some_and(is_unheard)));
        self.claim.may_replace = !unheard.is_empty();
        let living = self.live_members();
        let is_dead = |tag: &Tag| {
            let has_verdict =
                self.last_incarnation(*tag).is_some_and(|node| self.succession().has_verdict(node));
            has_verdict || (self.roster.settled && living.iter().all(|node| node.tag != *tag))
        };
        if let Some(dead) = unheard.into_iter().find(is_dead) {
            self.majority.table.vacate(dead, Some(me));
        }
    }
}
