//! Decides when the lease needs no ticks between two beats, so that an idle node can sleep.

use super::roster::LeasePeer;
use super::{BEAT_INTERVAL, Lease, Ms, UNRESPONSIVE_AFTER};
use proto::id::NodeRef;
use proto::wire::Phase;

/// Returns whether ticks would only send beats during the next [`BEAT_INTERVAL`]. Any input can end this idle state.
///
/// The idle state ends long before a silence can justify a verdict, so failures are timed with frequent ticks.
pub fn is_idle(lease: &Lease, now: Ms) -> bool {
    let has_desired_witnesses = lease.own.is_settled()
        && lease.own.set.witnesses == lease.desired.witnesses
        && lease.roster.eligible_witnesses(&lease.own, now).eq(lease.desired.candidates.iter().copied());
    has_desired_witnesses
        && !lease.is_leaving
        && lease.own.next_beat > 0
        && lease.effects.is_empty()
        && lease.proposals.is_empty()
        && now + BEAT_INTERVAL < lease.in_contact_until()
        && !lease.roster.peers.iter().any(|(node, peer)| is_in_doubt(lease, *node, peer, now))
}

pub fn is_beat_due(lease: &Lease, now: Ms) -> bool {
    now >= lease.own.next_beat
}

/// Makes the next tick send beats, even if the caller's timer is slightly early. An early beat is always safe.
pub fn request_beat(lease: &mut Lease) {
    lease.own.next_beat = 0;
}

/// Returns whether `node` may soon need a verdict.
fn is_in_doubt(lease: &Lease, node: NodeRef, peer: &LeasePeer, now: Ms) -> bool {
    let is_probed = lease.probed.contains_key(&node);
    if lease.roster.gone.contains_key(&node) {
        let may_exit = peer.refusals.is_some() && !lease.is_gone(node);
        return is_probed || may_exit || lease.proposal_time(node, peer, now).is_some();
    }

    let is_witnessed = peer.set.as_ref().is_some_and(|set| set.witnesses.contains(&lease.me()));
    let is_overdue =
        (is_probed || is_witnessed) && now.saturating_sub(lease.last_contact(node)) > UNRESPONSIVE_AFTER;
    let is_suspected =
        is_overdue || peer.acceptor.is_fencing() || lease.roster.listed.get(&node) == Some(&Phase::Dead);
    peer.refusals.is_some() || (is_suspected && !lease.roster.succession.has_verdict(node))
}
