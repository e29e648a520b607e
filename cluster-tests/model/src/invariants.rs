//! What must hold in every schedule, and the assumption under which it can.

use crate::process::Process;
use crate::world::{Host, Membership, World};
use proto::id::{NodeRef, Nonce};
use proto::wire::Phase;
use ringway_decisions::ring::Position;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Invariant {
    /// At no time has a session two owners with a lease.
    OneOwner,
    /// At rest, connected nodes know no different verdicts on one incarnation.
    OneVerdict,
    /// At rest, at most one side of a partition holds leases, once the cluster has formed.
    OneSide,
    /// At rest, a connected majority holds leases, and owns the sessions of all nodes that it knows.
    MajorityServes,
}

impl Invariant {
    pub const ALL: &[Self] = &[Self::OneOwner, Self::OneVerdict, Self::OneSide, Self::MajorityServes];
}

impl World {
    /// Returns the owner of each opener's session, according to `process`.
    pub(crate) fn session_owners(&self, process: &Process) -> Vec<NodeRef> {
        let position = Position::for_session(Nonce(Default::default()));
        self.openers.iter().map(|opener| process.lease.succession().owner(*opener, position).node).collect()
    }

    pub(crate) fn check_owners(&mut self) {
        let mut owners = vec![0; self.openers.len()];
        for process in self.lease_holders() {
            for (count, owner) in owners.iter_mut().zip(self.session_owners(process)) {
                *count += u8::from(owner == process.me());
            }
        }
        if owners.iter().any(|count| *count > 1) {
            self.violations.insert(Invariant::OneOwner);
        }
        let has_formed = self.lease_holders().any(|process| process.lists_active(self.founders));
        self.has_formed |= has_formed;
    }

    /// A restarted majority that meets no other node can't tell a partition from a restart of the whole cluster.
    pub(crate) fn check_assumptions(&mut self) {
        let has_survivor = self.processes().any(|process| process.has_history);
        let restarted = self.processes().filter(|process| !process.has_history).count();
        let has_new_cluster =
            restarted * 2 > self.founders && self.lease_holders().any(|process| !process.has_history);
        self.breaks_assumption |= has_survivor && has_new_cluster;
    }

    /// A new host may count once it has met a node with a lease, or half of the hosts that count.
    pub(crate) fn track_membership(&mut self) {
        for index in 0..self.hosts.len() {
            let host = &self.hosts[index];
            let Some(process) = host.process.as_ref().filter(|_| host.membership != Membership::Certain)
            else {
                continue;
            };
            let side = Vec::from_iter(self.side(host.is_cut_off));
            let meets_lease =
                side.iter().flat_map(|host| &host.process).any(|other| other.has_lease(self.now));
            let meets_half = side.iter().filter(|host| host.may_count()).count() * 2 >= self.count_members();
            if process.has_lease(self.now) {
                self.hosts[index].membership = Membership::Certain;
            } else if meets_lease || meets_half {
                self.hosts[index].membership = Membership::Possible;
            }
        }
    }

    /// Returns the running hosts on one side of the partition.
    fn side(&self, is_cut_off: bool) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(move |host| host.is_cut_off == is_cut_off && host.process.is_some())
    }

    fn count_members(&self) -> usize {
        self.hosts.iter().filter(|host| host.may_count()).count()
    }

    fn is_majority(&self, is_cut_off: bool) -> bool {
        let members = self.side(is_cut_off).filter(|host| host.membership == Membership::Certain);
        let staying =
            members.flat_map(|host| &host.process).filter(|process| process.phase != Phase::Draining);
        staying.count() * 2 > self.count_members()
    }

    /// A majority that has come to rest has ended the seats of vanished hosts, down to three.
    fn dismiss_vanished_hosts(&mut self) {
        if !self.is_majority(false) && !self.is_majority(true) {
            return;
        }
        let surplus = self.count_members().saturating_sub(3);
        let vanished = self.hosts.iter_mut().filter(|host| host.has_vanished && host.may_count());
        for host in vanished.take(surplus) {
            host.membership = Membership::Outside;
        }
    }

    pub(crate) fn check_at_rest(&mut self) {
        let sides = [false, true]
            .map(|is_cut_off| Vec::from_iter(self.side(is_cut_off).flat_map(|host| &host.process)));
        let has_lease = |side: &Vec<&Process>| side.iter().any(|process| process.has_lease(self.now));
        let is_split = sides.iter().all(has_lease);
        let majority =
            [false, true].into_iter().zip(&sides).find(|(is_cut_off, _)| self.is_majority(*is_cut_off));
        let is_stuck = !self.lacks_nodes && majority.is_some_and(|(_, side)| !self.serves_all_sessions(side));
        let results = [
            (Invariant::OneSide, is_split && self.has_formed),
            // Two sides that form apart are two clusters.
            (Invariant::MajorityServes, is_stuck && !is_split),
            (Invariant::OneVerdict, sides.iter().any(|side| has_conflicting_verdicts(side))),
        ];
        let violated = results.into_iter().filter(|(_, is_violated)| *is_violated);
        self.violations.extend(violated.map(|(invariant, _)| invariant));
        self.lacks_nodes = !self.has_formed;
        self.dismiss_vanished_hosts();
    }

    fn serves_all_sessions(&self, side: &[&Process]) -> bool {
        side.iter().all(|process| {
            // A session gets 404 if none of the nodes has ever heard of its owner's name.
            let is_served = |owner: &NodeRef| {
                side.iter().any(|other| other.me() == *owner) || !process.gossip.contains_key(&owner.tag)
            };
            process.phase == Phase::Active
                && process.has_lease(self.now)
                && self.session_owners(process).iter().all(is_served)
        })
    }
}

impl Host {
    fn may_count(&self) -> bool {
        matches!(self.membership, Membership::Possible | Membership::Certain)
    }
}

fn has_conflicting_verdicts(side: &[&Process]) -> bool {
    let mut verdicts = Vec::from_iter(side.iter().flat_map(|process| process.lease.succession().verdicts()));
    verdicts.sort_by_key(|verdict| verdict.over);
    verdicts.windows(2).any(|pair| pair[0].over == pair[1].over && pair[0].heirs != pair[1].heirs)
}
