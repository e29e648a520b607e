//! The admin endpoint: JSON over HTTP for operators, on its own address (docs/operations.md). [`routes`] lists the
//! resources, [`guard`] controls access, and the other modules each serve one resource.

#![recursion_limit = "256"]

mod accounts;
mod backup;
mod blocks;
mod callers;
mod calls;
pub mod config_drift;
mod dispatch;
mod drain;
mod events;
mod failures;
mod forget;
mod guard;
mod health;
mod history;
mod liveness;
pub mod lookup;
mod membership;
pub mod node_queries;
mod orphans;
mod page;
mod query;
mod respond;
pub mod retired;
mod routes;
mod selection;
mod servers;
mod service;
pub mod sessions;
mod state;
mod status;
mod stderr;
mod timers;
mod traffic;
pub mod upstreams;
mod users;
mod zones;

pub use events::LISTENERS_MAX;
pub use guard::{AdminGuard, BearerToken};
pub use orphans::warn_of_orphans;
pub use status::{RestartCheck, StatusProbes};

use crate::config_drift::Comparison;
use arc_swap::ArcSwap;
use ringway_accounts::Accounts;
use ringway_cluster::queries::Nodes;
use ringway_cluster::{Cluster, Links};
use ringway_config::HiddenResources;
use ringway_gateway::backends::Backends;
use ringway_gateway::callers::blocks::Blocks;
use ringway_gateway::callers::directory::CallerDirectory;
use ringway_gateway::cluster_queries::ClusterQueries;
use ringway_gateway::events::Events;
use ringway_gateway::failures::Failures;
use ringway_gateway::front::PendingCalls;
use ringway_gateway::front::drain_signal::DrainSignal;
use ringway_gateway::front::{Front, PlainClients};
use ringway_gateway::sessions::Sessions;
use ringway_gateway::web::Web;
use ringway_host::Host;
use ringway_lifecycle::membership::command_check::CommandCheck;
use ringway_lifecycle::membership::retired_upstreams::RetiredUpstreams;
use ringway_merge::ListCache;
use ringway_metrics::Metrics;
use ringway_offsite::Offsite;
use ringway_state::States;
use ringway_state::restoration::Restoration;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};

pub struct Admin {
    pub cluster: Arc<Cluster>,
    pub sessions: Arc<Sessions>,
    pub backends: Arc<Backends>,
    pub web: Arc<Web>,
    pub host: Arc<Host>,
    pub states: Arc<States>,
    pub accounts: Arc<Accounts>,
    pub callers: Arc<CallerDirectory>,
    pub blocks: Arc<Blocks>,
    pub nodes: Nodes,
    pub offsite: Option<Arc<Offsite>>,
    pub links: Links,
    pub metrics: Arc<Metrics>,
    pub events: Arc<Events>,
    pub failures: Arc<Failures>,
    pub pending_calls: Arc<PendingCalls>,
    pub front: Arc<ArcSwap<Front>>,
    pub commands: Arc<CommandCheck>,
    pub restart: Arc<RestartCheck>,
    pub probes: StatusProbes,
    /// Set if the client port has TLS, and still serves clients without it.
    pub plain_clients: Option<Arc<PlainClients>>,
    /// Knows where callers' homes are.
    pub places: HiddenResources,
    pub list_cache: Arc<ListCache>,
    pub comparison: watch::Receiver<Comparison>,
    pub queries: Arc<ClusterQueries>,
    /// Requests a drain with the given timeout.
    pub drain_tx: mpsc::Sender<Duration>,
    pub drain_signal: Arc<DrainSignal>,
    pub restoration: watch::Receiver<Restoration>,
    pub guard: Arc<AdminGuard>,
    pub retired: Arc<RetiredUpstreams>,
    /// One permit per event listener, [`LISTENERS_MAX`] in all.
    pub listener_permits: Arc<Semaphore>,
}

impl Admin {
    /// Returns whether this node is ready, and able to own sessions.
    pub fn is_ready_with_lease(&self) -> bool {
        self.cluster.is_leased() && health::explain_unready(self).is_none()
    }
}
