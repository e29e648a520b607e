//! Connects a session to its caller's server, and starts that server if no node runs it.

use super::hub::{Hub, NewSession};
use super::join::{ConnectError, JoinError, JoinFrame, JoinRequest};
use super::launcher::Launcher;
use super::permits::Priority;
use super::process::{LaunchSpec, Spawner, StartError};
use super::profile::Profile;
use super::remote;
use proto::id::{NodeName, RouteId};
use proto::wire::{StateId, StateLabel, StateStream};
use ringway_config::ChildCommand;
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use ringway_state::{FrameLink, Network, OpenMode, SHARED_CALLER, StateError, caller_state_id};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// How long a session retries finding the owner while the cluster changes, unless a takeover can take longer.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
const DRAIN_POLL: Duration = Duration::from_millis(250);

/// A handle to a running hub, which closes when this is dropped.
struct HubHandle {
    profile: Profile,
    joins: mpsc::UnboundedSender<NewSession>,
}

type HubSlot = tokio::sync::Mutex<Option<HubHandle>>;

/// The hubs that run on this node, one per caller's state.
#[derive(Debug)]
pub struct Hubs {
    launcher: Arc<Launcher>,
    slots: Mutex<HashMap<StateId, std::sync::Weak<HubSlot>>>,
}

impl Hubs {
    pub fn new(launcher: &Arc<Launcher>) -> Arc<Self> {
        Arc::new(Self { launcher: launcher.clone(), slots: Mutex::default() })
    }

    fn network(&self) -> &dyn Network {
        self.launcher.states.network()
    }

    pub(super) fn spawner(&self) -> &dyn Spawner {
        &*self.launcher.spawner
    }

    /// Returns `launch` with the route's current command, which a reload may have changed.
    pub(super) fn current_launch(&self, launch: &LaunchSpec) -> LaunchSpec {
        let command = self.launcher.command(&launch.route).unwrap_or_else(|| launch.command.clone());
        LaunchSpec { command, ..launch.clone() }
    }

    /// Connects to the hub at the owner of the caller's state. This node becomes the owner if there is none.
    pub(super) async fn connect(
        self: &Arc<Self>,
        launch: &LaunchSpec,
        join: &JoinRequest,
    ) -> Result<FrameLink, ConnectError> {
        let began = Instant::now();
        let mut owner = None;
        loop {
            let peer = self.network().others().into_iter().find(|peer| Some(&peer.name) == owner.as_ref());
            let mut link = match &peer {
                Some(peer) => {
                    self.network().connect(peer.node, StateStream::Server(RouteId::from_path(&launch.route)))
                }
                None => {
                    let (ours, theirs) = FrameLink::pair();
                    ringway_runtime::spawn(self.clone().serve(launch.route.clone(), theirs));
                    ours
                }
            };

            let is_shared =
                self.launcher.command(&launch.route).is_some_and(|command| command.state.is_shared());
            let frame =
                if is_shared { JoinFrame::Shared { shared: join } } else { JoinFrame::PerCaller(join) };
            let _ = link.send_json(&frame).await;
            let reply = timeout(launch.command.start_timeout, link.from.recv()).await;
            let reply = reply.map_err(|_| ConnectError::Busy)?;
            owner = None;
            let error = match reply.and_then(|reply| serde_json::from_slice(&reply).ok()) {
                Some(Ok(())) => return Ok(link),
                Some(Err(JoinError::Failed(error))) => {
                    return Err(ConnectError::refused(error, &mut link).await);
                }
                Some(Err(JoinError::NotStarted(cause))) => return Err(ConnectError::NotStarted(Some(cause))),
                Some(Err(JoinError::Retry(error))) => ConnectError::refused(error, &mut link).await,
                Some(Err(JoinError::Ask(node))) => ConnectError::OwnedBy(owner.insert(node).clone()),
                None => ConnectError::OwnerSilent,
            };
            if began.elapsed() > SEARCH_TIMEOUT.max(self.network().takeover_time_max()) {
                return Err(error);
            }
            sleep(self.launcher.states.retry_delay(began)).await;
        }
    }

    /// Handles a [`JoinRequest`], starting a hub if needed, or a [`remote::RemoteRequest`].
    pub fn serve(self: Arc<Self>, route: String, mut link: FrameLink) -> BoxFuture<'static, ()> {
        boxed(async move {
            let Ok(first) = link.receive().await else { return };
            if let Ok(request) = serde_json::from_slice(&first) {
                return remote::serve(&self.launcher, route, request, link).await;
            }

            let Ok(frame) = serde_json::from_slice::<JoinFrame<JoinRequest>>(&first) else { return };
            let Some(command) = self.launcher.command(&route) else { return };
            let (caller, mut join) = match (frame, command.state.is_shared()) {
                (JoinFrame::PerCaller(join), false) => (join.caller, join),
                // All clients get the same profile, so that none of them restarts the server.
                (JoinFrame::Shared { shared }, true) => (
                    shared.caller,
                    JoinRequest { caller: SHARED_CALLER, profile: Profile::default(), ..shared },
                ),
                (JoinFrame::PerCaller(_), true) | (JoinFrame::Shared { .. }, false) => {
                    let error = JoinError::Retry("the route's `state` differs between nodes".into());
                    let _ = link.send_json(&Err::<(), _>(error)).await;
                    return;
                }
            };

            let slot = self.slot(caller_state_id(&route, join.caller));
            let mut running = slot.lock().await;
            running.take_if(|running| running.joins.is_closed());
            let priority =
                if join.is_passive || join.is_for_listener { Priority::Listener } else { Priority::Call };
            let launch = LaunchSpec {
                route,
                command,
                env: join.profile.env.clone(),
                caller: Some(join.caller),
                priority,
            };
            if let Some(running) = &*running {
                join.profile = running.profile.merged_with(&join.profile);
            }
            let started = match &*running {
                Some(running) if running.profile == join.profile => Ok(()),
                Some(_) if join.is_passive => {
                    Err(JoinError::Failed("the server is in use by an incompatible client".into()))
                }
                _ if link.to.is_closed() => return,
                _ => self.start(&launch, join, &slot, &mut running).await,
            };
            let _ = link.send_json(&started).await;
            if let Err(JoinError::Retry(explanation) | JoinError::Failed(explanation)) = &started {
                let _ = link.send_json(&explanation.cause).await;
            }
            if let (Ok(()), Some(running)) = (started, &*running)
                && let Err(mpsc::error::SendError(session)) = running.joins.send(NewSession { link, caller })
            {
                let _ = session.link.send("").await; // the hub has just closed
            }
        })
    }

    fn slot(&self, id: StateId) -> Arc<HubSlot> {
        let mut slots = self.slots.locked();
        slots.retain(|_, slot| slot.strong_count() > 0);
        let slot = slots.get(&id).and_then(std::sync::Weak::upgrade).unwrap_or_default();
        slots.insert(id, Arc::downgrade(&slot));
        slot
    }

    async fn start(
        self: &Arc<Self>,
        launch: &LaunchSpec,
        join: JoinRequest,
        slot: &Arc<HubSlot>,
        running: &mut Option<HubHandle>,
    ) -> Result<(), JoinError> {
        let id = caller_state_id(&launch.route, join.caller);
        if let Some(heir) = self.heir(id) {
            return Err(JoinError::Ask(heir));
        }

        let content = launch.command.state_content().unwrap_or_default();
        let label = StateLabel {
            route: launch.route.clone(),
            caller: Some(join.caller),
            caller_name: None,
            session: None,
            content,
        };
        let policy = launch.command.state;
        // After a move, a removed route's process would take writes that nobody reads, and might lock out the new one.
        let needs_state = policy.is_shared() && self.launcher.is_removed(&launch.route);
        let mode = if needs_state { OpenMode::Existing } else { OpenMode::OrCreate(&label) };
        let volume = match self.launcher.states.try_open(id, mode).await {
            Err(StateError::NotFound) if needs_state => {
                return Err(JoinError::Failed(
                    "the route was removed, and its state was moved or deleted".into(),
                ));
            }
            opened => opened?,
        };
        *running = None;
        // The permit follows the claim, because a full node must still refer a session to the state's owner. A restart
        // waits for the old process, whose room it may need.
        drop(volume.lock_exclusive().await);
        let permit = self.launcher.permit(launch).await?;
        let hub = if policy.is_shared() {
            Hub::new_shared(&launch.route, policy.is_serial, launch.command.is_sessionless)
                .refusing_unattributed(launch.command.refuses_unattributed)
        } else {
            Hub::new(join.profile.clone(), policy.is_serial)
        };
        let began = Instant::now();
        let server = match self.launcher.start_with(launch, volume, permit, hub.interrupted.clone()).await {
            Err(error @ StartError::State(StateError::Io(_))) if policy.is_shared() => {
                let cause = self.spawner().start_failure_since(launch, began).await;
                return Err(cause.map_or_else(|| error.into(), JoinError::NotStarted));
            }
            started => started?,
        };

        let (joins, joining) = mpsc::unbounded_channel();
        *running = Some(HubHandle { profile: join.profile, joins });
        let closing = self.clone().close_on_drain_or_reload(id, launch.clone(), hub.draining.clone());
        let hub = hub.run(server.channel, joining, launch.command.start_timeout);
        let (hubs, launch, slot) = (self.clone(), launch.clone(), slot.clone());
        ringway_runtime::spawn(async move {
            let unserved = tokio::select! { unserved = hub => unserved, () = closing => Vec::new() };
            drop(slot); // the slot exists for as long as its hub runs
            if !unserved.is_empty() {
                let cause = hubs.spawner().start_failure_since(&launch, began).await;
                let frame = ConnectError::not_started_frame(cause);
                for link in unserved {
                    let _ = link.send(frame.clone()).await;
                }
            }
        });
        Ok(())
    }

    async fn close_on_drain_or_reload(
        self: Arc<Self>,
        id: StateId,
        launch: LaunchSpec,
        draining: CancellationToken,
    ) {
        loop {
            sleep(DRAIN_POLL).await;
            let configured = self.launcher.command(&launch.route);
            let is_outdated =
                configured.is_some_and(|configured| needs_restart(&launch.command, &configured));
            if is_outdated || self.heir(id).is_some() {
                draining.cancel();
            }
        }
    }

    /// Waits for the calls that this node runs for other nodes, and until the calls and open work of all hubs have
    /// finished or no active node remains.
    pub async fn wait_drained(&self) {
        while !self.launcher.remote_calls.is_empty()
            || self
                .slots
                .locked()
                .iter()
                .any(|(id, slot)| slot.strong_count() > 0 && self.heir(*id).is_some())
        {
            sleep(DRAIN_POLL).await;
        }
    }

    /// Kills the shared servers, and waits for their processes to exit. Returns whether any was running.
    ///
    /// A node calls this before it gives up its states, since a shared server may be unable to run twice.
    pub async fn kill_shared_servers(&self) -> bool {
        self.launcher.kill_shared_servers().await
    }

    /// Returns the node that should take over the server, if this node is draining or its disk is down.
    fn heir(&self, id: StateId) -> Option<NodeName> {
        if self.network().me().is_active && !self.launcher.states.store().is_down() {
            return None;
        }
        remote::candidates(&self.launcher.states, id).into_iter().next().map(|peer| peer.name)
    }
}

/// Returns whether a reload must restart a server. A shared server may never be without sessions, and would otherwise
/// keep its settings forever.
fn needs_restart(running: &ChildCommand, configured: &ChildCommand) -> bool {
    fn start_settings(command: &ChildCommand) -> impl PartialEq {
        let ChildCommand { program, arguments, env, env_file, cwd, state, .. } = command;
        let modes =
            [command.is_sandboxed, command.is_sessionless, command.state_tools.is_some(), state.is_serial];
        (program, arguments, env, env_file, cwd, state.scope, modes)
    }
    (running.state.is_shared() || configured.state.is_shared())
        && start_settings(running) != start_settings(configured)
}
