//! One node prefetches the members' lists that no session has fetched.

use crate::backends::Backends;
use crate::timers::{PREFETCH_CHECK_INTERVAL, PREFETCH_DELAY, WARM_UP_MAX};
use ringway_cluster::Cluster;
use ringway_host::stdio::probe::Probes;
use ringway_merge::{Gateway, ListPrefetches};
use ringway_runtime::periodic;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// Prefetches the members' lists while this node is the one chosen to do so, and marks the cache as warm when the
/// first round is done or has timed out. Never returns.
pub async fn run(
    gateway: Arc<dyn Gateway>,
    cluster: Arc<Cluster>,
    backends: Arc<Backends>,
    probes: Arc<Probes>,
) {
    let mut warm_up_end = Instant::now() + WARM_UP_MAX;
    let (mut probed_count, mut is_new) = (0, true);
    let mut prefetches = ListPrefetches::default();
    let (mut reloads, mut topologies) = (gateway.watch_routes(), cluster.watch_topology());
    loop {
        periodic::sleep(PREFETCH_DELAY).await;
        if !cluster.is_leased() {
            continue;
        }

        let routes = backends.served_routes();
        let is_starting = !probes.startup.is_cancelled();
        for route in routes.configured() {
            if is_preparing_node(&cluster) {
                prefetches.start(&gateway, route);
            } else if is_new {
                prefetches.refresh_inherited(&gateway, route);
            }
        }
        is_new = is_starting;

        if gateway.list_cache().is_warm() && !is_starting {
            tokio::select! {
                Ok(()) = reloads.changed() => {}
                Ok(()) = topologies.changed() => {}
                () = sleep(PREFETCH_CHECK_INTERVAL) => {}
            }
            continue;
        }

        // A prefetch waits for its command's probe, which must not use up the time.
        let count = routes.iter().filter(|route| probes.has_passed(route)).count();
        if count > std::mem::replace(&mut probed_count, count) {
            warm_up_end = Instant::now() + WARM_UP_MAX;
        }
        if !prefetches.is_running() || Instant::now() >= warm_up_end {
            gateway.list_cache().set_warm();
        }
    }
}

fn is_preparing_node(cluster: &Cluster) -> bool {
    cluster.topology().view.active().map(|info| info.node).min() == Some(cluster.me())
}
