//! Routes a request to the node that serves it, by the ring and session ownership. The entry node and the receiver of a
//! forwarded request run the same code, but only the entry node forwards.

mod broken_hop;
mod callers;
mod forward;
mod keys;
mod opening;
mod place;
mod placement;
mod plain;
mod refusals;
mod replicas;
mod search;
mod subscriptions;

pub(crate) use replicas::ReplicaLocation;

use crate::GatewayParts;
use crate::backends::{Backends, Proxy, is_login_path};
use crate::kept_calls::KeptCalls;
use crate::routed_request::{Affinity, RoutedRequest};
use crate::sessions::Sessions;
use crate::web::Web;
use callers::CallerSearch;
use hyper::header::HeaderValue;
use plain::ReplicaSearch;
use proto::wire::{NotHere, Refusal};
use ringway_cluster::queries::Nodes;
use ringway_cluster::{Cluster, RequestFacts};
use ringway_config::Route;
use ringway_decisions::records::SessionHolding;
use ringway_decisions::routing::{Hop, RoutingDecision, RoutingTarget};
use ringway_host::Host;
use ringway_http::headers::{HOPS, NODE};
use ringway_http::response::{DelayedByTakeover, Response};
use ringway_metrics::Metrics;
use ringway_peer::Peers;
use ringway_runtime::out_of_line;
use ringway_state::States;
use ringway_traces::Traces;
use search::{OwnerSearch, Round};
use std::sync::Arc;

/// Why routing produced no response.
#[derive(Debug, PartialEq, Eq, derive_more::Display)]
pub enum RouteError {
    Refused(Refusal),
    #[display("{}", _0.why.as_str())]
    NotHere(NotHere),
}

impl From<Refusal> for RouteError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl RouteError {
    pub(crate) fn may_have_run(&self) -> bool {
        matches!(self, Self::Refused(Refusal::Undelivered { may_have_run: true, .. }))
    }
}

#[derive(Debug)]
pub struct Router {
    name: HeaderValue,
    cluster: Arc<Cluster>,
    sessions: Arc<Sessions>,
    backends: Arc<Backends>,
    host: Arc<Host>,
    states: Arc<States>,
    proxy: Proxy,
    web: Arc<Web>,
    peers: Arc<Peers>,
    metrics: Arc<Metrics>,
    traces: Traces,
    nodes: Nodes,
    kept_calls: Arc<KeptCalls>,
    replica_lists: Arc<replicas::ReplicaLists>,
}

impl Router {
    pub fn new(parts: GatewayParts, sessions: Arc<Sessions>, web: Arc<Web>, traces: Traces) -> Self {
        let GatewayParts { nodes, peers, metrics, backends, host, states, .. } = parts;
        let cluster = nodes.cluster().clone();
        let name =
            HeaderValue::from_str(cluster.name().as_str()).expect("node names are valid header values");
        Self {
            name,
            proxy: Proxy::new(&cluster, &backends),
            web,
            cluster,
            sessions,
            kept_calls: backends.kept_calls().clone(),
            backends,
            host,
            states,
            peers,
            metrics,
            traces,
            nodes,
            replica_lists: Arc::default(),
        }
    }

    /// Routes a request, and returns once the response head has arrived. May be called again with the same request if
    /// the body was lost before any of it was forwarded.
    pub async fn run(&self, request: &RoutedRequest, hop: Hop) -> Result<Response, RouteError> {
        if !request.route.caller_values.is_empty() {
            request.check_caller_values().map_err(RouteError::Refused)?;
        }
        match (&request.affinity, hop) {
            _ if !request.route.speaks_mcp() => {
                out_of_line(|| async { ReplicaSearch::new(self, request, hop).await.run().await }).await
            }
            (Affinity::Open, Hop::Entry) => out_of_line(|| self.open(request)).await,
            _ => match self.search(request, hop).await {
                Ok(response) => Ok(response),
                Err(failure) => match request.sent.broken_hop().filter(|_| request.is_kept()) {
                    Some(node) => out_of_line(|| self.fetch_response(request, node, failure)).await,
                    None => Err(failure),
                },
            },
        }
    }

    async fn search(&self, request: &RoutedRequest, hop: Hop) -> Result<Response, RouteError> {
        if hop == Hop::Entry
            && let Some(key_node) = self.key_node_of(request)
        {
            out_of_line(|| key_node.refresh()).await;
        }
        match CallerSearch::new(self, request, hop) {
            Some(search) => out_of_line(|| search.run()).await,
            None => OwnerSearch::new(self, request, hop, &[]).run(None).await,
        }
    }

    pub(crate) fn kept_calls(&self) -> &Arc<KeptCalls> {
        &self.kept_calls
    }

    /// Returns whether this node has long lacked the lease that the request needs.
    pub(crate) fn is_stranded_for(&self, request: &RoutedRequest) -> bool {
        self.cluster.is_stranded() && !self.backends.is_external_request(request)
    }

    /// Returns whether the client of a route would be better served at another node. The head of a waiting request's
    /// response can leave before the node counts as stranded.
    pub(crate) fn sheds_clients(&self, route: Option<&Route>, was_answered: bool) -> bool {
        let is_useless = self.cluster.is_stranded() || (!was_answered && self.cluster.is_parked());
        is_useless && !route.is_some_and(|route| self.backends.is_external(route))
    }

    async fn recover(&self, request: &RoutedRequest) -> Result<(), Refusal> {
        match &request.affinity {
            Affinity::Session(id) => self.sessions.takeover.recover(request, id).await,
            Affinity::Open | Affinity::Key(_) | Affinity::Pinned(_) | Affinity::Anyone => Ok(()),
        }
    }

    /// Gathers what the pure routing function needs to know of a request, and asks that function.
    fn decide(&self, request: &RoutedRequest, hop: Hop, round: &Round, is_external: bool) -> RoutingDecision {
        let mut holding = SessionHolding::Unknown;
        let affinity = match &request.affinity {
            Affinity::Open => {
                RoutingTarget::Open { chosen: self.opener(request, round.opener, &round.tried) }
            }
            Affinity::Session(id) => {
                holding = self.sessions.takeover.holding(id.nonce);
                RoutingTarget::Session { birth: &id.birth, nonce: id.nonce }
            }
            &Affinity::Key(position) => {
                RoutingTarget::Key { position, bound: self.bound_node(&request.route, position) }
            }
            Affinity::Pinned(pin) => {
                let is_mine = self.proxy.has_upstream(&request.route, pin.upstream);
                RoutingTarget::Pinned { opener: pin.opener, is_mine, position: pin.position() }
            }
            Affinity::Anyone => RoutingTarget::Anyone,
        };
        let facts = RequestFacts {
            hop,
            tried: &round.tried,
            without_route: &round.without_route,
            hint: round.hint,
            holding,
            on_loss: request.route.on_loss,
            is_external,
            may_have_run: matches!(request.affinity, Affinity::Session(_)) && request.sent.may_have_run(),
        };
        self.cluster.decide_route(affinity, facts)
    }

    /// Adds this node's name and hop count to a local response. `waited` is true if the request waited for a new owner.
    fn stamp_response(
        &self,
        response: Result<Response, Refusal>,
        hop: Hop,
        waited: bool,
    ) -> Result<Response, Refusal> {
        let mut response = response?;
        if waited {
            response.extensions_mut().insert(DelayedByTakeover);
        }

        response.headers_mut().insert(NODE, &self.name);
        // An entry node sets the count of a forwarded response itself.
        if matches!(hop, Hop::Entry) {
            response.headers_mut().insert(HOPS, HeaderValue::from_static("0"));
        }
        Ok(response)
    }

    async fn serve(&self, request: &RoutedRequest) -> Result<Response, Refusal> {
        match &request.affinity {
            Affinity::Session(id) => self.sessions.serve_request(request, id).await,
            Affinity::Key(_) if !request.route.speaks_mcp() => {
                let search =
                    || async { ReplicaSearch::new(self, request, Hop::Entry).await.run_as_key_owner().await };
                out_of_line(search).await
            }
            Affinity::Key(_) if let Some(search) = CallerSearch::new(self, request, Hop::Entry) => {
                out_of_line(|| search.run_as_key_owner()).await
            }
            Affinity::Key(_) if let Some(key_node) = self.key_node_of(request) => {
                let serve = || async {
                    key_node.set(self.cluster.me().tag).await;
                    self.proxy.forward(request).await
                };
                out_of_line(serve).await
            }
            Affinity::Anyone
                if request.route.binds_callers() && is_login_path(&request.route, &request.target) =>
            {
                let login = || async {
                    self.web.callers.follow_renewal(request, self.proxy.forward(request).await?).await
                };
                out_of_line(login).await
            }
            Affinity::Open | Affinity::Key(_) | Affinity::Pinned(_) | Affinity::Anyone => {
                out_of_line(|| self.proxy.forward(request)).await
            }
        }
    }
}
