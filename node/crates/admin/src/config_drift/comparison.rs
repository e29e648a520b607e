//! Groups the nodes by their fingerprints, and tracks how long they have differed.

use super::Fingerprints;
use super::fingerprint::{BACKUPS, KEYS, PACKAGES, PARTS};
use crate::timers::CONFIG_DRIFT_GRACE;
use proto::id::NodeName;
use ringway_text::join_list;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

#[derive(Clone, Debug, Default)]
pub struct Comparison {
    compared: Vec<NodeName>,
    differences: Vec<Difference>,
}

#[derive(Clone, Debug)]
pub(crate) struct Difference {
    pub(crate) part: &'static str,
    /// Two or more groups of nodes that agree with each other, largest first.
    pub(crate) groups: Vec<Vec<NodeName>>,
    pub(crate) age: Duration,
    since: Instant,
}

impl Comparison {
    pub(super) fn next(&self, nodes: &BTreeMap<NodeName, Fingerprints>, now: Instant) -> Self {
        let mut differences = Vec::new();
        for part in PARTS {
            let groups = group_nodes(nodes, part);
            if groups.len() > 1 {
                let known = self.differences.iter().find(|difference| difference.part == part);
                let since = known.map_or(now, |difference| difference.since);
                differences.push(Difference { part, groups, age: now - since, since });
            }
        }
        Self { compared: nodes.keys().cloned().collect(), differences }
    }

    /// Returns whether all these nodes are known to have the same configuration.
    pub(crate) fn is_same_at<'a>(&self, mut nodes: impl Iterator<Item = &'a NodeName>) -> bool {
        self.differences.is_empty() && nodes.all(|node| self.compared.contains(node))
    }

    pub(crate) fn lasting_differences(&self) -> impl Iterator<Item = &Difference> {
        self.differences.iter().filter(|difference| difference.age >= CONFIG_DRIFT_GRACE)
    }

    /// Returns the parts in which a node is outside the largest group; `None` if the node was not compared. In a tie,
    /// all nodes differ.
    pub(crate) fn differing_parts(&self, node: &NodeName) -> Option<Vec<&'static str>> {
        let parts = self.lasting_differences().filter_map(|Difference { part, groups, .. }| {
            (groups[0].len() == groups[1].len() || !groups[0].contains(node)).then_some(*part)
        });
        self.compared.contains(node).then(|| parts.collect())
    }
}

impl Difference {
    pub(crate) fn remedy(&self) -> &'static str {
        match self.part {
            KEYS => "give every node the same api_keys and jwks files",
            PACKAGES => "write exact versions with `ringway update FILE`, and give every node that file",
            BACKUPS => "restart every node with the same [backup], or else the backup lacks some states",
            _ => "give every node the same configuration, and check the logs for a rejected reload",
        }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups: Vec<_> = self.groups.iter().map(|group| format!("[{}]", join_list(group))).collect();
        write!(f, "{} differ between nodes {}", self.part, groups.join(" and "))
    }
}

fn group_nodes(nodes: &BTreeMap<NodeName, Fingerprints>, part: &str) -> Vec<Vec<NodeName>> {
    let mut by_digest = BTreeMap::<_, Vec<_>>::new();
    for (name, fingerprints) in nodes {
        if let Some(digest) = fingerprints.get(part) {
            by_digest.entry(digest).or_default().push(name.clone());
        }
    }
    let mut groups: Vec<_> = by_digest.into_values().collect();
    groups.sort_by_key(|group| (Reverse(group.len()), group[0].clone()));
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().expect("a name")
    }

    /// Compares once a second. Each character of a step is the keys' digest at one node.
    fn after(steps: &[&str]) -> Comparison {
        let mut now = Instant::now();
        let mut comparison = Comparison::default();
        for step in steps {
            let fingerprints = step.chars().map(|digest| Fingerprints::from([(KEYS.into(), digest.into())]));
            comparison =
                comparison.next(&["a", "b", "c"].map(name).into_iter().zip(fingerprints).collect(), now);
            now += Duration::from_secs(1);
        }
        comparison
    }

    #[test]
    fn only_a_lasting_difference_is_reported() {
        let reported = |steps: &[&str]| join_list(after(steps).lasting_differences());
        assert_eq!(reported(&["122"; 5]), "");
        assert_eq!(reported(&["122"; 6]), "keys differ between nodes [b, c] and [a]");
        assert_eq!(reported(&["122", "122", "122", "222", "122", "122", "122"]), "");
    }

    #[test]
    fn nodes_outside_the_largest_group_are_reported() {
        let parts = |step| ["a", "b", "c"].map(|node| after(&[step; 6]).differing_parts(&name(node)));
        assert_eq!(parts("112"), [Some(vec![]), Some(vec![]), Some(vec![KEYS])]);
        assert_eq!(parts("12"), [Some(vec![KEYS]), Some(vec![KEYS]), None]);
    }
}
