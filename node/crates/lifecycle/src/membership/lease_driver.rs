//! Drives the lease protocol with ticks, lifeline signals and control messages.
//!
//! The tasks are boxed here, so that they are compiled with this crate's optimizations.

use super::effects::EffectRunner;
use crate::timers::{LEASE_TICK, LIFELINES_INTERVAL};
use proto::protocol::is_large_cluster;
use proto::wire::{LeaseMessage, LeaseMessageBody, Phase, codec};
use ringway_gossip::Gossip;
use ringway_peer::{ControlInbox, LifelineEvent, Lifelines};
use ringway_runtime::priority::with_priority;
use ringway_runtime::{BoxFuture, periodic};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

const _: () = assert!(periodic::STEP.as_millis() == proto::protocol::BEAT_INTERVAL as u128);

/// Maintains a lifeline to every watched node, and tells the links which peers exist.
pub fn maintain_lifelines(
    lifelines: Lifelines,
    runner: Arc<EffectRunner>,
) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(async move {
        let mut topology_rx = runner.cluster.watch_topology();
        loop {
            let topology = topology_rx.borrow_and_update().clone();
            let live = topology.view.nodes().iter().filter(|info| info.phase != Phase::Dead);
            let is_large = is_large_cluster(live.clone().count());
            runner.peers.set_nodes(live.map(|info| info.peer));
            let (heirs, _) = runner.cluster.heirs();
            let heirs = heirs.iter().filter_map(|heir| Some(topology.view.get(*heir)?.peer));
            runner.peers.keep_connected(is_large.then(|| heirs.collect()));

            let is_urgent = |node| !is_large || runner.cluster.needs_lifeline_now(node);
            let mut targets = runner.lifeline_targets();
            if runner.cluster.is_forming() {
                targets.retain(|(node, _)| lifelines.has_target(*node) || is_urgent(*node));
            }
            lifelines.set_targets(targets);
            lifelines.hurry(is_urgent);
            let _ = periodic::timeout(LIFELINES_INTERVAL, topology_rx.changed()).await;
        }
    })
}

pub fn maintain_lease(
    runner: Arc<EffectRunner>,
    gossip: Arc<Gossip>,
    mut lifeline_events: mpsc::Receiver<LifelineEvent>,
    mut control: ControlInbox,
) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(with_priority(async move {
        let mut last_tick = Instant::now();
        let mut timer = pin!(sleep_until(last_tick));
        // The check for idleness reads every peer, so routine messages leave it to the next beat.
        let mut has_news = true;
        let mut datagrams = Vec::new();
        loop {
            let next_beat = periodic::next_after(last_tick);
            if control.is_empty()
                && std::mem::take(&mut has_news)
                && timer.deadline() > last_tick + LEASE_TICK
                && runner.cluster.has_begun_lease()
                && !runner.cluster.is_lease_idle()
            {
                timer.as_mut().reset(last_tick + LEASE_TICK);
            }
            tokio::select! {
                () = &mut timer => {
                    last_tick = Instant::now();
                    if last_tick >= next_beat {
                        runner.peers.record_lateness(last_tick - next_beat);
                    }
                    runner.tick(last_tick >= next_beat);
                    timer.as_mut().reset(periodic::next_after(last_tick));
                }
                Some(event) = lifeline_events.recv() => handle_lifeline_event(&runner, event),
                effects = runner.cluster.urgent_effects() => runner.execute(effects),
                1.. = control.recv_many(&mut datagrams, usize::MAX) => {
                    has_news |= handle_datagrams(&runner, &gossip, datagrams.drain(..));
                    continue;
                }
            }
            has_news = true;
        }
    }))
}

/// Returns whether any message was more than routine.
fn handle_datagrams(
    runner: &EffectRunner,
    gossip: &Gossip,
    datagrams: impl Iterator<Item = (SocketAddr, impl AsRef<[u8]>)>,
) -> bool {
    let mut messages = Vec::<LeaseMessage>::new();
    for (from, payload) in datagrams.filter(|(_, payload)| !gossip.receive_datagram(payload.as_ref())) {
        match codec::read::<LeaseMessage>(payload.as_ref()) {
            // Shows an outdated node, even before gossip does.
            Ok(message) if message.seating.is_none() => {}
            Ok(message) => match messages.iter_mut().find(|earlier| supersedes(&message, earlier)) {
                Some(earlier) => *earlier = message,
                None => messages.push(message),
            },
            Err(error) => tracing::debug!(%from, %error, "failed to decode a control message"),
        }
    }
    messages.iter().for_each(|message| runner.handle_lease_message(message));
    !messages.iter().all(LeaseMessage::is_routine)
}

/// A node that has fallen behind answers each peer once, so that it can catch up.
fn supersedes(message: &LeaseMessage, earlier: &LeaseMessage) -> bool {
    use LeaseMessageBody::Beat;
    (message.from, message.to) == (earlier.from, earlier.to)
        && match (&message.body, &earlier.body) {
            (Beat { sent, .. }, Beat { sent: before, .. }) => sent >= before,
            (body, before) => body == before,
        }
}

fn handle_lifeline_event(runner: &EffectRunner, event: LifelineEvent) {
    match event {
        LifelineEvent::Alive(node) => {
            runner.cluster.record_connect(node);
            runner.metrics.clear_suspected_death(node);
            runner.peers.clear_suspect(node);
        }
        LifelineEvent::Ended(node) => {
            runner.metrics.record_suspected_death(node);
            runner.peers.mark_suspect(node);
        }
        LifelineEvent::Refuses(node) => runner.cluster.record_refusal(node),
        LifelineEvent::Dead(node) => runner.handle_exit(node),
    }
}
