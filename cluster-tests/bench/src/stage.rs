//! Starts a backend, a Ringway cluster and the competing products for one case.

use super::children;
use super::context::{Bench, progress};
use super::cores::{AffinityGuard, CoreSet};
use super::load::CONNECTIONS;
use super::nodes::{self, Nodes};
use super::owned;
use super::peers::{Peer, Product, Resources};
use super::report::Report;

/// The running products of a case. While it exists, the load generator and backend are pinned to their own core.
pub(super) struct Stage {
    /// The requested products that are installed, in request order.
    pub(super) peers: Vec<Peer>,
    pub(super) resources: Resources,
    _affinity: AffinityGuard,
}

impl Stage {
    /// Starts `products` on one core.
    pub(super) async fn start(bench: &Bench, products: &[Product]) -> anyhow::Result<Stage> {
        let count = bench.size.nodes_or(2);
        progress(&format!("starting a backend, {count} nodes and what they are compared with"));
        let affinity = bench.cores.pin_to_load_core()?;
        let backend = children::backend().await?;
        let plan = nodes::plan(bench, CoreSet::OneCore, count, owned::config(&owned::route(&backend.url)));
        let resources = Resources { backend, nodes: Nodes::start(plan, CONNECTIONS).await? };
        let mut peers = Vec::new();
        for product in products {
            peers.extend(Peer::start(*product, bench, &resources).await?);
        }
        Ok(Stage { peers, resources, _affinity: affinity })
    }
}

/// Adds a note if the cluster size was overridden.
fn note_nodes(bench: &Bench, report: &mut Report) {
    if let Some(nodes) = bench.size.nodes {
        report.note(format!("Ringway's cluster has {nodes} nodes on the same cores; two of them are used"));
    }
}

/// Adds the notes that describe the single-core setup.
pub(super) fn note(bench: &Bench, report: &mut Report) {
    note_nodes(bench, report);
    report.note(if bench.cores.has_spare_core() {
        "one core: every process of a peer is started on one core, load and backend on another, and load and backend \
         are the same for all; what is direct has them alone"
    } else {
        "there is only one core: what is said to be measured on one core shares it with the load"
    });
}
