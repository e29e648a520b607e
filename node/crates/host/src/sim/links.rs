//! Carries the links between the nodes' hosts.

use super::PlantedFault;
use super::world::{Phase, World};
use bytes::Bytes;
use proto::id::Principal;
use ringway_state::FrameLink;
use ringway_state::test_util::ServerLink;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Lets a call cross the notice that its server has stopped.
const LATENCY: Duration = Duration::from_millis(5);

pub(super) async fn accept(world: Arc<World>, mut links: mpsc::UnboundedReceiver<ServerLink>) {
    while let Some(link) = links.recv().await {
        tokio::spawn(carry(world.clone(), link));
    }
}

async fn carry(world: Arc<World>, ServerLink { nodes, route, link }: ServerLink) {
    let [from, to] = nodes.map(|name| world.node(name));
    let (far, served) = FrameLink::pair();
    tokio::spawn(to.hubs.clone().serve(route, served, to.services.clone()));

    let opening = OnceLock::new();
    let forward = |from, to| carry_frames(&world, &opening, from, to);
    tokio::select! {
        biased;
        () = from.dead.cancelled() => {}
        () = to.dead.cancelled() => {}
        () = world.breaks_links.notified() => {}
        _ = async { tokio::join!(forward(link.from, far.to), forward(far.from, link.to)) } => {}
    }
}

async fn carry_frames(
    world: &World,
    opening: &OnceLock<Opening>,
    mut from: mpsc::Receiver<Bytes>,
    to: mpsc::Sender<Bytes>,
) {
    while let Some(frame) = tokio::select! { biased; frame = from.recv() => frame, () = to.closed() => None }
    {
        let opening = opening.get_or_init(|| Opening::parse(&frame));
        let text = world.distort_load(&String::from_utf8_lossy(&frame));
        if ["", "moved"].contains(&text.as_str()) {
            world.released_caller.send_replace(opening.caller);
        }
        if world.phase() == Phase::Steady {
            sleep(LATENCY).await;
        }
        if ["NoRoom", r#"{"limit""#, r#""full":{"#].iter().any(|refusal| text.contains(refusal))
            && let Some(caller) = opening.caller.filter(|_| opening.is_for_call)
        {
            world.record(format_args!("a peer refuses caller {caller}"));
            world.checker().efforts.entry(caller).or_default().refusals += 1;
        }

        if world.has(PlantedFault::LinkRepeatsCall) && text.contains("tools/call") {
            let _ = to.send(frame).await;
        }
        if world.has(PlantedFault::LinkDropsReport) && text.starts_with("memory: ") {
            continue;
        }
        if !(world.has(PlantedFault::LinkDropsResult) && text.contains(r#""tasks""#)) {
            let _ = to.send(text.into()).await;
        }
    }
}

struct Opening {
    caller: Option<u8>,
    is_for_call: bool,
}

impl Opening {
    fn parse(frame: &[u8]) -> Self {
        let opening = super::decode(frame);
        let request = opening.get("Resume").unwrap_or(&opening);
        let caller = serde_json::from_value(request["caller"].clone()).ok().map(|Principal(bytes)| bytes[0]);
        Self { caller, is_for_call: request["is_passive"] != true && request["is_for_listener"] != true }
    }
}
