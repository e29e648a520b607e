//! The dependencies shared by most components of [`Sessions`](super::Sessions).

use super::replication::Replicator;
use super::table::SessionTable;
use crate::backends::Backends;
use crate::cluster::Cluster;
use ringway_metrics::Metrics;
use std::sync::Arc;

/// The node's handles, the session table, and its replication.
#[derive(Clone, Debug)]
pub(super) struct SessionDeps {
    pub(super) cluster: Arc<Cluster>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) table: Arc<SessionTable>,
    pub(super) backends: Arc<Backends>,
    pub(super) replicator: Arc<Replicator>,
}
