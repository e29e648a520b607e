//! A node's role as a witness: acknowledges beats, stores witness sets, and gathers evidence of deaths.

use super::roster::LeasePeer;
use super::{Effect, Lease, LeaseRule, Ms, SILENCE_TIMEOUT};
use crate::witness::Quorum;
use proto::id::NodeRef;
use proto::wire::{LeaseMessageBody, WitnessSet};

/// How long a refusal stays valid. Refusals are reported at least this often while they last.
const REFUSAL_TTL: Ms = 2_500;

impl Lease {
    pub(super) fn on_beat(&mut self, from: NodeRef, sent: Ms, digest: u64, requested: Option<Ms>, now: Ms) {
        if let Some(verdict) = self.roster.succession.verdict(from) {
            return self.send(from, LeaseMessageBody::Verdicts(vec![verdict]));
        }
        let fences = self.rules.enforces(LeaseRule::AgreeingFences);
        let peer = self.roster.peer(from, now);
        if peer.acceptor.is_fencing() && fences {
            return self.send(from, LeaseMessageBody::Fenced);
        }

        // A duplicate or late beat is no proof of life, since it may be a replay, or come from a node that receives
        // nothing. It is still acknowledged, which extends no lease.
        if peer.beat.is_none_or(|latest| latest < sent) {
            peer.beat = Some(sent);
            peer.heard_at = now;
            // Without a lifeline, only silence reveals a crash, and a promise would delay that takeover.
            peer.promised = requested.filter(|_| peer.has_connected).unwrap_or(peer.promised);
        }

        let stored = peer.set.as_ref().map_or(0, |set| set.ver);
        let promised = peer.promised;
        self.majority.record_promise(from.tag, promised);
        let takeover_after = Some(promised);
        self.send(
            from,
            LeaseMessageBody::Acked { sent, stored, digest: self.roster.succession.digest(), takeover_after },
        );
        for verdicts in self.roster.sync_verdicts(from, digest) {
            self.send(from, verdicts);
        }
    }

    pub(super) fn store_witness_set(&mut self, from: NodeRef, set: &WitnessSet, now: Ms) {
        if self.roster.succession.has_verdict(from) {
            return;
        }
        if self.roster.may_lack_verdicts(now) && !set.has_quorum(|node| !self.roster.is_gone(node)) {
            return; // the sender will declare it again
        }

        let is_leaving = self.is_leaving || self.is_announced;
        let is_heir = set.is_handing_over && set.witnesses.contains(&self.me());
        let peer = self.roster.peer(from, now);
        // A draining node refuses to become the heir of another draining node, which must choose others. It remains an
        // heir where it already was one.
        let is_new = peer.set.as_ref().is_none_or(|stored| stored.ver < set.ver);

        // A draining node raises the version of its frozen set only to use substitute witnesses, or to unfreeze the
        // set. Neither adds an heir.
        let is_renewal =
            peer.set.as_ref().is_some_and(|stored| stored.is_handing_over && stored.ver + 1 == set.ver);
        if is_leaving && is_heir && is_new && !is_renewal {
            return;
        }

        // The proposal that this witness accepted was based on the stored set, so the set must not change.
        if peer.acceptor.is_fencing() {
            return self.send(from, LeaseMessageBody::Fenced);
        }
        if is_new {
            peer.set = Some(set.clone());
        }
        let ver = peer.set.as_ref().map_or(0, |set| set.ver);
        self.send(from, LeaseMessageBody::Stored { ver });
    }

    /// Returns whether this node's own observations justify accepting a verdict on `node`.
    pub(super) fn has_evidence_of_death(&self, node: NodeRef, now: Ms) -> bool {
        if !self.rules.enforces(LeaseRule::OwnEvidence) {
            return true;
        }
        self.roster.peers.get(&node).is_some_and(|peer| {
            // Check the cheap condition first: most nodes have just sent a beat.
            let is_silent = self.silence.is_silent_since(peer.heard_at, now)
                && now.saturating_sub(self.last_contact(node))
                    > self.silence.takeover_after(node.tag, peer.promised);
            // A clone of a host can take the name of a process that is only cut off.
            let may_have_lease = || {
                let is_promise_open = now <= peer.heard_at + peer.promised.max(SILENCE_TIMEOUT);
                let may_run = !peer.has_exited && self.rules.enforces(LeaseRule::AwaitNamesake);
                may_run && peer.beat.is_some() && is_promise_open
            };
            is_silent || peer.acceptor.is_fencing() || (self.roster.is_gone(node) && !may_have_lease())
        })
    }

    /// Marks nodes as dead that both refuse connections and ignore beats. This is the only way to detect new nodes that
    /// die before a lifeline is established.
    pub(super) fn detect_deaths_from_refusals(&mut self, now: Ms) {
        let is_gone = |(node, peer): (&NodeRef, &LeasePeer)| {
            let refusals =
                peer.refusals.filter(|refusals| now.saturating_sub(refusals.last) <= REFUSAL_TTL)?;
            // The node has been probed since its first refusal, so its silence since then counts as evidence.
            let is_silent = self.silence.is_silent_since(refusals.since.max(self.last_contact(*node)), now);
            (is_silent && now.saturating_sub(peer.heard_at) > peer.promised).then_some(*node)
        };
        let gone: Vec<_> =
            self.roster.peers.iter().filter_map(is_gone).filter(|node| !self.is_gone(*node)).collect();
        for node in gone {
            self.record_exit(node, now);
            self.effects.push(Effect::Gone(node));
        }
    }
}
