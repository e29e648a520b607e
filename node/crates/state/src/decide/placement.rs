//! Chooses the holders of an idle state.

use crate::network::StatePeer;
use proto::id::{NodeName, NodeRef};
use proto::wire::{StateHead, StateId};
use ringway_decisions::records::STANDBYS;
use ringway_decisions::zones;

/// Returns the sort key of a candidate for holding a copy. Former holders come first, since they lack the fewest
/// chunks. Rendezvous hashing orders the other nodes.
pub fn rank(id: StateId, holders: &[NodeName], peer: &StatePeer) -> (bool, u64) {
    (!holders.contains(&peer.name), xxhash_rust::xxh3::xxh3_64_with_seed(&id.0, peer.node.tag.0.into()))
}

/// Chooses a state's next holders, preferring the `present` ones. `nodes` and the result begin with this node, which
/// does not count as a copy while it drains.
pub(crate) fn next_holders<'a>(
    id: StateId,
    head: &StateHead,
    present: &[NodeRef],
    nodes: &'a [StatePeer],
) -> Vec<&'a StatePeer> {
    let mut candidates: Vec<_> = nodes[1..].iter().filter(|peer| peer.is_active).collect();
    candidates.sort_by_key(|peer| (!present.contains(&peer.node), rank(id, &head.holders, peer)));
    let mut candidates = candidates.into_iter();

    let mut holders = vec![&nodes[0]];
    if nodes[0].is_draining {
        holders.extend(candidates.next());
    }
    let zone = holders[holders.len() - 1].zone.as_ref();
    let candidates = candidates.map(|peer| (peer, peer.zone.as_ref()));
    holders.extend(zones::pick_across_zones(zone, candidates, STANDBYS));
    holders
}
