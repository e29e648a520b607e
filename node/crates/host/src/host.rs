//! The node's interface to its stdio servers.

use crate::memory::homes::HomeWatch;
use crate::memory::key_nodes::KeyNode;
use crate::memory::{CallerKey, MemoryWatch, with_variables};
use crate::spares::Spares;
use crate::stdio::probe::{CheckCommand, Probes, SessionSupport};
use crate::stdio::{Children, CommandHealth};
use crate::stub::stub;
use crate::timers::{QUEUE_TIME_MAX, REPLY_TIMEOUT};
use crate::{Hubs, LaunchSpec, Launcher, Permits, Priority, Server, ServerState, StartError, Translate};
use crate::{Placement, remote};
use proto::id::{NodeRef, Principal, RouteId};
use proto::wire::{KeyDerivation, Reason, Refusal, StateContent, StateFailure, StateId, StateRef};
use ringway_cluster::Services;
use ringway_cluster::queries::{Nodes, Wait};
use ringway_config::{AccountHolder, AffinityKey, ChildCommand, Route, ServedRoutes};
use ringway_decisions::ring::Position;
use ringway_mcp as mcp;
use ringway_mcp::memory::MemoryLink;
use ringway_state::{States, random_state_id};
use ringway_upstream::account::AccountSource;
use ringway_upstream::request::{StartReason, UpstreamRequest};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const UNREACHABLE: Refusal = Refusal::not_run(Reason::UpstreamUnreachable);

/// Owns the processes of all stdio routes on this node.
#[derive(Debug)]
pub struct Host {
    pub children: Arc<Children>,
    launcher: Arc<Launcher>,
    pub hubs: Arc<Hubs>,
    spares: Arc<Spares>,
    pub probes: Arc<Probes>,
    pub(crate) routes: watch::Sender<RoutesInUse>,
    translate: Translate,
}

/// The routes whose installations, health and probes the host keeps.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoutesInUse {
    pub(crate) served: Arc<ServedRoutes>,
    /// The recipes between which a reload has yet to decide.
    undecided: Vec<Arc<Route>>,
}

impl RoutesInUse {
    pub(crate) fn all(&self) -> Vec<Arc<Route>> {
        [&self.served[..], &self.undecided].concat()
    }
}

/// The server that a request needs, and where it comes from.
pub struct ServerPlan {
    launch: LaunchSpec,
    source: Source,
    /// Whether the client is tied to this node, so that a peer runs a new process if this node has no room.
    may_overflow: bool,
    sessionless_caller: Option<Principal>,
    idle_timeout: Duration,
    key_derivation: Option<KeyDerivation>,
}

enum Source {
    /// A spare, or a new process if there is none.
    Spare,
    New,
    Session(StateRef),
    /// A caller's or a shared process. The id is that of the session's record.
    Hub(Principal, StateId),
}

impl Host {
    pub fn new(
        nodes: Nodes,
        states: Arc<States>,
        accounts: Arc<dyn AccountSource>,
        translate: Translate,
    ) -> Arc<Self> {
        let children = Arc::new(Children::new(Some(accounts)));
        let neighbors = nodes.cluster().clone();
        let launcher = Arc::new(Launcher::new(children.clone(), states, nodes, neighbors));
        children.watch(&launcher.permits, launcher.states.store().root());
        let spares = Arc::<Spares>::default();
        launcher.permits.register(&spares);
        let probes = Arc::new(Probes::new(children.clone(), launcher.permits.clone()));
        let hubs = Hubs::new(&launcher);
        Arc::new(Self { children, launcher, hubs, spares, probes, routes: Default::default(), translate })
    }

    /// Lets calls to servers at other nodes outlast a broken link.
    pub fn keep_results_in(&self, results: Arc<dyn crate::LinkResults>) {
        self.launcher.link_results.get_or_init(|| results);
    }

    /// Offers the host's queries and tables to the peers.
    pub fn offer(&self, services: &mut Services) {
        services.add::<CheckCommand>(&self.probes);
        self.hubs.offer(services);
    }

    /// Keeps what is known of these routes besides the served ones, from the next [`Self::configure`] on.
    pub fn set_undecided(&self, routes: Vec<Arc<Route>>) {
        self.routes.send_if_modified(|in_use| {
            in_use.undecided = routes;
            false
        });
    }

    /// Asks a peer to check a route's command. `None` if the peer does not answer.
    pub async fn starts_at(&self, node: NodeRef, route: &Route) -> Option<bool> {
        let support =
            self.launcher.nodes.ask(node, &CheckCommand(route.id), Wait::AtMost(REPLY_TIMEOUT)).await.ok()?;
        if let Some(support) = support {
            self.probes.record_support(&route.path, route.command()?, support);
        }
        Some(support.is_some())
    }

    /// Applies the settings of stdio routes, and starts their spares.
    pub fn configure(&self, served: &Arc<ServedRoutes>) {
        let mut commands = Vec::new();
        let mut removed = HashSet::new();
        let mut names = HashSet::new();
        for (index, route) in served.iter().enumerate() {
            let Some(command) = route.command() else { continue };
            // After a rename, the configured route precedes the former one, and its policy applies to their states.
            for name in route.names().into_iter().filter(|name| names.insert(*name)) {
                self.states().set_policy(name, command.storage_policy());
            }
            self.permits().set_route_limit(route.id, route.sessions_max);
            self.children.configure(&route.path, command);
            self.launcher.configure(&route.path, command);
            if served.is_former(index) {
                removed.insert(route.path.clone());
            } else if self.probes.startup.is_cancelled() {
                commands.push((route.path.clone(), command.clone()));
            }
        }
        let stdio_routes = served.iter().filter(|route| route.command().is_some());
        self.launcher.retain_routes(&Vec::from_iter(stdio_routes.map(|route| route.id)));
        self.routes.send_modify(|in_use| in_use.served = served.clone());
        let in_use = self.routes.borrow().all();
        self.children.retain_routes(&in_use);
        self.probes.configure(served, &in_use);
        self.placement().configure_colocation(served);
        self.launcher.set_removed_routes(removed);
        self.spares.configure(&self.launcher, commands);
    }

    /// Keeps the record of the servers that callers have used, once there is a stdio route. Never returns.
    pub async fn keep_caller_memory(self: Arc<Self>, cluster: String) {
        let has_command = |routes: &RoutesInUse| routes.served.iter().any(|route| route.command().is_some());
        let _ = self.routes.subscribe().wait_for(has_command).await;
        self.hubs.caller_memory.table.activate();
        self.hubs.caller_memory.keep_on_disk(self.states().store(), &cluster).await;
        std::future::pending().await
    }

    /// Ends the calls that removed callers have at shared servers, which keep running for the others.
    pub fn dismiss_from_shared_servers(&self, is_removed: impl Fn(RouteId, Principal) -> bool) {
        self.launcher.dismiss_from_shared_servers(is_removed);
    }

    /// Returns the entry that keeps an affinity key at its node, if the route needs one.
    pub fn key_node(&self, route: &Route, position: Position) -> Option<KeyNode> {
        KeyNode::new(&self.hubs.caller_memory, route, position)
    }

    /// Starts the planned server. A hub's server starts with the first message instead.
    pub async fn start(&self, plan: ServerPlan) -> Result<(Server, Arc<MemoryLink>), Refusal> {
        let homes = HomeWatch::start(&self.hubs, &plan.launch);
        let record = plan.caller_key().map(|key| self.hubs.caller_memory.record(key, plan.idle_timeout));
        let mut server = self.connect(plan).await?;
        let watch = MemoryWatch::new(record, homes, server.is_renewable.clone());
        let memory = watch.spawn(&mut server.channel);
        Ok((server, memory))
    }

    async fn connect(&self, plan: ServerPlan) -> Result<Server, Refusal> {
        let spare = plan.is_interchangeable().then(|| self.spares.take(&plan.launch));
        if let Some(spare) = spare.flatten() {
            return Ok(spare);
        }

        let ServerPlan { launch, source, may_overflow, key_derivation, .. } = plan;
        let started = match source {
            Source::Hub(caller, id) => {
                let channel = stub(self.hubs.clone(), launch, caller, key_derivation, self.translate);
                return Ok(Server {
                    channel,
                    state: ServerState::Durable(id, StateContent::RecordOnly),
                    has_stub: true,
                    gate: None,
                    has_only_read: None,
                    is_renewable: Default::default(),
                });
            }
            Source::Session(state) => Box::pin(remote::resume(&self.hubs, &launch, Some(&state))).await,
            Source::Spare | Source::New if may_overflow || launch.home_owner().is_some() => {
                Box::pin(remote::resume(&self.hubs, &launch, None)).await
            }
            Source::Spare | Source::New => Box::pin(self.launcher.start_new(&launch)).await,
        };

        started.map_err(|error| {
            let lacks_room = matches!(error, StartError::NoRoom(_));
            if lacks_room && launch.priority.is_urgent() {
                self.permits().count_refusal();
            }
            if !lacks_room || launch.priority.is_urgent() {
                tracing::warn!(route = launch.route, %error, "the MCP server could not be started");
            }
            let refusal = match error {
                StartError::NoRoom(limit) => Refusal::not_run(Reason::Limited(limit)),
                StartError::State(error) => error.to_refusal(),
            };
            // `StateFailure::Other` includes a failure to spawn the process.
            let is_unexplained = refusal == Refusal::not_run(Reason::StateUnavailable(StateFailure::Other));
            if is_unexplained { UNREACHABLE } else { refusal }
        })
    }

    /// Returns whether a route's server supports sessions. If that is unknown, waits up to `time_max` for a probe, and
    /// fails if the probe can't start.
    pub async fn detect_session_support(
        &self,
        route: &Route,
        ServerPlan { launch, .. }: &ServerPlan,
        time_max: Duration,
    ) -> Result<SessionSupport, Refusal> {
        if route.keeps_state() {
            return Ok(SessionSupport::Unknown); // such a route needs `affinity` to serve without sessions
        }

        let support = self.probes.session_support(launch, time_max).await;
        if matches!(support, SessionSupport::Unknown | SessionSupport::Pending) {
            let health = self.children.health(&launch.route, &launch.command);
            if health.recent_start_failure().await.is_some()
                && (health.is_failing() || launch.command.lacks_caller_value(&launch.env))
            {
                return Err(UNREACHABLE);
            }
            if self.probes.is_checked(route) && !self.permits().has_room(route.id) {
                return Err(Refusal::not_run(Reason::Overloaded));
            }
        }
        Ok(support)
    }

    /// Returns whether the route's command has just failed to start, so that its next server will start at a peer.
    pub async fn has_failed_only_here(&self, route: &Route) -> bool {
        let Some(command) = route.command() else { return false };
        let failure = self.children.health(&route.path, command).recent_start_failure().await;
        failure.is_some() && self.placement().fails_only_here(&route.path, command)
    }

    /// Returns the health of a route's command, if it has one.
    pub fn health(&self, route: &Route) -> Option<Arc<CommandHealth>> {
        Some(self.children.health(&route.path, route.command()?))
    }

    /// Returns a route's current command.
    pub fn command(&self, route: RouteId) -> Option<Arc<ChildCommand>> {
        self.launcher.command(&self.launcher.route_path(route)?)
    }

    pub fn permits(&self) -> &Permits {
        &self.launcher.permits
    }

    pub fn placement(&self) -> &Arc<Placement> {
        &self.launcher.placement
    }

    pub fn states(&self) -> &Arc<States> {
        &self.launcher.states
    }

    /// Stops probes and spares, saves the callers' records, and waits until no child process is left.
    pub async fn close(&self) {
        self.probes.configure(&Arc::default(), &[]);
        self.spares.end_all();
        tokio::join!(self.hubs.caller_memory.save(), self.children.wait_all_exited());
    }
}

impl ServerPlan {
    pub fn new(command: &Arc<ChildCommand>, request: &UpstreamRequest<'_>) -> Self {
        let is_modern = mcp::is_modern(&request.headers);
        // Without a session, `request.caller` stands for the affinity key, which any caller may send.
        let is_keyed =
            is_modern && request.route.key.as_ref().is_some_and(|key| *key != AffinityKey::Principal);
        let launch = LaunchSpec {
            route: request.route.path.clone(),
            command: command.clone(),
            env: command.caller_env(&request.headers),
            caller: request.caller.filter(|_| !is_keyed),
            priority: if request.start == StartReason::Listener {
                Priority::Listener
            } else {
                Priority::Call
            },
        };

        let uses_hub = match request.state {
            Some(state) => state.content == StateContent::RecordOnly,
            None => command.state.outlives_sessions() || (command.state_content().is_some() && is_modern),
        };
        let hub = |caller: Option<Principal>| {
            let record = request.state.map_or_else(random_state_id, |state| state.id);
            Source::Hub(caller.unwrap_or(Principal(record.0)), record)
        };
        let source = match (request.caller, request.state) {
            // Each anonymous session is a separate caller, identified by the record's id, which stays the same when the
            // session moves.
            (Some(Principal::ANYONE), _) if uses_hub && !is_modern => hub(None),
            (Some(caller), _) if uses_hub => hub(Some(caller)),
            (_, Some(state)) => Source::Session(state.clone()),
            (_, None) if launch.env.is_empty() => Source::Spare,
            (_, None) => Source::New,
        };
        let may_overflow =
            (is_modern || request.start != StartReason::Request) && command.state_content().is_none();
        let sessionless_caller = if is_modern { request.caller } else { None };
        Self {
            launch,
            source,
            may_overflow,
            sessionless_caller,
            idle_timeout: request.route.idle_timeout,
            key_derivation: request.key_derivation,
        }
    }

    /// Identifies a client without a session. Without a hub, each set of variables has its own server, but a new token of
    /// an account replaces the former token's server.
    fn caller_key(&self) -> Option<CallerKey> {
        let mut caller = self.sessionless_caller?;
        if !matches!(self.source, Source::Hub(..)) {
            let mut variables = self.launch.env.clone();
            for value in variables.values_mut() {
                if let Some(holder) = AccountHolder::parse(value.as_bytes()) {
                    *value = holder.caller.to_string();
                }
            }
            caller = with_variables(caller, &variables);
        }
        Some(CallerKey::new(RouteId::from_path(self.launch.state_name()), caller))
    }

    /// Returns whether the server has no state or settings of one client, so that another client could use it.
    pub fn is_interchangeable(&self) -> bool {
        matches!(self.source, Source::Spare)
    }

    /// Returns the timeout for the first response after [`Host::start`]. A hub has yet to wait for its permit, and
    /// applies `start_timeout` itself.
    pub fn response_timeout(&self) -> Duration {
        let queue_time = if matches!(self.source, Source::Hub(..)) { QUEUE_TIME_MAX } else { Duration::ZERO };
        self.launch.command.start_timeout.saturating_add(queue_time)
    }

    /// Derives a principal from the caller and its variables, so that different variables get different servers.
    pub fn scoped_principal(&self, caller: Principal) -> Principal {
        with_variables(caller, &self.launch.env)
    }
}
