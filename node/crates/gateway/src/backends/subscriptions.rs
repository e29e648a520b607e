//! Assigns subscriptions to replicas.

use super::choice::Backend;
use super::routes::Backends;
use crate::routed_request::Affinity;
use crate::timers::REPLICA_CHECK_INTERVAL;
use proto::id::UpstreamTag;
use proto::wire::{ListReplicas, ListedReplica, ReplicasListed};
use ringway_cluster::queries::Responder;
use ringway_config::Route;
use ringway_decisions::ring::Position;
use ringway_http::body::{BodyError, until};
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_upstream::Replica;
use std::sync::Arc;

impl Backends {
    /// Lists the replicas that a route with `listen = "all"` subscribes to.
    pub(crate) fn list_replicas(&self, ListReplicas { route }: ListReplicas) -> ReplicasListed {
        let route = self.current_route(route).filter(|route| route.speaks_mcp());
        let replicas = route.iter().flat_map(|route| self.backend(route).replicas_with_notifications(route));
        let listed =
            |replica: Arc<Replica>| ListedReplica { tag: replica.tag().0, is_local: replica.is_local };
        ReplicasListed { replicas: replicas.map(listed).collect() }
    }
}

impl Backend {
    /// Returns the Streamable HTTP replicas that may get calls without a session.
    pub(super) fn replicas_with_notifications(
        &self,
        route: &Route,
    ) -> impl Iterator<Item = Arc<Replica>> + use<> {
        let mut replicas = self.rotated_from(0);
        if route.binds_callers() {
            let may_have_callers = |replica: &Arc<Replica>| replica.keeps_users() && replica.is_reachable();
            let mut leaving = self.replicas.all();
            leaving.retain(|other| {
                may_have_callers(other) && !replicas.iter().any(|own| Arc::ptr_eq(own, other))
            });
            replicas.extend(leaving);
        }
        replicas.into_iter().filter(|replica| !replica.upstream.is_bridged())
    }

    /// Returns the replica for a subscription now at `current`: the one that serves its key, or without a key any in
    /// service.
    fn subscription_target(&self, key: Option<Position>, current: UpstreamTag) -> Option<UpstreamTag> {
        let order = key.map_or_else(|| self.rotated_from(0), |key| self.order_for_key(key));
        if key.is_none() && order.iter().any(|replica| replica.tag() == current) {
            return Some(current);
        }
        order.iter().find(|replica| replica.is_reachable()).map(|replica| replica.tag())
    }
}

/// Aborts a subscription's stream when calls move to another replica, so that it is reopened there.
pub(super) fn abort_when_rerouted(
    response: Response,
    backend: Arc<Backend>,
    affinity: &Affinity,
    current: UpstreamTag,
) -> Response {
    let key = match affinity {
        _ if !mcp::is_event_stream(response.headers()) => return response,
        Affinity::Key(position) => Some(*position),
        Affinity::Anyone => None,
        Affinity::Pinned(_) | Affinity::Open | Affinity::Session(_) => return response,
    };
    let target = move || backend.subscription_target(key, current);
    response.map(|body| until(body, wait_for_reroute(target, current), Some(BodyError::Moved)))
}

fn wait_for_reroute(
    target: impl Fn() -> Option<UpstreamTag>,
    current: UpstreamTag,
) -> impl Future<Output = ()> {
    // Stay if the first-choice replica was skipped, for example after a 401: reopening the subscription would skip it
    // again.
    let first_choice = target();
    async move {
        let stays = |other| other == current || Some(other) == first_choice;
        while target().is_none_or(stays) {
            tokio::time::sleep(REPLICA_CHECK_INTERVAL).await;
        }
    }
}

impl Responder<ListReplicas> for Backends {
    async fn respond(&self, query: ListReplicas) -> Option<ReplicasListed> {
        Some(self.list_replicas(query))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::Protocol;
    use ringway_config::test_util::route;
    use tokio::time::timeout;

    async fn resolves(moved: impl Future<Output = ()>) -> bool {
        timeout(REPLICA_CHECK_INTERVAL * 2, moved).await.is_ok()
    }

    fn reroute(
        backend: Arc<Backend>,
        key: Option<Position>,
        current: UpstreamTag,
    ) -> impl Future<Output = ()> {
        wait_for_reroute(move || backend.subscription_target(key, current), current)
    }

    /// Returns the replicas in the order of the key at position 0.
    fn two_replicas() -> (Arc<Backend>, Vec<Arc<Replica>>) {
        let backend = Arc::new(Backend::for_route(&route(Protocol::Mcp, None)));
        let replicas = backend.order_for_key(Position(0));
        (backend, replicas)
    }

    #[tokio::test(start_paused = true)]
    async fn subscription_leaves_retired_replica_if_another_remains() {
        let (backend, replicas) = two_replicas();
        let mut moved = Box::pin(reroute(backend, None, replicas[1].tag()));
        assert!(!resolves(&mut moved).await);
        for replica in &replicas {
            replica.set_retired(true);
        }
        assert!(!resolves(&mut moved).await);
        replicas[0].set_retired(false);
        assert!(resolves(&mut moved).await);
    }

    #[tokio::test(start_paused = true)]
    async fn subscription_returns_to_replica_of_its_key() {
        let (backend, replicas) = two_replicas();
        replicas[0].record_unreachable(1);
        let mut moved = Box::pin(reroute(backend, Some(Position(0)), replicas[1].tag()));
        assert!(!resolves(&mut moved).await);
        replicas[0].record_response();
        assert!(resolves(&mut moved).await);
    }

    #[tokio::test(start_paused = true)]
    async fn subscription_stays_at_fallback_replica() {
        let (backend, replicas) = two_replicas();
        assert!(!resolves(reroute(backend, Some(Position(0)), replicas[1].tag())).await);
    }
}
