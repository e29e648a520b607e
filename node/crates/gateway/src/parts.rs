//! The components on which the request path is built.

use crate::backends::Backends;
use ringway_accounts::Accounts;
use ringway_cluster::Cluster;
use ringway_host::Host;
use ringway_metrics::Metrics;
use ringway_peer::Peers;
use ringway_state::States;
use std::sync::Arc;

/// The arguments that the constructors of the sessions and the router have in common. Neither keeps this value.
#[derive(Clone)]
pub struct GatewayParts {
    pub cluster: Arc<Cluster>,
    pub peers: Arc<Peers>,
    pub metrics: Arc<Metrics>,
    pub backends: Arc<Backends>,
    pub host: Arc<Host>,
    pub states: Arc<States>,
    pub accounts: Arc<Accounts>,
}
