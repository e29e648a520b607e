//! Keeps a node's own lease: chooses its witnesses, and sends its beats.

use super::{BEAT_INTERVAL, Lease, LeaseRule, Ms, QUIET_PROBE_GAP, WitnessChoice, idle};
use crate::witness;
use proto::id::NodeRef;
use proto::wire::Phase;

impl Lease {
    pub(super) fn maintain_own_lease(&mut self, now: Ms) {
        let eligible: Vec<_> = self.roster.eligible_witnesses(&self.own, now).collect();
        if self.desired.chooser != self.me() || self.desired.candidates != eligible {
            let spans_zones = self.rules.enforces(LeaseRule::WitnessesSpanZones);
            let zone_of = |node: NodeRef| self.zones.get(&node.tag).filter(|_| spans_zones);
            let witnesses = witness::choose(self.me(), eligible.iter().copied(), zone_of);
            self.desired = WitnessChoice { chooser: self.me(), candidates: eligible, witnesses };
        }

        let digest = self.roster.succession.digest();
        let all_gone = &self.roster.gone;
        let latest = &self.roster.latest;
        let gone = |node: NodeRef| {
            all_gone.contains_key(&node) || latest.get(&node.tag).is_some_and(|inc| *inc > node.inc)
        };
        let living =
            self.roster.listed.keys().filter(|node| !self.roster.strangers.contains(node)).filter_map(
                |node| if gone(*node) { self.roster.later_incarnation(*node) } else { Some(*node) },
            );
        self.own.is_expelled &= living.clone().next().is_some();
        let awaited = self.own.is_expelled.then(|| living.clone()).into_iter().flatten();
        let living = living.chain([self.me()]);
        let joint = self.rules.enforces(LeaseRule::JointChange);
        let desired = &self.desired.witnesses;
        if !self.own.is_expelled {
            self.own.update_witnesses(self.me(), desired, gone, living.clone(), joint, now);
        }
        if self.is_leaving {
            self.own.freeze_heirs(desired, now);
            if self.rules.enforces(LeaseRule::SubstituteWitnesses) {
                self.own.update_substitute_witnesses(gone, living.clone());
            }
        }

        let refusing =
            self.roster.peers.iter().filter(|(_, peer)| peer.refusals.is_some()).map(|(node, _)| *node);
        // An unreachable node gets beats until it answers, unless gossip agrees that it is dead.
        let is_listed_alive =
            |node: &NodeRef| self.roster.listed.get(node).is_some_and(|phase| *phase != Phase::Dead);
        let unreachable: Vec<_> = self.own.unanswered.unreachable().filter(is_listed_alive).collect();
        let doubted = refusing.chain(unreachable).filter(|node| !gone(*node));
        let due = self.probed.iter().filter(|(node, probe)| {
            now <= probe.last + BEAT_INTERVAL || now >= self.own.last_acknowledged(**node) + QUIET_PROBE_GAP
        });
        let needs_seats = idle::is_beat_due(self, now) && self.counts_seats;
        let seated = if needs_seats { self.live_members() } else { Vec::new() };
        let probed = Vec::from_iter(due.map(|(node, _)| *node))
            .into_iter()
            .chain(doubted)
            .chain(awaited)
            .chain(seated);
        let messages = self.own.due_messages(self.me(), digest, gone, living, probed, now);
        self.send_all(messages);
    }

    /// Stops serving after being fenced, and proposes a verdict that names this node's next incarnation as its heir. If
    /// other heirs were already chosen, this node learns that verdict instead.
    pub(super) fn step_down(&mut self, now: Ms) {
        if !self.own.resigned {
            self.own.resigned = true;
            self.propose(self.me(), now);
        }
    }

    pub(super) fn send_beat(&mut self, to: NodeRef, now: Ms) {
        let beat = self.own.beat(to, self.roster.succession.digest(), now);
        self.send(to, beat);
    }
}
