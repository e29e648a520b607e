//! Routes a request to the node that serves it, by the ring and session ownership. The entry node and the receiver of a
//! forwarded request run the same code, but only the entry node forwards.

mod call_limits;
mod opening;
mod replicas;
mod search;
mod subscriptions;

pub(crate) use replicas::ReplicaLocation;

use crate::GatewayParts;
use crate::backends::{Backends, Proxy};
use crate::hop_encoding;
use crate::routed_request::{Affinity, RoutedRequest};
use crate::sessions::Sessions;
use crate::timers::CALL_COUNT_TIMEOUT;
use call_limits::CallLimits;
use hyper::header::HeaderValue;
use proto::id::NodeRef;
use proto::wire::{
    AcquireCall, AcquireCallResponse, CallCountsStored, NotHere, Phase, Refusal, StoreCallCounts,
};
use ringway_cluster::{Cluster, PeerWait, RequestFacts, placement};
use ringway_config::Route;
use ringway_decisions::records::SessionHolding;
use ringway_decisions::ring::Position;
use ringway_decisions::routing::{Hop, RoutingDecision, RoutingTarget};
use ringway_host::Placement;
use ringway_http::headers::{HOPS, NODE};
use ringway_http::response::{DelayedByTakeover, Response};
use ringway_log::request_context;
use ringway_metrics::{ForwardStatus, Metrics};
use ringway_os::clock;
use ringway_peer::{ForwardOutcome, ForwardRequest, Peers};
use ringway_runtime::{awake, out_of_line};
use ringway_state::States;
use ringway_traces::{SpanKind, TRACEPARENT, Traces};
use search::{OwnerSearch, Round};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Why routing produced no response.
#[derive(Debug, PartialEq, Eq, derive_more::Display)]
pub enum RouteError {
    Refused(Refusal),
    #[display("{}", _0.why.as_str())]
    NotHere(NotHere),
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
    placement: Arc<Placement>,
    states: Arc<States>,
    proxy: Proxy,
    peers: Arc<Peers>,
    metrics: Arc<Metrics>,
    traces: Traces,
    call_limits: CallLimits,
    replica_lists: Arc<replicas::ReplicaLists>,
}

impl Router {
    pub fn new(parts: GatewayParts, sessions: Arc<Sessions>, traces: Traces) -> Self {
        let GatewayParts { cluster, peers, metrics, backends, host, states, .. } = parts;
        let name =
            HeaderValue::from_str(cluster.name().as_str()).expect("node names are valid header values");
        Self {
            name,
            proxy: Proxy::new(&cluster, &backends),
            cluster,
            sessions,
            backends,
            placement: host.placement().clone(),
            states,
            peers,
            metrics,
            traces,
            call_limits: CallLimits::default(),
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
            (Affinity::Open, Hop::Entry) => out_of_line(|| self.open(request)).await,
            _ => OwnerSearch::new(self, request, hop, &[]).run(None).await,
        }
    }

    /// Returns whether this node has long lacked the lease that the request needs.
    pub(crate) fn is_stranded_for(&self, request: &RoutedRequest) -> bool {
        self.cluster.is_stranded() && !self.backends.is_shared_request(request)
    }

    /// Returns whether the clients of a route would be better served at another node.
    pub(crate) fn sheds_clients(&self, route: Option<&Route>) -> bool {
        self.cluster.is_stranded() && !route.is_some_and(|route| self.backends.is_shared(route))
    }

    /// Counts a call of a rate-limited tool. Returns how long it must wait, or zero if it may run now. `key` identifies
    /// the caller and the tool.
    pub(crate) async fn acquire_call(&self, key: &[u8], per_minute: u32) -> Duration {
        let position = Position::for_key(key);
        let topology = self.cluster.topology();
        let owner = topology.ring.owner(position).filter(|owner| *owner != self.cluster.me());
        let info = owner.and_then(|owner| topology.view.get(owner));
        let call = AcquireCall { key: position.0, per_minute };
        let remote_response = match info {
            Some(info) => {
                let asking = self.peers.reserve_call(info.node, info.peer, call);
                tokio::time::timeout(CALL_COUNT_TIMEOUT, asking).await.ok().flatten()
            }
            None => None,
        };
        Duration::from_millis(remote_response.unwrap_or_else(|| self.count_call(call)).wait_ms.into())
    }

    /// Counts a call of a rate-limited tool on this node.
    pub(crate) fn count_call(&self, call: AcquireCall) -> AcquireCallResponse {
        let AcquireCall { key, per_minute } = call;
        let wait_ms = self.call_limits.acquire(key, per_minute, clock::now());
        if wait_ms == 0 && self.cluster.topology().ring.owner(Position(key)) != Some(self.cluster.me()) {
            self.call_limits.misplaced.notify_one();
        }
        AcquireCallResponse { wait_ms }
    }

    /// Accepts rate-limit counts from their former owner.
    pub(crate) fn store_call_counts(&self, message: &StoreCallCounts) -> CallCountsStored {
        self.call_limits.merge(&message.counts, clock::now());
        if self.cluster.phase() == Phase::Draining {
            self.call_limits.misplaced.notify_one();
        }
        CallCountsStored {}
    }

    /// Moves rate-limit counts whenever the ring changes. Never returns.
    pub async fn move_call_counts(self: Arc<Self>) {
        self.call_limits.copy_to_owners(&self.cluster, &self.peers).await;
    }

    async fn recover(&self, request: &RoutedRequest) -> Result<(), Refusal> {
        match &request.affinity {
            Affinity::Session(id) => self.sessions.takeover.recover(request, id).await,
            Affinity::Open | Affinity::Key(_) | Affinity::Pinned(_) | Affinity::Anyone => Ok(()),
        }
    }

    fn decide(&self, request: &RoutedRequest, hop: Hop, round: &Round, is_shared: bool) -> RoutingDecision {
        let mut holding = SessionHolding::Unknown;
        let affinity = match &request.affinity {
            Affinity::Open if request.route.has_caller_state() => {
                let position = Position::for_key(&request.caller.principal().0);
                RoutingTarget::Open {
                    chosen: placement::choose_opener_at(&self.cluster, position, &round.tried),
                }
            }
            Affinity::Open => {
                let chosen = round.opener.or_else(|| placement::choose_opener(&self.cluster, &round.tried));
                RoutingTarget::Open { chosen }
            }
            Affinity::Session(id) => {
                holding = self.sessions.takeover.holding(id.nonce);
                RoutingTarget::Session { birth: &id.birth, nonce: id.nonce }
            }
            Affinity::Key(position) => RoutingTarget::Key(*position),
            Affinity::Pinned(pin) => {
                let is_mine = self.proxy.has_upstream(&request.route, pin.upstream);
                RoutingTarget::Pinned { opener: pin.opener, is_mine, position: pin.position() }
            }
            Affinity::Anyone => RoutingTarget::Anyone,
        };
        let facts = RequestFacts {
            hop,
            tried: &round.tried,
            hint: round.hint,
            holding,
            on_loss: request.route.on_loss,
            is_shared,
            may_have_run: matches!(request.affinity, Affinity::Session(_)) && request.sent.may_have_run(),
        };
        self.cluster.decide_route(affinity, facts)
    }

    async fn forward(
        &self,
        node: NodeRef,
        request: &RoutedRequest,
        deadline: awake::Instant,
    ) -> ForwardOutcome {
        let topology = self.cluster.topology();
        let (Some(info), Some(affinity)) = (topology.view.get(node), request.affinity.to_wire()) else {
            return ForwardOutcome::Unsent; // the node left since the decision
        };

        // Yield first, so that a pending notice of that node's closed lifeline is processed. This avoids sending the
        // request to a process that has just died.
        tokio::task::yield_now().await;
        let peer = PeerWait { cluster: &self.cluster, peers: &self.peers, node };
        if !peer.confirm_alive().await {
            return ForwardOutcome::Unsent;
        }

        let (copies, may_have_run) = request.sent.prior_attempts(node);
        let span = self.traces.child(request.headers.get_all(TRACEPARENT), SpanKind::Client, "forward");
        let mut encoded = hop_encoding::encode_request(request);
        if let Some(span) = &span {
            span.inject(encoded.headers.to_mut());
        }

        let outgoing = ForwardRequest {
            to: node,
            addr: info.peer,
            view: topology.view.fingerprint(),
            route: request.route.id,
            affinity,
            kind: request.kind,
            uid: request.uid,
            copies,
            may_have_run,
            caller: request.caller,
            method: encoded.method,
            target: &request.target,
            headers: &encoded.headers,
            body: &request.body,
            client: request.client_ip,
            wants_upstream: request_context::current().is_some_and(|context| context.wants_upstream),
            wants_translation: encoded.wants_translation,
            caller_values: encoded.caller_values.as_ref(),
            replica: None,
        };

        let began = Instant::now();
        let forward = pin!(self.peers.forward(&outgoing, deadline));
        let mut result = tokio::select! {
            biased;
            result = forward => result,
            never = peer.keep_probing() => match never {},
        };
        match result {
            ForwardOutcome::Unsent | ForwardOutcome::NotHere(_) => {}
            ForwardOutcome::Response { .. } | ForwardOutcome::Refused(_) => request.sent.record(node),
        }

        let outcome = match &result {
            ForwardOutcome::Response { .. } => ForwardStatus::Answered,
            ForwardOutcome::Refused(_) => ForwardStatus::Refused,
            ForwardOutcome::NotHere(_) => ForwardStatus::NotHere,
            ForwardOutcome::Unsent => ForwardStatus::Unsent,
        };
        self.metrics.peer(info).count(outcome, began.elapsed().as_secs_f64());
        if let Some(mut span) = span {
            span.set_attribute("ringway.peer", info.name.to_string());
            match &mut result {
                ForwardOutcome::Response { response, .. } => span.end_with(response),
                ForwardOutcome::Refused(_) | ForwardOutcome::NotHere(_) | ForwardOutcome::Unsent => {
                    span.fail(outcome.as_str())
                }
            }
        }

        match &mut result {
            ForwardOutcome::Response { response, sessions, upstream } => {
                hop_encoding::decode_response(response.parts_mut().0);
                if let Some(upstream) = upstream {
                    request_context::set_upstream(upstream.clone());
                }
                self.cluster.observe_load(node, *sessions);
            }
            ForwardOutcome::NotHere(response) => {
                let hint = response.hint.map(|node| node.to_string());
                tracing::debug!(peer = %info.name, why = response.why.as_str(), hint, "the node did not accept the forwarded request");
            }
            ForwardOutcome::Refused(_) | ForwardOutcome::Unsent => {}
        }
        result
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
            Affinity::Open | Affinity::Key(_) | Affinity::Pinned(_) | Affinity::Anyone => {
                out_of_line(|| self.proxy.forward(request)).await
            }
        }
    }
}
