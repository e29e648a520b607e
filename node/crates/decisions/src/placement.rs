//! Chooses the opener of a new session, and draws an id that hashes to it.
//!
//! Load is balanced only here, never by moving live sessions.

use super::ring::{Position, Ring};
use proto::id::{NodeRef, Nonce};

/// A node keeps a new session while its load stays within 5/4 of the mean (consistent hashing with bounded loads,
/// Mirrokni et al., 2017).
const LOAD_BOUND: (u64, u64) = (5, 4);

/// The greatest distance of a session from the session that it follows. Finding such a position takes 2^18 hashes on
/// average. One of a new node's 128 points falls between the two with a probability of 128 × 2^-20, or 1 in 8,192.
const DISTANCE_MAX: u64 = 1 << 45;
/// 32 times the average. Exceeded only if points of the ring enclose the leader closely.
const HASHES_MAX: u32 = 1 << 23;

/// Chooses an opener among the ring's nodes: `me` while within the load bound, else the less loaded of
/// two drawn at random (Mitzenmacher's power of two choices). `sessions(i)` is the load of the ring's
/// i-th node, `usable(i)` whether it may be chosen.
pub fn choose_opener(
    me: NodeRef,
    ring: &Ring,
    sessions: impl Fn(usize) -> u32,
    usable: impl Fn(usize) -> bool,
    random: [u64; 2],
) -> Option<NodeRef> {
    let nodes = ring.nodes();
    let usable_indices = || (0..nodes.len()).filter(|index| usable(*index));
    let (count, total) =
        usable_indices().fold((0, 0), |(n, sum), index| (n + 1, sum + u64::from(sessions(index))));
    if count == 0 {
        return None;
    }
    if let Some(own_index) = usable_indices().find(|index| nodes[*index] == me) {
        let bound = (LOAD_BOUND.0 * (total + 1)).div_ceil(LOAD_BOUND.1 * count);
        if u64::from(sessions(own_index)) < bound {
            return Some(me);
        }
    }
    let drawn =
        random.map(|number| usable_indices().nth((number % count) as usize).expect("drawn below the count"));
    drawn.into_iter().min_by_key(|index| sessions(*index)).map(|index| nodes[index])
}

/// Draws nonces until one hashes to `opener`, which takes as many draws as there are nodes on average.
///
/// Returns an arbitrary nonce if `opener` is not on the ring (it is draining alone), or after 64 times the expected
/// number of draws (probability e^-64). That is harmless: the opener is sealed in the id, and the ring position only
/// determines where copies go.
pub fn draw_nonce(ring: &Ring, opener: NodeRef, mut generate: impl FnMut() -> Nonce) -> Nonce {
    if !ring.nodes().contains(&opener) {
        return generate();
    }
    let mut nonce = generate();
    for _ in 0..64 * ring.nodes().len() {
        if ring.owner(Position::for_session(nonce)) == Some(opener) {
            break;
        }
        nonce = generate();
    }
    nonce
}

/// Derives a nonce from `random` that is next to `leader` on the ring. Two such sessions at one node have the same heirs,
/// so they stay together through drains and takeovers.
pub fn draw_nonce_beside(ring: &Ring, leader: Nonce, random: Nonce) -> Nonce {
    let (target, mut nonce) = (Position::for_session(leader), random);
    let [first, second, third, fourth, ..] = random.0;
    for count in 0..HASHES_MAX {
        nonce.0[..4]
            .copy_from_slice(&(u32::from_le_bytes([first, second, third, fourth]) ^ count).to_le_bytes());
        let position = Position::for_session(nonce);
        if position.0.abs_diff(target.0) <= DISTANCE_MAX && ring.are_adjacent(position, target) {
            break;
        }
    }
    nonce
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::View;
    use crate::view::tests::node_info;
    use proptest::prelude::*;
    use proto::wire::Phase;

    fn ring(count: usize) -> Ring {
        let names = (0..count).map(|index| node_info(&format!("n{index:04}"), 1, Phase::Active));
        Ring::new(&View::new(names.collect()))
    }

    /// Returns a deterministic SplitMix64 generator (Steele, Lea and Flood, 2014).
    fn random(mut state: u64) -> impl FnMut() -> u64 {
        move || {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut z = state;
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ (z >> 31)
        }
    }

    #[test]
    fn session_stays_at_entry_node_within_load_bound() {
        let ring = ring(3);
        let me = ring.nodes()[0];
        assert_eq!(choose_opener(me, &ring, |_| 0, |_| true, [1, 2]), Some(me), "an empty cluster");
        let chosen = choose_opener(me, &ring, |index| [12, 10, 10][index], |_| true, [1, 2]);
        assert_eq!(chosen, Some(me), "within 1.25 of the mean");
        let other = choose_opener(me, &ring, |index| [20, 10, 9][index], |_| true, [1, 2]);
        assert_eq!(other, Some(ring.nodes()[2]), "over it: the less loaded of the two drawn");
    }

    #[test]
    fn only_usable_nodes_are_chosen() {
        let ring = ring(3);
        let me = ring.nodes()[0];
        assert_eq!(choose_opener(me, &ring, |_| 0, |index| index == 2, [7, 8]), Some(ring.nodes()[2]));
        assert_eq!(choose_opener(me, &ring, |_| 0, |_| false, [7, 8]), None);
    }

    #[test]
    fn arrivals_at_one_node_stay_within_load_bound() {
        let ring = ring(5);
        let me = ring.nodes()[3];
        let mut load = [0u32; 5];
        let mut generate = random(1);
        for _ in 0..5_000 {
            let opener = choose_opener(me, &ring, |index| load[index], |_| true, [generate(), generate()])
                .expect("somebody");
            load[ring.nodes().iter().position(|node| *node == opener).expect("on the ring")] += 1;
        }
        assert!(load.iter().all(|sessions| *sessions <= 1_250 + 1), "1.25 x the mean of 1,000: {load:?}");
    }

    proptest! {
        #[test]
        fn placement_picks_less_loaded_of_two_usable_nodes(
            nodes in proptest::collection::vec((0u32..50, any::<bool>()), 1..8),
            me in any::<proptest::sample::Index>(),
            random in any::<[u64; 2]>(),
        ) {
            let ring = ring(nodes.len());
            let me = me.index(nodes.len());
            let (load, usable) = (|index: usize| nodes[index].0, |index: usize| nodes[index].1);
            let candidates: Vec<usize> = (0..nodes.len()).filter(|index| usable(*index)).collect();
            let opener = choose_opener(ring.nodes()[me], &ring, load, usable, random);
            let opener = opener.map(|opener| ring.nodes().iter().position(|node| *node == opener).expect("on the ring"));
            prop_assert_eq!(opener.is_none(), candidates.is_empty());
            let Some(opener) = opener else { return Ok(()) };
            prop_assert!(usable(opener));
            let total: u32 = candidates.iter().map(|index| load(*index)).sum();
            // The paper's bound, including the new session, rounded up.
            let bound = (5 * (total + 1)).div_ceil(4 * candidates.len() as u32);
            if usable(me) && load(me) < bound {
                prop_assert_eq!(opener, me);
            } else {
                let drawn = random.map(|number| candidates[(number % candidates.len() as u64) as usize]);
                prop_assert!(drawn.contains(&opener));
                prop_assert!(drawn.iter().all(|index| load(opener) <= load(*index)));
            }
        }
    }

    #[test]
    fn new_session_id_hashes_to_its_opener_node() {
        let mut generate = random(2);
        let mut nonce = || {
            let mut bytes = [0; 12];
            bytes[..8].copy_from_slice(&generate().to_be_bytes());
            Nonce(bytes)
        };
        for count in [1, 2, 3, 50] {
            let ring = ring(count);
            for opener in ring.nodes() {
                let drawn = draw_nonce(&ring, *opener, &mut nonce);
                assert_eq!(ring.owner(Position::for_session(drawn)), Some(*opener));
            }
        }
        let stranger = node_info("stranger", 1, Phase::Active).node;
        draw_nonce(&ring(3), stranger, &mut nonce); // must terminate
    }

    #[test]
    fn follower_has_its_leaders_heirs_in_later_rings() {
        let (present, later) = (ring(3), ring(9));
        for byte in 0..10 {
            let leader = Nonce([byte; 12]);
            let follower = draw_nonce_beside(&present, leader, Nonce([100 + byte; 12]));
            let heirs = |nonce| Vec::from_iter(later.successors(Position::for_session(nonce)));
            assert!(follower != leader && heirs(follower) == heirs(leader));
        }
    }
}
