//! Lists earlier verdicts for a node that joins.

use super::Cluster;
use crate::queries::Responder;
use proto::wire::{FetchVerdicts, VerdictsFetched};

/// A verdict with seven heirs takes up to 121 bytes, so a page fills half of a frame.
pub const PAGE_LEN: usize = 512;

/// Answers another node's request.
pub fn page(cluster: &Cluster, FetchVerdicts { after }: FetchVerdicts) -> VerdictsFetched {
    let topology = cluster.topology();
    let mut later = topology.succession.verdicts_after(after);
    VerdictsFetched { verdicts: later.by_ref().take(PAGE_LEN).collect(), has_more: later.next().is_some() }
}

impl Responder<FetchVerdicts> for Cluster {
    async fn respond(&self, query: FetchVerdicts) -> Option<VerdictsFetched> {
        Some(page(self, query))
    }
}
