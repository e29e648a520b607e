//! Resends a subscription's request, as long as its client would still be authorized to.

use super::reader::is_readable_stream;
use super::source::{SourceTarget, SubscribeError, Subscriber};
use crate::callers::authenticator::Authenticator;
use crate::front::state::Front;
use crate::routed_request::{Affinity, RoutedRequest, client_affinity, pinned_affinity};
use crate::router::{ReplicaLocation, Router};
use hyper::header::{AUTHORIZATION, HeaderValue};
use ringway_auth::caller::Denied;
use ringway_cluster::Cluster;
use ringway_config::{Route, ServedRoutes};
use ringway_decisions::routing::Hop;
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use std::sync::Arc;
use tokio::sync::watch;

pub(super) struct Resubscriber {
    router: Arc<Router>,
    cluster: Arc<Cluster>,
    auth: Arc<Authenticator>,
    routes: watch::Receiver<Arc<ServedRoutes>>,
    /// The client's request. Its affinity is recomputed for each attempt.
    request: RoutedRequest,
    /// The client's `Authorization`, if it was stripped from the request.
    api_key: Option<Headers>,
    listens_to_all: bool,
}

impl Resubscriber {
    pub(super) fn new(front: &Front, request: &RoutedRequest, api_key: Option<HeaderValue>) -> Self {
        Self {
            router: front.router.clone(),
            cluster: front.cluster.clone(),
            auth: front.auth.clone(),
            routes: front.latest_routes.subscribe(),
            request: request.copy(Affinity::Anyone, request.uid),
            api_key: api_key.map(|key| [(AUTHORIZATION, key)].into_iter().collect()),
            // A subscription to a task needs only the one replica that knows the task.
            listens_to_all: request.route.listens_to_all && !matches!(request.affinity, Affinity::Pinned(_)),
        }
    }

    /// Authenticates the caller again, and returns the route as it is configured now.
    async fn reauthenticate(&self) -> Result<Arc<Route>, SubscribeError> {
        let before = &self.request.route;
        let route = self.routes.borrow().configured_by_id(before.id).cloned();
        let route = route.filter(|route| route.speaks_mcp() && route.auth == before.auth);
        let route = route.ok_or(SubscribeError::Refused("its route is gone or has another `auth`"))?;
        match self.auth.check(&route, self.api_key.as_ref().unwrap_or(&self.request.headers)).await {
            Ok(authenticated) if authenticated.caller == self.request.caller => Ok(route),
            Err(Denied::KeysUnavailable) => Err(SubscribeError::Transient),
            Ok(_) | Err(Denied::BadCredentials(_) | Denied::InsufficientScope | Denied::Blocked(_)) => {
                Err(SubscribeError::Refused("the caller's credentials are no longer valid"))
            }
        }
    }

    fn request_to(&self, route: Arc<Route>) -> RoutedRequest {
        let RoutedRequest { target, headers, body, caller, client_ip, .. } = &self.request;
        let pinned = match body {
            RequestBody::Buffered(body) => {
                pinned_affinity(&route, target, headers, body, &self.cluster.seal_keys(), *caller)
            }
            RequestBody::Streaming(_) => None,
        };
        let affinity =
            pinned.unwrap_or_else(|| client_affinity(&route, target, headers, *caller, *client_ip));
        RoutedRequest { route, ..self.request.copy(affinity, self.cluster.next_uid()) }
    }
}

impl Subscriber for Resubscriber {
    fn replicas(&self) -> Option<watch::Receiver<Vec<ReplicaLocation>>> {
        self.listens_to_all.then(|| self.router.replicas(self.request.route.id))
    }

    async fn subscribe(&self, target: SourceTarget) -> Result<Response, SubscribeError> {
        let request = self.request_to(self.reauthenticate().await?);
        if let Some(replica) = target {
            return self.router.subscribe_at(replica, request).await.ok_or(SubscribeError::Transient);
        }
        let response = self.router.run(&request, Hop::Entry).await.map_err(|_| SubscribeError::Transient)?;
        Ok(if is_readable_stream(&response) {
            self.router.break_on_key_move(response, &request)
        } else {
            response
        })
    }
}
