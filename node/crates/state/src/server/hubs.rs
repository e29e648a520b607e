//! Connects a session to its caller's server, and starts that server if no node runs it.

use super::hub::{Hub, NewSession};
use super::launcher::Launcher;
use super::process::{LaunchSpec, Spawner};
use super::profile::Profile;
use super::remote;
use crate::{FrameLink, Network, OpenMode, SHARED_CALLER, StateError, caller_state_id};
use proto::id::{NodeName, Principal, RouteId};
use proto::wire::{StateFailure, StateId, StateLabel, StateStream};
use ringway_config::ChildCommand;
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// How long a session retries finding the owner while the cluster changes, unless a takeover can take longer.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);
const DRAIN_POLL: Duration = Duration::from_millis(250);

/// The first frame of a link to a server.
#[derive(Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub(super) caller: Principal,
    pub(super) profile: Profile,
    /// Whether the session only listens, and so must not displace a server with another profile.
    pub(super) is_passive: bool,
}

/// The wire form of a [`JoinRequest`]. Nodes before 0.4.0 would not keep callers apart, and can't parse `Shared`.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum JoinFrame<J> {
    Shared { shared: J },
    PerCaller(J),
}

/// A node's refusal of a [`JoinRequest`]. The variants' names are part of the wire format.
#[derive(Serialize, Deserialize)]
enum JoinError {
    /// The session must join at this node instead.
    Ask(NodeName),
    Retry(Explanation),
    Failed(Explanation),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Explanation {
    text: String,
    /// Follows in a frame of its own, which nodes before 0.4.0 neither send nor read.
    #[serde(skip)]
    cause: Option<StateFailure>,
}

impl From<&str> for Explanation {
    fn from(text: &str) -> Self {
        Self { text: text.to_owned(), cause: None }
    }
}

impl From<StateError> for JoinError {
    fn from(error: StateError) -> Self {
        let explanation = Explanation { text: error.to_string(), cause: Some(error.to_failure()) };
        if let StateError::OwnedBy(owner) = error {
            Self::Ask(owner)
        } else if error.is_transient() {
            Self::Retry(explanation)
        } else {
            Self::Failed(explanation)
        }
    }
}

/// Why a session can't reach its caller's server.
#[derive(Debug)]
pub(super) enum ConnectError {
    Busy,
    /// The owner's explanation, from a [`JoinError`].
    Refused(Explanation),
    OwnedBy(NodeName),
    OwnerSilent,
    InitializeUnanswered,
    InitializeRefused,
}

impl ConnectError {
    async fn refused(explanation: Explanation, link: &mut FrameLink) -> Self {
        let cause = timeout(CAUSE_TIMEOUT, link.receive_json()).await.ok().and_then(Result::ok).flatten();
        Self::Refused(Explanation { cause, ..explanation })
    }

    /// Returns why the owner can't open the state, if the owner has said so.
    pub(super) fn cause(&self) -> Option<StateFailure> {
        if let Self::Refused(explanation) = self { explanation.cause } else { None }
    }
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Busy => f.write_str("another client of this caller keeps the server busy"),
            Self::Refused(explanation) => f.write_str(&explanation.text),
            Self::OwnedBy(node) => StateError::OwnedBy(node.clone()).fmt(f),
            Self::OwnerSilent => f.write_str("the node that runs the server does not respond"),
            Self::InitializeUnanswered => f.write_str("the server did not respond to initialize"),
            Self::InitializeRefused => f.write_str("the server has refused initialize"),
        }
    }
}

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

    /// Handles a [`JoinRequest`], starting a hub if needed, or a [`remote::ResumeRequest`].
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
            let launch = LaunchSpec { route, command, env: join.profile.env.clone() };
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
        let volume = self.launcher.states.try_open(id, OpenMode::OrCreate(&label)).await?;
        *running = None;
        let server = self.launcher.start_with(launch, volume).await?;
        let (joins, joining) = mpsc::unbounded_channel();
        *running = Some(HubHandle { profile: join.profile.clone(), joins });
        let policy = launch.command.state;
        let hub = if policy.is_shared() {
            Hub::new_shared(&launch.route, policy.is_serial, launch.command.is_sessionless)
        } else {
            Hub::new(join.profile, policy.is_serial)
        };
        let closing = self.clone().close_on_drain_or_reload(id, launch.clone(), hub.draining.clone());
        let hub = hub.run(server.channel, joining, launch.command.start_timeout);
        let slot = slot.clone();
        ringway_runtime::spawn(async move {
            tokio::select! { () = hub => {} () = closing => {} }
            drop(slot); // the slot exists for as long as its hub runs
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

    /// Waits until the calls and open work of all hubs have finished, or no active node remains.
    pub async fn wait_drained(&self) {
        while self.slots.locked().iter().any(|(id, slot)| slot.strong_count() > 0 && self.heir(*id).is_some())
        {
            sleep(DRAIN_POLL).await;
        }
    }

    /// Returns the node that should take over the server, if this node is draining or its disk is down.
    fn heir(&self, id: StateId) -> Option<NodeName> {
        if self.network().me().is_active && !self.launcher.states.store().is_down() {
            return None;
        }
        let holders = self.launcher.states.holder().head(id).map(|head| head.holders).unwrap_or_default();
        let active_peers = self.network().others().into_iter().filter(|peer| peer.is_active);
        let rank = |tag: u32| xxhash_rust::xxh3::xxh3_64_with_seed(&id.0, tag.into());
        active_peers
            .max_by_key(|peer| (holders.contains(&peer.name), rank(peer.node.tag.0)))
            .map(|peer| peer.name)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cause_follows_a_refusal_that_older_nodes_can_read() {
        let frame = serde_json::json!(JoinError::from(StateError::DiskDown));
        assert_eq!(frame, serde_json::json!({ "Failed": StateError::DiskDown.to_string() }));

        for cause in [Some(StateFailure::Disk), None] {
            let (mut link, owner) = FrameLink::pair();
            if cause.is_some() {
                owner.send_json(&cause).await.expect("an open link");
            }
            drop(owner);
            assert_eq!(ConnectError::refused("any text".into(), &mut link).await.cause(), cause);
        }
    }
}
