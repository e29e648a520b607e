//! Probes addresses that DNS or the configuration no longer lists. A platform may reassign such an address to another
//! service, which must not get the route's credentials. The probes notice when the old server stops, and the address is
//! then abandoned.

use super::Replica;
use crate::timers::{UNLISTED_PROBE_INTERVAL, UNLISTED_PROBE_TIMEOUT};
use proto::wire::Ms;
use ringway_runtime::periodic;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// An address that has been unused for this long is probed only every few rounds. Tasks and other nodes' sessions may
/// still use it.
const FREQUENT_PROBES_FOR: Ms = 300_000;
const SLOW_PROBE_ROUNDS: usize = 10;

/// Starts to probe a replica, if it needs that and has no probes yet.
pub(super) fn watch(replica: &Arc<Replica>) {
    if needs_probes(replica)
        && let Ok(runtime) = Handle::try_current()
        && !replica.is_probed.swap(true, Ordering::Relaxed)
    {
        runtime.spawn(probe_periodically(Arc::downgrade(replica)));
    }
}

fn needs_probes(replica: &Replica) -> bool {
    // TLS needs no probes: another service lacks the certificate, and a CDN's addresses change constantly.
    let is_tls = replica.upstream.server().is_some_and(|server| server.url.is_tls());
    !is_tls && replica.reachability.address().unlisted_since().is_some()
}

async fn probe_periodically(watched: Weak<Replica>) {
    let mut probes = JoinSet::new();
    for round in 0_usize.. {
        let Some(replica) = watched.upgrade() else { return };
        if !needs_probes(&replica) {
            replica.is_probed.store(false, Ordering::Relaxed);
            return;
        }
        if replica.unused_ms() < FREQUENT_PROBES_FOR || round.is_multiple_of(SLOW_PROBE_ROUNDS) {
            probes.spawn(probe(replica.clone()));
        }
        drop(replica);

        periodic::sleep(UNLISTED_PROBE_INTERVAL).await;
        while probes.try_join_next().is_some() {}
    }
}

async fn probe(replica: Arc<Replica>) {
    let Some(address) = replica.fixed_address() else { return };
    if let Err(error) =
        replica.reachability.connect(UNLISTED_PROBE_TIMEOUT, TcpStream::connect(address)).await
    {
        tracing::debug!(upstream = %replica, %error, "an address that is no longer listed does not respond");
    }
}
