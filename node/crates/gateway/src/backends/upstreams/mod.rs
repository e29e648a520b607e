//! Chooses the transport for a request to a replica, and connects the bridge to the host's processes.

pub(super) mod accounts;
mod sessionless;
mod translated;

use super::Backends;
use super::upstream_session::UpstreamSession;
use crate::failures::Failures;
use crate::kept_calls::KeptCalls;
use crate::timers::HTTP_START_TIMEOUT;
use hyper::Method;
use hyper::header::HeaderValue;
use proto::id::{Principal, RouteId};
use proto::wire::{Reason, Refusal, ReplicaState, StateRef};
use ringway_accounts::Accounts;
use ringway_accounts::session_id::MarkedId;
use ringway_bridge::{
    self as bridge, Bridges, CallerServers, Pipe, PipeState, StartOptions, http_sse, is_translated,
    translator,
};
use ringway_config::{ChildCommand, Route, Upstream};
use ringway_host::stdio::probe::SessionSupport;
use ringway_host::{
    Clients, Host, IdleServers, Idleness, Need, Server, ServerFacts, ServerPlan, ServerState,
};
use ringway_http::cookies::Cookies;
use ringway_http::headers::SESSION_ID;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_mcp::channel::ReadOnlyFlag;
use ringway_mcp::memory::MemoryLink;
use ringway_mcp::open_work::OpenWork;
use ringway_merge::{Gateway, Ledger};
use ringway_os::clock;
use ringway_runtime::{BoxFuture, out_of_line, pin_in_place};
use ringway_upstream::request::UpstreamRequest;
use ringway_upstream::{LastError, Replica};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use translator::Translator;

/// How mergers reach their members. Set late, because of a cycle: a merged route calls the gateway that serves it.
pub type LateGateway = Arc<OnceLock<Arc<dyn Gateway>>>;

/// State shared by all upstreams: bridged sessions and child processes.
#[derive(Debug)]
pub(crate) struct Upstreams {
    pub(crate) bridges: Arc<Bridges>,
    pub(super) accounts: Arc<Accounts>,
    pub(super) callers: CallerServers,
    pub(super) host: Arc<Host>,
    gateway: LateGateway,
    failures: Arc<Failures>,
}

/// Keeps a bridged session alive, and ends it on drop.
#[derive(Debug)]
pub(crate) struct BridgedSessionGuard {
    pub(super) bridges: Arc<Bridges>,
    pub(super) session: Box<str>,
    pub(crate) state: Option<StateRef>,
    pub(super) has_stub: bool,
    pub(super) has_only_read: Option<ReadOnlyFlag>,
    pub(super) memory: Option<Arc<MemoryLink>>,
    /// The member sessions, if the session is merged.
    pub(crate) ledger: Option<Arc<Ledger>>,
}

impl Drop for BridgedSessionGuard {
    fn drop(&mut self) {
        self.bridges.end(&self.session);
    }
}

impl Upstreams {
    pub(crate) fn new(
        host: Arc<Host>,
        accounts: Arc<Accounts>,
        gateway: LateGateway,
        failures: Arc<Failures>,
        kept_calls: &Arc<KeptCalls>,
    ) -> Arc<Self> {
        let upstreams = Arc::new(Self {
            bridges: kept_calls.new_bridges(),
            accounts,
            callers: CallerServers::default(),
            host,
            gateway,
            failures,
        });
        upstreams.host.permits().register(&upstreams);
        upstreams
    }

    /// Sends one request to a replica, over its transport.
    pub(crate) async fn send(
        &self,
        replica: &Arc<Replica>,
        mut request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        if let Some(scope) = request.route.account() {
            let session = accounts::Session::unmark(&mut request.headers);
            if !session.is_plain_post(replica, &request) {
                return out_of_line(|| self.send_with_account(scope, session, replica, request)).await;
            }
        }
        self.transmit(replica, request).await
    }

    async fn transmit(
        &self,
        replica: &Arc<Replica>,
        request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        match (&replica.upstream, replica.http()) {
            (Upstream::Http(_), Some(http)) if !is_in_translated_session(&request) => {
                http.send(request).await
            }
            _ => self.send_bridged(replica, request).await,
        }
    }

    fn send_bridged<'a>(
        &'a self,
        replica: &'a Arc<Replica>,
        request: UpstreamRequest<'a>,
    ) -> BoxFuture<'a, Result<Response, Refusal>> {
        match &replica.upstream {
            Upstream::Stdio(command)
                if !request.headers.contains_key(SESSION_ID) || mcp::is_modern(&request.headers) =>
            {
                pin_in_place(|| self.send_to_child(replica, command, request, None))
            }
            Upstream::Stdio(_) | Upstream::Http(_) => {
                pin_in_place(|| self.bridges.exchange_in_session(request))
            }
            Upstream::Merged => pin_in_place(|| self.bridges.send_to_merger(self.gateway.get(), request)),
            Upstream::HttpSse(_) => pin_in_place(|| self.send_by_sse(replica, request)),
        }
    }

    async fn send_by_sse(
        &self,
        replica: &Arc<Replica>,
        request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        if mcp::is_modern(&request.headers) {
            return Ok(bridge::reject_sessionless(request.body));
        }
        let open = http_sse::open(replica.clone(), request.headers.clone());
        let start = StartOptions::new(open, HTTP_START_TIMEOUT);
        out_of_line(|| self.bridges.exchange(start, request)).await
    }

    async fn send_to_child(
        &self,
        replica: &Replica,
        command: &Arc<ChildCommand>,
        mut request: UpstreamRequest<'_>,
        translator: Option<Box<Translator>>,
    ) -> Result<Response, Refusal> {
        let route = request.route;
        let is_modern = mcp::is_modern(&request.headers);
        if let Some(scope) = &command.account {
            self.tag_with_enrollment(scope, &mut request);
        }
        let plan = ServerPlan::new(command, &request);
        if is_modern && route.key.is_none() {
            let time_max = sessionless::probe_timeout(&request, command.start_timeout);
            let support = out_of_line(|| self.host.detect_session_support(route, &plan, time_max)).await?;
            if support != SessionSupport::Sessionless || request.caller.is_none() {
                return Ok(sessionless::reject(replica, support, &request));
            }
        }

        if !self.host.probes.startup.is_cancelled()
            && !self.host.probes.is_checked(route)
            && !self.host.placement().has_room_elsewhere(route.id)
        {
            let probes = &self.host.probes; // the first start fills the package cache alone
            let _ =
                out_of_line(|| tokio::time::timeout_at(probes.startup_deadline, probes.check(route))).await;
        }

        // Another client of the same caller may pick up an abandoned start.
        let outlives_client = plan.is_interchangeable();
        let timeout = plan.response_timeout();
        request.caller = request.caller.map(|caller| plan.scoped_principal(caller));
        let host = self.host.clone();
        let open = async move { host.start(plan).await.map(into_pipe) };
        if is_modern {
            if request.caller.is_none() {
                // The request lacks the route's affinity key, and this revision needs one child per caller.
                return Ok(bridge::reject_sessionless(request.body));
            }
            return self.callers.exchange(open, request).await;
        }

        let translates = translator.is_some();
        let id_prefix = if translates { translator::ID_PREFIX } else { "" };
        let (spawning, spawned) = tokio::sync::oneshot::channel();
        let open = async {
            let child = open.await?;
            drop(spawning);
            match translator {
                Some(translator) => translator.over_stdio(child).await,
                None => Ok(child),
            }
        };

        let start = StartOptions { open, timeout, outlives_client, spawned: Some(spawned) };
        let initializes = request.method == Method::POST;
        let mut response =
            out_of_line(|| self.bridges.exchange_with_prefix(id_prefix, start, request)).await?;
        if initializes && !translates && route.key.is_none() {
            if response.headers().contains_key(SESSION_ID) {
                self.host.probes.record_session(&route.path, command);
            } else if sessionless::explain_refusal(route, &mut response) {
                self.host.probes.record_rejection(&route.path, command);
            }
        }
        Ok(response)
    }

    /// Returns a replica's state and last error. For a stdio server, these include its children's failures.
    pub(crate) fn status(&self, route: &Route, replica: &Replica) -> (ReplicaState, Option<LastError>) {
        let (state, error) = (replica.state(clock::now()), replica.last_error());
        let Some(health) = self.host.health(route).filter(|_| state != ReplicaState::Retired) else {
            return (state, error);
        };
        if health.is_failing() {
            return (ReplicaState::Failing, health.last_error());
        }
        (state, error.into_iter().chain(health.last_error()).max_by_key(|error| error.at))
    }

    /// Counts the open work that clients reach through this node's bridged servers.
    pub(crate) fn open_work(&self) -> OpenWork {
        [self.bridges.open_work(), self.callers.open_work()].into_iter().sum()
    }

    fn offers_abandoned_start(&self, route: RouteId, need: Need) -> bool {
        matches!(need, Need::Place | Need::Memory) && self.bridges.has_abandoned_start(route)
    }

    fn idlest_caller(&self, route: RouteId, need: Need) -> Option<(Idleness, Principal)> {
        let command = self.host.command(route).unwrap_or_default();
        self.callers.idlest(route, |usage, memory, idle_time| {
            let (has_helpers, is_renewable) = (memory.has_helpers.load(Relaxed), memory.is_renewable.get());
            let clients = Clients::OnlySessionless;
            // A subscription is a running call, so an idle server has no stream.
            let server =
                ServerFacts { is_saved: false, has_helpers, is_renewable, usage, clients, has_stream: false };
            let idleness = Idleness { is_unnoticed: !memory.is_relied_on.load(Relaxed), time: idle_time };
            need.allows(&command, server, idle_time).then_some(idleness)
        })
    }

    /// Adds the cause to a refusal, if the route's stdio server has just failed to start.
    async fn add_start_failure_cause(&self, route: &Route, refusal: Refusal) -> Refusal {
        let Some(health) = self.host.health(route) else { return refusal };
        let Refusal::Undelivered { reason, may_have_run } = refusal else { return refusal };
        if !matches!(reason, Reason::UpstreamUnreachable | Reason::UpstreamBroke) {
            return refusal;
        }

        let cause = health.recent_start_failure().await;
        let is_broken = reason == Reason::UpstreamBroke;
        let reason = cause.map_or(reason, |cause| Reason::NotStarted { cause, is_broken });
        Refusal::Undelivered { reason, may_have_run }
    }
}

impl Backends {
    /// Returns the handle of a newly opened upstream session. Dropping the handle ends a bridged session.
    pub(crate) fn attach_session(
        &self,
        replica: Arc<Replica>,
        session: HeaderValue,
        cookies: Cookies,
    ) -> UpstreamSession {
        let guard = (replica.upstream.is_bridged() || is_translated(session.as_bytes())).then(|| {
            let mark = MarkedId::parse(session.as_bytes());
            let session = mark.map_or_else(|| session.to_str().unwrap_or_default(), |mark| mark.own);
            let to_ref = |(id, content)| StateRef::new(id, content, self.host.states().network().me().name);
            let state = self.upstreams.bridges.state(session).map(to_ref);
            let (ledger, has_stub) =
                (self.upstreams.bridges.ledger(session), self.upstreams.bridges.has_stub(session));
            BridgedSessionGuard {
                bridges: self.upstreams.bridges.clone(),
                session: session.into(),
                state,
                has_stub: has_stub || mark.is_some_and(MarkedId::is_stand_in),
                has_only_read: self.upstreams.bridges.read_only_flag(session),
                memory: self.upstreams.bridges.memory(session),
                ledger,
            }
        });
        UpstreamSession::new(replica, session, cookies, guard)
    }

    pub(crate) async fn add_start_failure_cause(&self, route: &Route, refusal: Refusal) -> Refusal {
        self.upstreams.add_start_failure_cause(route, refusal).await
    }

    /// Stops all bridged servers, and waits until no child process is left.
    pub async fn close_bridged(&self) {
        self.upstreams.callers.end_all();
        self.upstreams.bridges.abort_starts();
        self.host.close().await;
    }

    /// Fails the requests that bridged servers have sent to their clients.
    pub(crate) fn fail_server_requests(&self) {
        self.upstreams.bridges.fail_server_requests();
    }

    /// Returns whether a route's command fails at this node, but starts at a peer.
    pub(crate) async fn has_failed_only_here(&self, route: &Route) -> bool {
        self.host.has_failed_only_here(route).await
    }
}

/// Offers abandoned starts, and then the processes of callers without sessions.
impl IdleServers for Upstreams {
    fn idlest(&self, route: RouteId, need: Need) -> Option<Idleness> {
        if self.offers_abandoned_start(route, need) {
            return Some(Idleness::MAX);
        }
        self.idlest_caller(route, need).map(|(idleness, _)| idleness)
    }

    fn stop_idlest(&self, route: RouteId, need: Need) {
        if self.offers_abandoned_start(route, need) {
            self.bridges.abort_abandoned_start(route);
        } else if let Some((_, caller)) = self.idlest_caller(route, need) {
            self.callers.end_if_idle(route, caller);
        }
    }
}

#[inline]
fn is_in_translated_session(request: &UpstreamRequest<'_>) -> bool {
    request.headers.get(SESSION_ID).is_some_and(|id| is_translated(id.as_bytes()))
        && request.route.speaks_mcp()
}

fn into_pipe((server, memory): (Server, Arc<MemoryLink>)) -> Pipe {
    let state = match server.state {
        ServerState::Durable(id, content) => PipeState::Durable(id, content),
        ServerState::IfOffered(offer) => PipeState::IfOffered(Box::new(|| offer.accept())),
    };
    Pipe {
        state,
        has_stub: server.has_stub,
        has_only_read: server.has_only_read,
        gate: server.gate,
        memory: Some(memory),
        ..server.channel.into()
    }
}
