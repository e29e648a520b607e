//! Starts a process with its permit, its state and its actor.

use super::actor::{Actor, Attachment};
use super::machine::{EraSupport, Policy, Saving};
use super::permits::{Permit, Permits};
use super::process::{ChildControl, LaunchSpec, Spawner, StartError};
use super::remote;
use super::saver::SavedProcess;
use proto::id::{Principal, RouteId};
use proto::wire::{StateContent, StateId, StateRef};
use ringway_config::ChildCommand;
use ringway_mcp::channel::Channel;
use ringway_runtime::MutexExt;
use ringway_state::{Checkout, DiskSpace, OpenMode, StateError, States, Volume, random_state_id};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

type Result<T> = std::result::Result<T, StartError>;

/// A running server.
#[derive(Debug)]
pub struct Server {
    pub channel: Channel,
    pub state: ServerState,
}

/// Whether and how a server's state is saved.
#[derive(Debug)]
pub enum ServerState {
    Durable(StateId, StateContent),
    /// The state is saved only if the server's `initialize` response advertises it.
    IfOffered(StateOffer),
}

#[derive(Debug)]
pub struct StateOffer {
    actor: Weak<Actor>,
    id: StateId,
}

impl StateOffer {
    /// Saves the text that the server exports from now on, under the returned id.
    pub fn accept(self) -> StateId {
        if let Some(actor) = self.actor.upgrade() {
            actor.update(|machine| machine.gate.saving = Saving::Unloaded);
        }
        self.id
    }
}

pub(super) struct Started {
    pub(super) actor: Arc<Actor>,
    pub(super) attachment: Attachment,
    pub(super) state: ServerState,
}

impl From<Started> for Server {
    fn from(started: Started) -> Self {
        Self { channel: started.attachment.channel, state: started.state }
    }
}

#[derive(Debug, Default)]
struct RouteEntry {
    command: watch::Sender<Arc<ChildCommand>>,
    support: Arc<EraSupport>,
}

#[derive(Debug)]
pub struct Launcher {
    pub(super) spawner: Arc<dyn Spawner>,
    pub states: Arc<States>,
    pub permits: Arc<Permits>,
    /// The current command of each route.
    commands: Mutex<HashMap<String, RouteEntry>>,
    /// The routes that are no longer configured, but may still have sessions.
    removed_routes: Mutex<HashSet<String>>,
    /// One task for each shared server, which ends with the server's last process.
    shared_servers: TaskTracker,
    kills_shared_servers: CancellationToken,
    remote: Mutex<Vec<Weak<Actor>>>,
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
            remote: Mutex::default(),
        }
    }

    /// Sets the command with which the route's next servers start.
    pub fn configure(&self, route: &str, command: &Arc<ChildCommand>) {
        self.commands.locked().entry(route.to_owned()).or_default().command.send_replace(command.clone());
    }

    pub fn set_removed_routes(&self, routes: HashSet<String>) {
        *self.removed_routes.locked() = routes;
    }

    pub(super) fn is_removed(&self, route: &str) -> bool {
        self.removed_routes.locked().contains(route)
    }

    pub(super) fn command(&self, route: &str) -> Option<Arc<ChildCommand>> {
        Some(self.commands.locked().get(route)?.command.borrow().clone())
    }

    /// Returns `launch` with the route's current command, which a reload may have changed.
    pub(super) fn current(&self, launch: &LaunchSpec) -> LaunchSpec {
        LaunchSpec { command: self.watch_command(launch).borrow().clone(), ..launch.clone() }
    }

    /// Returns the policy of a session's own process.
    pub(super) fn policy(&self, LaunchSpec { route, command, .. }: &LaunchSpec) -> Policy {
        let support = self.commands.locked().get(route).map(|entry| entry.support.clone());
        let support = support.unwrap_or_default();
        Policy { route: route.clone(), command: command.clone(), support, ..Policy::default() }
    }

    fn watch_command(&self, launch: &LaunchSpec) -> watch::Receiver<Arc<ChildCommand>> {
        let configured = self.commands.locked().get(&launch.route).map(|entry| entry.command.subscribe());
        configured.unwrap_or_else(|| watch::channel(launch.command.clone()).1)
    }

    pub(super) async fn permit(&self, launch: &LaunchSpec) -> Result<Permit> {
        let route = RouteId::from_path(&launch.route);
        self.permits.acquire(route, launch.priority).await.map_err(StartError::NoRoom)
    }

    /// Starts the first process of a session.
    pub async fn start_new(&self, launch: &LaunchSpec) -> Result<Server> {
        let permit = self.permit(launch).await?;
        let mut volume = None;
        if let Some(content) = launch.command.state_content() {
            volume =
                Some(self.states.try_open(random_state_id(), OpenMode::New(&launch.label(content))).await?);
        }
        Ok(self.start(launch, self.policy(launch), Principal::ANYONE, volume, permit).await?.into())
    }

    /// Starts a process that continues from a session's state. Another node runs it if this node's disk is down.
    pub async fn resume(&self, launch: &LaunchSpec, state: &StateRef) -> Result<Server> {
        match self.resume_locally(launch, state).await {
            Err(error @ StartError::State(StateError::DiskDown)) => {
                remote::resume(&self.states, launch, state).await.ok_or(error)
            }
            resumed => Ok(resumed?.into()),
        }
    }

    pub(super) async fn resume_locally(&self, launch: &LaunchSpec, state: &StateRef) -> Result<Started> {
        if self.states.store().is_down() {
            return Err(StateError::DiskDown.into()); // room at this node would not help
        }
        let permit = self.permit(launch).await?;
        let label = launch.label(state.content);
        let volume = self.states.open(state.id, OpenMode::StoredAt(&label, &state.holder)).await?;
        self.start(launch, self.policy(launch), Principal::ANYONE, Some(volume), permit).await
    }

    /// Starts a process of any scope, and attaches its first session.
    pub(super) async fn start(
        &self,
        launch: &LaunchSpec,
        policy: Policy,
        caller: Principal,
        volume: Option<Arc<Volume>>,
        permit: Permit,
    ) -> Result<Started> {
        let mut checkout = None;
        if let Some(volume) = volume {
            if launch.command.state.scope.is_some() {
                volume.draft().await.head.label.content = StateContent::Folder; // the route may have had no folder before
            }
            checkout =
                Some(Checkout::excluding(&self.states, volume, launch.command.excluded_files.clone()).await?);
        }
        let folder = checkout.as_ref().and_then(Checkout::path);
        let content = if folder.is_some() { StateContent::Folder } else { StateContent::Text };
        let mark_stopping = permit.stop_marker();
        let (channel, control) = self.spawner.spawn(launch, folder, permit).await?;

        let actor = Actor::new(policy, if checkout.is_some() { Saving::Unloaded } else { Saving::Off });
        actor.on_ending(mark_stopping);
        let attachment = actor.attach(caller).expect("the process is new");
        if launch.command.state.is_shared() {
            self.track_shared_server(&launch.route, &control, actor.clone());
        }
        let process = SavedProcess {
            actor: actor.clone(),
            control,
            configured: self.watch_command(launch),
            measure: DiskSpace::of,
        };
        let (state, saver) = match checkout {
            Some(checkout) => (ServerState::Durable(checkout.volume.id, content), process.save(checkout)),
            None => {
                let offer = StateOffer { actor: Arc::downgrade(&actor), id: random_state_id() };
                let saver = process.save_on_demand(self.states.clone(), offer.id, launch.label(content));
                (ServerState::IfOffered(offer), saver)
            }
        };
        actor.clone().spawn(channel, saver);
        Ok(Started { actor, attachment, state })
    }

    /// Records a process that this node runs for [another node](remote), so that a drain waits for its calls.
    pub(super) fn track_remote(&self, actor: &Arc<Actor>) {
        let mut remote = self.remote.locked();
        remote.retain(|actor| actor.strong_count() > 0);
        remote.push(Arc::downgrade(actor));
    }

    pub(super) fn has_remote_calls(&self) -> bool {
        let has_calls =
            |actor: Arc<Actor>| actor.read(|machine| machine.has_sessions() && !machine.calls.is_empty());
        self.remote.locked().iter().filter_map(Weak::upgrade).any(has_calls)
    }

    fn track_shared_server(&self, route: &str, control: &ChildControl, actor: Arc<Actor>) {
        let (route, kill) = (route.to_owned(), self.kills_shared_servers.clone());
        let (processes, ended) = (control.processes.clone(), control.ended.clone());
        ringway_runtime::spawn(self.shared_servers.track_future(async move {
            if ended.run_until_cancelled(kill.cancelled()).await.is_some() {
                tracing::warn!(
                    route,
                    "killing a shared server at the drain's deadline, before another node starts it"
                );
                actor.update(|machine| machine.life.is_interrupted = true);
                processes.kill();
                ended.cancelled().await;
            }
        }));
    }

    pub(super) async fn kill_shared_servers(&self) -> bool {
        let has_servers = !self.shared_servers.is_empty();
        self.kills_shared_servers.cancel();
        self.shared_servers.close();
        self.shared_servers.wait().await;
        has_servers
    }
}
