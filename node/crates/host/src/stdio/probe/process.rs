//! Runs the process of one probe.

use super::{SessionSupport, lacks_sessions};
use crate::stdio::Children;
use crate::stdio::guardian::ChildDirectories;
use crate::timers::PROBE_LIST_TIMEOUT;
use crate::{LaunchSpec, Permits, Priority};
use proto::id::RouteId;
use ringway_mcp::channel::Channel;
use ringway_mcp::{self as mcp, Kind, Message, Method};
use serde_json::{Value, json};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Started { support: SessionSupport, offer: Option<String> },
    Failed,
    NoRoom,
}

/// Returns once the probe's processes have exited, since they may hold a lock that the next child needs. The server
/// keeps running during `meanwhile`, which is skipped if the server does not respond.
pub(super) async fn run(
    children: &Children,
    permits: &Arc<Permits>,
    launch: &LaunchSpec,
    reads_offer: bool,
    meanwhile: impl Future<Output = ()>,
) -> Outcome {
    let Ok(permit) = permits.acquire(RouteId::from_path(&launch.route), Priority::Probe).await else {
        return Outcome::NoRoom;
    };
    let health = children.health(&launch.route, &launch.command);
    let Ok(folder) = create_folder(launch).await.inspect_err(|error| health.record_spawn_error(error)) else {
        return Outcome::Failed;
    };
    let path = folder.as_ref().and_then(|(_, path)| path.to_str());
    let Ok((mut channel, control)) = children.spawn_named(launch, "probe", path, permit).await else {
        return Outcome::Failed;
    };

    let params =
        json!({ "protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": mcp::own_info() });
    let initializing = ask(&mut channel, Message::request(1, Method::Initialize, params));
    let response = timeout(launch.command.start_timeout, initializing).await.ok().flatten();
    let offer = match response.as_ref().filter(|_| reads_offer) {
        Some(response) => {
            timeout(PROBE_LIST_TIMEOUT, read_offer(&mut channel, response)).await.ok().flatten()
        }
        None => None,
    };
    if response.is_some() {
        meanwhile.await;
    }
    drop(channel);
    control.ended.cancelled().await;
    let _ = spawn_blocking(|| drop(folder)).await;

    match response {
        Some(response) if mcp::error_code(&response).is_some_and(mcp::is_server_fault) => Outcome::Failed,
        Some(response) if lacks_sessions(&response) => {
            Outcome::Started { support: SessionSupport::Sessionless, offer }
        }
        Some(_) => Outcome::Started { support: SessionSupport::Sessions, offer },
        None => {
            if !launch.command.lacks_caller_value(&launch.env) {
                health.record_unanswered_probe(launch.command.start_timeout);
            }
            Outcome::Failed
        }
    }
}

async fn create_folder(launch: &LaunchSpec) -> io::Result<Option<(ChildDirectories, PathBuf)>> {
    if launch.command.state.scope.is_none() {
        return Ok(None);
    }
    let (mut dirs, state_dir) = (ChildDirectories::default(), launch.command.private.state_dir());
    let created =
        spawn_blocking(move || dirs.create_temporary(&state_dir).map(|path| Some((dirs, path)))).await?;
    created.map_err(|error| io::Error::other(format!("can't create a folder in state_dir: {error}")))
}

/// Describes the server's version and tools, without the texts that may name its host, its folder or the date.
async fn read_offer(channel: &mut Channel, greeting: &Message) -> Option<String> {
    mcp::value_at(greeting, &["result", "capabilities", "tools"])?;
    channel.to.send(Message::notification(Method::Initialized, "{}").into()).await.ok()?;
    let tools: Vec<Value> =
        ask(channel, Message::request(2, Method::ListTools, "{}")).await?.get(&["result", "tools"])?;
    let mut words = Vec::new();
    for tool in &tools {
        let parameters = tool["inputSchema"]["properties"].as_object().into_iter().flatten();
        words.extend(parameters.map(|(name, schema)| format!("{}{name}{}", tool["name"], schema["type"])));
        words.push(format!("{}{}", tool["name"], tool["annotations"]));
    }
    words.extend(mcp::value_at(greeting, &["result", "serverInfo", "version"]).map(str::to_owned));
    words.sort_unstable();
    Some(words.concat())
}

async fn ask(Channel { to, from }: &mut Channel, request: Message) -> Option<Message> {
    to.send(request.into()).await.ok()?;
    loop {
        let message = from.recv().await?;
        match message.kind() {
            Kind::Response { .. } => return Some(message),
            // A client without capabilities gets only `ping`.
            Kind::Request { id, .. } => to.send(Message::result(id, "{}").into()).await.ok()?,
            Kind::Notification(_) => {}
        }
    }
}
