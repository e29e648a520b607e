//! Keeps the clients of plain HTTP routes at their replicas.
//!
//! A client names its replica with Ringway's [cookie](replica_cookie), or with a key that has one of the [`bindings`]. It moves only if a
//! [`survey`] finds that replica gone. The router decides in that order, with one [`Visit`] for each request.

pub mod bindings;
pub(crate) mod census;
mod peer_queries;
mod replica_cookie;
mod survey;
mod visit;

pub use replica_cookie::open_cookie_value;
pub(crate) use survey::Reach;
pub(crate) use visit::{Arrival, Visit};

use crate::backends::Backends;
use bindings::Bindings;
use peer_queries::PeerQueries;
use proto::id::{ReplicaPlace, RouteId, UpstreamTag};
use proto::wire::ReplicaKey;
use ringway_cluster::Cluster;
use ringway_cluster::queries::Responder;
use ringway_config::Route;
use ringway_os::clock;
use ringway_peer::Peers;
use ringway_runtime::{BoxFuture, boxed};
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
    surveys: Arc<Surveys>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WebQuery {
    ProbeReplica { route: RouteId, replica: u64, server: u64 },
    SampleVisitors,
}

/// A node's answer to [`WebQuery::SampleVisitors`].
pub(crate) type VisitorSamples = Vec<(ReplicaKey, Vec<u64>)>;

impl Web {
    pub fn new(cluster: Arc<Cluster>, peers: Arc<Peers>, backends: Arc<Backends>) -> Self {
        let queries = PeerQueries { cluster: cluster.clone(), peers };
        Self {
            cluster,
            bindings: Arc::new(Bindings::new(queries.clone(), backends.clone())),
            surveys: Arc::new(Surveys::new(queries, backends.clone())),
            backends,
        }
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

    fn sample_visitors(&self) -> VisitorSamples {
        let mut samples = Vec::new();
        for route in self.backends.served_routes().iter().filter(|route| !route.speaks_mcp()) {
            for replica in self.backends.backend(route).replicas.all() {
                let key = (route.path.as_str().into(), replica.upstream.display_name(), replica.address);
                samples.push((key, census::sample(replica.visitors.ids(clock::coarse_now()))));
            }
        }
        samples
    }
}

impl Responder for Web {
    type Query = WebQuery;

    fn respond(&self, query: WebQuery) -> BoxFuture<'_, Option<Vec<u8>>> {
        boxed(async move {
            match query {
                WebQuery::ProbeReplica { route, replica, server } => {
                    let place = ReplicaPlace {
                        replica: UpstreamTag(replica),
                        server: UpstreamTag(server),
                        node: None,
                    };
                    let finding = match self.backends.current_route(route) {
                        Some(route) => self.surveys.probe(&route, place).await?,
                        None => survey::Finding::NotConfigured,
                    };
                    serde_json::to_vec(&finding).ok()
                }
                WebQuery::SampleVisitors => serde_json::to_vec(&self.sample_visitors()).ok(),
            }
        })
    }
}
