//! Derives the nodes' features from their versions, and describes nodes that are too old and data that is too new.

use crate::Topology;
use proto::wire::{NodeInfo, OLDEST_RELEASE, Phase, version_numbers};
use ringway_decisions::view::View;
use ringway_os::clock;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Minimum interval between warnings, since clients repeat their requests.
const WARN_EVERY_MS: u64 = 10_000;

/// A behavior that nodes announce only through their version.
#[derive(Clone, Copy, Debug)]
pub struct Feature {
    first_version: [u32; 2],
}

impl Feature {
    /// What every node of a cluster has.
    pub const BASELINE: Self = Self { first_version: OLDEST_RELEASE };

    pub const fn since(major: u32, minor: u32) -> Self {
        Self { first_version: [major, minor] }
    }

    pub fn is_on(self, node: &NodeInfo) -> bool {
        version_numbers(&node.version).ge(self.first_version)
    }

    /// Returns whether every living node has the feature.
    pub fn is_on_all(self, view: &View) -> bool {
        view.oldest_node().is_none_or(|oldest| self.is_on(oldest))
    }
}

/// Describes a node that is [outdated](NodeInfo::is_outdated).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OutdatedNode {
    /// A sentence about the node, without the remedy.
    pub cause: String,
}

impl OutdatedNode {
    pub fn announced(info: &NodeInfo) -> Self {
        let NodeInfo { name, peer, version, .. } = info;
        Self::new(format_args!("node {name} at {peer} runs Ringway {version}"))
    }

    /// For a node of which only the address is known.
    pub fn at(address: impl Display) -> Self {
        let [major, minor] = OLDEST_RELEASE;
        Self::new(format_args!("{address} runs a Ringway before {major}.{minor}.0"))
    }

    fn new(fact: impl Display) -> Self {
        Self { cause: format!("{fact}, which can't be in one cluster with this version") }
    }

    pub fn remedy() -> String {
        let [major, minor] = OLDEST_RELEASE;
        format!("upgrade that node to {major}.{minor}.0 first")
    }

    pub fn problem(&self) -> String {
        format!("{}; {}", self.cause, Self::remedy())
    }
}

/// Warns that `what` came from a later version, and names the version to install.
pub fn warn_newer_version(topology: &Topology, what: &str) {
    static LAST_WARNING: AtomicU64 = AtomicU64::new(0);
    let now = clock::now();
    let last = LAST_WARNING.load(Ordering::Relaxed);
    let is_due = last == 0 || now.saturating_sub(last) >= WARN_EVERY_MS;
    if is_due && LAST_WARNING.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
        let install = newest_version(topology).unwrap_or("a later one");
        tracing::warn!(
            what,
            version = OWN_VERSION,
            install,
            "received data from a later version of Ringway; upgrade this node"
        );
    }
}

/// Returns the latest version running in the cluster, if it is later than this node's.
fn newest_version(topology: &Topology) -> Option<&str> {
    let living = topology.view.nodes().iter().filter(|info| info.phase != Phase::Dead);
    let latest = living.max_by(|a, b| version_numbers(&a.version).cmp(version_numbers(&b.version)))?;
    version_numbers(&latest.version).gt(version_numbers(OWN_VERSION)).then_some(&latest.version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, NodeRef, Tag};

    #[test]
    fn versions_compare_numerically() {
        assert!(version_numbers("0.10.0").gt(version_numbers("0.9.1")));
        assert!(version_numbers("1.0.0-rc1").gt(version_numbers("0.9.1")));
        assert_eq!(version_numbers("").count(), 0);
    }

    #[test]
    fn feature_starts_with_its_release() {
        let node = NodeRef { tag: Tag(1), inc: Incarnation(1) };
        let mut info =
            NodeInfo::at("a".parse().expect("a name"), node, Phase::Active, ([127, 0, 0, 1], 0).into());
        for (version, expected) in [("", false), ("0.8.9", false), ("0.9.0", true), ("0.10.0", true)] {
            info.version = version.to_owned();
            assert_eq!(Feature::since(0, 9).is_on(&info), expected, "{version}");
        }
    }
}
