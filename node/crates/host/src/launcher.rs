//! Starts a process with its permit, its state and its actor.

use super::actor::{Actor, Attachment, Hooks};
use super::homes::Homes;
use super::machine::{EraSupport, Policy, Saving};
use super::memory::new_generation;
use super::permits::{Permit, Permits};
use super::placement::Placement;
use super::process::{ChildControl, LaunchSpec, Spawner, StartError, lacks_pids};
use super::saver::{SavedProcess, Sharing};
use crate::Neighbors;
use crate::link_calls::{LinkId, LinkResults, SentCalls, ServedCalls};
use proto::id::{NodeRef, Principal, RouteId};
use proto::wire::{Limit, StateContent, StateId, StateRef};
use ringway_cluster::queries::Nodes;
use ringway_config::ChildCommand;
use ringway_mcp::channel::{CallGate, Channel, ReadOnlyFlag, RenewableFlag};
use ringway_runtime::{MutexExt, boxed};
use ringway_state::{Checkout, DiskSpace, OpenMode, StateError, States, Volume, random_state_id};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

type Result<T> = std::result::Result<T, StartError>;

/// A running server.
#[derive(Debug)]
pub struct Server {
    pub channel: Channel,
    pub state: ServerState,
    /// Whether the channel leads to a stub. The host then stops and moves the process by itself.
    pub has_stub: bool,
    /// Set for a session's own process at another node.
    pub gate: Option<CallGate>,
    /// `None` behind a stub.
    pub has_only_read: Option<ReadOnlyFlag>,
    /// Never set behind a stub.
    pub is_renewable: RenewableFlag,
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
    /// For a process that accepts by itself, as its stub has asked.
    pub(super) fn behind_stub(id: StateId) -> Self {
        Self { actor: Weak::new(), id }
    }

    /// Saves the text that the server exports from now on, under the returned id.
    pub fn accept(self) -> StateId {
        if let Some(actor) = self.actor.upgrade() {
            actor.update(|machine| machine.gate.saving = Saving::Unloaded);
        }
        self.id
    }
}

/// The saved data of a process.
pub(super) struct Storage {
    /// The server's own state.
    pub(super) volume: Option<Arc<Volume>>,
    pub(super) home: Option<Arc<Sharing>>,
}

pub(super) struct Started {
    pub(super) actor: Arc<Actor>,
    pub(super) attachment: Attachment,
    pub(super) state: ServerState,
    /// See [`ChildControl::caller`].
    pub(super) caller: Arc<OnceLock<Principal>>,
}

impl From<Started> for Server {
    fn from(started: Started) -> Self {
        let has_only_read = Some(started.actor.read(|machine| machine.policy.has_only_read.clone()));
        Self {
            channel: started.attachment.channel,
            state: started.state,
            has_stub: false,
            gate: None,
            has_only_read,
            is_renewable: started.actor.read(|machine| machine.policy.is_renewable.clone()),
        }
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
    pub(crate) nodes: Nodes,
    pub permits: Arc<Permits>,
    pub placement: Arc<Placement>,
    pub(crate) homes: Homes,
    pub(crate) link_results: OnceLock<Arc<dyn LinkResults>>,
    /// The current command of each route.
    commands: Mutex<HashMap<String, RouteEntry>>,
    /// The routes that are no longer configured, but may still have sessions.
    removed_routes: Mutex<HashSet<String>>,
    /// Signals a change of the commands or the removed routes.
    pub(super) reconfigured: Notify,
    /// One task for each shared server, which ends with the server's last process.
    shared_servers: TaskTracker,
    kills_shared_servers: CancellationToken,
    shared_actors: Mutex<Vec<(RouteId, Weak<Actor>)>>,
}

impl Launcher {
    pub fn new(
        spawner: Arc<dyn Spawner>,
        states: Arc<States>,
        nodes: Nodes,
        neighbors: Arc<dyn Neighbors>,
    ) -> Self {
        let permits = Permits::new(spawner.cpu());
        Self {
            placement: Arc::new(Placement::new(
                permits.clone(),
                spawner.clone(),
                states.clone(),
                nodes.clone(),
                neighbors,
            )),
            permits,
            spawner,
            states,
            nodes,
            homes: Homes::default(),
            link_results: OnceLock::new(),
            commands: Mutex::default(),
            removed_routes: Mutex::default(),
            reconfigured: Notify::new(),
            shared_servers: TaskTracker::new(),
            kills_shared_servers: CancellationToken::new(),
            shared_actors: Mutex::default(),
        }
    }

    /// Returns the record of the calls of a new link to `node`.
    pub(crate) fn sent_calls(&self, node: NodeRef) -> Option<SentCalls> {
        Some(SentCalls::new(self.link_results.get()?.clone(), node.tag))
    }

    pub(crate) fn served_calls(&self, link: Option<LinkId>, caller: Principal) -> Option<ServedCalls> {
        Some(ServedCalls::new(self.link_results.get()?.clone(), self.states.clone(), link?, caller))
    }

    /// Sets the command with which the route's next servers start.
    pub fn configure(&self, route: &str, command: &Arc<ChildCommand>) {
        self.commands.locked().entry(route.to_owned()).or_default().command.send_replace(command.clone());
        self.configure_placement();
        self.reconfigured.notify_waiters();
    }

    /// Forgets all other routes.
    pub(super) fn retain_routes(&self, routes: &[RouteId]) {
        self.commands.locked().retain(|route, _| routes.contains(&RouteId::from_path(route)));
        self.permits.retain_routes(routes);
        self.configure_placement();
    }

    fn configure_placement(&self) {
        let commands = self.commands.locked();
        let routes = commands.iter().map(|(route, entry)| (route.clone(), entry.command.borrow().clone()));
        self.placement.configure(routes.collect());
    }

    pub fn set_removed_routes(&self, routes: HashSet<String>) {
        *self.removed_routes.locked() = routes;
        self.reconfigured.notify_waiters();
    }

    pub(super) fn is_removed(&self, route: &str) -> bool {
        self.removed_routes.locked().contains(route) || self.command(route).is_none()
    }

    pub(super) fn command(&self, route: &str) -> Option<Arc<ChildCommand>> {
        Some(self.commands.locked().get(route)?.command.borrow().clone())
    }

    pub(super) fn route_path(&self, id: RouteId) -> Option<String> {
        self.commands.locked().keys().find(|path| RouteId::from_path(path) == id).cloned()
    }

    /// Returns the path and the command of the route that runs the hubs of a state name. A renamed route shares that name
    /// with its former path, and serves the sessions of both.
    pub(super) fn hub_route(
        &self,
        state_name: RouteId,
        is_shared: bool,
    ) -> Option<(String, Arc<ChildCommand>)> {
        let (commands, removed) = (self.commands.locked(), self.removed_routes.locked());
        let routes = commands.iter().map(|(path, entry)| (path, entry.command.borrow().clone()));
        let named = routes.filter(|(path, command)| {
            RouteId::from_path(command.state_name_or(path)) == state_name
                && command.state.is_shared() == is_shared
        });
        let (path, command) = named.min_by_key(|(path, _)| (removed.contains(*path), *path))?;
        Some((path.clone(), command))
    }

    /// Returns whether a hub's route is removed, and another route has its state name.
    pub(super) fn is_renamed(&self, launch: &LaunchSpec) -> bool {
        self.is_removed(&launch.route)
            && self
                .hub_route(RouteId::from_path(launch.state_name()), launch.command.state.is_shared())
                .is_some_and(|(path, _)| path != launch.route)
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
        Ok(self.start_session(launch, None).await?.into())
    }

    /// Starts a session's own process at this node, which continues from `state` if there is one.
    pub(super) async fn start_session(
        &self,
        launch: &LaunchSpec,
        state: Option<&StateRef>,
    ) -> Result<Started> {
        // A session that has begun with a folder of its own has its home there.
        let home_owner =
            launch.home_owner().filter(|_| state.is_none_or(|own| own.content != StateContent::Folder));
        if (state.is_some() || home_owner.is_some()) && self.states.store().is_down() {
            return Err(StateError::DiskDown.into()); // room at this node would not help
        }
        let permit = self.permit(launch).await?;
        let home = match home_owner {
            Some(caller) => Some(Box::pin(self.open_home(launch, caller)).await?),
            None => None,
        };
        let volume = match (state, launch.command.state_content()) {
            (Some(StateRef { id, content, holder, .. }), _) => {
                let label = launch.label(*content);
                Some(self.states.open_for_next_server(*id, OpenMode::StoredAt(&label, holder)).await?)
            }
            (None, Some(content)) => {
                Some(self.states.try_open(random_state_id(), OpenMode::New(&launch.label(content))).await?)
            }
            (None, None) => None,
        };
        self.start(launch, self.policy(launch), Principal::ANYONE, Storage { volume, home }, permit).await
    }

    /// Starts a process of any scope, and attaches its first session.
    pub(super) async fn start(
        &self,
        launch: &LaunchSpec,
        mut policy: Policy,
        caller: Principal,
        Storage { volume, home }: Storage,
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
        if let Some(checkout) = &checkout {
            let draft = checkout.volume.draft().await;
            policy.follows_deletion = draft.head.len == 0 && draft.head.lineage.deleted_after.is_some();
        }
        let primary = home.as_ref().map(|home| &home.checkout).or(checkout.as_ref());
        let folder = primary.and_then(Checkout::path);
        let content =
            if folder.is_some() && home.is_none() { StateContent::Folder } else { StateContent::Text };
        let id = checkout.as_ref().map_or_else(random_state_id, |checkout| checkout.volume.id);
        let (mark_stopping, has_helpers) = (permit.stop_marker(), permit.has_helpers.clone());
        let is_renewable = permit.is_renewable.clone();
        let (channel, control) = self.spawner.spawn(launch, folder, permit).await.map_err(|error| {
            if lacks_pids(&error) { StartError::NoRoom(Limit::Pids) } else { error.into() }
        })?;
        self.placement.record_start(id, control.overrun.clone());

        let generation = Some((new_generation(), self.states.network().me().node.tag));
        let policy =
            Policy { overrun: control.overrun.clone(), has_helpers, is_renewable, generation, ..policy };
        let hooks = Hooks {
            on_ending: Some(Box::new(mark_stopping)),
            lease_changes: primary.map(|checkout| Box::new(checkout.lease_changes()) as _),
        };
        let actor =
            Actor::new(policy, if checkout.is_some() { Saving::Unloaded } else { Saving::Off }, hooks);
        actor.update(|machine| machine.gate.saves_home = home.is_some());
        let attachment = actor.attach(caller).expect("the process is new");
        if launch.command.state.is_shared() {
            self.track_shared_server(&launch.route, &control, actor.clone());
        }
        let caller = control.caller.clone();
        let watcher = actor.clone().watch_silence(control.activity.clone());
        let helpers = actor.clone().watch_helpers();
        let process = SavedProcess {
            actor: actor.clone(),
            control,
            configured: self.watch_command(launch),
            measure: DiskSpace::of,
        };
        let (state, opening) = match checkout {
            Some(checkout) => (ServerState::Durable(id, content), boxed(async { Some(checkout) })),
            None => {
                let offer = StateOffer { actor: Arc::downgrade(&actor), id };
                (
                    ServerState::IfOffered(offer),
                    process.open_on_demand(self.states.clone(), id, launch.label(content)),
                )
            }
        };
        let saver = process.save(home, opening);
        actor.clone().spawn(channel, boxed(async { _ = tokio::join!(saver, watcher, helpers) }));
        Ok(Started { actor, attachment, state, caller })
    }

    fn track_shared_server(&self, route: &str, control: &ChildControl, actor: Arc<Actor>) {
        let mut actors = self.shared_actors.locked();
        actors.retain(|(_, actor)| actor.strong_count() > 0);
        actors.push((RouteId::from_path(route), Arc::downgrade(&actor)));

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

    pub(super) fn dismiss_from_shared_servers(&self, is_removed: impl Fn(RouteId, Principal) -> bool) {
        let actors = self.shared_actors.locked().clone();
        for (route, actor) in actors {
            if let Some(actor) = actor.upgrade() {
                actor.update(|machine| machine.dismiss(|caller| is_removed(route, caller)));
            }
        }
    }

    pub(super) async fn kill_shared_servers(&self) -> bool {
        let has_servers = !self.shared_servers.is_empty();
        self.kills_shared_servers.cancel();
        self.shared_servers.close();
        self.shared_servers.wait().await;
        has_servers
    }
}
