//! Keeps the replicas that have left the configuration or DNS within reach of every node, for as long as they have users.
//!
//! A node asks its peers for their replicas when it joins, and again before it forgets a removed one.

use super::choice::Backend;
use super::routes::Backends;
use crate::events::now_ms;
use proto::id::{RouteId, Tag};
use proto::wire::Ms;
use ringway_cluster::queries::{NoAnswer, Query, Responder, Wait};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_cluster::version::Feature;
use ringway_config::Route;
use ringway_upstream::{KnownReplica, Replica, UNREACHABLE_ADDRESS};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Limit on the peers through which one search tries to reach a replica.
const PATHS_MAX: usize = 16;

/// Asks a node for the replicas that may have users.
#[derive(Serialize, Deserialize)]
pub struct ListKnownReplicas;

impl Query for ListKnownReplicas {
    type Answer = Vec<(RouteId, Vec<KnownReplica>)>;
    const NAME: &'static str = "list_known_replicas";
    const SINCE: Feature = Feature::since(0, 9);
}

impl Backends {
    /// Adds the peers' replicas that this node lacks. Returns whether all peers have answered.
    pub async fn learn_replicas(&self) -> bool {
        let ask = async |node| match self
            .nodes
            .ask(node, &ListKnownReplicas, Wait::AtMost(NODE_QUERY_TIMEOUT))
            .await
        {
            Err(NoAnswer::Older) => Ok(Vec::new()),
            answer => answer,
        };
        let (answers, missing) = self.nodes.gather(ask).await.into_parts();
        for (route, known) in answers.into_iter().flat_map(|(_, routes)| routes) {
            if let Some(route) = self.route(route) {
                self.backend(&route).replicas.learn(&known);
            }
        }
        self.may_lack_replicas.store(!missing.is_empty(), Ordering::Relaxed);
        missing.is_empty()
    }

    /// Learns the replicas that this node has missed, and forgets the removed ones that no node uses.
    pub(crate) async fn update_former_replicas(&self) {
        let routes = self.served_routes();
        let mut is_due = self.may_lack_replicas.load(Ordering::Relaxed);
        for route in routes.iter() {
            is_due |= self.backend(route).replicas.has_unused_removed(idle_ms_max(route));
        }
        if is_due && self.learn_replicas().await {
            for route in routes.iter() {
                self.backend(route).replicas.forget_unused_removed(idle_ms_max(route));
            }
        }
    }

    /// Returns the name under which operators know a URL. This node soon asks its peers about an unknown one.
    pub(crate) fn display_name(&self, route: &Route, url: &str) -> Option<Arc<str>> {
        let name = self.backend(route).replicas.display_name(url);
        if name.is_none() {
            self.may_lack_replicas.store(true, Ordering::Relaxed);
        }
        name
    }

    /// Records that the cluster lost its records `age` ago. The servers may have sessions that exist only in their ids, until
    /// their clients return.
    pub fn record_forgotten_sessions(&self, age: Duration) {
        let at_ms = now_ms().saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX));
        self.forgotten_at_ms.fetch_max(at_ms, Ordering::Relaxed);
    }

    pub(crate) fn time_since_forgotten_sessions(&self) -> Duration {
        Duration::from_millis(now_ms().saturating_sub(self.forgotten_at_ms.load(Ordering::Relaxed)))
    }

    /// Returns the paths to a server through the peers other than `failed`. A peer offers only replicas in service, but also
    /// passes requests to its retired and former ones, with the credentials that it has for them.
    pub(crate) fn paths_through_peers(
        &self,
        route: &Route,
        url: &str,
        address: Option<SocketAddr>,
        failed: Option<Tag>,
    ) -> Vec<Arc<Replica>> {
        if address == Some(UNREACHABLE_ADDRESS) {
            return Vec::new();
        }
        let topology = self.cluster.topology();
        let mut peers = Vec::from_iter(topology.view.active().map(|info| info.node));
        peers.retain(|peer| *peer != self.cluster.me() && Some(peer.tag) != failed);
        // The peers that have run the longest are the most likely to have the replica.
        peers.sort_by_key(|peer| peer.inc);

        let paths =
            peers.iter().take(PATHS_MAX).filter_map(|peer| self.find_remote(route, peer.tag, url, address));
        paths.filter(|path| path.keeps_users() && self.has_common_address(path)).collect()
    }
}

impl Backend {
    /// Returns whether the users of a replica may not stay, and another one could take them.
    pub(crate) fn must_leave(&self, replica: &Replica) -> bool {
        let is_in_service = |other: &Arc<Replica>| !other.is_retired() && other.is_healthy();
        !replica.keeps_users() && self.replicas.current().iter().any(is_in_service)
    }
}

impl Responder<ListKnownReplicas> for Backends {
    async fn respond(&self, _: ListKnownReplicas) -> Option<Vec<(RouteId, Vec<KnownReplica>)>> {
        let is_one_host = self.cluster.is_one_host();
        let known = |route: &Route| self.backend(route).replicas.known(idle_ms_max(route), is_one_host);
        Some(self.served_routes().iter().map(|route| (route.id, known(route))).collect())
    }
}

fn idle_ms_max(route: &Route) -> Ms {
    Ms::try_from(route.idle_timeout.as_millis()).unwrap_or(Ms::MAX)
}
