//! What must hold in every schedule, and the assumption under which it can.

use crate::process::Process;
use crate::world::World;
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

    pub(crate) fn check_at_rest(&mut self) {
        let sides = [false, true].map(|is_cut_off| {
            let hosts = self.hosts.iter().filter(|host| host.is_cut_off == is_cut_off);
            Vec::from_iter(hosts.filter_map(|host| host.process.as_ref()))
        });
        let has_lease = |side: &Vec<&Process>| side.iter().any(|process| process.has_lease(self.now));
        let is_split = sides.iter().all(has_lease);
        let is_majority = |side: &&Vec<&Process>| {
            side.iter().filter(|process| process.phase != Phase::Draining).count() * 2 > self.hosts.len()
        };
        let is_stuck =
            !self.lacks_nodes && sides.iter().filter(is_majority).any(|side| !self.serves_all_sessions(side));
        let results = [
            (Invariant::OneSide, is_split && self.has_formed),
            // Two sides that form apart are two clusters.
            (Invariant::MajorityServes, is_stuck && !is_split),
            (Invariant::OneVerdict, sides.iter().any(|side| has_conflicting_verdicts(side))),
        ];
        let violated = results.into_iter().filter(|(_, is_violated)| *is_violated);
        self.violations.extend(violated.map(|(invariant, _)| invariant));
        self.lacks_nodes = !self.has_formed;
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

fn has_conflicting_verdicts(side: &[&Process]) -> bool {
    let mut verdicts = Vec::from_iter(side.iter().flat_map(|process| process.lease.succession().verdicts()));
    verdicts.sort_by_key(|verdict| verdict.over);
    verdicts.windows(2).any(|pair| pair[0].over == pair[1].over && pair[0].heirs != pair[1].heirs)
}
