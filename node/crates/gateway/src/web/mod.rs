//! Keeps the clients of plain HTTP routes at their replicas, and likewise MCP [`callers`] without a session.
//!
//! A web client names its replica with Ringway's [cookie](replica_cookie), or with a key that has one of the [`bindings`]. It moves only if a
//! [`survey`] finds that replica gone. The router decides in that order, with one [`Visit`] for each request.

pub mod bindings;
pub mod callers;
pub(crate) mod census;
mod replica_cookie;
mod survey;
mod visit;

pub(crate) use replica_cookie::is_own_cookie;
pub use replica_cookie::open_cookie_value;
pub use survey::ProbeReplica;
pub(crate) use survey::Reach;
pub(crate) use visit::{Arrival, Visit};

use crate::backends::Backends;
use bindings::Bindings;
use callers::BoundCallers;
use proto::id::ReplicaPlace;
use proto::wire::ReplicaKey;
use ringway_cluster::queries::{Nodes, Query, Responder};
use ringway_cluster::{Cluster, Services};
use ringway_config::Route;
use ringway_os::clock;
use ringway_upstream::Replica;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use survey::Surveys;

#[derive(Debug)]
pub struct Web {
    cluster: Arc<Cluster>,
    backends: Arc<Backends>,
    pub bindings: Arc<Bindings>,
    pub callers: Arc<BoundCallers>,
    surveys: Arc<Surveys>,
}

/// Asks a node for a [sample](census) of each replica's clients.
#[derive(Clone, Serialize, Deserialize)]
pub struct SampleVisitors;

pub(crate) type VisitorSamples = Vec<(ReplicaKey, Vec<u64>)>;

impl Query for SampleVisitors {
    type Answer = VisitorSamples;
    const NAME: &'static str = "sample_visitors";
}

impl Web {
    pub fn new(nodes: Nodes, backends: Arc<Backends>) -> Self {
        let bindings = Arc::new(Bindings::new(nodes.clone(), backends.clone()));
        let surveys = Arc::new(Surveys::new(nodes.clone(), backends.clone()));
        let callers =
            BoundCallers::new(nodes.clone(), backends.clone(), surveys.clone(), bindings.table.clone());
        Self { cluster: nodes.cluster().clone(), backends, bindings, callers: Arc::new(callers), surveys }
    }

    pub fn offer(self: &Arc<Self>, services: &mut Services) {
        services.add::<SampleVisitors>(self);
        services.add::<ProbeReplica>(&self.surveys);
        services.add_table(&self.bindings.table);
        self.callers.offer(services);
    }

    /// Returns the place of one of this node's replicas, or of a remote one.
    pub(crate) fn place_of(&self, replica: &Replica) -> ReplicaPlace {
        let node = || replica.remote_node().unwrap_or_else(|| self.cluster.me().tag);
        ReplicaPlace {
            replica: replica.tag(),
            server: replica.server_tag(),
            node: (!self.backends.has_common_address(replica)).then(node),
        }
    }

    /// Asks all nodes whether they reach a replica now.
    pub(crate) async fn survey(&self, route: &Arc<Route>, place: ReplicaPlace) -> Reach {
        self.surveys.fresh(route, place).await
    }

    pub(crate) fn last_survey(&self, route: &Arc<Route>, place: ReplicaPlace) -> Option<Reach> {
        self.surveys.last(route, place)
    }

    /// Returns whether any node reaches a replica now, or `None` if that is unknown.
    pub async fn is_reachable(&self, route: &Arc<Route>, place: ReplicaPlace) -> Option<bool> {
        match self.survey(route, place).await {
            Reach::By(..) => Some(true),
            Reach::Gone => Some(false),
            Reach::Unknown => None,
        }
    }

    /// Returns how long a route's counts may still lack clients. A node takes its counts along when it stops, and this node
    /// knows only when the set of nodes has last changed.
    pub fn counts_incomplete_for(&self, route: &Route) -> Duration {
        if !route.sets_replica_cookie && !Bindings::applies_to(route) {
            return Duration::ZERO;
        }
        route.idle_timeout.saturating_sub(self.cluster.topology().changed_at.elapsed())
    }
}

impl Responder<SampleVisitors> for Web {
    async fn respond(&self, _: SampleVisitors) -> Option<VisitorSamples> {
        let mut samples = Vec::new();
        for route in self.backends.served_routes().iter().filter(|route| !route.speaks_mcp()) {
            for replica in self.backends.backend(route).replicas.all() {
                let key = (route.path.as_str().into(), replica.upstream.display_name(), replica.address);
                samples.push((key, census::sample(replica.visitors.ids(clock::coarse_now()))));
            }
        }
        Some(samples)
    }
}
