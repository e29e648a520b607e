//! Detects nodes whose routes, rules, keys, packages or backups differ. Each node gossips a [`fingerprint`] of each part, and makes
//! its own [`comparison`].

mod comparison;
mod fingerprint;
mod shared_machine;

pub(crate) use comparison::Comparison;
pub use fingerprint::{Fingerprints, of_backup};

use arc_swap::ArcSwap;
use fingerprint::{AnnouncedFingerprints, PARTS};
use proto::id::NodeName;
use proto::wire::Phase;
use ringway_cluster::Cluster;
use ringway_decisions::view::View;
use ringway_gateway::front::Front;
use ringway_gateway::timers::STATUS_INTERVAL;
use ringway_host::Host;
use ringway_metrics::{Metrics, PartLabels};
use ringway_runtime::periodic;
use shared_machine::SharedMachineWarning;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;

/// Announces this node's fingerprints and publishes each comparison. Never returns.
pub async fn run(
    front: Arc<ArcSwap<Front>>,
    cluster: Arc<Cluster>,
    metrics: Arc<Metrics>,
    host: Arc<Host>,
    backup: Fingerprints,
    published: watch::Sender<Comparison>,
) {
    let mut routes = front.load().routes().clone();
    let mut own = fingerprint::of_settings(routes.configured());
    let mut shared_machine = SharedMachineWarning::default();
    loop {
        let current = front.load_full();
        if !Arc::ptr_eq(&routes, current.routes()) {
            routes = current.routes().clone();
            own = fingerprint::of_settings(routes.configured());
        }
        // Key files change without a reload.
        own.extend(fingerprint::of_keys(routes.configured(), current.auth()));
        own.extend(fingerprint::of_packages(routes.configured(), &host.children.packages));
        own.extend(backup.clone());
        cluster.announce(&AnnouncedFingerprints(own.clone()));

        let topology = cluster.topology();
        shared_machine.check(routes.configured(), &topology.view, cluster.me());
        let nodes = node_fingerprints(&cluster, &topology.view);
        published.send_modify(|comparison| {
            let next = comparison.next(&nodes, Instant::now());
            report(comparison, &next, &metrics);
            *comparison = next;
        });
        periodic::sleep(STATUS_INTERVAL).await;
    }
}

fn node_fingerprints(cluster: &Cluster, view: &View) -> BTreeMap<NodeName, Fingerprints> {
    let mut by_node = BTreeMap::new();
    for info in view.nodes().iter().filter(|info| info.phase != Phase::Dead) {
        if let Some(AnnouncedFingerprints(fingerprints)) = cluster.announced_by(info.node) {
            by_node.insert(info.name.clone(), fingerprints);
        }
    }
    by_node
}

fn report(before: &Comparison, current: &Comparison, metrics: &Metrics) {
    for part in PARTS {
        let [before, current] = [before, current]
            .map(|comparison| comparison.lasting_differences().find(|difference| difference.part == part));
        metrics.config_differs.get_or_create(&PartLabels { part }).set(current.is_some().into());
        match (before, current) {
            (None, Some(difference)) => tracing::warn!(part, "{difference}: {}", difference.remedy()),
            (Some(_), None) => tracing::info!(part, "all nodes have the same {part} again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}
