//! Routes subscriptions, to a specific replica or to the owner of their key.

use super::Router;
use super::replicas::{ReplicaLocation, ReplicaPoller};
use crate::routed_request::{Affinity, Directive, RoutedRequest};
use crate::timers::{REOPEN_PAUSE_MAX, REOPEN_PAUSE_MIN, REPLICA_CHECK_INTERVAL, SUBSCRIBE_TIMEOUT};
use proto::id::{NodeRef, RouteId};
use ringway_config::Route;
use ringway_decisions::ring::Position;
use ringway_http::body::{BodyError, until};
use ringway_http::headers::NODE;
use ringway_http::response::Response;
use ringway_peer::ForwardOutcome;
use ringway_runtime::Backoff;
use ringway_runtime::awake::Instant;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

impl Router {
    /// Subscribes to the route's replicas on all nodes. The list is empty until they are known.
    pub fn replicas(&self, route: RouteId) -> watch::Receiver<Vec<ReplicaLocation>> {
        self.replica_lists.watch(ReplicaPoller {
            route,
            nodes: self.nodes.clone(),
            backends: self.backends.clone(),
        })
    }

    /// Sends a subscription to exactly this replica.
    pub(crate) async fn subscribe_at(
        &self,
        replica: ReplicaLocation,
        mut request: RoutedRequest,
    ) -> Option<Response> {
        request.directive = Some(Directive::SubscribeAt(replica.tag));
        // Mark the request as keyed, so that it can be forwarded. The position is ignored: the receiver derives the key
        // from the request, and serves a keyless request itself.
        request.affinity = Affinity::Key(Position(0));
        self.run_at_node(replica.node, &request).await
    }

    /// Wraps the stream of a keyed request so that it breaks when another node takes over the key.
    pub(crate) fn break_on_key_move(
        self: &Arc<Self>,
        response: Response,
        request: &RoutedRequest,
    ) -> Response {
        let Affinity::Key(position) = request.affinity else { return response };
        if request.route.binds_callers() {
            return response; // a binding does not move with the ring
        }
        let topology = self.cluster.topology();
        let owner = self.key_owner(&request.route, position);
        let name = owner.and_then(|owner| topology.view.get(owner)).map(|info| info.name.as_str());
        let is_at_owner = response.headers().get(NODE).is_some_and(|node| node.to_str().ok() == name);
        let retry = owner.filter(|_| !is_at_owner).map(|owner| {
            let request = request.copy(Affinity::Key(position), self.cluster.next_uid());
            Box::pin(self.clone().retry_until_accepted(owner, request))
        });

        let changed = self.clone().wait_for_other_owner(request.route.clone(), position, owner);
        let moved = async move {
            match retry {
                Some(retry) => tokio::select! { () = changed => {} () = retry => {} },
                None => changed.await,
            }
        };
        response.map(|body| until(body, moved, Some(BodyError::Moved)))
    }

    /// Resolves when a key's owner is no longer `owner`. Until then, the subscription keeps the key bound.
    async fn wait_for_other_owner(
        self: Arc<Self>,
        route: Arc<Route>,
        position: Position,
        owner: Option<NodeRef>,
    ) {
        let key_node = self.host.key_node(&route, position);
        loop {
            let change = self.cluster.changed();
            if self.key_owner(&route, position).is_some_and(|current| Some(current) != owner) {
                return;
            }
            match &key_node {
                Some(key_node) => {
                    key_node.renew();
                    let _ = timeout(REPLICA_CHECK_INTERVAL, change).await;
                }
                None => change.await,
            }
        }
    }

    /// Retries until `node` accepts the request. It may have been briefly unreachable, or may lack the route.
    async fn retry_until_accepted(self: Arc<Self>, node: NodeRef, request: RoutedRequest) {
        let mut backoff = Backoff::new(REOPEN_PAUSE_MIN, REOPEN_PAUSE_MAX);
        loop {
            sleep(backoff.next_delay()).await;
            if self.run_at_node(node, &request).await.is_some() {
                return;
            }
        }
    }

    async fn run_at_node(&self, node: NodeRef, request: &RoutedRequest) -> Option<Response> {
        if node == self.cluster.me() {
            return Box::pin(self.proxy.forward(request)).await.ok();
        }
        match Box::pin(self.forward(node, request, None, Instant::now() + SUBSCRIBE_TIMEOUT)).await {
            ForwardOutcome::Response { response, .. } => Some(response),
            ForwardOutcome::Refused(_) | ForwardOutcome::NotHere(_) | ForwardOutcome::Unsent => None,
        }
    }
}
