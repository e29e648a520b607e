//! Starts a backend, a Ringway cluster and the competing products for one case.

use super::backend::RESPONSE_LEN;
use super::children;
use super::context::{Bench, progress};
use super::cores::{AffinityGuard, CoreSet};
use super::load::CONNECTIONS;
use super::nodes::{self, Nodes};
use super::owned;
use super::peers::{Certificates, Peer, Product, Resources};
use super::report::Report;
use cluster_tests::real::places;

/// The body limit, above the largest benchmark body. Ringway's default is 4 MiB.
const BODY_LEN_MAX: usize = 16 << 20;

/// The running products of a case. While it exists, the load generator and backend are pinned to their own core.
pub(super) struct Stage {
    /// The requested products that are installed, in request order.
    pub(super) peers: Vec<Peer>,
    pub(super) resources: Resources,
    _affinity: AffinityGuard,
}

impl Stage {
    /// Starts `products` on one core, with the default number of connections.
    pub(super) async fn start(bench: &Bench, products: &[Product]) -> anyhow::Result<Stage> {
        Stage::start_with(bench, CoreSet::OneCore, CONNECTIONS, RESPONSE_LEN, products).await
    }

    /// Starts `products` on the `allowed` cores, for loads of `connections` connections and responses of
    /// `response_len` bytes.
    pub(super) async fn start_with(
        bench: &Bench,
        allowed: CoreSet,
        connections: usize,
        response_len: usize,
        products: &[Product],
    ) -> anyhow::Result<Stage> {
        let count = bench.size.nodes_or(2);
        progress(&format!("starting a backend, {count} nodes and what they are compared with"));
        let affinity = bench.cores.pin_to_load_core()?;
        let backend = children::backend().await?;
        let config = owned::config(&owned::route(&backend.url).number("max_body_bytes", BODY_LEN_MAX));
        let plan = nodes::plan(bench, allowed, count, config);
        let plain = match &bench.plain {
            Some(program) if products.iter().any(|product| product.is_plain_build()) => {
                Some(Nodes::start(plan.clone().program(program.clone()), connections).await?)
            }
            _ => None,
        };
        let nodes = Nodes::start(plan, connections).await?;
        let dir = places::scratch("peers")?;
        let certificates = Certificates::generate(&dir)?;
        let resources =
            Resources { backend, nodes, plain, certificates, dir, allowed, connections, response_len };
        let mut peers = Vec::new();
        for product in products {
            peers.extend(Peer::start(*product, bench, &resources).await?);
        }
        Ok(Stage { peers, resources, _affinity: affinity })
    }

    /// Returns the running `product`, or `None` if it is not installed or was not requested.
    pub(super) fn peer(&self, product: Product) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.product == product)
    }
}

/// Adds a note if the cluster size was overridden.
pub(super) fn note_nodes(bench: &Bench, report: &mut Report) {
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
