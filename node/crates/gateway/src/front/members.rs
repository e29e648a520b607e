//! Serves the requests of mergers to their member routes. They pass through the same stages as a client's, with this
//! node as their entry node.

use super::record::RequestRecord;
use super::request::member::needs_claims;
use super::response::errors;
use super::state::Front;
use crate::cluster_queries::ClusterQueries;
use crate::failures::{Attempt, Failure, FailureReason};
use crate::member_lists::late::LateListCarrier;
use crate::sessions::Sessions;
use arc_swap::ArcSwap;
use bytes::Bytes;
use hyper::{Method, Version};
use proto::id::{Principal, RouteId};
use proto::wire::{MemberSession, Phase};
use ringway_accounts::Enrollment;
use ringway_auth::tool_access::{Access, decide_access};
use ringway_config::{AccountScope, Route, ServedRoutes};
use ringway_host::colocated_members;
use ringway_host::stdio::probe::Probes;
use ringway_http::headers::HOPS;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_log::RequestContext;
use ringway_merge::{
    BoxFuture, CallerRejected, Gateway, LateList, Ledger, LedgerOwner, ListCache, MemberEvent, MemberRequest,
    ServedElsewhere, can_prepare,
};
use ringway_metrics::MemberLabels;
use ringway_text::escape_unprintable;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;

#[derive(derive_more::Debug)]
// Omits the front, which refers back to this gateway and would recurse.
#[debug("MemberGateway")]
pub struct MemberGateway {
    pub front: Arc<ArcSwap<Front>>,
    pub queries: Arc<ClusterQueries>,
    pub sessions: Arc<Sessions>,
    pub probes: Arc<Probes>,
    pub list_cache: Arc<ListCache>,
    pub late_lists: Arc<LateListCarrier>,
}

impl Gateway for MemberGateway {
    fn route(&self, id: RouteId) -> Option<Arc<Route>> {
        self.front.load().routes.by_id(id).cloned()
    }

    fn fingerprint(&self, route: &Route) -> Option<u64> {
        self.probes.fingerprint(route)
    }

    fn watch_routes(&self) -> watch::Receiver<Arc<ServedRoutes>> {
        self.front.load().latest_routes.subscribe()
    }

    fn send(&self, request: MemberRequest) -> BoxFuture<Response> {
        let front = self.front.load_full();
        let index = front.routes.iter().position(|route| route.path == request.member);
        let context = RequestContext::new(request.address);
        let context = context.with_request(index.map(|index| &front.routes[index]), &request.headers);
        let context = if request.is_prefetch() {
            context
        } else {
            context.with_merged_route(&request.merged, request.principal)
        };
        Box::pin(context.scope(Box::pin(front.serve_member(index, request))))
    }

    fn save_ledger(&self, owner: &LedgerOwner, ledger: &Ledger) -> BoxFuture<()> {
        self.sessions.save_ledger(owner, ledger)
    }

    fn needs_scopes(&self, request: MemberRequest, tool: String) -> BoxFuture<bool> {
        let front = self.front.load_full();
        Box::pin(async move {
            let identity =
                front.auth.identify(&request.merged, &request.client_headers, request.principal).await;
            let route = front.routes.by_id(RouteId::from_path(&request.member));
            let Some(rules) = route.and_then(|route| route.tools.as_ref()) else { return false };
            matches!(decide_access(rules, identity.as_deref(), &tool), Access::NeedsScopes(_))
        })
    }

    fn allows_tool(&self, request: MemberRequest, tool: String) -> BoxFuture<bool> {
        let front = self.front.load_full();
        Box::pin(async move { front.granting_rule(&request, &tool).await.is_some() })
    }

    fn count_call(&self, request: MemberRequest, tool: String) -> BoxFuture<Option<Bytes>> {
        let front = self.front.load_full();
        Box::pin(async move { front.count_merged_call(&request, &tool).await })
    }

    fn admits(&self, request: MemberRequest) -> BoxFuture<Option<bool>> {
        let front = self.front.load_full();
        Box::pin(async move {
            let route = front.routes.by_id(RouteId::from_path(&request.member))?;
            let identity =
                front.auth.identify(&request.merged, &request.client_headers, request.principal).await?;
            Some(identity.find_unmet(route).is_none())
        })
    }

    fn end_stdio_session(&self, session: &MemberSession) -> Option<BoxFuture<()>> {
        let front = self.front.load();
        let id = front.cluster.seal_keys().open(session.id.as_deref()?).ok()?;
        if front.routes.by_id(id.birth.route).is_some_and(|route| route.command().is_none()) {
            return None;
        }
        let queries = self.queries.clone();
        // If this fails, the session is left to its idle timeout.
        Some(Box::pin(async move { _ = queries.end_session(id.nonce, &id.birth).await }))
    }

    fn enrollment(
        &self,
        scope: Arc<AccountScope>,
        caller: Principal,
        seen: Option<u64>,
    ) -> BoxFuture<Option<u64>> {
        let accounts = self.front.load().accounts.clone();
        Box::pin(async move {
            match seen {
                Some(seen) => Some(accounts.changed(scope, caller, Enrollment(seen)).await.0),
                None => Some(accounts.enrollment(&scope, caller).await.ok()?.0),
            }
        })
    }

    fn list_cache(&self) -> &ListCache {
        &self.list_cache
    }

    fn announce_late_list(&self, late: LateList) {
        ringway_runtime::spawn(self.late_lists.clone().announce(late));
    }

    fn report(&self, merged: &Route, member: &str, event: MemberEvent, detail: &str) {
        let route = &merged.path;
        let labels = MemberLabels { route: route.clone(), member: member.to_owned(), event: event.word() };
        self.front.load().metrics.member_events.get_or_create(&labels).inc();
        if event == MemberEvent::ListSlow {
            // The client gets its list, so no request fails.
            let context = RequestContext::new(None)
                .with_request(self.route(RouteId::from_path(member)).as_ref(), &Headers::new());
            let failure = Failure::new(
                FailureReason::ListSlow,
                format!("A list of {route} lacks this server: {detail}"),
            );
            Arc::new(context).enter(|| self.front.load().failures.record(&failure, Attempt::default()));
        }
        if event == MemberEvent::Opened {
            tracing::debug!(route, member, "member opened");
        } else {
            tracing::warn!(route, member, event = event.word(), "member: {}", escape_unprintable(detail));
        }
    }
}

impl Front {
    /// Returns whether this node has just started, and still waits for the lists of merged routes' members.
    pub fn is_preparing_lists(&self) -> bool {
        let Some(gateway) = self.member_gateway.get() else { return false };
        let members = self.routes.iter().flat_map(|route| &route.members);
        let mut routes = members.filter_map(|member| self.routes.by_id(RouteId::from_path(&member.route)));
        !gateway.list_cache().is_warm() && routes.any(|route| can_prepare(route))
    }

    async fn serve_member(self: Arc<Self>, index: Option<usize>, request: MemberRequest) -> Response {
        let mut record = RequestRecord {
            failures: &self.failures,
            route_index: index,
            client_ip: request.address,
            started: Instant::now(),
            method: request.method.clone(),
            version: Version::HTTP_2,
            origin: None,
            span: None,
            trace: None,
            rpc_method: None,
            plain_target: None,
            is_refused_user: false,
            is_awaited: false,
            is_background: request.is_prefetch(),
            calls: None,
        };
        // The merged session buffers the member's events for any token of its caller, with or without the claims.
        let is_restricted = index.is_some_and(|index| needs_claims(&self.routes[index], &request));
        let credential = (is_restricted && request.method == Method::GET && request.merged.rechecks_streams)
            .then(|| self.latest_auth.watch(&request.merged, &request.client_headers));
        let merged = request.session.map(|_| request.merged.clone());
        let (mut response, outcome) = match self.read_member_request(request, &mut record).await {
            Ok(parsed) => self.respond(parsed, credential, None, &mut record).await,
            Err(refused) => {
                let outcome = self.record_rejection(&refused);
                let mut response = errors::rejection(refused);
                response.extensions_mut().insert(CallerRejected);
                (response, outcome)
            }
        };
        if record.method == Method::GET && self.drain_signal.has_aborted() {
            // This node is about to exit. Never respond, since an error would end a call that the session's next owner
            // can resume.
            drop(response);
            return std::future::pending().await;
        }
        if merged
            .zip(index)
            .is_some_and(|(merged, index)| self.is_separated(&merged, &self.routes[index], &response))
        {
            response.extensions_mut().insert(ServedElsewhere);
        }
        self.finish(response, outcome, &mut record)
    }

    /// Returns whether a peer has answered for a member that should run at this node. A drain moves sessions one by one,
    /// so the answer means nothing meanwhile.
    fn is_separated(&self, merged: &Route, member: &Route, response: &Response) -> bool {
        member.command().is_some()
            && response.headers().get(HOPS).is_some_and(|hops| hops == "1")
            && colocated_members(merged, &self.routes).contains(&member.id)
            && self.cluster.phase() == Phase::Active
            && self.cluster.topology().view.nodes().iter().all(|info| info.phase != Phase::Draining)
    }
}
