//! The invariants of a lasting division: its majority serves, and its minority does not.

use crate::process::Process;
use crate::world::World;
use std::collections::BTreeMap;

impl World {
    /// Records the hosts that have joined, and when a node is ready and lists all hosts as active.
    pub(crate) fn observe_forming(&mut self, host: usize) {
        if self.checker.has_formed && self.checker.joined.contains(&host) {
            return;
        }
        let Some(process) = self.running(host).filter(|process| process.may_serve(self.now)) else { return };
        self.checker.has_formed |= process.view.active().count() == self.plan.nodes;
        self.checker.joined.insert(host);
    }

    /// Follows the latest era that has a lease. The verdicts that only nodes of earlier eras know are void.
    pub(crate) fn observe_era(&mut self, host: usize) {
        let Some(process) = self.running(host) else { return };
        let era = process.lease.era();
        if era == self.checker.era || !process.may_serve(self.now) {
            return;
        }
        self.checker.era = era;
        let members = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let members = members.filter(|process| process.lease.era() == era);
        let verdicts = members.flat_map(|process| process.lease.succession().verdicts());
        let verdicts = BTreeMap::from_iter(verdicts.map(|verdict| (verdict.over, verdict.heirs)));
        let earlier = self.checker.verdicts.clone();
        self.checker.forget_verdicts(|over| verdicts.get(&over) == earlier.get(&over));
        self.checker.verdicts = verdicts;
    }

    /// Checks I30 and I31, long after the last change.
    pub(crate) fn check_division(&mut self) {
        let running = Vec::from_iter((0..self.hosts.len()).filter_map(|host| self.running(host)));
        let is_linked = |one: &Process, other: &Process| {
            one.pid == other.pid || self.net.is_up_both_ways(one.pid.host, other.pid.host, self.now)
        };
        let is_in_majority = |process: &Process| {
            let linked = running.iter().filter(|other| is_linked(process, other));
            linked.filter(|other| self.checker.joined.contains(&other.pid.host)).count() * 2 > self.plan.nodes
        };
        let (leased, parked): (Vec<&Process>, Vec<_>) = running.iter().partition(|it| it.may_serve(self.now));

        let is_split = leased.iter().any(|one| leased.iter().any(|other| !is_linked(one, other)));
        let stuck =
            parked.into_iter().find(|process| is_in_majority(process)).map(|process| process.pid.host);
        if is_split && self.checker.has_formed {
            self.report_violation("I31", "both sides of a partition hold leases".to_owned());
        }
        if let Some(host) = stuck {
            self.report_violation(
                "I30",
                format!("{} is parked, though it reaches a majority", self.names[host]),
            );
        }
    }
}
