//! The state of [`StateSaver`].

use super::fetches::Fetches;
use crate::backends::Backends;
use crate::cluster::Cluster;
use crate::peer::Peers;
use crate::sessions::base::Base;
use crate::sessions::replication::Replicator;
use crate::sessions::table::Table;
use crate::telemetry::Metrics;
use crate::telemetry::OutcomeLabels;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// How many servers are ended at once before their sessions are given away.
const LEAVING_MAX: usize = 32;

/// Saves and restores the state of stdio servers.
#[derive(Debug)]
pub(crate) struct StateSaver {
    pub(super) cluster: Arc<Cluster>,
    pub(super) peers: Arc<Peers>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) table: Arc<Table>,
    pub(super) backends: Arc<Backends>,
    pub(super) replicator: Arc<Replicator>,
    pub(super) leaving: Semaphore,
    pub(super) fetches: Fetches,
}

impl StateSaver {
    pub(in crate::sessions) fn new(
        base: &Base,
        peers: &Arc<Peers>,
        replicator: &Arc<Replicator>,
    ) -> Arc<Self> {
        let Base { cluster, metrics, table, backends } = base.clone();
        Arc::new(Self {
            cluster,
            peers: peers.clone(),
            metrics,
            table,
            backends,
            replicator: replicator.clone(),
            leaving: Semaphore::new(LEAVING_MAX),
            fetches: Fetches::default(),
        })
    }

    pub(super) fn count_state(&self, outcome: &'static str) {
        self.metrics.saved_states.get_or_create(&OutcomeLabels { outcome }).inc();
    }
}
