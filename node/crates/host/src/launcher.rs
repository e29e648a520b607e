//! Starts a child process, behind a gate if it has durable state.

use super::gate::{self, GatedServer};
use super::permits::{Permit, Permits};
use super::process::{ChildControl, LaunchSpec, Spawner, StartError};
use super::remote;
use proto::id::RouteId;
use proto::wire::{StateContent, StateId, StateRef};
use ringway_config::ChildCommand;
use ringway_mcp::channel::Channel;
use ringway_runtime::MutexExt;
use ringway_state::{Checkout, OpenMode, StateError, States, Volume, random_state_id};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

type Result<T> = std::result::Result<T, StartError>;

/// A running server.
pub struct Server {
    pub channel: Channel,
    pub state: ServerState,
}

/// Whether and how a server's state is saved.
pub enum ServerState {
    Durable(StateId, StateContent),
    /// The state is saved only if the server's `initialize` response advertises it.
    IfOffered(AddGate),
}

/// Puts a gate in front of a running server.
pub type AddGate = Box<dyn FnOnce(Channel) -> Server + Send + Sync>;

#[derive(Debug)]
pub struct Launcher {
    pub(super) spawner: Arc<dyn Spawner>,
    pub states: Arc<States>,
    pub permits: Arc<Permits>,
    /// The current command of each route.
    commands: Mutex<HashMap<String, watch::Sender<Arc<ChildCommand>>>>,
    /// The routes that are no longer configured, but may still have sessions.
    removed_routes: Mutex<HashSet<String>>,
    /// One task for each shared server, which ends with the server's last process.
    shared_servers: TaskTracker,
    kills_shared_servers: CancellationToken,
    /// The running calls of the servers that this node runs for [other nodes](remote).
    pub(super) remote_calls: TaskTracker,
}

impl Launcher {
    pub fn new(spawner: Arc<dyn Spawner>, states: Arc<States>) -> Self {
        Self {
            permits: Permits::new(spawner.cpu()),
            spawner,
            states,
            commands: Mutex::default(),
            removed_routes: Mutex::default(),
            shared_servers: TaskTracker::new(),
            kills_shared_servers: CancellationToken::new(),
            remote_calls: TaskTracker::new(),
        }
    }

    /// Sets the command with which the route's next servers start.
    pub fn configure(&self, route: &str, command: &Arc<ChildCommand>) {
        self.commands.locked().entry(route.to_owned()).or_default().send_replace(command.clone());
    }

    pub fn set_removed_routes(&self, routes: HashSet<String>) {
        *self.removed_routes.locked() = routes;
    }

    pub(super) fn is_removed(&self, route: &str) -> bool {
        self.removed_routes.locked().contains(route)
    }

    pub(super) fn command(&self, route: &str) -> Option<Arc<ChildCommand>> {
        Some(self.commands.locked().get(route)?.borrow().clone())
    }

    fn watch_command(&self, launch: &LaunchSpec) -> watch::Receiver<Arc<ChildCommand>> {
        let configured = self.commands.locked().get(&launch.route).map(watch::Sender::subscribe);
        configured.unwrap_or_else(|| watch::channel(launch.command.clone()).1)
    }

    pub(super) async fn permit(&self, launch: &LaunchSpec) -> Result<Permit> {
        self.permits
            .acquire(RouteId::from_path(&launch.route), launch.priority)
            .await
            .map_err(StartError::NoRoom)
    }

    /// Starts the first child of a session.
    pub async fn start_new(&self, launch: &LaunchSpec) -> Result<Server> {
        let Some(content) = launch.command.state_content() else { return self.start_plain(launch).await };
        let permit = self.permit(launch).await?;
        let volume = self.states.try_open(random_state_id(), OpenMode::New(&launch.label(content))).await?;
        self.start_with(launch, volume, permit, CancellationToken::new()).await
    }

    /// Starts a child that continues from a session's state. Another node runs the child if this node's disk is down.
    pub async fn resume(&self, launch: &LaunchSpec, state: &StateRef) -> Result<Server> {
        match self.resume_locally(launch, state).await {
            Err(error @ StartError::State(StateError::DiskDown)) => {
                remote::resume(self, launch, state).await.ok_or(error)
            }
            resumed => resumed,
        }
    }

    pub(super) async fn resume_locally(&self, launch: &LaunchSpec, state: &StateRef) -> Result<Server> {
        let permit = self.permit(launch).await?;
        let volume = self
            .states
            .open(state.id, OpenMode::StoredAt(&launch.label(state.content), &state.holder))
            .await?;
        self.start_with(launch, volume, permit, CancellationToken::new()).await
    }

    /// Starts a child behind a gate. See [`GatedServer::interrupted`].
    pub(super) async fn start_with(
        &self,
        launch: &LaunchSpec,
        volume: Arc<Volume>,
        permit: Permit,
        interrupted: CancellationToken,
    ) -> Result<Server> {
        let command = &launch.command;
        if command.state.scope.is_some() {
            volume.draft().await.head.label.content = StateContent::Folder; // the route may have had no folder before
        }

        let checkout = Checkout::excluding(&self.states, volume, command.excluded_files.clone()).await?;
        let content = if checkout.path().is_some() { StateContent::Folder } else { StateContent::Text };
        let state = ServerState::Durable(checkout.volume.id, content);
        let (channel, control) = self.spawner.spawn(launch, checkout.path(), permit).await?;
        if command.state.is_shared() {
            self.track_shared_server(&launch.route, &control, interrupted.clone());
        }
        let configured = self.watch_command(launch);
        let server = GatedServer {
            channel,
            control,
            command: command.clone(),
            configured,
            offers_state: false,
            interrupted,
        };
        Ok(Server { state, channel: gate::spawn_gate(server, async { Ok(checkout) }) })
    }

    fn track_shared_server(&self, route: &str, control: &ChildControl, interrupted: CancellationToken) {
        let (route, kill) = (route.to_owned(), self.kills_shared_servers.clone());
        let (processes, ended) = (control.processes.clone(), control.ended.clone());
        ringway_runtime::spawn(self.shared_servers.track_future(async move {
            if ended.run_until_cancelled(kill.cancelled()).await.is_some() {
                tracing::warn!(
                    route,
                    "killing a shared server at the drain's deadline, before another node starts it"
                );
                interrupted.cancel();
                processes.kill();
                ended.cancelled().await;
            }
        }));
    }

    /// Kills the shared servers, and waits for their processes to exit. Returns whether any was running.
    pub(super) async fn kill_shared_servers(&self) -> bool {
        let has_servers = !self.shared_servers.is_empty();
        self.kills_shared_servers.cancel();
        self.shared_servers.close();
        self.shared_servers.wait().await;
        has_servers
    }

    /// Starts a child without a gate. One is added later if its `initialize` response advertises state.
    async fn start_plain(&self, launch: &LaunchSpec) -> Result<Server> {
        let (channel, control) = self.spawner.spawn(launch, None, self.permit(launch).await?).await?;
        let states = self.states.clone();
        let label = launch.label(StateContent::Text);
        let command = launch.command.clone();
        let configured = self.watch_command(launch);
        let add_gate = move |channel| {
            let id = random_state_id();
            let checkout =
                async move { Checkout::new(&states, states.open(id, OpenMode::New(&label)).await?).await };
            let server = GatedServer {
                channel,
                control,
                command,
                configured,
                offers_state: true,
                interrupted: CancellationToken::new(),
            };
            Server {
                state: ServerState::Durable(id, StateContent::Text),
                channel: gate::spawn_gate(server, checkout),
            }
        };
        Ok(Server { state: ServerState::IfOffered(Box::new(add_gate)), channel })
    }
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.channel.fmt(f)
    }
}
