//! Runs the process of one session at another node than the session's owner, and changes a session's state for a peer.
//!
//! The other node opens the state, and runs the process until the link between the two nodes closes or the session's
//! owner ends. A [stub](mod@crate::stub) at the owner lets that node stop the process between calls, like a hub.

use crate::Priority;
use crate::actor::Attachment;
use crate::disk_wait::outlast_hang;
use crate::hubs::Hubs;
use crate::launcher::{Launcher, Server, ServerState, Started, StateOffer};
use crate::link::{self, AlwaysTrue};
use crate::link_calls::{LinkId, SentCalls};
use crate::placement::ATTEMPTS_MAX;
use crate::process::{LaunchSpec, StartError};
use crate::records::{self, StoreRecord};
use crate::stub::session_stub;
use crate::timers::{QUEUE_TIME_MAX, REPLY_TIMEOUT};
use proto::id::{NodeName, NodeRef, Principal, RouteId};
use proto::wire::{Limit, StateContent, StateId, StateRef, StateStream};
use ringway_runtime::awake::{self, timeout};
use ringway_state::decide::placement;
use ringway_state::{FrameLink, StateError, StatePeer, States, random_state_id};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Serialize, Deserialize)]
pub(super) enum RemoteRequest {
    Resume(ResumeRequest),
    /// Answered with whether the deletion is stored.
    DeleteSession(StateId),
    /// Answered with whether the record is stored.
    StoreRecord(StoreRecord),
}

#[derive(Serialize, Deserialize)]
pub(super) struct ResumeRequest {
    state: Option<StateRef>,
    session_owner: NodeRef,
    env: BTreeMap<String, String>,
    caller: Option<Principal>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_for_listener: bool,
    /// The id for a state that the server may offer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    offer_id: Option<StateId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    link: Option<LinkId>,
    #[serde(skip_deserializing)]
    has_relay: AlwaysTrue,
    #[serde(skip_deserializing)]
    records_memory: AlwaysTrue,
}

#[derive(Serialize, Deserialize)]
enum ResumeReply {
    Started(StateContent),
    Failed(String),
    NoRoom(Limit),
    /// The caller's saved home is not available at this node now. Holds its owner, if that is known.
    Retry(Option<NodeName>),
}

pub(crate) enum Placed {
    Here(Started),
    AtPeer(Attachment, StateContent),
}

/// Returns the active peers. The state's holders come first, since they have the data.
pub(super) fn candidates(states: &States, id: StateId) -> Vec<StatePeer> {
    let holders = states.holder().head(id).map(|head| head.holders).unwrap_or_default();
    let mut peers = states.network().others();
    peers.retain(|peer| peer.is_active);
    peers.sort_by_key(|peer| placement::rank(id, &holders, peer));
    peers
}

/// Lets a peer change a session's state. Returns `None` unless the peer reports the outcome.
pub(crate) async fn change_state(states: &States, node: NodeRef, request: &RemoteRequest) -> Option<bool> {
    let network = states.network();
    let mut link = network.connect(node, StateStream::Server(RouteId::from_path("")));
    link.send_json(request).await.ok()?;
    let reply = timeout(REPLY_TIMEOUT + network.takeover_time_max(), network.reply(node, &mut link)).await;
    serde_json::from_slice(&reply.ok()??).ok()
}

/// Starts the process of a client that this node must keep serving, at a node that has room.
pub(crate) async fn resume(
    hubs: &Arc<Hubs>,
    launch: &LaunchSpec,
    state: Option<&StateRef>,
) -> Result<Server, StartError> {
    let id = state.map_or_else(random_state_id, |state| state.id);
    let offer_id = state.is_none().then_some(id);
    Ok(match place(hubs, launch, state, offer_id).await? {
        Placed::Here(started) => started.into(),
        Placed::AtPeer(attachment, content) => {
            let (channel, gate) =
                session_stub(hubs.clone(), launch.clone(), state.cloned(), offer_id, attachment);
            Server {
                channel,
                state: match state {
                    Some(_) => ServerState::Durable(id, content),
                    None => ServerState::IfOffered(StateOffer::behind_stub(id)),
                },
                has_stub: true,
                has_only_read: None,
                is_renewable: Default::default(),
                gate: Some(gate),
            }
        }
    })
}

pub(crate) async fn place(
    hubs: &Hubs,
    launch: &LaunchSpec,
    state: Option<&StateRef>,
    offer_id: Option<StateId>,
) -> Result<Placed, StartError> {
    let needs_disk =
        |error: &StartError| has_saved_data(launch, state) && matches!(error, StartError::State(_));
    let attempt = || async move {
        let placed = try_nodes(hubs, launch, state, offer_id).await;
        if launch.home_owner().is_none() {
            return placed;
        }
        Box::pin(follow_home(hubs, launch, state, offer_id, placed)).await
    };
    outlast_hang(|| hubs.launcher.states.store().is_hanging(), needs_disk, attempt).await
}

fn has_saved_data(launch: &LaunchSpec, state: Option<&StateRef>) -> bool {
    state.is_some() || launch.home_owner().is_some()
}

/// Repeats a start until it reaches the owner of the caller's saved home, or that home has no owner.
async fn follow_home(
    hubs: &Hubs,
    launch: &LaunchSpec,
    state: Option<&StateRef>,
    offer_id: Option<StateId>,
    mut placed: Result<Placed, StartError>,
) -> Result<Placed, StartError> {
    let (states, began) = (&hubs.launcher.states, awake::Instant::now());
    let mut is_first_referral = true;
    loop {
        let owner = match &placed {
            Err(StartError::State(error)) if !error.is_transient() || !states.may_retry(began) => {
                return placed;
            }
            Err(StartError::State(StateError::OwnedBy(name))) => {
                states.network().others().into_iter().find(|peer| peer.name == *name)
            }
            Err(StartError::State(_)) => None,
            Ok(_) | Err(StartError::NoRoom(_)) => return placed,
        };
        if owner.is_none() || !std::mem::take(&mut is_first_referral) {
            tokio::time::sleep(states.retry_delay(began)).await;
        }

        let at_owner = match owner {
            Some(owner) => start_at(&hubs.launcher, owner.node, launch, state, offer_id).await,
            None => None,
        };
        placed = match at_owner {
            Some(placed) => placed,
            None => try_nodes(hubs, launch, state, offer_id).await,
        };
    }
}

async fn try_nodes(
    hubs: &Hubs,
    launch: &LaunchSpec,
    state: Option<&StateRef>,
    offer_id: Option<StateId>,
) -> Result<Placed, StartError> {
    let launcher = &hubs.launcher;
    let (me, route) = (launcher.states.network().me().node, RouteId::from_path(&launch.route));
    let id = state.map_or_else(random_state_id, |state| state.id);
    let is_colocated = state.is_none() && launcher.placement.is_colocated(route);
    // At a peer, unsaved state would be lost with either of two nodes. Only a lack of room is worth that.
    // A caller's sessions open at one node, which therefore has the caller's home, or should get it.
    let belongs_here = launch.home_owner().is_some()
        || (state.is_none() && (launch.command.sleep_after.is_none() || is_colocated));
    let mut prefers_here = belongs_here && launcher.placement.has_room_here(route);

    let (mut tried, mut local_error) = (Vec::new(), None);
    loop {
        let mut chosen = None;
        if tried.len() < ATTEMPTS_MAX && (!prefers_here || local_error.is_some()) {
            chosen = launcher.placement.roomier_peer(route, id, &tried).await;
            if chosen.is_none() {
                chosen = launcher.placement.choose(route, &id.0, launch.priority, &tried).await;
            }
        }
        if belongs_here && local_error.is_none() && launcher.states.store().is_down() {
            chosen = chosen.filter(|node| !launcher.placement.has_slow_disk(*node));
        }
        if chosen.is_none() && matches!(local_error, Some(StartError::State(StateError::DiskDown))) {
            let mut peers = candidates(&launcher.states, id).into_iter().map(|peer| peer.node);
            chosen = peers.find(|node| !tried.contains(node)); // including those that report no load
        }

        let node = chosen.unwrap_or(me);
        tried.push(node);
        if node != me {
            match start_at(launcher, node, launch, state, offer_id).await {
                Some(Ok(placed)) => {
                    if is_colocated {
                        tracing::warn!(
                            route = launch.route,
                            "this node can't start a merged route's member, which runs at another node, and may not see the \
                             other members' files"
                        );
                    }
                    return Ok(placed);
                }
                Some(Err(StartError::NoRoom(_))) => {}
                Some(Err(StartError::State(error))) if error.is_transient() => return Err(error.into()),
                Some(Err(StartError::State(_))) | None => prefers_here = true, // the state may be unavailable everywhere, and only this node can say why
            }
            continue;
        }
        if let Some(error) = local_error {
            return Err(error);
        }
        let is_leaving = launcher.permits.is_disk_full() || launcher.states.network().is_draining();
        if is_leaving && state.is_some() && !launch.priority.is_urgent() {
            return Err(StartError::NoRoom(Limit::NodeSessions)); // the process would be sent away again
        }
        match launcher.start_session(launch, state).await {
            Err(error @ StartError::NoRoom(_)) => local_error = Some(error),
            Err(error @ StartError::State(StateError::DiskDown)) if has_saved_data(launch, state) => {
                local_error = Some(error)
            }
            started => return started.map(Placed::Here),
        }
    }
}

/// Returns `None` if the node does not reply.
async fn start_at(
    launcher: &Launcher,
    node: NodeRef,
    launch: &LaunchSpec,
    state: Option<&StateRef>,
    offer_id: Option<StateId>,
) -> Option<Result<Placed, StartError>> {
    let network = launcher.states.network();
    let calls = launcher.sent_calls(node);
    let peer = network.others().into_iter().find(|peer| peer.node == node)?.name;
    let mut link = network.connect(node, StateStream::Server(RouteId::from_path(&launch.route)));
    let request = ResumeRequest {
        state: state.cloned(),
        session_owner: network.me().node,
        env: launch.env.clone(),
        caller: launch.caller,
        is_for_listener: launch.priority == Priority::Listener,
        offer_id,
        link: calls.as_ref().map(SentCalls::link),
        has_relay: AlwaysTrue,
        records_memory: AlwaysTrue,
    };
    link.send_json(&RemoteRequest::Resume(request)).await.ok()?;
    let time_max = launch.command.start_timeout.saturating_add(QUEUE_TIME_MAX);
    let reply = timeout(time_max, network.reply(node, &mut link)).await.ok()??;
    let state = state.map(|state| tracing::field::display(state.id));
    match serde_json::from_slice(&reply).ok()? {
        ResumeReply::Started(content) => {
            tracing::info!(state, node = %peer, "started a session's stdio server on another node");
            Some(Ok(Placed::AtPeer(link::attach(Some(node), link, calls), content)))
        }
        ResumeReply::Failed(error) => {
            tracing::warn!(state, node = %peer, error, "another node can't run a session's server");
            Some(Err(std::io::Error::other(error).into()))
        }
        ResumeReply::NoRoom(limit) => Some(Err(StartError::NoRoom(limit))),
        ResumeReply::Retry(owner) => Some(Err(owner.map_or(StateError::NoLease, StateError::OwnedBy).into())),
    }
}

pub(super) async fn serve(hubs: &Arc<Hubs>, route: String, request: RemoteRequest, link: FrameLink) {
    let states = &hubs.launcher.states;
    let changed = match request {
        RemoteRequest::Resume(request) => return run_server(hubs, route, request, link).await,
        RemoteRequest::DeleteSession(id) => ringway_state::operations::delete_session(states, id).await,
        RemoteRequest::StoreRecord(request) => records::store_for_peer(states, request).await,
    };
    if let Err(error) = &changed {
        tracing::warn!(%error, "can't change a session's state for the session's owner");
    }
    let _ = link.send_json(&changed.is_ok()).await;
}

/// Runs the server that a peer has requested, until the server exits, the link closes or the peer ends.
async fn run_server(hubs: &Arc<Hubs>, route: String, request: ResumeRequest, link: FrameLink) {
    let launcher = &hubs.launcher;
    let Some(command) = launcher.command(&route) else { return };
    if let Some(state) = &request.state
        && launcher.placement.roomier_peer(RouteId::from_path(&route), state.id, &[]).await.is_some()
    {
        return link.send_json(&ResumeReply::NoRoom(Limit::Memory)).await.unwrap_or_default();
    }

    let priority = if request.is_for_listener { Priority::Listener } else { Priority::Call };
    let launch = LaunchSpec { route, command, env: request.env, caller: request.caller, priority };
    let has_home = launch.home_owner().is_some();
    if has_home && launcher.states.network().is_draining() {
        return link.send_json(&ResumeReply::Retry(None)).await.unwrap_or_default(); // the home is about to move
    }
    let Started { actor, attachment, state, .. } =
        match launcher.start_session(&launch, request.state.as_ref()).await {
            Ok(started) => started,
            Err(StartError::NoRoom(limit)) => {
                return link.send_json(&ResumeReply::NoRoom(limit)).await.unwrap_or_default();
            }
            Err(StartError::State(error)) if has_home && error.is_transient() => {
                let owner = if let StateError::OwnedBy(owner) = error { Some(owner) } else { None };
                return link.send_json(&ResumeReply::Retry(owner)).await.unwrap_or_default();
            }
            Err(error) => {
                return link.send_json(&ResumeReply::Failed(error.to_string())).await.unwrap_or_default();
            }
        };
    let content = match state {
        ServerState::Durable(_, content) => content,
        ServerState::IfOffered(_) => StateContent::Text,
    };
    actor.update(|machine| machine.gate.offer_id = request.offer_id);
    hubs.adopt(&launch, actor);

    // The link to a dead node closes too late for the session's next owner.
    let network = launcher.states.network();
    let owner_ended = network.wait_until(|| network.is_gone(request.session_owner));
    if link.send_json(&ResumeReply::Started(content)).await.is_ok() {
        let calls = launcher.served_calls(request.link, request.caller.unwrap_or(Principal::ANYONE));
        tokio::select! {
            () = link::serve(link, attachment, calls) => {}
            () = owner_ended => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, Tag};
    use serde_json::json;

    #[test]
    fn resume_keeps_the_flags_that_0_8_0_reads() {
        let owner = NodeRef { tag: Tag(1), inc: Incarnation(2) };
        let released = json!({ "Resume": {
            "state": null, "session_owner": owner, "env": {}, "caller": null,
            "has_relay": true, "records_memory": true,
        } });
        let request: RemoteRequest = serde_json::from_value(released.clone()).expect("a request");
        assert_eq!(json!(request), released);
    }
}
