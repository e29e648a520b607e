//! Probes addresses that DNS no longer lists. A platform may reassign such an address to another service, which must
//! not get the route's credentials. The probes notice when the old server stops, and the address is then abandoned.

use super::Replica;
use crate::timers::{UNLISTED_PROBE_INTERVAL, UNLISTED_PROBE_TIMEOUT};
use proto::wire::Ms;
use ringway_os::clock;
use ringway_runtime::periodic;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// After this long, an address without local sessions is probed only every few rounds. Tasks and other nodes' sessions
/// may still use it.
const FREQUENT_PROBES_FOR: Ms = 300_000;
const SLOW_PROBE_ROUNDS: usize = 10;

/// Probes the unlisted replicas periodically, until `list_replicas` returns `None`.
pub(super) async fn probe_unlisted(list_replicas: impl Fn() -> Option<Vec<Arc<Replica>>>) {
    let mut probes = JoinSet::new();
    for (round, replicas) in std::iter::from_fn(list_replicas).enumerate() {
        for replica in replicas.into_iter().filter(|replica| is_due(replica, round)) {
            probes.spawn(probe(replica));
        }
        periodic::sleep(UNLISTED_PROBE_INTERVAL).await;
        while probes.try_join_next().is_some() {}
    }
}

fn is_due(replica: &Replica, round: usize) -> bool {
    // TLS needs no probes: another service lacks the certificate, and a CDN's addresses change constantly.
    let is_tls = replica.upstream.server().is_some_and(|server| server.url.is_tls());
    let is_needed = |since| {
        replica.users() > 0
            || clock::now() < since + FREQUENT_PROBES_FOR
            || round.is_multiple_of(SLOW_PROBE_ROUNDS)
    };
    !is_tls && replica.reachability.address().unlisted_since().is_some_and(is_needed)
}

async fn probe(replica: Arc<Replica>) {
    let Some(address) = replica.address else { return };
    if let Err(error) =
        replica.reachability.connect(UNLISTED_PROBE_TIMEOUT, TcpStream::connect(address)).await
    {
        tracing::debug!(upstream = %replica, %error, "an address that left DNS does not respond");
    }
}
