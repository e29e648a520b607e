//! Serves MCP requests that have no session.

use super::choice::{Backend, take_next};
use super::faults;
use super::logins::is_login_path;
use super::routes::Backends;
use super::subscriptions::abort_when_rerouted;
use crate::routed_request::{Affinity, Directive, RoutedRequest};
use hyper::{Method, StatusCode};
use proto::id::UpstreamTag;
use proto::wire::{Reason, Refusal, RequestKind};
use ringway_cluster::{Cluster, random_u64};
use ringway_http::body::with_guard;
use ringway_http::headers::SESSION_ID;
use ringway_http::response::Response;
use ringway_os::clock;
use ringway_upstream::Replica;
use std::sync::Arc;

/// Forwards each request to one replica, and seals the ids of state held by that replica.
#[derive(Debug)]
pub(crate) struct Proxy {
    pub(super) cluster: Arc<Cluster>,
    pub(super) backends: Arc<Backends>,
}

/// Response extension: the request's replica has rejected its token, and this one has served it instead.
#[derive(Clone, Debug)]
pub(crate) struct TokenIssuer(pub(crate) Arc<Replica>);

impl Proxy {
    pub(crate) fn new(cluster: &Arc<Cluster>, backends: &Arc<Backends>) -> Self {
        Self { cluster: cluster.clone(), backends: backends.clone() }
    }

    /// Forwards a request without a session whose caller is not bound to a replica.
    pub(crate) async fn forward(&self, request: &RoutedRequest) -> Result<Response, Refusal> {
        let backend = self.backends.backend(&request.route);
        backend.replicas.wait_resolved().await;
        if let Some(Directive::SubscribeAt(tag)) = request.directive {
            return Box::pin(self.subscribe_at_replica(request, &backend, tag)).await;
        }

        let (mut replica, mut response) = match &request.affinity {
            Affinity::Pinned(pin) => self.forward_pinned(request, pin).await?,
            Affinity::Anyone if is_login_path(&request.route, &request.target) => {
                Box::pin(self.forward_login(request, &backend)).await?
            }
            // A key sticks to one replica while that replica responds.
            Affinity::Key(position) => {
                let order = backend.order_for_key(*position);
                self.send_to_any(request, order).await?
            }
            Affinity::Open | Affinity::Session(_) | Affinity::Anyone => {
                self.send_to_any(request, backend.order_by_turn(clock::now)).await?
            }
        };

        (replica, response) = self.complete(request, &backend, replica, response).await?;
        if request.kind == RequestKind::Listens {
            response = abort_when_rerouted(response, backend, &request.affinity, replica.tag());
        }
        self.wrap_response(request, &replica, response).await
    }

    /// Forwards a request without a session to its caller's replica.
    pub(crate) async fn forward_to(
        &self,
        request: &RoutedRequest,
        backend: &Backend,
        chosen: &Arc<Replica>,
    ) -> Result<Response, Refusal> {
        let (replica, response) = self.send_with_failover(request, vec![chosen.clone()]).await?;
        let (replica, response) = self.complete(request, backend, replica, response).await?;
        let mut response = self.wrap_response(request, &replica, response).await?;
        if !Arc::ptr_eq(&replica, chosen) {
            response.extensions_mut().insert(TokenIssuer(replica));
        }
        Ok(response)
    }

    /// Lets the issuer of a rejected token respond instead, and hides the upstream's session id.
    async fn complete(
        &self,
        request: &RoutedRequest,
        backend: &Backend,
        mut replica: Arc<Replica>,
        mut response: Response,
    ) -> Result<(Arc<Replica>, Response), Refusal> {
        if response.status() == StatusCode::UNAUTHORIZED && !matches!(request.affinity, Affinity::Pinned(_)) {
            (replica, response) = Box::pin(self.retry_at_issuer(request, backend, replica, response)).await?;
        }
        response.headers_mut().remove(SESSION_ID);
        Ok((replica, response))
    }

    /// Subscribes at the replica that the entry node has chosen.
    async fn subscribe_at_replica(
        &self,
        request: &RoutedRequest,
        backend: &Backend,
        tag: UpstreamTag,
    ) -> Result<Response, Refusal> {
        let request = request.copy(Affinity::Anyone, request.uid);
        let replica =
            backend.replicas_with_notifications(&request.route).find(|replica| replica.tag() == tag);
        let replica = replica.ok_or(Refusal::not_run(Reason::NoUpstream))?;
        let (replica, response) = self.send_with_failover(&request, vec![replica]).await?;
        self.wrap_response(&request, &replica, response).await
    }

    /// Sends a request to one of this node's replicas or, if none is reachable, to a remote one.
    async fn send_to_any(
        &self,
        request: &RoutedRequest,
        own: Vec<Arc<Replica>>,
    ) -> Result<(Arc<Replica>, Response), Refusal> {
        match self.send_with_failover(request, own).await {
            Err(Refusal::Undelivered { reason: Reason::UpstreamUnreachable, may_have_run: false }) => {}
            sent => return sent,
        }
        let seed = if let Affinity::Key(position) = request.affinity { position.0 } else { random_u64() };
        let remote = Box::pin(self.backends.remote_replicas(&request.route, seed)).await;
        self.send_with_failover(request, remote).await
    }

    /// Sends a request without a session to the first reachable replica in `order`.
    pub(super) async fn send_with_failover(
        &self,
        request: &RoutedRequest,
        mut order: Vec<Arc<Replica>>,
    ) -> Result<(Arc<Replica>, Response), Refusal> {
        let mut last_refusal = Refusal::not_run(Reason::UpstreamUnreachable);
        let is_message =
            request.method == Method::POST && faults::is_endpoint(&request.route, &request.target);
        while !order.is_empty() {
            let replica = take_next(&mut order, clock::now).unwrap_or_else(|| order.remove(0));
            let mut headers = request.headers.clone_to_extend();
            headers.remove(SESSION_ID); // any session id is meaningless to this upstream
            let running = (request.kind != RequestKind::Listens).then(|| replica.visitors.begin_response());
            match self.backends.send(request, &replica, headers).await {
                Ok(mut response) => {
                    if is_message && response.body().as_full().is_none() {
                        response = response.map(|body| with_guard(body, running));
                    }
                    replica.record_response();
                    if is_message {
                        response = faults::record_sessionless(&replica, request, response).await?;
                    }
                    return Ok((replica, response));
                }
                Err(refusal) if refusal.is_retryable() => last_refusal = refusal,
                Err(refusal) => {
                    if is_message && !replica.upstream.is_bridged() {
                        replica.set_faulty(true);
                    }
                    return Err(refusal);
                }
            }

            if let Refusal::Undelivered { reason: Reason::UpstreamUnreachable, .. } = last_refusal
                && !replica.upstream.is_bridged()
            {
                replica.record_unreachable(clock::now());
            }
        }
        Err(last_refusal)
    }
}
