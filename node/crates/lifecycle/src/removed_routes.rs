//! Decides when a removed route can be discarded. A client may reach its session through any node, so each node keeps
//! the route until no node has a session of it, or can open one.

use crate::timers::{REMOVED_ROUTE_POLL_MAX, REMOVED_ROUTE_POLL_MIN};
use proto::id::RouteId;
use proto::wire::{FindUnusedRoutes, NodeInfo, Phase};
use ringway_cluster::queries::{Nodes, Wait};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_config::{Route, ServedRoutes};
use ringway_gateway::sessions::Sessions;
use ringway_runtime::Backoff;
use std::sync::Arc;

/// Waits until some former routes are unused, and returns the routes without them.
pub(super) async fn wait_for_unused(
    served: Arc<ServedRoutes>,
    nodes: &Nodes,
    sessions: &Sessions,
) -> ServedRoutes {
    let former: Vec<_> = served[served.configured().len()..].iter().map(|route| route.id).collect();
    let mut backoff = Backoff::new(REMOVED_ROUTE_POLL_MIN, REMOVED_ROUTE_POLL_MAX);
    loop {
        tokio::time::sleep(backoff.next_delay()).await;
        sessions.prune_routes(); // a plain route has no sessions, so it is never a former route

        // An isolated node can't know the sessions of other nodes.
        if former.is_empty() || nodes.cluster().is_isolated() {
            return std::future::pending().await;
        }
        let unused = find_unused(former.clone(), nodes, sessions).await;
        let remaining = without(&served, &unused.unwrap_or_default());
        if remaining.len() < served.len() {
            return remaining;
        }
    }
}

/// Returns the `routes` that no node uses. `None` if a node can't tell, or if sessions may be moving between nodes.
async fn find_unused(routes: Vec<RouteId>, nodes: &Nodes, sessions: &Sessions) -> Option<Vec<RouteId>> {
    let cluster = nodes.cluster();
    let topology = cluster.topology();
    let is_at_rest = |info: &NodeInfo| match info.phase {
        Phase::Joining | Phase::Active => true,
        Phase::Draining => false,
        Phase::Dead => topology.owns_nothing(info.node),
    };
    if !cluster.has_complete_view() || !topology.view.nodes().iter().all(is_at_rest) {
        return None;
    }

    let mut query = FindUnusedRoutes { routes, digest: topology.succession.digest() };
    query.routes = sessions.find_unused_routes(&query).routes;
    for info in topology.view.nodes() {
        if info.phase != Phase::Dead && info.node != cluster.me() && !query.routes.is_empty() {
            query.routes = nodes.ask(info.node, &query, Wait::AtMost(NODE_QUERY_TIMEOUT)).await.ok()?.routes;
        }
    }
    Arc::ptr_eq(&topology, &cluster.topology()).then_some(query.routes)
}

/// Removes the `unused` routes, except the members of merged routes that remain.
fn without(served: &ServedRoutes, unused: &[RouteId]) -> ServedRoutes {
    let is_used = |route: &&Arc<Route>| !unused.contains(&route.id);
    let members: Vec<_> = served.iter().filter(is_used).flat_map(|route| &route.members).collect();
    let is_needed =
        |route: &&Arc<Route>| is_used(route) || members.iter().any(|member| member.route == route.path);
    let remaining: Vec<_> = served.iter().filter(is_needed).cloned().collect();
    ServedRoutes::default().updated(&remaining).updated(served.configured())
}
