//! Finds the *hub* of a caller or a route, the process that its sessions share, and starts it if no node runs it.

use crate::actor::{Actor, Attachment};
use crate::disk_wait::outlast_hang;
use crate::launcher::{Launcher, Storage};
use crate::link::{self, Cause, Explanation, JoinError, JoinRequest, Opening, RoomSearch};
use crate::link_calls::SentCalls;
use crate::machine::{Ending, Leave, Machine, Policy, Scope};
use crate::memory::CallerMemory;
use crate::permits::{IdleServers, Idleness, Need, Permit, Priority};
use crate::placement::ATTEMPTS_MAX;
use crate::process::{LaunchSpec, StartError};
use crate::profile::Profile;
use crate::remote;
use crate::timers::{DRAIN_POLL, QUEUE_TIME_MAX, REJOIN_TIME};
use crate::{FindHome, GetServerLoad};
use proto::id::{NodeName, Principal, RouteId};
use proto::wire::{StateId, StateLabel};
use ringway_cluster::Services;
use ringway_cluster::queries::Channel;
use ringway_config::ChildCommand;
use ringway_runtime::{BoxFuture, MutexExt, awake, boxed};
use ringway_state::{
    FrameLink, OpenMode, SHARED_CALLER, StateError, StatePeer, Volume, caller_state_id, random_state_id,
};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

const BUSY: &str = "another client of this caller keeps the server busy";

/// The place of one state's process. Locked while a session joins.
type Slot = tokio::sync::Mutex<SlotState>;

#[derive(Default)]
struct SlotState {
    /// The latest process, and the time of its start.
    latest: Option<(Arc<Actor>, Instant)>,
    /// The latest start that was refused or passed on. The sessions that have waited behind it get the same answer.
    refusal: Option<(Instant, Priority, JoinError)>,
}

/// The processes on this node that stubs are attached to: hubs by state, and [adopted](Self::adopt) ones.
#[derive(Debug)]
pub struct Hubs {
    pub(crate) launcher: Arc<Launcher>,
    pub(crate) caller_memory: CallerMemory,
    /// Each slot has the route of its latest session, which changes with a rename.
    slots: Mutex<HashMap<StateId, (RouteId, Weak<Slot>)>>,
}

impl Hubs {
    pub fn new(launcher: &Arc<Launcher>) -> Arc<Self> {
        let hubs = Arc::new(Self {
            launcher: launcher.clone(),
            caller_memory: CallerMemory::new(launcher.nodes.clone()),
            slots: Mutex::default(),
        });
        launcher.permits.register(&hubs);
        hubs
    }

    pub(crate) fn offer(&self, services: &mut Services) {
        services.add::<GetServerLoad>(&self.launcher.placement);
        services.add::<FindHome>(&self.launcher);
        services.add_table(&self.caller_memory.table);
    }

    /// Attaches to the hub at the owner of the caller's state. This node becomes the owner if there is none.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        launch: &LaunchSpec,
        join: &JoinRequest,
    ) -> Result<Attachment, JoinError> {
        let needs_disk = |error: &JoinError| match error {
            JoinError::Failed(explanation) => matches!(explanation.cause, Some(Cause::State(_))),
            JoinError::Ask(_) | JoinError::Retry(_) => true,
            JoinError::NotStarted(_) | JoinError::StartAt { .. } => false,
        };
        outlast_hang(|| self.launcher.states.store().is_hanging(), needs_disk, || self.search(launch, join))
            .await
    }

    async fn search(
        self: &Arc<Self>,
        launch: &LaunchSpec,
        join: &JoinRequest,
    ) -> Result<Attachment, JoinError> {
        let (network, mut began) = (self.launcher.states.network(), awake::Instant::now());
        let (mut peer, mut search, mut attempts) = (None::<StatePeer>, RoomSearch::default(), 1);
        let mut is_first_referral = true;
        loop {
            let current = self.launcher.current(launch);
            let is_shared = current.command.state.is_shared();
            // During a rename, the nodes know one state name under different paths.
            let state_name = RouteId::from_path(current.state_name());
            let joining = async {
                let join =
                    JoinRequest { search: (attempts < ATTEMPTS_MAX).then(|| search.clone()), ..join.clone() };
                if let Some(peer) = &peer {
                    let calls = self.launcher.sent_calls(peer.node);
                    let join = JoinRequest { link: calls.as_ref().map(SentCalls::link), ..join };
                    let opening =
                        if is_shared { Opening::Shared { shared: join } } else { Opening::PerCaller(join) };
                    return Some(link::join(network, peer.node, state_name, &opening, calls).await);
                }
                // In a task, so that a session that leaves can't interrupt a start.
                let ((mut reply, replied), hubs) = (oneshot::channel(), self.clone());
                ringway_runtime::spawn(async move {
                    let joined = Box::pin(hubs.join(state_name, join, is_shared, reply.closed())).await;
                    let _ = reply.send(joined);
                });
                replied.await.ok()
            };

            let asked = awake::Instant::now();
            let joined = timeout(launch.command.start_timeout.saturating_add(QUEUE_TIME_MAX), joining).await;
            if peer.as_ref().is_some_and(|peer| network.is_gone(peer.node)) {
                began += asked.elapsed(); // the wait for the verdict leaves the search its full time
            }
            let may_retry = self.launcher.states.may_retry(began);
            let was_chosen = std::mem::take(&mut search.is_chosen);
            match joined.ok().flatten().ok_or(JoinError::Failed(BUSY.into()))? {
                Err(JoinError::StartAt { node, full }) => {
                    peer = network.others().into_iter().find(|peer| peer.node == node);
                    search.full.extend(full);
                    (search.is_chosen, attempts) = (true, attempts + 1);
                    began += asked.elapsed(); // the node may have waited for room
                    continue;
                }
                Err(JoinError::Ask(owner)) if may_retry => {
                    peer = network.others().into_iter().find(|peer| peer.name == owner);
                    attempts -= usize::from(was_chosen); // the previous process may still be exiting
                    if std::mem::take(&mut is_first_referral) {
                        continue;
                    }
                }
                Err(JoinError::Retry(_)) if may_retry => peer = None,
                // This node may be able to do what the chosen one can't.
                Err(JoinError::Failed(Explanation { cause: Some(Cause::State(_)), .. }))
                    if was_chosen && peer.is_some() =>
                {
                    search.full.extend(peer.take().map(|peer| peer.node));
                }
                joined => return joined,
            }
            sleep(self.launcher.states.retry_delay(began)).await;
        }
    }

    /// Serves another node's link to a server. `route` identifies a hub's state name, or else the route's path.
    ///
    /// A link may also carry one query for `services`.
    pub fn serve(
        self: Arc<Self>,
        route: RouteId,
        mut link: FrameLink,
        services: Arc<Services>,
    ) -> BoxFuture<'static, ()> {
        boxed(async move {
            let Ok(first) = link.receive().await else { return };
            if let Some(pending) = services.respond(Channel::Link, &first) {
                if let Some(answer) = pending.await {
                    let _ = link.send(answer).await; // the asker notices a lost answer
                }
                return;
            }

            let (join, is_shared) = match serde_json::from_slice(&first) {
                Ok(Opening::Shared { shared }) => (shared, true),
                Ok(Opening::PerCaller(join)) => (join, false),
                Ok(Opening::Remote(request)) => {
                    let path = self.launcher.route_path(route).unwrap_or_default();
                    return remote::serve(&self, path, request, link).await;
                }
                Err(_) => return,
            };
            let calls = self.launcher.served_calls(join.link, join.caller);
            let joined = Box::pin(self.join(route, join, is_shared, link.to.closed())).await;
            link::reply(link, joined, calls).await;
        })
    }

    async fn join(
        self: Arc<Self>,
        state_name: RouteId,
        mut join: JoinRequest,
        is_shared: bool,
        departure: impl Future<Output = ()>,
    ) -> Result<Attachment, JoinError> {
        let differs = || JoinError::Retry("the route's `state` or `state_name` differs between nodes".into());
        let (route, command) = self.launcher.hub_route(state_name, is_shared).ok_or_else(differs)?;
        let (scope, owner) =
            if is_shared { (Scope::Everyone, SHARED_CALLER) } else { (Scope::Caller, join.caller) };
        if is_shared {
            join.profile = Profile::default(); // so that no client restarts the server
        }
        let priority =
            if join.is_passive || join.is_for_listener { Priority::Listener } else { Priority::Call };
        let launch =
            LaunchSpec { route, command, env: join.profile.env.clone(), caller: Some(owner), priority };
        let resolved =
            launch.command.launch(Some(""), &launch.env).ok().map(|found| (found.arguments, found.env));
        let mut policy =
            Policy { scope, resolved, profile: join.profile.clone(), ..self.launcher.policy(&launch) };

        let id = caller_state_id(launch.state_name(), owner);
        let slot = self.slot(RouteId::from_path(&launch.route), id, SlotState::default());
        let arrived = Instant::now();
        let SlotState { latest, refusal } = &mut *slot.lock().await;
        if let Some((actor, began)) = &*latest {
            let is_compatible = actor.update(|machine| machine.admit(&mut policy, &join));
            if is_compatible && let Some(attachment) = actor.attach(join.caller) {
                return Ok(self.with_start_failure(attachment, launch, *began));
            }
            if join.is_passive && actor.read(Machine::has_sessions) {
                return Err(JoinError::Failed("the server is in use by an incompatible client".into()));
            }
            // A reservation that nobody uses ends with the slot.
            if actor.read(|machine| machine.is_succession_reserved(&policy)) {
                return Err(JoinError::Retry("the server is restarting for another client".into()));
            }
        }

        if let Some((at, refused, error)) = &*refusal
            && *at > arrived
            && [priority, Priority::Call].contains(refused)
            && (join.search.is_some() || !matches!(error, JoinError::StartAt { .. }))
        {
            return Err(error.clone());
        }

        if latest.is_none() {
            self.pass_on(&launch, id, join.search.as_ref()).await?; // saves the claim
        }
        if priority == Priority::Listener
            && latest.is_none()
            && let Some(limit) = self.launcher.permits.background_shortage(RouteId::from_path(&launch.route))
        {
            // Thousands of streams may wait for memory, and a claim writes to several disks.
            self.launcher.states.check_unowned(id).await.map_err(StartError::from)?;
            return Err(StartError::NoRoom(limit).into());
        }
        // The claim precedes the permit, because a full node must still refer a session to the state's owner.
        let volume = self.open_state(&launch, id, owner).await?;
        let making_room = async {
            if let Some((actor, _)) = &*latest {
                actor.update(|machine| machine.leave(Leave::Displaced));
            }
            let exit = timeout(launch.command.start_timeout, volume.lock_exclusive()).await;
            drop(exit.map_err(|_| JoinError::Failed(BUSY.into()))?);
            volume.check_claim().await.map_err(StartError::from)?;
            if let Some(derivation) = join.key_derivation {
                // An existing state may lack this too, since 0.8.0 drops it.
                volume.draft().await.head.label.key_derivation.get_or_insert(derivation);
            }
            let permit = self.find_room(&launch, id, join.search.as_ref()).await;
            *refusal = permit.as_ref().err().map(|error| (Instant::now(), priority, error.clone()));
            permit
        };
        let permit = tokio::select! {
            biased;
            () = departure => return Err(JoinError::Failed("the session has left".into())),
            permit = making_room => permit?,
        };

        let began = Instant::now();
        let started = match self
            .launcher
            .start(&launch, policy, join.caller, Storage { volume: Some(volume), home: None }, permit)
            .await
        {
            Err(error @ StartError::State(StateError::Io(_))) if is_shared => {
                let cause = self.launcher.spawner.start_failure_since(&launch, began).await;
                return Err(cause.map_or_else(|| error.into(), JoinError::NotStarted));
            }
            started => started?,
        };
        *latest = Some((started.actor.clone(), began));
        ringway_runtime::spawn(self.clone().watch(id, launch.clone(), started.actor, slot.clone()));
        Ok(self.with_start_failure(started.attachment, launch, began))
    }

    /// Fails with the node at which the server should start, unless that is this node.
    async fn pass_on(
        &self,
        launch: &LaunchSpec,
        id: StateId,
        search: Option<&RoomSearch>,
    ) -> Result<(), JoinError> {
        let Some(search) = search else { return Ok(()) };
        let Launcher { states, placement, .. } = &*self.launcher;
        let (me, route) = (states.network().me().node, RouteId::from_path(&launch.route));
        if let Some(node) = placement.roomier_peer(route, id, &search.full).await {
            return Err(JoinError::StartAt { node, full: Some(me) });
        }
        if search.is_chosen {
            return Ok(());
        }
        match placement.choose(route, &id.0, launch.priority, &search.full).await {
            Some(node) if node != me => Err(JoinError::StartAt { node, full: None }),
            Some(_) | None => Ok(()),
        }
    }

    /// Gets a permit, or else names another node that has room.
    async fn find_room(
        &self,
        launch: &LaunchSpec,
        id: StateId,
        search: Option<&RoomSearch>,
    ) -> Result<Permit, JoinError> {
        self.pass_on(launch, id, search).await?;
        let permit = self.launcher.permit(launch).await;
        if let (Err(_), Some(search)) = (&permit, search) {
            let (me, route) = (self.launcher.states.network().me().node, RouteId::from_path(&launch.route));
            let full = [&search.full[..], &[me]].concat();
            if let Some(node) = self.launcher.placement.choose(route, &id.0, launch.priority, &full).await {
                return Err(JoinError::StartAt { node, full: Some(me) });
            }
        }
        Ok(permit?)
    }

    /// Takes charge of a session's own process, which the session's owner does not manage itself. A drain waits for its
    /// calls. The session has a stub, so the process also makes room and moves as a hub does.
    pub(crate) fn adopt(self: &Arc<Self>, launch: &LaunchSpec, actor: Arc<Actor>) {
        actor.update(|machine| machine.policy.has_stub = true);
        let id = random_state_id(); // no other session joins
        let state = SlotState { latest: Some((actor.clone(), Instant::now())), refusal: None };
        let slot = self.slot(RouteId::from_path(&launch.route), id, state);
        ringway_runtime::spawn(self.clone().watch(id, launch.clone(), actor, slot));
    }

    /// Returns the state's slot, which begins with `initial` if it is new.
    fn slot(&self, route: RouteId, id: StateId, initial: SlotState) -> Arc<Slot> {
        let mut slots = self.slots.locked();
        slots.retain(|_, (_, slot)| slot.strong_count() > 0);
        let existing = slots.get(&id).and_then(|(_, slot)| slot.upgrade());
        let slot = existing.unwrap_or_else(|| Arc::new(Slot::new(initial)));
        slots.insert(id, (route, Arc::downgrade(&slot)));
        slot
    }

    async fn open_state(
        &self,
        launch: &LaunchSpec,
        id: StateId,
        owner: Principal,
    ) -> Result<Arc<Volume>, JoinError> {
        if let Some(heir) = self.heir(RouteId::from_path(&launch.route), id) {
            if self.launcher.states.store().is_down() {
                // The heir's disk may be down too, while a third node still runs the server.
                self.launcher.states.check_unowned(id).await.map_err(StartError::from)?;
            }
            return Err(JoinError::Ask(heir));
        }
        let content = launch.command.state_content().unwrap_or_default();
        let label = StateLabel {
            route: launch.state_name().to_owned(),
            caller: Some(owner),
            ..launch.label(content)
        };
        // After a move, a removed route's process would take writes that nobody reads, and might lock out the new one.
        let needs_state = launch.command.state.is_shared() && self.launcher.is_removed(&launch.route);
        let mode = if needs_state { OpenMode::Existing } else { OpenMode::OrCreate(&label) };
        match self.launcher.states.try_open(id, mode).await {
            Err(StateError::NotFound) if needs_state => {
                Err(JoinError::Failed("the route was removed, and its state was moved or deleted".into()))
            }
            opened => Ok(opened.map_err(StartError::from)?),
        }
    }

    /// Adds the cause to the ending of an attachment whose server did not start.
    fn with_start_failure(&self, attachment: Attachment, launch: LaunchSpec, began: Instant) -> Attachment {
        let spawner = self.launcher.spawner.clone();
        let ending = boxed(async move {
            let mut ending = attachment.ending.await;
            if let Ending::NotStarted(cause) = &mut ending {
                *cause = spawner.start_failure_since(&launch, began).await;
            }
            ending
        });
        Attachment { channel: attachment.channel, ending, peer: attachment.peer }
    }

    /// Retires a process for a drain or a reload. Holds its slot until the sessions have had time to join again.
    async fn watch(self: Arc<Self>, id: StateId, launch: LaunchSpec, actor: Arc<Actor>, _slot: Arc<Slot>) {
        let Launcher { states, permits, reconfigured, .. } = &*self.launcher;
        while !actor.read(|machine| machine.life.is_ending()) {
            let cluster_changed = states.network().changed();
            let (reconfigured, disk_filled) = (reconfigured.notified(), permits.disk_filled.notified());
            let configured = self.launcher.current(&launch).command;
            let has_changed = launch.command != configured || self.launcher.is_removed(&launch.route);
            let is_outdated = if actor.read(Machine::has_sessions) {
                needs_restart(&launch.command, &configured) || self.launcher.is_renamed(&launch)
            } else {
                has_changed
            };
            let scope = actor.read(|machine| machine.policy.scope);
            // The states decide whether a process leaves a disk that is down.
            let lacks_space = permits.is_disk_full() && actor.read(Machine::leaves_full_disk);
            let must_leave = (lacks_space || self.launcher.states.network().is_draining())
                && self.heir(RouteId::from_path(&launch.route), id).is_some();
            if must_leave || (is_outdated && scope != Scope::Session) {
                actor.update(|machine| machine.leave(Leave::Retired));
            }

            // No event reports that the last session has left, or that a peer has room.
            let is_undecided = (has_changed && scope != Scope::Session) || permits.is_disk_full();
            tokio::select! {
                biased;
                () = actor.wait_ending() => {}
                () = cluster_changed => {}
                () = reconfigured => {}
                () = disk_filled => {}
                () = sleep(DRAIN_POLL), if is_undecided => {}
            }
        }
        sleep(REJOIN_TIME).await;
    }

    /// Waits for the calls that this node runs for other nodes, and until the calls and open work of all hubs have
    /// finished or no active node remains.
    pub async fn wait_drained(&self) {
        let is_awaited = |(id, (route, slot)): (&StateId, &(RouteId, Weak<Slot>))| {
            let Some(slot) = slot.upgrade() else { return false };
            let has_heir = self.heir(*route, *id).is_some();
            let Ok(slot) = slot.try_lock() else { return has_heir };
            let is_serving = |machine: &Machine| {
                let has_calls = machine.has_sessions() && machine.calls.awaited().next().is_some();
                (has_calls && machine.policy.scope == Scope::Session)
                    || (has_heir && machine.has_stubs() && !machine.life.is_ending())
            };
            slot.latest.as_ref().is_some_and(|(actor, _)| actor.read(is_serving))
        };
        while self.slots.locked().iter().any(is_awaited) {
            sleep(DRAIN_POLL).await;
        }
    }

    /// Kills the shared servers, and waits for their processes to exit. Returns whether any was running.
    ///
    /// A node calls this before it gives up its states, since a shared server may be unable to run twice.
    pub async fn kill_shared_servers(&self) -> bool {
        self.launcher.kill_shared_servers().await
    }

    /// Returns the node that should take over the server, if this node is draining or its disk is down or full.
    fn heir(&self, route: RouteId, id: StateId) -> Option<NodeName> {
        let Launcher { states, permits, placement, .. } = &*self.launcher;
        let can_serve = states.network().me().is_active && !states.store().is_down();
        if can_serve && !permits.is_disk_full() {
            return None;
        }
        let mut peers = remote::candidates(states, id).into_iter();
        let able = peers.clone().find(|peer| placement.has_room_at(peer.node, route));
        able.or_else(|| peers.next().filter(|_| !can_serve)).map(|peer| peer.name)
    }

    fn find_idlest(&self, route: RouteId, need: Need) -> Option<(Idleness, Arc<Actor>)> {
        let slots = self.slots.locked();
        let idle = slots.values().filter(|(id, _)| *id == route).filter_map(|(_, slot)| {
            let (actor, _) = slot.upgrade()?.try_lock().ok()?.latest.clone()?;
            Some((actor.read(|machine| evictable_for(machine, need))?, actor))
        });
        idle.max_by_key(|(idleness, _)| *idleness)
    }
}

impl IdleServers for Hubs {
    fn idlest(&self, route: RouteId, need: Need) -> Option<Idleness> {
        Some(self.find_idlest(route, need)?.0)
    }

    fn stop_idlest(&self, route: RouteId, need: Need) {
        let Some((_, actor)) = self.find_idlest(route, need) else { return };
        actor.update(|machine| {
            if evictable_for(machine, need).is_some() {
                machine.life.is_moving = need == Need::Balance;
                machine.sleep();
            }
        });
    }
}

/// Returns the idleness of a process that may be stopped.
fn evictable_for(machine: &Machine, need: Need) -> Option<Idleness> {
    let time = machine.idle_time(Instant::now())?;
    need.allows(&machine.policy.command, machine.facts(), time)
        .then(|| Idleness { is_unnoticed: !machine.is_relied_on(), time })
}

/// Returns whether a reload must restart a server. A shared server may never be without sessions, and would otherwise
/// keep its settings forever. After a change of `state_name`, a caller's sessions would use two states.
fn needs_restart(running: &ChildCommand, configured: &ChildCommand) -> bool {
    fn start_settings(command: &ChildCommand) -> impl PartialEq {
        let ChildCommand { is_sandboxed, has_read_only_home, allowed_paths, is_sessionless, state, .. } =
            command;
        (is_sandboxed, has_read_only_home, allowed_paths, is_sessionless, state.is_serial, state.scope)
    }
    let is_shared = running.state.is_shared() || configured.state.is_shared();
    running.state_name != configured.state_name
        || (is_shared
            && (start_settings(running) != start_settings(configured) || !running.has_recipe_of(configured)))
}
