//! Chooses the transport for a request to a replica, and connects the bridge to the host's processes.

mod sessionless;
mod translated;

use hyper::Method;
use hyper::header::HeaderValue;
use proto::id::Principal;
use proto::wire::{Reason, Refusal, ReplicaState, StateContent, StateId, StateRef, StderrLine};
use ringway_bridge::{
    self as bridge, Bridges, CallerServers, Pipe, PipeState, StartOptions, http_sse, is_translated,
    translator,
};
use ringway_config::{AffinityKey, ChildCommand, Route, ServedRoutes, Upstream};
use ringway_host::session_support::{SessionSupport, SessionSupportCache};
use ringway_host::spares::Spares;
use ringway_host::stdio::Children;
use ringway_host::{Hubs, LaunchSpec, Launcher, Server, ServerState, relay};
use ringway_http::headers::SESSION_ID;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_mcp::work_ledger::OpenWork;
use ringway_merge::{Gateway, Ledger};
use ringway_os::clock;
use ringway_runtime::{BoxFuture, out_of_line, pin_in_place};
use ringway_state::{States, random_state_id};
use ringway_upstream::request::UpstreamRequest;
use ringway_upstream::{LastError, Replica};
use std::collections::HashSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use translator::Translator;

/// Timeout for a bridged HTTP server's first response.
const HTTP_START_TIMEOUT: Duration = Duration::from_secs(30);

/// State shared by all upstreams: bridged sessions and child processes.
#[derive(Debug)]
pub(crate) struct Upstreams {
    bridges: Arc<Bridges>,
    callers: CallerServers,
    session_support: SessionSupportCache,
    children: Arc<Children>,
    launcher: Arc<Launcher>,
    pub(crate) hubs: Arc<Hubs>,
    spares: Arc<Spares>,
    /// How mergers reach their members; set once the node is built.
    pub(crate) gateway: OnceLock<Arc<dyn Gateway>>,
}

/// Keeps a bridged session alive, and ends it on drop.
#[derive(Debug)]
pub(crate) struct BridgedSessionGuard {
    bridges: Arc<Bridges>,
    session: HeaderValue,
    pub(crate) state: Option<StateRef>,
    /// The member sessions, if the session is merged.
    pub(crate) ledger: Option<Arc<Ledger>>,
}

impl BridgedSessionGuard {
    /// Returns whether ending the server would lose a task or a pending question.
    pub(crate) fn has_open_work(&self) -> bool {
        self.bridges.has_open_work(self.session.to_str().unwrap_or_default())
    }

    /// Records that the server replaces an earlier one, so that a task that it does not know is reported as lost.
    pub(crate) fn mark_replacement(&self) {
        self.bridges.mark_replacement(self.session.to_str().unwrap_or_default());
    }
}

impl Drop for BridgedSessionGuard {
    fn drop(&mut self) {
        self.bridges.end(self.session.to_str().unwrap_or_default());
    }
}

impl Upstreams {
    pub(crate) fn new(states: Arc<States>) -> Self {
        let children = Arc::new(Children::new());
        let launcher = Arc::new(Launcher::new(children.clone(), states));
        Self {
            bridges: Arc::default(),
            callers: CallerServers::default(),
            session_support: SessionSupportCache::default(),
            hubs: Hubs::new(&launcher),
            children,
            launcher,
            spares: Arc::default(),
            gateway: OnceLock::new(),
        }
    }

    /// Returns a guard that keeps a bridged session alive. `None` if an HTTP server manages the session.
    pub(crate) fn session_guard(
        &self,
        upstream: &Upstream,
        session: &HeaderValue,
    ) -> Option<BridgedSessionGuard> {
        (upstream.is_bridged() || is_translated(session.as_bytes())).then(|| {
            let state = self.bridges.state(session.to_str().unwrap_or_default());
            let state =
                state.map(|(id, content)| StateRef::new(id, content, self.states().network().me().name));
            let ledger = self.bridges.ledger(session.to_str().unwrap_or_default());
            BridgedSessionGuard { bridges: self.bridges.clone(), session: session.clone(), state, ledger }
        })
    }

    /// Sends one request to a replica, over its transport.
    pub(crate) async fn send(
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
            Upstream::Stdio(command) => pin_in_place(|| self.send_to_child(replica, command, request, None)),
            Upstream::Merged => pin_in_place(|| self.bridges.send_to_merger(self.gateway.get(), request)),
            Upstream::Http(_) => pin_in_place(|| {
                // The request names its session, so the bridge opens none.
                self.send_to_translator(
                    async { Err(Refusal::not_run(Reason::UpstreamInvalid).into()) },
                    request,
                )
            }),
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
        let start = StartOptions {
            open,
            timeout: HTTP_START_TIMEOUT,
            outlives_client: false,
            is_cpu_heavy: || false,
        };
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
        // Without a session, `request.caller` stands for the affinity key, which any caller may send.
        let is_keyed = is_modern && route.key.as_ref().is_some_and(|key| *key != AffinityKey::Principal);
        let launch = LaunchSpec {
            route: request.route.path.clone(),
            command: command.clone(),
            env: command.caller_env(&request.headers),
            caller: request.caller.filter(|_| !is_keyed),
            priority: ringway_host::Priority::Call,
        };
        if is_modern && route.key.is_none() {
            let support = out_of_line(|| self.detect_session_support(&launch, &request)).await?;
            if support != SessionSupport::Sessionless || request.caller.is_none() {
                return Ok(sessionless::reject(replica, support, request.body));
            }
        }

        let source = self.choose_source(&launch, &request, is_modern);
        // Another client of the same caller may pick up an abandoned start, so only a server without client-specific
        // settings may outlive its client.
        let outlives_client = matches!(source, ServerSource::Spare(_));
        let is_ready = || outlives_client && self.spares.has_ready(&request.route.path, command);
        request.caller = request.caller.map(|caller| launch.scoped_principal(caller));
        let open = start_server(self.launcher.clone(), launch, source);
        if is_modern {
            if request.caller.is_none() {
                // The request lacks the route's affinity key, and this revision needs one child per caller.
                return Ok(bridge::reject_sessionless(request.body));
            }
            return self.callers.exchange(open, request).await;
        }

        let translates = translator.is_some();
        let id_prefix = if translates { translator::ID_PREFIX } else { "" };
        let open = async {
            let child = open.await?;
            match translator {
                Some(translator) => Box::pin(translator.over_stdio(child)).await,
                None => Ok(child),
            }
        };

        let is_cpu_heavy = || !is_ready();
        let start = StartOptions { open, timeout: command.start_timeout, outlives_client, is_cpu_heavy };
        let initializes = request.method == Method::POST && !request.headers.contains_key(SESSION_ID);
        let mut response =
            out_of_line(|| self.bridges.exchange_with_prefix(id_prefix, start, request)).await?;
        if initializes && !translates && route.key.is_none() {
            if response.headers().contains_key(SESSION_ID) {
                self.session_support.record_session(route.id, command);
            } else if sessionless::explain_refusal(route, &mut response) {
                self.session_support.invalidate(route.id, command);
            }
        }
        Ok(response)
    }

    fn choose_source(
        &self,
        launch: &LaunchSpec,
        request: &UpstreamRequest<'_>,
        is_modern: bool,
    ) -> ServerSource {
        let command = &launch.command;
        let uses_hub = match request.state {
            Some(state) => state.content == StateContent::RecordOnly,
            None => command.state.outlives_sessions() || (command.state_content().is_some() && is_modern),
        };

        match (request.caller, request.state) {
            (Some(caller), _) if uses_hub => {
                let record = request.state.map(|state| state.id);
                if caller == Principal::ANYONE && !is_modern {
                    // Treat each anonymous session as a separate caller, identified by the record's id, which stays the
                    // same when the session moves.
                    let record = record.unwrap_or_else(random_state_id);
                    return ServerSource::Caller(self.hubs.clone(), Principal(record.0), Some(record));
                }
                ServerSource::Caller(self.hubs.clone(), caller, record)
            }
            (_, Some(state)) => ServerSource::Session(state.clone()),
            (_, None) if launch.env.is_empty() => ServerSource::Spare(self.spares.clone()),
            (_, None) => ServerSource::New,
        }
    }

    /// Returns whether a route's server supports sessions, starting a probe if that is unknown. Fails if the probe
    /// can't start.
    async fn detect_session_support(
        &self,
        launch: &LaunchSpec,
        request: &UpstreamRequest<'_>,
    ) -> Result<SessionSupport, Refusal> {
        if request.route.keeps_state() {
            return Ok(SessionSupport::Unknown); // a probe would leave a saved state behind
        }

        let time_max = sessionless::probe_timeout(request.body, launch.command.start_timeout);
        let open = start_server(self.launcher.clone(), launch.clone(), ServerSource::New);
        let open = async { open.await.map(|Pipe { to, from, .. }| mcp::channel::Channel { to, from }) };
        let support = self.session_support.detect(request.route.id, &launch.command, open, time_max).await;
        if support == SessionSupport::Unknown {
            let health = self.children.health(&launch.route, &launch.command);
            if health.recent_start_failure().await.is_some() {
                return Err(Refusal::not_run(Reason::UpstreamUnreachable));
            }
        }
        Ok(support)
    }

    /// Applies the settings of stdio routes, and starts their spare children.
    pub(crate) fn configure(&self, served: &ServedRoutes) {
        let mut commands = Vec::new();
        let mut removed = HashSet::new();
        for (index, route) in served.iter().enumerate() {
            let Some(command) = route.command() else { continue };
            self.states().set_policy(&route.path, command.state);
            self.launcher.configure(&route.path, command);
            if served.is_former(index) {
                removed.insert(route.path.clone());
            } else {
                commands.push((route.path.clone(), command.clone()));
            }
        }
        self.launcher.set_removed_routes(removed);
        self.spares.configure(&self.launcher, commands.into_iter());
    }

    /// Returns the last stderr lines of a route's children, oldest first.
    pub(crate) fn recent_stderr(&self, route: &Route) -> Vec<StderrLine> {
        let health = route.command().map(|command| self.children.health(&route.path, command));
        health.map(|health| health.recent_stderr()).unwrap_or_default()
    }

    /// Returns a replica's state and last error. For a stdio server, these include its children's failures.
    pub(crate) fn status(&self, route: &Route, replica: &Replica) -> (ReplicaState, Option<LastError>) {
        let (state, error) = (replica.state(clock::now()), replica.last_error());
        let Some(command) = route.command().filter(|_| state != ReplicaState::Retired) else {
            return (state, error);
        };
        let health = self.children.health(&route.path, command);
        if health.is_failing() {
            return (ReplicaState::Failing, health.last_error());
        }
        (state, error.into_iter().chain(health.last_error()).max_by_key(|error| error.at))
    }

    /// Adds the cause to a refusal, if the route's stdio server has just failed to start.
    pub(crate) async fn add_start_failure_cause(&self, route: &Route, refusal: Refusal) -> Refusal {
        let (Some(command), Refusal::Undelivered { reason, may_have_run }) = (route.command(), refusal)
        else {
            return refusal;
        };
        if !matches!(reason, Reason::UpstreamUnreachable | Reason::UpstreamBroke) {
            return refusal;
        }

        let cause = self.children.health(&route.path, command).recent_start_failure().await;
        let is_broken = reason == Reason::UpstreamBroke;
        Refusal::Undelivered {
            reason: cause.map_or(reason, |cause| Reason::NotStarted { cause, is_broken }),
            may_have_run,
        }
    }

    /// Returns the number of child processes, including those that are exiting.
    pub(crate) fn child_count(&self) -> usize {
        self.children.count()
    }

    /// Counts the open work that clients reach through this node's bridged servers.
    pub(crate) fn open_work(&self) -> OpenWork {
        [self.bridges.open_work(), self.callers.open_work()].into_iter().sum()
    }

    /// Tells the bridged servers that their pending requests, such as elicitations, will get no answer.
    pub(crate) fn fail_server_requests(&self) {
        self.bridges.fail_server_requests();
    }

    pub(crate) fn states(&self) -> &Arc<States> {
        &self.launcher.states
    }

    /// Stops all bridged servers, and waits until no child process is left.
    pub(crate) async fn close_bridged(&self) {
        self.callers.end_all();
        self.session_support.abort_probes();
        self.bridges.abort_starts();
        self.spares.end_all();
        self.children.wait_all_exited().await;
    }
}

#[inline]
fn is_in_translated_session(request: &UpstreamRequest<'_>) -> bool {
    request.headers.get(SESSION_ID).is_some_and(|id| is_translated(id.as_bytes()))
        && request.route.speaks_mcp()
}

/// Where a session's server comes from.
enum ServerSource {
    Spare(Arc<Spares>),
    New,
    Session(StateRef),
    Caller(Arc<Hubs>, Principal, Option<StateId>),
}

async fn start_server(
    launcher: Arc<Launcher>,
    launch: LaunchSpec,
    source: ServerSource,
) -> Result<Pipe, Refusal> {
    if let ServerSource::Spare(spares) = &source
        && let Some(spare) = spares.take(&launch.route, &launch.command)
    {
        return Ok(into_pipe(spare));
    }

    let started = match source {
        ServerSource::Caller(hubs, caller, record) => {
            let state = PipeState::Durable(record.unwrap_or_else(random_state_id), StateContent::RecordOnly);
            return Ok(Pipe { state, ..relay(hubs, launch, caller, translator::translate_channel).into() });
        }
        ServerSource::Session(state) => Box::pin(launcher.resume(&launch, &state)).await,
        ServerSource::Spare(_) | ServerSource::New => Box::pin(launcher.start_new(&launch)).await,
    };

    started.map(into_pipe).map_err(|error| {
        tracing::warn!(route = launch.route, %error, "the MCP server could not be started");
        // `StateFailure::Other` includes a failure to spawn the process, so report it as an unreachable upstream
        // instead.
        let refusal = match error {
            ringway_host::StartError::NoRoom(limit) => Refusal::not_run(Reason::Limited(limit)),
            ringway_host::StartError::State(error) => error.to_refusal(),
        };
        if refusal == Refusal::not_run(Reason::StateUnavailable(proto::wire::StateFailure::Other)) {
            return Refusal::not_run(Reason::UpstreamUnreachable);
        }
        refusal
    })
}

fn into_pipe(server: Server) -> Pipe {
    let state = match server.state {
        ServerState::Durable(id, content) => PipeState::Durable(id, content),
        ServerState::IfOffered(add_gate) => {
            PipeState::IfOffered(Box::new(|channel| into_pipe(add_gate(channel))))
        }
    };
    Pipe { state, ..server.channel.into() }
}
