//! The consistent-hash ring over a view. No other module uses the `hashring` crate.
//!
//! Each node has 128 points. A key belongs to the first point at or after its position, and its successors are the
//! distinct nodes that follow. Positions are part of the protocol: two nodes that computed them differently could both
//! own a key.

use super::view::View;
use hashring::HashRing;
use proto::id::{NodeRef, Nonce, Tag};
use proto::protocol::POINTS_PER_NODE;
use std::hash::{BuildHasher, Hash, Hasher};
use xxhash_rust::xxh3::xxh3_64;

/// The number of positions on the ring.
const RING_SIZE: f64 = (1u128 << 64) as f64;

/// A position on the ring: a 64-bit XXH3 hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

impl Position {
    pub fn for_session(nonce: Nonce) -> Self {
        Self(xxh3_64(&nonce.0))
    }

    /// Returns the position of a client's affinity key: the value of a header, cookie or query parameter.
    pub fn for_key(key: &[u8]) -> Self {
        Self(xxh3_64(key))
    }

    /// Returns the position as a fraction from 0 to 1, for display.
    pub fn fraction(self) -> f64 {
        self.0 as f64 / RING_SIZE
    }

    fn for_point(tag: Tag, replica: u32) -> Self {
        let mut bytes = [0; 8];
        bytes[..4].copy_from_slice(&tag.0.to_be_bytes());
        bytes[4..].copy_from_slice(&replica.to_be_bytes());
        Self(xxh3_64(&bytes))
    }
}

impl Hash for Position {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0);
    }
}

/// One of a node's points on the ring. `node` is an index into the ring's nodes.
#[derive(Clone, Copy, Debug)]
struct Point {
    position: Position,
    node: u32,
}

impl Hash for Point {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.position.hash(state);
    }
}

/// A hasher that returns positions unchanged, since they are hashes already.
#[derive(Clone, Copy, Debug, Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("positions are written whole")
    }

    fn write_u64(&mut self, position: u64) {
        self.0 = position;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

impl BuildHasher for IdentityHasher {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        *self
    }
}

/// A range of the ring owned by one node: `(from, to]`, in fractions of the circle.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RingArc {
    pub from: f64,
    pub to: f64,
    pub owner: NodeRef,
}

/// The ring over the active nodes of one view, or over a node's heirs.
#[derive(Debug)]
pub struct Ring {
    nodes: Vec<NodeRef>,
    points: HashRing<Point, IdentityHasher>,
    /// The same points in ring order, for iterating successors. `hashring` can't: its iterator requires its own hasher,
    /// and `get_with_replicas` repeats nodes.
    sorted_points: Vec<Point>,
}

impl Ring {
    pub fn new(view: &View) -> Self {
        Self::from_nodes(view.active().map(|info| info.node).collect())
    }

    /// Builds the ring over exactly these nodes.
    pub fn from_nodes(nodes: Vec<NodeRef>) -> Self {
        let mut sorted_points: Vec<Point> = (0u32..)
            .zip(&nodes)
            .flat_map(|(node, node_ref)| (0..POINTS_PER_NODE).map(move |replica| (node, *node_ref, replica)))
            .map(|(node, node_ref, replica)| Point {
                position: Position::for_point(node_ref.tag, replica),
                node,
            })
            .collect();
        // A stable sort like `hashring`'s, so that both lists agree if two points collide.
        sorted_points.sort_by_key(|point| point.position);
        let mut points = HashRing::with_hasher(IdentityHasher::default());
        points.batch_add(sorted_points.clone());
        Self { nodes, points, sorted_points }
    }

    /// The nodes on the ring, sorted by name.
    pub fn nodes(&self) -> &[NodeRef] {
        &self.nodes
    }

    pub fn owner(&self, position: Position) -> Option<NodeRef> {
        self.points.get(&position).map(|point| self.nodes[point.node as usize])
    }

    /// Returns whether no point lies between two positions, which then have the same successors.
    pub fn are_adjacent(&self, first: Position, second: Position) -> bool {
        self.successors(first).next == self.successors(second).next
    }

    /// Iterates over all nodes once, in ring order starting at the owner of `position`.
    pub fn successors(&self, position: Position) -> Successors<'_> {
        let start = self.sorted_points.partition_point(|point| point.position < position);
        Successors { ring: self, next: start, left: self.sorted_points.len(), visited: Vec::new() }
    }

    /// Splits the circle from 0 to 1 into arcs by owner; an arc that wraps around zero becomes two. There is at most
    /// one more arc than points.
    pub fn arcs(&self) -> Vec<RingArc> {
        let mut arcs: Vec<RingArc> = Vec::new();
        let ends = self.sorted_points.iter().map(|point| (point.position.fraction(), point.node));
        let around_zero = self.sorted_points.first().map(|point| (1.0, point.node));
        let mut from = 0.0;
        for (to, node) in ends.chain(around_zero) {
            let owner = self.nodes[node as usize];
            match arcs.last_mut() {
                Some(last) if last.owner == owner => last.to = to,
                Some(_) | None => arcs.push(RingArc { from, to, owner }),
            }
            from = to;
        }
        arcs
    }

    /// Returns each node's share of the ring; the shares sum to 1.
    pub fn shares(&self) -> Vec<(NodeRef, f64)> {
        let mut arcs = vec![0u128; self.nodes.len()];
        let mut before = self.sorted_points.last().map_or(0, |point| point.position.0);
        for point in &self.sorted_points {
            // A point owns the arc that ends at it; the first one's arc wraps around zero.
            arcs[point.node as usize] += u128::from(point.position.0.wrapping_sub(before));
            before = point.position.0;
        }
        self.nodes.iter().zip(arcs).map(|(node, arc)| (*node, arc as f64 / RING_SIZE)).collect()
    }
}

/// An iterator over the distinct nodes that follow a position.
#[derive(Debug)]
pub struct Successors<'a> {
    ring: &'a Ring,
    next: usize,
    left: usize,
    visited: Vec<u32>,
}

impl Iterator for Successors<'_> {
    type Item = NodeRef;

    fn next(&mut self) -> Option<NodeRef> {
        while self.left > 0 && self.visited.len() < self.ring.nodes.len() {
            let point = self.ring.sorted_points[self.next % self.ring.sorted_points.len()];
            self.next += 1;
            self.left -= 1;
            if !self.visited.contains(&point.node) {
                self.visited.push(point.node);
                return Some(self.ring.nodes[point.node as usize]);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::tests::node_info;
    use proptest::prelude::*;
    use proto::wire::Phase;

    fn ring_of(names: &[&str]) -> Ring {
        Ring::new(&View::new(names.iter().map(|name| node_info(name, 1, Phase::Active)).collect()))
    }

    fn names(ring: &Ring, key: &str) -> Vec<NodeRef> {
        ring.successors(Position::for_key(key.as_bytes())).collect()
    }

    fn node(name: &str) -> NodeRef {
        node_info(name, 1, Phase::Active).node
    }

    fn nodes_with_tags(tags: &std::collections::BTreeSet<u32>) -> Vec<NodeRef> {
        tags.iter().map(|tag| NodeRef { tag: Tag(*tag), inc: proto::id::Incarnation(1) }).collect()
    }

    #[test]
    fn ring_positions_match_golden_values() {
        assert_eq!(Position::for_key(b"key"), Position(13_540_649_951_185_429_987));
        assert_eq!(Position::for_session(Nonce([9; 12])), Position(1998720844623657012));
        assert_eq!(Position::for_point(Tag(0x0102_0304), 5), Position(3942282689147866508));
        assert_eq!(names(&ring_of(&["a", "b", "c"]), "key"), [node("c"), node("a"), node("b")]);
    }

    #[test]
    fn empty_ring_has_no_owner() {
        let ring = ring_of(&[]);
        assert_eq!(ring.owner(Position(7)), None);
        assert_eq!(ring.successors(Position(7)).count(), 0);
        assert!(ring.shares().is_empty());
    }

    #[test]
    fn only_active_nodes_are_on_the_ring() {
        for phase in Phase::ALL {
            let ring =
                Ring::new(&View::new(vec![node_info("a", 1, Phase::Active), node_info("b", 1, phase)]));
            assert_eq!(ring.nodes().len(), if phase == Phase::Active { 2 } else { 1 }, "{phase}");
        }
    }

    #[test]
    fn join_moves_keys_only_to_new_node() {
        let before = ring_of(&["a", "b", "c"]);
        let after = ring_of(&["a", "b", "c", "d"]);
        let mut moved = 0;
        for key in 0..10_000u32 {
            let position = Position::for_key(&key.to_be_bytes());
            let (old, new) = (before.owner(position), after.owner(position));
            if old != new {
                assert_eq!(new, Some(node("d")));
                moved += 1;
            }
        }
        assert!((1_500..3_500).contains(&moved), "about a quarter of 10,000 keys: {moved}");
    }

    #[test]
    fn restart_keeps_ring_points() {
        let later =
            Ring::new(&View::new(vec![node_info("a", 9, Phase::Active), node_info("b", 1, Phase::Active)]));
        let before = ring_of(&["a", "b"]);
        for key in 0..1_000u32 {
            let position = Position::for_key(&key.to_be_bytes());
            assert_eq!(later.owner(position).map(|n| n.tag), before.owner(position).map(|n| n.tag));
        }
    }

    #[test]
    fn shares_match_key_distribution() {
        let ring = ring_of(&["a", "b", "c", "d", "e"]);
        let shares = ring.shares();
        assert!((shares.iter().map(|(_, share)| share).sum::<f64>() - 1.0).abs() < 1e-9);
        let keys = 50_000u32;
        for (node, share) in shares {
            let hits =
                (0..keys).filter(|k| ring.owner(Position::for_key(&k.to_be_bytes())) == Some(node)).count();
            let seen = hits as f64 / f64::from(keys);
            assert!((seen - share).abs() < 0.01, "{node}: share {share}, seen {seen}");
        }
        assert!((ring_of(&["a"]).shares()[0].1 - 1.0).abs() < 1e-9);
    }

    #[test]
    fn arcs_cover_the_circle_and_sum_to_the_shares() {
        let ring = ring_of(&["a", "b", "c", "d", "e"]);
        let arcs = ring.arcs();
        assert_eq!((arcs[0].from, arcs[arcs.len() - 1].to), (0.0, 1.0));
        assert!(arcs.windows(2).all(|two| two[0].to == two[1].from && two[0].owner != two[1].owner));
        for (node, share) in ring.shares() {
            let own = arcs.iter().filter(|arc| arc.owner == node);
            let sum: f64 = own.map(|arc| arc.to - arc.from).sum();
            assert!((sum - share).abs() < 1e-9, "{node}: {sum} of {share}");
        }

        for key in 0..1_000u32 {
            let position = Position::for_key(&key.to_be_bytes());
            let point = position.fraction();
            let arc =
                arcs.iter().find(|arc| arc.from < point && point <= arc.to).expect("the circle is covered");
            assert_eq!(Some(arc.owner), ring.owner(position));
        }

        let alone = ring_of(&["a"]).arcs();
        assert_eq!(alone, [RingArc { from: 0.0, to: 1.0, owner: node("a") }]);
        assert!(ring_of(&[]).arcs().is_empty());
    }

    proptest! {
        #[test]
        fn successors_start_at_owner_and_are_distinct(key in any::<[u8; 12]>(), count in 1usize..9) {
            let all = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
            let ring = ring_of(&all[..count]);
            let position = Position::for_session(Nonce(key));
            let successors: Vec<_> = ring.successors(position).collect();
            prop_assert_eq!(successors.first().copied(), ring.owner(position));
            prop_assert_eq!(successors.len(), count);
            let distinct: std::collections::BTreeSet<_> = successors.into_iter().collect();
            prop_assert_eq!(distinct.len(), count);
        }

        /// Compares with a model: the owner has the first point at or after the key, wrapping around.
        #[test]
        fn owner_is_node_of_next_point(
            tags in proptest::collection::btree_set(any::<u32>(), 1..12),
            keys in proptest::collection::vec(any::<u64>(), 1..10),
        ) {
            let nodes = nodes_with_tags(&tags);
            let ring = Ring::from_nodes(nodes.clone());
            let points = nodes.iter().flat_map(|node| {
                (0..POINTS_PER_NODE).map(|replica| (Position::for_point(node.tag, replica), *node))
            });
            let points: Vec<_> = points.collect();
            // Keys between points, and keys exactly at points.
            let keys = keys.into_iter().map(Position).chain([points[0].0, Position(0), Position(u64::MAX)]);
            for key in keys {
                let next = points.iter().filter(|(point, _)| *point >= key).min_by_key(|(point, _)| *point);
                let next = next.or_else(|| points.iter().min_by_key(|(point, _)| *point)).map(|(_, node)| *node);
                prop_assert_eq!(ring.owner(key), next);
                prop_assert_eq!(ring.successors(key).next(), next);
            }
        }

        #[test]
        fn leave_moves_only_that_nodes_keys_to_successors(
            tags in proptest::collection::btree_set(any::<u32>(), 2..10),
            leaver in any::<proptest::sample::Index>(),
            keys in proptest::collection::vec(any::<u64>(), 1..10),
        ) {
            let nodes = nodes_with_tags(&tags);
            let leaver = *leaver.get(&nodes);
            let before = Ring::from_nodes(nodes.clone());
            let after = Ring::from_nodes(nodes.into_iter().filter(|node| *node != leaver).collect());
            for key in keys.into_iter().map(Position) {
                let line: Vec<_> = before.successors(key).filter(|node| *node != leaver).collect();
                prop_assert_eq!(after.successors(key).collect::<Vec<_>>(), line);
            }
        }

        /// A share is the sum of 128 random arcs. By Chernoff's bound it exceeds 1.7 times the mean once in e^(128 (0.7
        /// - ln 1.7)) = 2 x 10^9 cases, and is below 0.3 times the mean even more rarely.
        #[test]
        fn no_share_is_far_from_the_mean(tags in proptest::collection::btree_set(any::<u32>(), 2..12)) {
            let nodes = nodes_with_tags(&tags);
            let mean = 1.0 / nodes.len() as f64;
            for (node, share) in Ring::from_nodes(nodes).shares() {
                prop_assert!((share - mean).abs() < mean * 0.7, "{node}: {share}, the mean is {mean}");
            }
        }
    }
}
