//! Serves the MCP requests of a [caller without a session](crate::web::callers) at the caller's replica.
//!
//! If that replica has lost the caller's work, the next tool call is refused, and the caller then starts anew.

use super::place::{NO_REPLICA, PlaceSearch, ReplicaClient, Returning};
use super::search::OwnerSearch;
use super::{RouteError, Router};
use crate::backends::TokenIssuer;
use crate::backends::choice::Backend;
use crate::backends::results::on_complete;
use crate::routed_request::key::caller_id;
use crate::routed_request::{Affinity, Directive, RoutedRequest, client_affinity};
use crate::timers::REPLICA_CHECK_INTERVAL;
use crate::web::Arrival;
use crate::web::bindings::{Binding, Lookup};
use crate::web::callers::{BoundCallers, CallerId, CallerKey, CallerUse, Work};
use bytes::Bytes;
use hyper::StatusCode;
use proto::id::ReplicaPlace;
use proto::wire::{Refusal, RequestKind};
use ringway_decisions::ring::Position;
use ringway_decisions::routing::Hop;
use ringway_http::body::{BodyError, until};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::loss::{Loss, REFUSAL_HOLD};
use ringway_mcp::{self as mcp, CallKind, Calls};
use ringway_runtime::out_of_line;
use ringway_upstream::Replica;
use std::sync::Arc;
use tokio::time::sleep;

/// Asks a server only whether it accepts a credential.
const PING: &[u8] = br#"{"jsonrpc":"2.0","id":0,"method":"ping"}"#;

struct McpClient<'a> {
    router: &'a Router,
    request: &'a RoutedRequest,
    backend: Arc<Backend>,
}

impl ReplicaClient for McpClient<'_> {
    fn backend(&self) -> &Backend {
        &self.backend
    }

    async fn send(&self, replica: &Arc<Replica>, _: Arrival) -> Result<Response, Refusal> {
        self.router.proxy.forward_to(self.request, &self.backend, replica).await
    }
}

pub(super) struct CallerSearch<'a> {
    router: &'a Router,
    request: &'a RoutedRequest,
    hop: Hop,
    callers: &'a Arc<BoundCallers>,
    position: Position,
    key: CallerKey,
    places: PlaceSearch<'a, McpClient<'a>>,
}

impl<'a> CallerSearch<'a> {
    /// Returns `None` unless the request comes from a caller that its route binds to a replica.
    pub(super) fn new(router: &'a Router, request: &'a RoutedRequest, hop: Hop) -> Option<Self> {
        let RoutedRequest { route, target, headers, caller, client_ip, .. } = request;
        if !route.binds_callers() {
            return None;
        }
        let position = match &request.affinity {
            Affinity::Key(position) => *position,
            Affinity::Pinned(_) if hop == Hop::Entry => {
                client_affinity(route, target, headers, *caller, *client_ip).key()?
            }
            Affinity::Pinned(_) | Affinity::Open | Affinity::Session(_) | Affinity::Anyone => return None,
        };
        let client = McpClient { router, request, backend: router.backends.backend(route) };
        let places = PlaceSearch::new(router, request, hop, client);
        let key = CallerKey::new(route, position);
        Some(Self { router, request, hop, callers: &router.web.callers, position, key, places })
    }

    pub(super) async fn run(mut self) -> Result<Response, RouteError> {
        let Self { router, request, hop, .. } = self;
        self.places.client.backend.replicas.wait_resolved().await;
        match request.directive {
            Some(Directive::ServeAt(tag)) => {
                return Ok(self.places.serve_for_peer(tag).await?.ok_or(NO_REPLICA)?);
            }
            Some(Directive::SubscribeAt(_)) => {
                return Ok(out_of_line(|| router.proxy.forward(request)).await?);
            }
            Some(Directive::SendToClient | Directive::TranslateIfStateless | Directive::OpenBeside(_))
            | None => {}
        }
        if hop == Hop::Entry
            && (self.places.client.backend.replicas.current().len() > 1 || self.has_sidecars())
        {
            self.callers.count_call(request, self.key);
        }

        let former = match self.serve_returning().await? {
            Returning::Served(response) => return Ok(response),
            Returning::NeedsReplica(former) => former,
        };
        // A task or a request state names its replica. And each node may have other sidecars, so the ring chooses the
        // node for a caller.
        if matches!(request.affinity, Affinity::Pinned(_)) || (hop == Hop::Entry && self.has_sidecars()) {
            return out_of_line(|| OwnerSearch::new(router, request, hop, &[]).run(None)).await;
        }
        Ok(out_of_line(|| self.serve_new(former)).await?)
    }

    /// Serves a caller that the ring has given to this node.
    pub(super) async fn run_as_key_owner(mut self) -> Result<Response, Refusal> {
        match self.serve_returning().await? {
            Returning::Served(response) => Ok(response),
            Returning::NeedsReplica(former) => self.serve_new(former).await,
        }
    }

    fn has_sidecars(&self) -> bool {
        let replicas = self.places.client.backend.replicas.current();
        replicas.iter().any(|replica| !self.router.backends.has_common_address(replica))
    }

    async fn serve_returning(&mut self) -> Result<Returning<Lookup<Binding>>, Refusal> {
        let (route, callers) = (&self.request.route, self.callers);
        let mut lookup = callers.find(route, self.key, self.request.kind).await;
        // Another node may have told or moved the caller, so only the holders can say that a binding is unusable.
        let mut is_confirmed = false;
        loop {
            let binding = match lookup {
                Lookup::Bound(binding) => binding,
                Lookup::Unknown if !self.places.serves_without_quorum() => {
                    out_of_line(|| {
                        self.places.pause("no node that would know the caller's replica has answered")
                    })
                    .await?;
                    lookup = out_of_line(|| callers.search(route, self.key)).await;
                    continue;
                }
                Lookup::Unbound | Lookup::Unknown => return Ok(Returning::NeedsReplica(lookup)),
            };

            let refused = callers.has_lost_work(route, &binding).then(|| tool_calls(self.request)).flatten();
            let is_usable = refused.is_none() && !callers.is_outdated(route, &binding);
            if !is_usable && !is_confirmed {
                lookup = out_of_line(|| callers.search(route, self.key)).await;
                is_confirmed = true;
            } else if let Some((calls, _)) = refused {
                return out_of_line(|| self.refuse(calls)).await.map(Returning::Served);
            } else if !is_usable || matches!(self.request.affinity, Affinity::Pinned(_)) {
                return Ok(Returning::NeedsReplica(lookup));
            } else if let Some(response) = self.places.serve_at(binding.place()).await? {
                return Ok(Returning::Served(
                    self.finish(lookup, Arrival::Returning, binding.place(), response).await,
                ));
            } else {
                callers.record_outage(route, binding.place(), binding.generation());
                // The call has arrived before the outage was known, even if another node has told the caller by now.
                if binding.work() == Work::Kept
                    && let Some((calls, _)) = tool_calls(self.request)
                {
                    return out_of_line(|| self.refuse(calls)).await.map(Returning::Served);
                }
                is_confirmed = false;
            }
        }
    }

    async fn serve_new(&mut self, former: Lookup<Binding>) -> Result<Response, Refusal> {
        let (place, response) = self.send_to_any().await?;
        Ok(self.finish(former, Arrival::New, place, response).await)
    }

    async fn send_to_any(&mut self) -> Result<(ReplicaPlace, Response), Refusal> {
        let Self { router, request, position, .. } = *self;
        if let Some(served) = self.places.serve_new(Some(position), !self.has_sidecars()).await? {
            return Ok(served);
        }
        for remote in router.backends.remote_replicas(&request.route, position.0).await {
            if let Some(served) = self.places.send_new(&remote).await? {
                return Ok(served);
            }
        }
        Err(NO_REPLICA)
    }

    /// Refuses tool calls, late enough for the calls that the client has sent beside them to be refused too.
    async fn refuse(&self, calls: Calls) -> Result<Response, Refusal> {
        let Self { router, request, hop, .. } = *self;
        if caller_id(request) == CallerId::Credential
            && let Some(denial) = self.check_credential().await
        {
            return Ok(denial);
        }
        sleep(REFUSAL_HOLD).await;
        self.callers.record_told(&request.route, self.key).await;
        let body = Loss::Everything.refusal(&calls, mcp::is_modern(&request.headers));
        router.stamp_response(Ok(mcp::json_with_status(StatusCode::OK, body)), hop, false)
    }

    /// Returns the server's denial of a credential. Anybody can write a token with another user's name, and must not use up
    /// that user's refusal.
    async fn check_credential(&self) -> Option<Response> {
        let Self { router, request, hop, position, .. } = *self;
        let (target, headers) = (request.target.clone(), request.headers.clone());
        let mut ping = request.derive(Affinity::Key(position), target, headers, Bytes::from_static(PING));
        ping.uid = router.cluster.next_uid();
        let (_, response) = CallerSearch::new(router, &ping, hop)?.send_to_any().await.ok()?;
        matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN).then_some(response)
    }

    /// Records what a response from `place` means for the caller, before the client sees the response.
    async fn finish(
        &self,
        former: Lookup<Binding>,
        arrival: Arrival,
        mut place: ReplicaPlace,
        mut response: Response,
    ) -> Response {
        let Self { router, request, callers, .. } = *self;
        let former = match former {
            _ if !response.status().is_success() => return response,
            Lookup::Bound(binding) => Some(binding),
            Lookup::Unbound => None,
            Lookup::Unknown => return response, // a new binding might replace the real one
        };
        if let Some(TokenIssuer(issuer)) = response.extensions_mut().remove() {
            place = router.web.place_of(&issuer);
        }

        let stays = former.filter(|former| arrival == Arrival::Returning && former.place() == place);
        let work = match (stays.map(|former| former.work()), former.map(|former| former.work())) {
            (Some(work @ (Work::Kept | Work::Lost)), _) => work,
            (None, Some(Work::Kept | Work::Lost)) => Work::Lost,
            _ if self.may_have_changed(place) => Work::Kept,
            _ => Work::None,
        };
        if stays.is_none_or(|former| former.work() != work) {
            // The replica may have ended since it has responded.
            let generation =
                stays.map_or_else(|| callers.generation(&request.route, place), |former| former.generation());
            let caller = CallerUse { id: caller_id(request), work, generation };
            out_of_line(|| callers.bind(&request.route, self.key, former, place, caller)).await;
        }

        if request.kind == RequestKind::ListsTools && request.route.trust_annotations {
            let record = callers.tool_recorder(request, place);
            return on_complete(response, move |body, is_stream| record(mcp::tool_effects(body, is_stream)));
        }
        if request.kind == RequestKind::Listens && mcp::is_event_stream(response.headers()) {
            let moved = self.wait_for_move(place);
            return response.map(|body| until(body, moved, Some(BodyError::Moved)));
        }
        response
    }

    /// Returns whether the request has run a tool that is not known to be read-only.
    fn may_have_changed(&self, place: ReplicaPlace) -> bool {
        let Some((_, tools)) = tool_calls(self.request) else { return false };
        !tools.iter().all(|tool| self.callers.is_read_only(self.request, place, tool))
    }

    /// Resolves when the caller's calls no longer go to `place`. Until then, the subscription renews the binding.
    fn wait_for_move(&self, place: ReplicaPlace) -> impl Future<Output = ()> + use<> {
        let (callers, route, key) = (self.callers.clone(), self.request.route.clone(), self.key);
        let backend = self.places.client.backend.clone();
        let replica = backend.replicas.at_place(place);
        async move {
            while replica.as_ref().is_none_or(|replica| !backend.must_leave(replica)) {
                if matches!(callers.find(&route, key, RequestKind::Listens).await, Lookup::Bound(binding) if binding.place() != place)
                {
                    return;
                }
                sleep(REPLICA_CHECK_INTERVAL).await;
            }
        }
    }
}

/// Returns a request's calls and the tools that it names, if it calls any tool.
fn tool_calls(request: &RoutedRequest) -> Option<(Calls, Vec<String>)> {
    let RequestBody::Buffered(body) = &request.body else { return None };
    if request.kind != RequestKind::NotRepeatable {
        return None;
    }
    let (message, intent) = mcp::read_calls(body, true).ok()?;
    let tools = intent.calls.into_iter().filter(|call| call.kind == CallKind::Tool);
    let tools: Vec<String> = tools.map(|call| call.name.into()).collect();
    (!tools.is_empty()).then_some((message.calls, tools))
}
