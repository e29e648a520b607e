//! Compares the nodes' versions, and warns of data that only a later version of Ringway understands.

use crate::cluster::Topology;
use proto::wire::{NodeInfo, Phase};
use ringway_os::clock;
use std::sync::atomic::{AtomicU64, Ordering};

const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Minimum interval between warnings, since clients repeat their requests.
const WARN_EVERY_MS: u64 = 10_000;

/// Warns that `what` came from a later version, and names the version to install.
pub(crate) fn warn_newer_version(topology: &Topology, what: &str) {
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
    let latest = living.map(|info| info.version.as_str()).max_by_key(|version| version_numbers(version))?;
    (version_numbers(latest) > version_numbers(OWN_VERSION)).then_some(latest)
}

/// Returns whether no living node is older than `version`.
pub(crate) fn all_run_at_least(topology: &Topology, version: &str) -> bool {
    let mut living = topology.view.nodes().iter().filter(|info| info.phase != Phase::Dead);
    living.all(|info| runs_at_least(info, version))
}

pub(crate) fn runs_at_least(node: &NodeInfo, version: &str) -> bool {
    version_numbers(&node.version) >= version_numbers(version)
}

fn version_numbers(version: &str) -> Vec<u32> {
    version.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_numerically() {
        assert!(version_numbers("0.10.0") > version_numbers("0.9.1"));
        assert!(version_numbers("1.0.0-rc1") > version_numbers("0.9.1"));
        assert_eq!(version_numbers(""), Vec::<u32>::new());
    }
}
