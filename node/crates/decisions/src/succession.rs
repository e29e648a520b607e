//! Computes a session's owner from its opener and the verdicts. There is no per-session pointer that could be lost or
//! inconsistent.

use super::ring::{Position, Ring};
use proto::id::{Fingerprint, NodeRef};
use proto::protocol::{FORWARDS_MAX, VERDICTS_MAX};
use proto::wire::{Record, Verdict};
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

/// The verdicts known to a node. Adding one never changes a session's past owners; it can only append new ones.
#[derive(Clone, Debug, Default)]
pub struct Succession {
    verdicts: BTreeMap<NodeRef, Arc<Heirs>>,
    digest: u64,
}

impl Hash for Succession {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.digest.hash(hasher);
    }
}

#[derive(Debug)]
struct Heirs {
    listed: Vec<NodeRef>,
    /// Built on first use: it takes 20 KiB, and most verdicts never need it.
    ring: OnceLock<Ring>,
}

impl Heirs {
    fn of(verdict: &Verdict) -> Arc<Self> {
        Arc::new(Self { listed: verdict.heirs.clone(), ring: OnceLock::new() })
    }

    fn ring(&self) -> &Ring {
        self.ring.get_or_init(|| Ring::from_nodes(self.listed.clone()))
    }
}

/// The verdicts that draining nodes will get. They are known in advance, because a node freezes its heirs before its
/// first handover.
#[derive(Clone, Debug, Default)]
pub struct ExpectedVerdicts(BTreeMap<NodeRef, Arc<Heirs>>);

impl ExpectedVerdicts {
    pub fn insert(&mut self, verdict: &Verdict) {
        self.0.entry(verdict.over).or_insert_with(|| Heirs::of(verdict));
    }

    /// Removes the verdicts that have been reached.
    pub fn remove_reached(&mut self, succession: &Succession) {
        self.0.retain(|node, _| !succession.has_verdict(*node));
    }

    pub fn iter(&self) -> impl Iterator<Item = Verdict> {
        self.0.iter().map(|(over, heirs)| Verdict { over: *over, heirs: heirs.listed.clone() })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionOwner {
    pub node: NodeRef,
    /// How many nodes have owned the session, including this one.
    pub epoch: u32,
}

impl Succession {
    /// Adds a verdict, and returns whether it was new.
    pub fn insert(&mut self, verdict: &Verdict) -> bool {
        if self.verdicts.contains_key(&verdict.over) {
            return false;
        }
        self.verdicts.insert(verdict.over, Heirs::of(verdict));
        self.digest ^= digest_of(verdict);
        self.evict_oldest();
        true
    }

    pub(crate) fn clear(&mut self) {
        self.verdicts.clear();
        self.digest = 0;
    }

    /// Evicts the verdicts on the oldest incarnations, which are the same on all nodes.
    fn evict_oldest(&mut self) {
        let surplus = self.verdicts.len().saturating_sub(VERDICTS_MAX);
        if surplus == 0 {
            return;
        }
        let mut oldest: Vec<_> = self.verdicts.keys().copied().collect();
        oldest.sort_unstable_by_key(|node| (node.inc, node.tag));
        for verdict in oldest[..surplus].iter().filter_map(|over| self.verdict(*over)).collect::<Vec<_>>() {
            self.verdicts.remove(&verdict.over);
            self.digest ^= digest_of(&verdict);
        }
    }

    pub fn has_verdict(&self, node: NodeRef) -> bool {
        self.verdicts.contains_key(&node)
    }

    pub fn verdict(&self, over: NodeRef) -> Option<Verdict> {
        let heirs = self.verdicts.get(&over)?.listed.clone();
        Some(Verdict { over, heirs })
    }

    pub fn verdicts(&self) -> impl Iterator<Item = Verdict> {
        self.verdicts_after(None)
    }

    /// Returns the verdicts on the nodes that sort after `cursor`, or all of them.
    pub fn verdicts_after(&self, cursor: Option<NodeRef>) -> impl Iterator<Item = Verdict> {
        let later = self.verdicts.range((cursor.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        later.map(|(over, heirs)| Verdict { over: *over, heirs: heirs.listed.clone() })
    }

    pub fn len(&self) -> usize {
        self.verdicts.len()
    }

    pub fn is_empty(&self) -> bool {
        self.verdicts.is_empty()
    }

    /// Returns a hash that is equal on nodes with the same verdicts.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the current owner of the session with this opener and position.
    pub fn owner(&self, opener: NodeRef, position: Position) -> SessionOwner {
        if !self.verdicts.contains_key(&opener) {
            return SessionOwner { node: opener, epoch: 1 }; // the usual case, without allocating
        }
        let mut sequence = OwnerSequence::new(opener);
        loop {
            let node = sequence.next();
            let Some(heirs) = self.verdicts.get(&node) else {
                return SessionOwner { node, epoch: sequence.len() };
            };
            sequence.push_heirs(heirs.ring().successors(position));
        }
    }

    /// Returns the current owner of a record's session.
    pub(crate) fn owner_of(&self, record: &Record) -> SessionOwner {
        self.owner(record.birth.opener, Position::for_session(record.nonce))
    }

    /// Returns the next owner if `owner` ended with these heirs, skipping heirs that have ended. `None` if `owner` does
    /// not own the session, or no successor is known.
    ///
    /// Earlier owners may still be draining, if their verdicts are `expected`. Each of them redirects requests to the
    /// next, so the result is also `None` if a request would run out of forwards before it reaches the new owner.
    pub fn owner_after(
        &self,
        owner: NodeRef,
        heirs: &Ring,
        expected: &ExpectedVerdicts,
        opener: NodeRef,
        position: Position,
    ) -> Option<SessionOwner> {
        let mut sequence = OwnerSequence::new(opener);
        let mut reborn = None;
        let mut forwards = 2; // to `owner`, and to the next owner
        loop {
            let node = sequence.next();
            let heirs = match self.verdicts.get(&node) {
                Some(heirs) => heirs.ring(),
                None if node == owner => {
                    reborn = Some(sequence.reborn);
                    heirs
                }
                None if reborn.is_none() && forwards < FORWARDS_MAX => {
                    forwards += 1;
                    expected.0.get(&node)?.ring()
                }
                // A presumed next incarnation may not exist.
                None => {
                    return (reborn == Some(sequence.reborn))
                        .then(|| SessionOwner { node, epoch: sequence.len() });
                }
            };
            sequence.push_heirs(heirs.successors(position));
        }
    }

    /// Returns all owners of the session with this opener and position, up to the current one.
    pub fn owners(&self, opener: NodeRef, position: Position) -> Vec<NodeRef> {
        let mut sequence = OwnerSequence::new(opener);
        let mut owners = Vec::new();
        loop {
            let node = sequence.next();
            owners.push(node);
            let Some(heirs) = self.verdicts.get(&node) else { return owners };
            sequence.push_heirs(heirs.ring().successors(position));
        }
    }

    /// Returns the possible standbys of the owners before `me`, `count` for each. `None` while one of those owners has
    /// no verdict.
    pub fn earlier_standbys(
        &self,
        opener: NodeRef,
        position: Position,
        me: NodeRef,
        count: usize,
    ) -> Option<Vec<NodeRef>> {
        let mut sequence = OwnerSequence::new(opener);
        let mut standbys = Vec::new();
        loop {
            let node = sequence.next();
            if node == me {
                return Some(standbys);
            }
            let heirs = self.verdicts.get(&node)?.ring();
            standbys.extend(heirs.successors(position).take(count));
            sequence.push_heirs(heirs.successors(position));
        }
    }
}

/// Generates the sequence of a session's owners.
///
/// The heirs of each ended node are visited depth first, in ring order, so later verdicts only extend the sequence.
/// Nodes may be each other's heirs: once all have ended, their next incarnations follow in the same order.
struct OwnerSequence {
    visited: Vec<NodeRef>,
    next: Vec<NodeRef>,
    reborn: usize,
}

impl OwnerSequence {
    fn new(opener: NodeRef) -> Self {
        Self { visited: Vec::new(), next: vec![opener], reborn: 0 }
    }

    /// Returns the next owner. There always is one, since the successor of a node's latest incarnation is unvisited.
    fn next(&mut self) -> NodeRef {
        loop {
            let node = self.next.pop().unwrap_or_else(|| {
                let was = self.visited[self.reborn];
                self.reborn += 1;
                NodeRef { inc: was.inc.reborn(), ..was }
            });
            if !self.visited.contains(&node) {
                self.visited.push(node);
                return node;
            }
        }
    }

    /// Queues the heirs of the last owner, which has ended.
    fn push_heirs(&mut self, heirs: impl Iterator<Item = NodeRef>) {
        let first = self.next.len();
        self.next.extend(heirs);
        self.next[first..].reverse();
    }

    fn len(&self) -> u32 {
        u32::try_from(self.visited.len()).unwrap_or(u32::MAX)
    }
}

fn digest_of(verdict: &Verdict) -> u64 {
    let mut bytes = Vec::with_capacity(16 * (1 + verdict.heirs.len()));
    for node in std::iter::once(&verdict.over).chain(&verdict.heirs) {
        bytes.extend_from_slice(&node.tag.0.to_be_bytes());
        bytes.extend_from_slice(&node.inc.0.to_be_bytes());
    }
    Fingerprint::from_bytes(&bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::id::{Incarnation, Tag};

    fn node(tag: u32) -> NodeRef {
        NodeRef { tag: Tag(tag), inc: Incarnation(1) }
    }

    fn verdict(over: u32, heirs: &[u32]) -> Verdict {
        Verdict { over: node(over), heirs: heirs.iter().map(|tag| node(*tag)).collect() }
    }

    #[test]
    fn ownership_passes_from_opener_to_heirs() {
        let mut succession = Succession::default();
        let position = Position(42);
        assert_eq!(succession.owner(node(1), position), SessionOwner { node: node(1), epoch: 1 });
        assert!(succession.insert(&verdict(1, &[2, 3])));
        assert!(!succession.insert(&verdict(1, &[3])), "the first verdict is the only one");
        let taker = succession.owner(node(1), position);
        assert_eq!(taker.epoch, 2);
        let other = if taker.node == node(2) { 3 } else { 2 };
        assert!(succession.insert(&Verdict { over: taker.node, heirs: vec![node(1), node(other)] }));
        assert_eq!(succession.owner(node(1), position), SessionOwner { node: node(other), epoch: 3 });
    }

    #[test]
    fn mutual_heirs_pass_to_next_incarnations() {
        let mut succession = Succession::default();
        let position = Position(42);
        assert!(succession.insert(&verdict(1, &[2])) && succession.insert(&verdict(2, &[1])));
        let reborn = |tag| NodeRef { inc: Incarnation(2), ..node(tag) };
        assert_eq!(succession.owner(node(1), position), SessionOwner { node: reborn(1), epoch: 3 });
        assert!(succession.insert(&Verdict { over: reborn(1), heirs: vec![node(2)] }));
        assert_eq!(succession.owner(node(1), position), SessionOwner { node: reborn(2), epoch: 4 });
        assert_eq!(
            succession.earlier_standbys(node(1), position, reborn(2), 1),
            Some(vec![node(2), node(1), node(2)])
        );
    }

    #[test]
    fn handover_target_matches_owner_after_verdict() {
        let succession = Succession::default();
        let heirs = Ring::from_nodes(vec![node(2), node(3), node(4)]);
        for position in (0..64u64).map(|position| Position(position << 58)) {
            let given =
                succession.owner_after(node(1), &heirs, &ExpectedVerdicts::default(), node(1), position);
            assert_eq!(succession.owner(node(1), position).node, node(1));
            let mut later = succession.clone();
            later.insert(&verdict(1, &[2, 3, 4]));
            assert_eq!(Some(later.owner(node(1), position)), given);
            assert_eq!(
                succession.owner_after(node(2), &heirs, &ExpectedVerdicts::default(), node(1), position),
                None,
                "node 2 is not the owner"
            );
        }
    }

    #[test]
    fn handover_chain_is_bounded_by_forward_limit() {
        let mut expected = ExpectedVerdicts::default();
        for owner in 1..9 {
            let heirs = Ring::from_nodes(vec![node(owner + 1)]);
            let next =
                Succession::default().owner_after(node(owner), &heirs, &expected, node(1), Position(42));
            let is_in_reach = (owner as usize) < FORWARDS_MAX;
            assert_eq!(next, is_in_reach.then_some(SessionOwner { node: node(owner + 1), epoch: owner + 1 }));
            expected.insert(&verdict(owner, &[owner + 1]));
        }
    }

    #[test]
    fn handover_skips_ended_heirs_to_known_nodes_only() {
        let mut succession = Succession::default();
        let position = Position(42);
        let heirs = Ring::from_nodes(vec![node(2)]);
        succession.insert(&verdict(2, &[1, 5]));
        let next = Some(SessionOwner { node: node(5), epoch: 3 });
        assert_eq!(
            succession.owner_after(node(1), &heirs, &ExpectedVerdicts::default(), node(1), position),
            next
        );
        succession.insert(&verdict(5, &[2]));
        assert_eq!(
            succession.owner_after(node(1), &heirs, &ExpectedVerdicts::default(), node(1), position),
            None
        );
    }

    #[test]
    fn all_nodes_evict_same_old_verdicts() {
        let (mut one, mut other) = (Succession::default(), Succession::default());
        let count = u32::try_from(VERDICTS_MAX).expect("a small number") + 10;
        let all: Vec<_> = (0..count).map(|tag| verdict(tag + 1, &[9_999])).collect();
        assert!(all.iter().all(|verdict| one.insert(verdict)));
        assert!(all.iter().rev().all(|verdict| other.insert(verdict)));
        assert_eq!((one.len(), other.len()), (VERDICTS_MAX, VERDICTS_MAX));
        assert_eq!(one.digest(), other.digest());
    }

    proptest! {
        /// Verdicts in any order only append to the sequence of owners.
        #[test]
        fn owner_sequence_only_grows(
            verdicts in proptest::collection::vec((1u32..8, proptest::collection::vec(1u32..8, 1..5)), 0..8),
            position in any::<u64>(),
        ) {
            let mut succession = Succession::default();
            let mut sequence: Vec<SessionOwner> = Vec::new();
            for (over, heirs) in verdicts {
                let before = succession.owner(node(1), Position(position));
                succession.insert(&verdict(over, &heirs));
                let after = succession.owner(node(1), Position(position));
                if before != after {
                    prop_assert!(succession.has_verdict(before.node));
                    prop_assert!(after.epoch > before.epoch);
                    prop_assert!(sequence.iter().all(|earlier| earlier.node != after.node));
                    sequence.push(before);
                }
            }
        }
    }
}
