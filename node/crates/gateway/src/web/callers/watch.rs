//! Watches the replicas at which callers have work, and records their [outages](super::outages).

use super::{BoundCallers, Work};
use crate::timers::{CALLER_SWEEP_INTERVAL, REPLICA_CHECK_INTERVAL};
use crate::web::Reach;
use proto::id::ReplicaPlace;
use ringway_config::Route;
use ringway_runtime::{MutexExt, periodic};
use ringway_upstream::{ProbeResult, Replica};
use std::collections::HashSet;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

impl BoundCallers {
    /// Keeps the watches in line with this node's bindings, which arrive from other nodes and expire.
    pub async fn run(self: Arc<Self>) {
        loop {
            periodic::sleep(CALLER_SWEEP_INTERVAL).await;
            self.crowding.locked().retain(|_, crowding| !crowding.is_stale());

            // A watch that begins during the scan must outlast it.
            let mut unneeded: HashSet<_> = self.watches.locked().keys().copied().collect();
            let with_work = self.table.all().into_iter().filter(|binding| binding.work() == Work::Kept);
            let generations: HashSet<_> =
                with_work.map(|binding| (binding.route, binding.place(), binding.generation())).collect();
            for (route, place, generation) in generations {
                if let Some(route) = self.backends.current_route(route)
                    && generation >= self.generation(&route, place)
                {
                    unneeded.remove(&(route.id, place));
                    self.watch(&route, place);
                }
            }
            self.watches.locked().retain(|watched, _| !unneeded.contains(watched));
        }
    }

    /// Starts to watch a replica, unless this node does so already or the replica is another node's sidecar.
    pub(super) fn watch(self: &Arc<Self>, route: &Arc<Route>, place: ReplicaPlace) {
        let mut watches = self.watches.locked();
        if place.node.is_some_and(|node| node != self.cluster.me().tag)
            || watches.get(&(route.id, place)).is_some_and(|task| !task.is_finished())
        {
            return;
        }
        let Some(replica) = self.backends.backend(route).replicas.at_place(place) else { return };
        let task = ringway_runtime::spawn(self.clone().record_next_outage(route.clone(), place, replica));
        watches.insert((route.id, place), AbortOnDropHandle::new(task));
    }

    async fn record_next_outage(
        self: Arc<Self>,
        route: Arc<Route>,
        place: ReplicaPlace,
        replica: Arc<Replica>,
    ) {
        let deadline = async {
            while !self.backends.backend(&route).must_leave(&replica) {
                periodic::sleep(REPLICA_CHECK_INTERVAL).await;
            }
        };
        let has_ended = tokio::select! {
            () = deadline => true,
            failure = replica.wait_for_outage() => match failure {
                // A survey might reach the next process already.
                ProbeResult::Refuses => true,
                ProbeResult::Silent => self.surveys.fresh(&route, place).await == Reach::Gone,
                ProbeResult::Answers | ProbeResult::Untested => false,
            },
        };
        if has_ended {
            self.record_outage(&route, place, self.generation(&route, place));
        }
    }
}
