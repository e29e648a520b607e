//! The nodes of a cluster as one immutable, sorted, fingerprinted value. A membership change creates a new view.

use proto::id::{Fingerprint, NodeRef, Tag};
use proto::wire::{NodeInfo, Phase, version_numbers};
use std::time::Duration;

/// All nodes, sorted by name, one per name.
#[derive(Clone, Debug)]
pub struct View {
    nodes: Vec<NodeInfo>,
    /// Indices of `nodes`, sorted by tag.
    by_tag: Vec<(Tag, u32)>,
    fingerprint: Fingerprint,
    /// The index of a live node with the earliest release.
    oldest: Option<usize>,
    takeover_after_max: Duration,
}

impl View {
    /// Builds a view, keeping only the latest incarnation of each name.
    pub fn new(mut nodes: Vec<NodeInfo>) -> Self {
        nodes.sort_by(|a, b| a.name.cmp(&b.name).then(b.node.inc.cmp(&a.node.inc)));
        nodes.dedup_by(|later, first| later.name == first.name);
        let mut by_tag: Vec<_> = (0u32..).zip(&nodes).map(|(index, info)| (info.node.tag, index)).collect();
        by_tag.sort_unstable();
        let fingerprint = fingerprint(&nodes);
        let living = nodes.iter().filter(|info| info.phase != Phase::Dead);
        let takeover_after_max = living.filter_map(|info| info.takeover_after).max().unwrap_or_default();
        let release = |index: &usize| version_numbers(&nodes[*index].version);
        let oldest = (0..nodes.len())
            .filter(|index| nodes[*index].phase != Phase::Dead)
            .min_by(|one, other| release(one).cmp(release(other)));
        Self { nodes, by_tag, fingerprint, oldest, takeover_after_max }
    }

    /// Returns a live node with the earliest release.
    pub fn oldest_node(&self) -> Option<&NodeInfo> {
        self.oldest.map(|index| &self.nodes[index])
    }

    /// Returns the longest `takeover_after` of the live nodes, or zero. A request that waits for a silent node must
    /// wait longer than this.
    pub fn takeover_after_max(&self) -> Duration {
        self.takeover_after_max
    }

    pub fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    /// Returns a hash that is equal on nodes with the same live nodes. Dead nodes are excluded, since nodes forget
    /// them at different times.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Returns the node with this tag, in any incarnation.
    pub fn by_tag(&self, tag: Tag) -> Option<&NodeInfo> {
        self.index_by_tag(tag).map(|index| &self.nodes[index])
    }

    /// Returns the node with exactly this incarnation.
    #[inline]
    pub fn get(&self, node: NodeRef) -> Option<&NodeInfo> {
        self.index_of(node).map(|index| &self.nodes[index])
    }

    /// Returns the index of this incarnation in [`nodes`](Self::nodes).
    #[inline]
    pub fn index_of(&self, node: NodeRef) -> Option<usize> {
        self.index_by_tag(node.tag).filter(|index| self.nodes[*index].node == node)
    }

    fn index_by_tag(&self, tag: Tag) -> Option<usize> {
        let index = self.by_tag.binary_search_by_key(&tag, |(tag, _)| *tag).ok()?;
        Some(self.by_tag[index].1 as usize)
    }

    /// Returns the nodes that take new sessions and keys: those on the ring.
    pub fn active(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.iter().filter(|info| info.phase == Phase::Active)
    }

    /// Returns whether the change from `before` to this view ends the connections to `node`.
    ///
    /// A death counts once. After a partition, gossip still lists peers as dead that have accepted new connections.
    pub fn disconnects(&self, node: NodeRef, before: &Self) -> bool {
        let is_dead = |view: &Self| view.get(node).is_some_and(|info| info.phase == Phase::Dead);
        match self.by_tag(node.tag) {
            // The final incarnation of a draining node still responds to requests sent to the previous one.
            Some(info) if info.phase == Phase::Draining => false,
            Some(info) => info.node.inc > node.inc || (is_dead(self) && !is_dead(before)),
            None => false, // a new node or a seed that gossip has not announced yet
        }
    }
}

fn fingerprint(nodes: &[NodeInfo]) -> Fingerprint {
    let mut bytes = Vec::with_capacity(nodes.len() * 32);
    for info in nodes.iter().filter(|info| info.phase != Phase::Dead) {
        bytes.extend_from_slice(info.name.as_str().as_bytes());
        bytes.push(0); // a separator that no name contains
        bytes.extend_from_slice(&info.node.inc.0.to_be_bytes());
        bytes.push(info.phase as u8);
    }
    Fingerprint::from_bytes(&bytes)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::id::Incarnation;
    use proto::id::NodeName;

    pub(crate) fn node_info(name: &str, inc: u64, phase: Phase) -> NodeInfo {
        let name: NodeName = name.parse().expect("a plain name");
        let any = "127.0.0.1:1".parse().expect("an address");
        let node = NodeRef { tag: Tag::from_name("ringway", &name), inc: Incarnation(inc) };
        NodeInfo { version: "0".into(), ..NodeInfo::at(name, node, phase, any) }
    }

    #[test]
    fn node_order_does_not_matter() {
        let a = node_info("a", 1, Phase::Active);
        let b = node_info("b", 1, Phase::Active);
        let c = node_info("c", 1, Phase::Joining);
        let one = View::new(vec![a.clone(), b.clone(), c.clone()]);
        let other = View::new(vec![c, a, b]);
        assert_eq!(one.fingerprint(), other.fingerprint());
        assert_eq!(one.nodes(), other.nodes());
        assert_eq!(one.fingerprint().to_string(), "4234837325c4ef44", "golden: it travels between nodes");
    }

    proptest! {
        /// Gossip reports processes in any order; earlier incarnations of a name are ignored.
        #[test]
        fn any_order_and_stale_incarnations_give_same_view(
            reported in proptest::collection::btree_map(("[a-e]", 1u64..4), 0usize..4, 0..10)
                .prop_map(|reported| reported.into_iter().map(|((name, inc), phase)| node_info(&name, inc, Phase::ALL[phase])).collect::<Vec<_>>())
                .prop_flat_map(|reported| (Just(reported.clone()), Just(reported).prop_shuffle())),
        ) {
            let one = View::new(reported.0.clone());
            let other = View::new(reported.1);
            prop_assert_eq!(one.nodes(), other.nodes());
            prop_assert_eq!(one.fingerprint(), other.fingerprint());
            for info in &reported.0 {
                let latest = reported.0.iter().filter(|other| other.name == info.name).max_by_key(|other| other.node.inc);
                prop_assert_eq!(one.by_tag(info.node.tag), latest);
                prop_assert_eq!(one.get(info.node), latest.filter(|latest| latest.node == info.node));
            }
            let dead = |info: &NodeInfo| info.phase == Phase::Dead;
            let alive = View::new(one.nodes().iter().filter(|info| !dead(info)).cloned().collect());
            prop_assert_eq!(alive.fingerprint(), one.fingerprint());
        }
    }

    #[test]
    fn keeps_only_latest_incarnation() {
        let view = View::new(vec![node_info("a", 1, Phase::Dead), node_info("a", 2, Phase::Active)]);
        assert_eq!(view.nodes().len(), 1);
        let old = node_info("a", 1, Phase::Active).node;
        assert_eq!(view.by_tag(old.tag).expect("a").node.inc, Incarnation(2));
        assert_eq!(view.get(old), None);
    }

    #[test]
    fn fingerprint_covers_phases_and_ignores_dead() {
        let fingerprint =
            |phase| View::new(vec![node_info("a", 1, Phase::Active), node_info("b", 1, phase)]).fingerprint();
        let alone = View::new(vec![node_info("a", 1, Phase::Active)]).fingerprint();
        assert_eq!(fingerprint(Phase::Dead), alone);
        let distinct: std::collections::BTreeSet<_> = Phase::ALL.into_iter().map(fingerprint).collect();
        assert_eq!(distinct.len(), 4);
    }

    #[test]
    fn death_closes_only_earlier_connections() {
        let node = node_info("a", 1, Phase::Active).node;
        let view = |incarnation, phase| View::new(vec![node_info("a", incarnation, phase)]);
        let dead = view(1, Phase::Dead);
        assert!(dead.disconnects(node, &view(1, Phase::Active)));
        assert!(!dead.disconnects(node, &dead));
        assert!(view(2, Phase::Active).disconnects(node, &dead));
    }
}
