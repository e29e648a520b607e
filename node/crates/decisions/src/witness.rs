//! Witness sets and their quorums. A node's witnesses renew its lease, decide its verdict, and become its heirs. Only
//! the node itself changes its set.

use super::zones::{self, ZONES_MIN};
use proto::id::{NodeRef, Tag, Zone};
use proto::protocol::{Ms, WITNESSES_MAX};
use proto::wire::{Electorate, WitnessSet};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// The voting rules of a [`WitnessSet`].
pub trait Quorum {
    /// Returns the distinct voters of the current and the previous membership.
    fn voters(&self) -> Vec<NodeRef>;

    fn has_quorum(&self, voted: impl Fn(NodeRef) -> bool) -> bool;

    /// Returns until when a quorum lasts, if each node's vote counts until its `expiry`.
    fn quorum_until(&self, expiry: impl Fn(NodeRef) -> Ms) -> Ms;

    /// Returns whether the nodes that `voted` form a quorum. If too many witnesses are `gone` for a quorum, all
    /// remaining witnesses and `living` nodes must have voted instead.
    fn is_decided(
        &self,
        voted: impl Fn(NodeRef) -> bool,
        gone: impl Fn(NodeRef) -> bool,
        living: impl Iterator<Item = NodeRef>,
    ) -> bool;
}

impl Quorum for WitnessSet {
    fn voters(&self) -> Vec<NodeRef> {
        let mut all = self.witnesses.clone();
        all.extend(self.before.iter().flatten());
        all.sort_unstable();
        all.dedup();
        all
    }

    fn has_quorum(&self, voted: impl Fn(NodeRef) -> bool) -> bool {
        is_majority(&self.witnesses, &voted)
            && self.before.as_ref().is_none_or(|before| is_majority(before, &voted))
    }

    fn quorum_until(&self, expiry: impl Fn(NodeRef) -> Ms) -> Ms {
        let before = self.before.as_ref().map_or(Ms::MAX, |before| majority_until(before, &expiry));
        majority_until(&self.witnesses, &expiry).min(before)
    }

    fn is_decided(
        &self,
        voted: impl Fn(NodeRef) -> bool,
        gone: impl Fn(NodeRef) -> bool,
        mut living: impl Iterator<Item = NodeRef>,
    ) -> bool {
        if self.has_quorum(|node| !gone(node)) {
            return self.has_quorum(voted);
        }
        self.voters().into_iter().all(|node| gone(node) || voted(node))
            && living.all(|node| gone(node) || voted(node))
    }
}

/// The voting rules of an [`Electorate`].
pub trait SeatQuorum {
    fn has_quorum(&self, voted: impl Fn(Tag) -> bool) -> bool {
        self.quorum_until(|tag| voted(tag).into()) > 0
    }

    /// Returns until when a quorum lasts, if each seat's vote counts until its `expiry`.
    fn quorum_until(&self, expiry: impl Fn(Tag) -> Ms) -> Ms;
}

impl SeatQuorum for Electorate {
    fn quorum_until(&self, expiry: impl Fn(Tag) -> Ms) -> Ms {
        if self.has_tie_break {
            return majority_until(&self.seats, expiry);
        }
        lower_median(self.seats.iter().copied().map(expiry).collect())
    }
}

/// Agrees with [`is_majority`]: that rule's extra weight acts like a second vote of the lowest voter.
fn majority_until<Voter: Copy + Ord>(voters: &[Voter], expiry: impl Fn(Voter) -> Ms) -> Ms {
    let lowest = voters.iter().min().filter(|_| voters.len().is_multiple_of(2));
    lower_median(voters.iter().chain(lowest).copied().map(expiry).collect())
}

/// Returns the time until which more than half of the votes last.
fn lower_median(mut expiries: Vec<Ms>) -> Ms {
    expiries.sort_unstable();
    expiries.get(expiries.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

/// Returns whether the voters have more than half of the weight. In an even set the lowest node weighs 1.5, so that one
/// side of an even split survives.
fn is_majority(witnesses: &[NodeRef], voted: impl Fn(NodeRef) -> bool) -> bool {
    let lowest = witnesses.iter().min().filter(|_| witnesses.len().is_multiple_of(2));
    let weight = |node: &NodeRef| if Some(node) == lowest { 3 } else { 2 };
    let total: usize = witnesses.iter().map(weight).sum();
    let votes: usize = witnesses.iter().filter(|node| voted(**node)).map(weight).sum();
    votes * 2 > total
}

/// Chooses the witnesses of `me`: itself and up to six others. Uses rendezvous hashing (Thaler and Ravishankar, 1998),
/// so that a join or leave changes few sets.
///
/// With nodes in three or more zones, the witnesses outside any one zone are a quorum. If the zones are uneven, that
/// takes a smaller set.
pub fn choose<'a>(
    me: NodeRef,
    others: impl Iterator<Item = NodeRef>,
    zone_of: impl Fn(NodeRef) -> Option<&'a Zone>,
) -> Vec<NodeRef> {
    let mut ranked: Vec<_> = others.filter(|node| node.tag != me.tag).collect();
    ranked.sort_by_cached_key(|node| (rank(me.tag, *node), *node));

    // Number the nodes within each zone by rank: the best node gets seat 0, the next one seat 1, and so on.
    let mut seats_taken: BTreeMap<&Zone, usize> = BTreeMap::new();
    let mut seated = Vec::new();
    for node in std::iter::once(me).chain(ranked) {
        let seat = zone_of(node)
            .map_or(0, |zone| *seats_taken.entry(zone).and_modify(|last| *last += 1).or_insert(0));
        seated.push((seat, node));
    }

    let has_enough_zones = seated.iter().filter(|(seat, _)| *seat == 0).count() >= ZONES_MIN;
    seated.sort_by_key(|(seat, _)| *seat); // stable, so the rank decides among equal seats
    let mut chosen: Vec<_> = seated.into_iter().take(WITNESSES_MAX).map(|(_, node)| node).collect();
    while has_enough_zones && is_half_in_one_zone(&chosen, &zone_of) {
        chosen.pop();
    }
    chosen.sort_unstable();
    chosen
}

/// Returns whether [`choose`] leaves out some of these nodes, so that the others survive the loss of their zone.
pub(super) fn has_dominant_zone<'a>(nodes: &[Tag], zone_of: impl Fn(Tag) -> Option<&'a Zone>) -> bool {
    let is_first_in_zone = |index: &usize| {
        nodes[..*index].iter().all(|earlier| !zones::is_same_zone(zone_of(*earlier), zone_of(nodes[*index])))
    };
    is_half_in_one_zone(nodes, &zone_of) && (0..nodes.len()).filter(is_first_in_zone).count() >= ZONES_MIN
}

fn is_half_in_one_zone<'a, Node: Copy>(nodes: &[Node], zone_of: impl Fn(Node) -> Option<&'a Zone>) -> bool {
    nodes.iter().any(|node| {
        let in_zone = nodes.iter().filter(|other| zones::is_same_zone(zone_of(*node), zone_of(**other)));
        in_zone.count() * 2 >= nodes.len()
    })
}

/// Returns the rendezvous hash of `node` as a witness of `subject`; lower comes first.
pub(super) fn rank(subject: Tag, node: NodeRef) -> u64 {
    let mut bytes = [0; 8];
    bytes[..4].copy_from_slice(&subject.0.to_be_bytes());
    bytes[4..].copy_from_slice(&node.tag.0.to_be_bytes());
    xxh3_64(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::id::Incarnation;

    fn nodes(count: u32) -> Vec<NodeRef> {
        (1..=count).map(|tag| NodeRef { tag: Tag(tag), inc: Incarnation(1) }).collect()
    }

    fn set(count: u32) -> WitnessSet {
        WitnessSet { ver: 1, witnesses: nodes(count), before: None, is_handing_over: false }
    }

    fn voted(tags: &[u32]) -> impl Fn(NodeRef) -> bool {
        move |node| tags.contains(&node.tag.0)
    }

    #[test]
    fn two_quorums_always_overlap() {
        for count in 1..=7u32 {
            let all: Vec<_> = (0..1u32 << count).collect();
            let is_quorum = |votes: u32| set(count).has_quorum(|node| votes >> (node.tag.0 - 1) & 1 == 1);
            let quorums: Vec<_> = all.into_iter().filter(|votes| is_quorum(*votes)).collect();
            assert!(quorums.iter().all(|one| quorums.iter().all(|other| one & other != 0)), "{count}");
            assert!(is_quorum((1 << count) - 1));
        }
    }

    #[test]
    fn lowest_node_breaks_ties_in_even_sets() {
        assert!(set(2).has_quorum(voted(&[1])));
        assert!(!set(2).has_quorum(voted(&[2])));
        assert!(set(4).has_quorum(voted(&[1, 4])));
        assert!(!set(4).has_quorum(voted(&[3, 4])));
    }

    #[test]
    fn joint_set_needs_majority_of_both_memberships() {
        let joint = WitnessSet {
            ver: 2,
            witnesses: nodes(3),
            before: Some(nodes(5)[2..].to_vec()),
            is_handing_over: false,
        };
        assert!(!joint.has_quorum(voted(&[1, 2])));
        assert!(!joint.has_quorum(voted(&[4, 5])));
        assert!(joint.has_quorum(voted(&[2, 3, 4])));
    }

    #[test]
    fn all_live_nodes_decide_when_quorum_is_impossible() {
        let three = set(3);
        let decided = |votes: &[u32], gone: &[u32], living: u32| {
            three.is_decided(voted(votes), voted(gone), nodes(living).into_iter())
        };
        assert!(decided(&[2, 3], &[1], 3));
        assert!(!decided(&[3], &[1], 3), "the second one can still be asked");
        assert!(decided(&[3], &[1, 2], 3));
        assert!(!decided(&[3], &[1, 2], 5), "two live nodes have not voted");
        assert!(decided(&[3, 4, 5], &[1, 2], 5));
    }

    #[test]
    fn witness_set_is_bounded_and_stable_under_joins() {
        let many = nodes(100);
        let me = many[0];
        let before = choose(me, many[..99].iter().copied(), |_| None);
        let after = choose(me, many.iter().copied(), |_| None);
        assert_eq!(before.len(), WITNESSES_MAX);
        assert!(before.contains(&me));
        assert!(before.iter().filter(|node| !after.contains(node)).count() <= 1);
        assert_eq!(choose(me, nodes(3).into_iter(), |_| None), nodes(3));
    }

    proptest! {
        #[test]
        fn witnesses_outside_any_zone_are_a_quorum(sizes in proptest::collection::vec(1usize..21, 3..6)) {
            let names = sizes.iter().enumerate().flat_map(|(zone, size)| vec![zone.to_string(); *size]);
            let zones: Vec<Zone> = names.map(|name| name.parse().expect("a zone")).collect();
            let zone_of = |node: NodeRef| zones.get(node.tag.0 as usize - 1);
            let all = nodes(zones.len() as u32);
            for me in &all {
                let witnesses = choose(*me, all.iter().copied(), zone_of);
                prop_assert!(witnesses.contains(me));
                prop_assert!(witnesses.len() == WITNESSES_MAX || sizes.iter().any(|size| *size < 3));
                for lost in &zones {
                    prop_assert!(is_majority(&witnesses, |node| zone_of(node) != Some(lost)));
                }
            }
        }
    }

    #[test]
    fn two_zones_give_a_full_witness_set_that_spans_both() {
        let zones: [Zone; 2] = ["a", "b"].map(|name| name.parse().expect("a zone"));
        let all = nodes(20);
        let witnesses =
            choose(all[0], all.iter().copied(), |node| Some(&zones[usize::from(node.tag.0 == 20)]));
        assert_eq!(witnesses.len(), WITNESSES_MAX);
        assert!(witnesses.contains(&all[19]));
    }

    #[test]
    fn majority_lasts_while_its_votes_do() {
        for len in 1..=WITNESSES_MAX as u32 {
            let nodes = Vec::from_iter((0..len).map(|tag| NodeRef { tag: Tag(tag), inc: Incarnation(1) }));
            for digits in 0..3_u64.pow(len) {
                let expiry = |node: NodeRef| digits / 3_u64.pow(node.tag.0) % 3;
                let expected = (0..3).rfind(|until| is_majority(&nodes, |node| expiry(node) >= *until));
                assert_eq!(Some(majority_until(&nodes, expiry)), expected);
            }
        }
    }
}
