//! Has another node work on a session's state, while the disk of the session's owner is down.
//!
//! The session stays with its owner. The other node opens the state, and runs the process until the link
//! between the two nodes closes or the session's owner ends.

use crate::actor::Attachment;
use crate::launcher::{Launcher, Server, ServerState, Started};
use crate::link;
use crate::machine::Ending;
use crate::process::LaunchSpec;
use crate::{Priority, QUEUE_TIME_MAX};
use proto::id::{NodeRef, Principal, RouteId};
use proto::wire::{StateContent, StateId, StateRef, StateStream};
use ringway_runtime::boxed;
use ringway_state::decide::placement;
use ringway_state::{FrameLink, Result, StateError, StatePeer, States, operations};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often the session's owner is checked. The link to a dead node closes too late for the session's next owner.
const OWNER_POLL: Duration = Duration::from_millis(250);

#[derive(Serialize, Deserialize)]
pub(super) enum RemoteRequest {
    Resume(ResumeRequest),
    /// Answered with whether the deletion is stored.
    DeleteSession(StateId),
}

#[derive(Serialize, Deserialize)]
pub(super) struct ResumeRequest {
    state: StateRef,
    session_owner: NodeRef,
    env: BTreeMap<String, String>,
    caller: Option<Principal>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_for_listener: bool,
}

#[derive(Serialize, Deserialize)]
enum ResumeReply {
    Started(StateContent),
    Failed(String),
}

/// Returns the active peers. The state's holders come first, since they have the data.
pub(super) fn candidates(states: &States, id: StateId) -> Vec<StatePeer> {
    let holders = states.holder().head(id).map(|head| head.holders).unwrap_or_default();
    let mut peers = states.network().others();
    peers.retain(|peer| peer.is_active);
    peers.sort_by_key(|peer| placement::rank(id, &holders, peer));
    peers
}

/// Deletes the state of a session that its client has ended. Another node does so if this node's disk is down.
pub async fn delete_session(states: &States, id: StateId) -> Result<()> {
    match operations::delete_session(states, id).await {
        Err(StateError::DiskDown) => {}
        deleted => return deleted,
    }

    for peer in candidates(states, id) {
        // A deletion needs no route, and the session's route may have been removed.
        let mut link = states.network().connect(peer.node, StateStream::Server(RouteId::from_path("")));
        let _ = link.send_json(&RemoteRequest::DeleteSession(id)).await;
        if link.receive_json().await.unwrap_or(false) {
            return Ok(());
        }
    }
    Err(StateError::DiskDown)
}

/// Starts the server at the first peer that can run it.
pub(super) async fn resume(states: &States, launch: &LaunchSpec, state: &StateRef) -> Option<Server> {
    for peer in &candidates(states, state.id) {
        if let Some(server) = resume_at(states, peer, launch, state).await {
            return Some(server);
        }
    }
    None
}

async fn resume_at(
    states: &States,
    peer: &StatePeer,
    launch: &LaunchSpec,
    state: &StateRef,
) -> Option<Server> {
    let stream = StateStream::Server(RouteId::from_path(&launch.route));
    let network = states.network();
    let mut link = network.connect(peer.node, stream);
    let request = ResumeRequest {
        state: state.clone(),
        session_owner: network.me().node,
        env: launch.env.clone(),
        caller: launch.caller,
        is_for_listener: launch.priority == Priority::Listener,
    };
    link.send_json(&RemoteRequest::Resume(request)).await.ok()?;
    let time_max = launch.command.start_timeout.saturating_add(QUEUE_TIME_MAX);
    let reply = timeout(time_max, link.from.recv()).await.ok()??;
    let content = match serde_json::from_slice(&reply).ok()? {
        ResumeReply::Started(content) => content,
        ResumeReply::Failed(error) => {
            tracing::warn!(state = %state.id, node = %peer.name, error, "another node can't run a session's server");
            return None;
        }
    };

    tracing::info!(state = %state.id, node = %peer.name, "started a session's stdio server on another node");
    Some(Server { channel: link::attach(link).channel, state: ServerState::Durable(state.id, content) })
}

pub(super) async fn serve(launcher: &Launcher, route: String, request: RemoteRequest, link: FrameLink) {
    match request {
        RemoteRequest::Resume(request) => run_server(launcher, route, request, link).await,
        RemoteRequest::DeleteSession(id) => {
            let deleted = operations::delete_session(&launcher.states, id).await;
            if let Err(error) = &deleted {
                tracing::warn!(state = %id, %error, "can't delete a session's state for a node whose disk is down");
            }
            let _ = link.send_json(&deleted.is_ok()).await;
        }
    }
}

/// Runs the server that a peer has requested, until the server exits, the link closes or the peer ends.
async fn run_server(launcher: &Launcher, route: String, request: ResumeRequest, link: FrameLink) {
    let Some(command) = launcher.command(&route) else { return };
    let priority = if request.is_for_listener { Priority::Listener } else { Priority::Call };
    let launch = LaunchSpec { route, command, env: request.env, caller: request.caller, priority };
    let Started { actor, attachment, state } = match launcher.resume_locally(&launch, &request.state).await {
        Ok(started) => started,
        Err(error) => {
            let _ = link.send_json(&ResumeReply::Failed(error.to_string())).await;
            return;
        }
    };
    let ServerState::Durable(_, content) = state else { return };

    let owner_ended = async {
        while !launcher.states.network().is_gone(request.session_owner) {
            sleep(OWNER_POLL).await;
        }
    };
    if link.send_json(&ResumeReply::Started(content)).await.is_ok() {
        launcher.track_remote(&actor);
        // The session's node knows no other ending than a closed link.
        let attachment = Attachment { ending: boxed(async { Ending::Broken }), ..attachment };
        tokio::select! {
            () = link::serve(link, attachment) => {}
            () = owner_ended => {}
        }
    }
}
