//! One node's host, from its start until it drains or dies.

use super::checker::Invariant;
use super::gossip::Gossip;
use super::queries;
use super::spawner::FakeSpawner;
use super::world::{ROUTES, SETTLE_TIMEOUT, World};
use crate::{Hubs, LaunchSpec, Launcher, Memory};
use proto::id::NodeRef;
use ringway_cluster::Services;
use ringway_state::handover;
use ringway_state::maintenance::Maintenance;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Clone, Copy, Debug)]
pub(super) struct Capacity {
    pub(super) permits: usize,
    pub(super) cores: usize,
    /// The memory for servers, in MiB.
    pub(super) budget: u64,
}

pub(super) struct Node {
    pub(super) name: char,
    pub(super) id: NodeRef,
    pub(super) capacity: Capacity,
    pub(super) launcher: Arc<Launcher>,
    pub(super) hubs: Arc<Hubs>,
    pub(super) services: Arc<Services>,
    /// The sessions that a drain waits for.
    pub(super) sessions: TaskTracker,
    /// Cancelled by a drain or by death.
    pub(super) leaving: CancellationToken,
    pub(super) dead: CancellationToken,
}

impl Node {
    pub(super) fn start(world: &Arc<World>, name: char, capacity: Capacity) -> Self {
        world.record(format_args!("{name} joins with {capacity:?}"));
        world.cluster().start(&name.to_string());
        let (states, dead) = (world.cluster().node(name).clone(), CancellationToken::new());
        let id = states.network().me().node;
        let spawner = FakeSpawner { world: Arc::downgrade(world), node: name, capacity, dead: dead.clone() };
        let nodes = queries::nodes_of(&states);
        let launcher =
            Arc::new(Launcher::new(Arc::new(spawner), states, nodes, Arc::new(Gossip::new(world, id))));

        launcher.permits.set_node_limit(Some(capacity.permits));
        launcher.permits.set_memory(Memory { limit: capacity.budget << 20, budget: capacity.budget << 20 });
        for LaunchSpec { route, command, .. } in ROUTES.map(|scope| world.launch(scope, 0)) {
            launcher.states.set_policy(&route, command.state);
            launcher.configure(&route, &command);
        }
        let balancer = launcher.placement.clone().run();
        tokio::spawn(dead.clone().run_until_cancelled_owned(balancer));

        let (hubs, leaving) = (Hubs::new(&launcher), dead.child_token());
        let mut services = Services::default();
        hubs.offer(&mut services);
        hubs.caller_memory.table.activate();
        let services = Arc::new(services);
        let (followed, copies) = (launcher.clone(), services.clone().keep_copies());
        tokio::spawn(dead.clone().run_until_cancelled_owned(async move {
            tokio::join!(queries::follow_network(followed.nodes.cluster(), &followed.states), copies)
        }));
        Self { name, id, capacity, launcher, hubs, services, sessions: TaskTracker::new(), leaving, dead }
    }

    pub(super) async fn drain(&self, world: &World, time_max: Duration) {
        world.record(format_args!("{} drains", self.name));
        world.cluster().network_state().draining.push(self.name);
        self.leaving.cancel();
        self.sessions.close();
        let maintenance = tokio::spawn(Maintenance::run(self.launcher.states.clone()));
        let finishing = async {
            self.sessions.wait().await;
            self.hubs.wait_drained().await;
        };
        let _ = timeout(time_max, finishing).await;

        // Without other faults, a drain excuses no failed call.
        let report = if world.settings.has_faults { World::fail } else { World::record };
        report(world, "the drain stops its servers");
        let _ = timeout(Duration::from_secs(5), handover::finish(&self.launcher.states)).await;
        let is_killed = timeout(SETTLE_TIMEOUT, self.hubs.kill_shared_servers()).await.is_ok();
        world.checker().check(Invariant::Liveness, is_killed, "a shared server outlives its drain");
        maintenance.abort();
        report(world, "the drain ends");
        self.stop(world);
    }

    pub(super) fn kill(&self, world: &World) {
        world.fail(format_args!("{} dies", self.name));
        self.stop(world);
    }

    fn stop(&self, world: &World) {
        world.cluster().cut_off(self.name);
        self.dead.cancel();
        self.launcher.nodes.cluster().update_view(Vec::new()); // ends the tasks that send entries
    }
}
