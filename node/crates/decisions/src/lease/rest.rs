//! Decides when the lease needs no ticks between two beats, so that an idle node can sleep.

use super::roster::LeasePeer;
use super::{BEAT_INTERVAL, Lease, Ms, UNRESPONSIVE_AFTER};
use proto::id::NodeRef;
use proto::wire::Phase;

impl Lease {
    /// Returns whether ticks would only send beats during the next [`BEAT_INTERVAL`]. Any input can end the rest.
    ///
    /// The rest ends long before a silence can justify a verdict, so failures are timed with frequent ticks.
    pub fn is_at_rest(&self, now: Ms) -> bool {
        let has_desired_witnesses = self.own.is_settled()
            && self.own.set.witnesses == self.desired.witnesses
            && self.eligible_witnesses(now).eq(self.desired.candidates.iter().copied());
        has_desired_witnesses
            && !self.is_leaving
            && self.effects.is_empty()
            && self.proposals.is_empty()
            && self.may_serve(now + BEAT_INTERVAL)
            && !self.roster.peers.iter().any(|(node, peer)| self.is_in_doubt(*node, peer, now))
    }

    pub fn is_beat_due(&self, now: Ms) -> bool {
        now >= self.own.next_beat
    }

    /// Makes the next tick send beats, even if the caller's timer is slightly early. An early beat is always safe.
    pub fn request_beat(&mut self) {
        self.own.next_beat = 0;
    }

    /// Returns whether `node` may soon need a verdict.
    fn is_in_doubt(&self, node: NodeRef, peer: &LeasePeer, now: Ms) -> bool {
        let is_probed = self.probed.contains_key(&node);
        if self.roster.gone.contains_key(&node) {
            return is_probed || self.proposal_time(node, peer, now).is_some();
        }

        let is_witnessed = peer.set.as_ref().is_some_and(|set| set.witnesses.contains(&self.me()));
        let is_overdue =
            (is_probed || is_witnessed) && now.saturating_sub(self.last_contact(node)) > UNRESPONSIVE_AFTER;
        let is_suspected =
            is_overdue || peer.acceptor.is_fencing() || self.roster.listed.get(&node) == Some(&Phase::Dead);
        peer.refusals.is_some() || (is_suspected && !self.roster.succession.has_verdict(node))
    }
}
