//! Replicates the cached lists of merged routes' members: each node sends its changes to the others, and all its
//! entries to a new node. One node prefetches the lists that no session has fetched.

use crate::backends::Backends;
use crate::features;
use crate::timers::{
    LIST_BATCH_WINDOW, LIST_RESEND_MAX, LIST_RESEND_MIN, PREFETCH_CHECK_INTERVAL, PREFETCH_DELAY, WARM_UP_MAX,
};
use proto::id::NodeRef;
use proto::wire::{Phase, StoreLists};
use ringway_cluster::Cluster;
use ringway_host::stdio::probe::Probes;
use ringway_merge::{Gateway, ListCache, ListPrefetches};
use ringway_peer::{FrameReader, Peers};
use ringway_runtime::Backoff;
use ringway_runtime::periodic;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Limit on attempts to send an entry, so that a rejected entry does not block the others.
const ATTEMPTS_MAX: usize = 8;

pub async fn run(
    gateway: Arc<dyn Gateway>,
    cluster: Arc<Cluster>,
    peers: Arc<Peers>,
    backends: Arc<Backends>,
    probes: Arc<Probes>,
) {
    tokio::join!(
        replicate_lists(&gateway, &cluster, &peers),
        prefetch_lists(&gateway, &cluster, &backends, &probes)
    );
}

/// Runs a sender for each other node.
async fn replicate_lists(gateway: &Arc<dyn Gateway>, cluster: &Cluster, peers: &Arc<Peers>) {
    let mut topologies = cluster.watch_topology();
    let mut senders = BTreeMap::new();
    loop {
        let topology = topologies.borrow_and_update().clone();
        let mut former = std::mem::take(&mut senders);
        for other in topology.view.nodes() {
            if other.node == cluster.me() || other.phase == Phase::Dead || !features::KNOWN_LISTS.is_on(other)
            {
                continue;
            }
            let sender = former.remove(&other.node).unwrap_or_else(|| {
                let stop = CancellationToken::new();
                let sending = send(gateway.clone(), peers.clone(), other.node, other.peer);
                ringway_runtime::spawn(stop.clone().run_until_cancelled_owned(sending));
                stop.drop_guard()
            });
            senders.insert(other.node, sender);
        }
        drop(former);
        if topologies.changed().await.is_err() {
            return;
        }
    }
}

async fn send(gateway: Arc<dyn Gateway>, peers: Arc<Peers>, to: NodeRef, address: SocketAddr) {
    let mut changes = gateway.list_cache().watch();
    let mut sent = None;
    loop {
        let latest = *changes.borrow_and_update();
        for entry in gateway.list_cache().export(sent.replace(latest)) {
            let mut backoff = Backoff::new(LIST_RESEND_MIN, LIST_RESEND_MAX);
            for _ in 0..ATTEMPTS_MAX {
                if peers.store_lists(to, address, &entry.brief()).await.is_some()
                    || peers.store_lists(to, address, &entry.whole()).await.is_some()
                {
                    break;
                }
                sleep(backoff.next_delay()).await;
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
        sleep(LIST_BATCH_WINDOW).await;
    }
}

/// Stores the entry that begins with `first`. Returns `None` if the entry is incomplete or unreadable.
pub async fn receive(list_cache: &ListCache, first: StoreLists, mut reader: FrameReader) -> Option<()> {
    let StoreLists { part: mut entry, mut has_more } = first;
    while has_more && entry.len() < StoreLists::TOTAL_LEN_MAX {
        let next: StoreLists = reader.read_frame().await.ok()?.read().ok()?;
        entry.extend(next.part);
        has_more = next.has_more;
    }
    list_cache.import(&entry)
}

/// Prefetches the members' lists while this node is the one chosen to do so, and marks the cache as warm when the
/// first round is done or has timed out.
async fn prefetch_lists(gateway: &Arc<dyn Gateway>, cluster: &Cluster, backends: &Backends, probes: &Probes) {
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
            if is_preparing_node(cluster) {
                prefetches.start(gateway, route);
            } else if is_new {
                prefetches.refresh_inherited(gateway, route);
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
    let topology = cluster.topology();
    let nodes = topology.view.nodes().iter();
    let able = nodes.filter(|node| node.phase == Phase::Active && features::LISTS_BY_CALLER.is_on(node));
    able.map(|node| node.node).min() == Some(cluster.me())
}
