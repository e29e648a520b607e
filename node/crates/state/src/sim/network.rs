//! A simulated node's network and wall clock.

use super::disk::Mount;
use super::machines::Machines;
use super::membership::{STEP, View};
use super::world::World;
use crate::clock::Clock;
use crate::{FrameLink, Network, Seeds, StatePeer};
use bytes::Bytes;
use proto::id::{NodeName, NodeRef};
use proto::wire::{Phase, StateStream};
use ringway_runtime::{BoxFuture, boxed};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::futures::Notified;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// How long a stream stays open while its link is cut.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// One process's access to the world. After the process has ended, its remaining tasks reach nothing.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) world: Arc<World>,
    pub(super) machine: usize,
    pub(super) mount: Mount,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Host").field(&self.machine).finish()
    }
}

impl Host {
    fn with_view<T: Default>(&self, read: impl FnOnce(&Machines, &View) -> T) -> T {
        let machines = self.world.machines();
        if self.mount.is_alive() { read(&machines, machines.view(self.machine)) } else { T::default() }
    }

    /// Delivers frames to `receiver` in order. They wait while the link is cut.
    async fn carry(self, receiver: Host, mut from: mpsc::Receiver<Bytes>, to: mpsc::Sender<Bytes>) {
        let rng = &self.world.rng;
        while let Some(frame) = from.recv().await {
            if !self.mount.is_alive() {
                return;
            }
            if from.is_empty() {
                let is_late = rng.below(200) == 0 && self.world.machines().delays_frames;
                sleep(if is_late { rng.millis(0..2_500) } else { rng.millis(0..4) }).await;
            }
            let began = Instant::now();
            while self.world.machines().cuts.contains(&(self.machine, receiver.machine)) {
                let is_closed =
                    |_: &Machines, view: &View| view.live().all(|peer| peer.machine != self.machine);
                if began.elapsed() > IDLE_TIMEOUT || receiver.with_view(is_closed) {
                    return;
                }
                sleep(STEP).await;
                if !self.mount.is_alive() {
                    return; // a dead process retransmits nothing
                }
            }
            if !receiver.mount.is_alive() || to.send(frame).await.is_err() {
                return;
            }
        }
    }
}

impl World {
    /// Returns a value that differs after each [change](Network::changed) at any node.
    pub(super) fn summarize_views(&self) -> impl PartialEq + use<> {
        let summarize = |view: &View| {
            let peers: Vec<_> = view.live().map(|peer| (peer.node, peer.phase)).collect();
            (view.me, view.phase, view.is_leased(), peers, view.ended.len(), view.forgotten.len())
        };
        self.machines().all.iter().map(|machine| summarize(&machine.view)).collect::<Vec<_>>()
    }
}

impl Clock for Host {
    fn now(&self) -> Duration {
        let machines = self.world.machines();
        let now = machines.start_date + self.world.began.elapsed();
        Duration::from_millis(
            (now.as_millis() as u64).saturating_add_signed(machines.all[self.machine].clock_error_ms),
        )
    }
}

impl Network for Host {
    fn me(&self) -> StatePeer {
        let machines = self.world.machines();
        let view = machines.view(self.machine);
        machines.peer(self.machine, view.me, view.phase)
    }

    fn others(&self) -> Vec<StatePeer> {
        self.with_view(|machines, view| {
            view.live().map(|peer| machines.peer(peer.machine, peer.node, peer.phase)).collect()
        })
    }

    fn is_leased(&self) -> bool {
        self.with_view(|_, view| view.is_leased())
    }

    fn lease_rebuilds(&self) -> u64 {
        self.with_view(|_, view| view.rebuilds)
    }

    fn lease_lapses(&self) -> u64 {
        self.with_view(|_, view| view.lapses)
    }

    fn takeover_time_max(&self) -> Duration {
        self.world.machines().silence_timeout + Duration::from_secs(2)
    }

    fn is_draining(&self) -> bool {
        self.with_view(|_, view| view.phase == Phase::Draining)
    }

    fn seeds(&self) -> Seeds {
        let missing: Vec<_> = self.with_view(|machines, view| {
            let seeds = machines.all[self.machine].seeds.iter();
            let missing = seeds.filter(|seed| view.live().all(|peer| peer.machine != **seed));
            missing.map(|seed| machines.all[*seed].name.clone()).collect()
        });
        if missing.is_empty() {
            Seeds::Reached
        } else if missing.iter().all(|name| self.is_forgotten(name)) {
            Seeds::Forgotten
        } else {
            Seeds::Missing
        }
    }

    fn is_forgotten(&self, name: &NodeName) -> bool {
        self.with_view(|machines, view| {
            if view.forgotten.is_empty() {
                return false;
            }
            let index = machines.all.iter().position(|machine| machine.name == *name).expect("a machine");
            let latest = view.peers.get(&index).map(|peer| peer.node);
            let tag = machines.view(index).me.tag;
            index != self.machine
                && view.forgotten.iter().any(|last| last.tag == tag && latest <= Some(*last))
        })
    }

    fn has_ended(&self, node: NodeRef) -> bool {
        self.with_view(|_, view| view.ended.contains(&node))
    }

    fn is_gone(&self, node: NodeRef) -> bool {
        self.with_view(|_, view| {
            let is_replaced =
                view.peers.values().any(|known| known.node.tag == node.tag && known.node.inc > node.inc);
            is_replaced
                || view.ended.contains(&node)
                || view.forgotten.iter().any(|last| last.tag == node.tag && last.inc >= node.inc)
        })
    }

    fn has_exited(&self, name: &NodeName) -> bool {
        let machines = self.world.machines();
        let is_seen_stopped = |machine: usize| {
            machines.all[machine].is_powered
                && machines.is_linked(self.machine, machine)
                && !machines.is_running(machine)
        };
        machines.all.iter().position(|machine| machine.name == *name).is_some_and(is_seen_stopped)
    }

    fn report_ended(&self, _: NodeRef) {}

    fn changed(&self) -> Notified<'_> {
        self.world.changes.notified()
    }

    fn is_alive(&self, node: NodeRef) -> bool {
        let peer = node.tag.0 as usize;
        self.with_view(|machines, _| machines.hears(self.machine, peer) && machines.runs(peer, node))
    }

    fn wait_alive(&self, node: NodeRef) -> BoxFuture<'_, ()> {
        boxed(async move {
            while !self.is_alive(node) {
                sleep(STEP).await;
            }
        })
    }

    /// The modelled cluster judges every silent node, without a probe.
    fn keep_probing(&self, _: NodeRef) -> BoxFuture<'_, Infallible> {
        boxed(std::future::pending())
    }

    fn connect(&self, to: NodeRef, _: StateStream) -> FrameLink {
        let (ours, near) = FrameLink::pair();
        let target = to.tag.0 as usize;
        if let Some((host, states)) =
            self.world.node(target).filter(|_| self.world.machines().runs(target, to))
        {
            let (far, theirs) = FrameLink::pair();
            ringway_runtime::spawn(states.holder().clone().serve(theirs));
            ringway_runtime::spawn(self.clone().carry(host.clone(), near.from, far.to));
            ringway_runtime::spawn(host.carry(self.clone(), far.from, near.to));
        }
        ours
    }
}
