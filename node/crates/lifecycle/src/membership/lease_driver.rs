//! Drives the lease protocol with ticks, lifeline signals and control messages.
//!
//! The tasks are boxed here, so that they are compiled with this crate's optimizations.

use super::effects::EffectRunner;
use crate::timers::{LEASE_TICK, LIFELINES_INTERVAL};
use proto::protocol::WITNESSES_MAX;
use proto::wire::{LeaseMessage, LeaseMessageBody, Phase, codec};
use ringway_gossip::Gossip;
use ringway_peer::{ControlInbox, LifelineEvent, Lifelines};
use ringway_runtime::priority::with_priority;
use ringway_runtime::{BoxFuture, periodic};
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
            let is_large = live.clone().count() > WITNESSES_MAX;
            runner.peers.set_nodes(live.map(|info| info.peer));
            let (heirs, _) = runner.cluster.heirs();
            let heirs = heirs.iter().filter_map(|heir| Some(topology.view.get(*heir)?.peer));
            runner.peers.keep_connected(is_large.then(|| heirs.collect()));
            lifelines.set_targets(runner.lifeline_targets());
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
        loop {
            let next_beat = periodic::next_after(last_tick);
            if control.is_empty()
                && std::mem::take(&mut has_news)
                && timer.deadline() > last_tick + LEASE_TICK
                && !runner.cluster.is_lease_idle()
            {
                timer.as_mut().reset(last_tick + LEASE_TICK);
            }
            tokio::select! {
                () = &mut timer => {
                    last_tick = Instant::now();
                    runner.tick(last_tick >= next_beat);
                    timer.as_mut().reset(periodic::next_after(last_tick));
                }
                Some(event) = lifeline_events.recv() => handle_lifeline_event(&runner, event),
                effects = runner.cluster.urgent_effects() => runner.execute(effects),
                Some((from, payload)) = control.recv() => {
                    if gossip.receive_datagram(&payload) {
                        continue;
                    }
                    let message = codec::read::<LeaseMessage>(&payload)
                        .inspect_err(|error| tracing::debug!(%from, %error, "failed to decode a control message"));
                    let Ok(message) = message else { continue };
                    runner.handle_lease_message(&message);
                    if matches!(message.body, LeaseMessageBody::Beat { .. } | LeaseMessageBody::Acked { .. }) {
                        continue;
                    }
                }
            }
            has_news = true;
        }
    }))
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
