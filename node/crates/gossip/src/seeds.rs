//! Resolves the seeds and keeps contacting the missing ones, so that separately started parts of a cluster find each
//! other. Each name is resolved in its own task, so that a slow name server delays no other seed.

use super::nodes::Census;
use crate::carrier::Carrier;
use crate::rounds::Rounds;
use crate::timers::{
    DATAGRAMS_FIRST_FOR, DNS_TIMEOUT, INTERVAL_WHEN_ALONE, INTERVAL_WHEN_JOINED, RESOLVE_INTERVAL,
};
use proto::wire::Phase;
use ringway_resolver::{self as resolver, OwnIp};
use ringway_runtime::{MutexExt, periodic};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// The configured seeds with their current addresses.
#[derive(Clone, Debug)]
pub struct SeedResolver {
    resolved: Arc<watch::Sender<Vec<Seed>>>,
    /// The addresses that get no gossip for now.
    spared: Arc<Mutex<BTreeSet<SocketAddr>>>,
    _resolving: Arc<[AbortOnDropHandle<()>]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seed {
    /// `HOST:PORT`, as configured.
    pub name: String,
    pub resolution: SeedResolution,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeedResolution {
    Pending,
    Addresses(BTreeSet<SocketAddr>),
    NoAddress,
    NoNameServer,
}

impl SeedResolver {
    /// Starts resolving the names, and continues until the last clone is dropped. A name has all its addresses.
    pub fn start(names: impl IntoIterator<Item = String>) -> Self {
        Self::resolve_all(names, None)
    }

    /// Like [`Self::start`], but each node behind a name has one address, so that it counts once.
    pub fn start_at(own: IpAddr, names: impl IntoIterator<Item = String>) -> Self {
        Self::resolve_all(names, Some(OwnIp(own)))
    }

    fn resolve_all(names: impl IntoIterator<Item = String>, own_ip: Option<OwnIp>) -> Self {
        let seed = |name: String| match name.parse() {
            Ok(address) => Seed { name, resolution: SeedResolution::Addresses(BTreeSet::from([address])) },
            Err(_) => Seed { name, resolution: SeedResolution::Pending },
        };
        let seeds: Vec<_> = names.into_iter().map(seed).collect();
        let resolved = Arc::new(watch::Sender::new(seeds.clone()));
        let names =
            seeds.into_iter().enumerate().filter(|(_, seed)| seed.resolution == SeedResolution::Pending);
        let resolving = names.map(|(index, seed)| {
            AbortOnDropHandle::new(ringway_runtime::spawn(resolve(
                seed.name,
                own_ip,
                resolution_setter(resolved.clone(), index),
            )))
        });
        let _resolving = resolving.collect();
        Self { resolved, spared: Arc::default(), _resolving }
    }

    pub fn snapshot(&self) -> Vec<Seed> {
        self.resolved.borrow().clone()
    }

    /// Subscribes to changes of the seeds' addresses.
    pub fn changes(&self) -> watch::Receiver<Vec<Seed>> {
        self.resolved.subscribe()
    }

    pub fn addresses(&self) -> BTreeSet<SocketAddr> {
        let seeds = self.resolved.borrow();
        let resolution = seeds.iter().filter_map(|seed| match &seed.resolution {
            SeedResolution::Addresses(addresses) => Some(addresses),
            SeedResolution::Pending | SeedResolution::NoAddress | SeedResolution::NoNameServer => None,
        });
        resolution.flatten().copied().collect()
    }

    /// Contacts `seed` no further until `probe` has ended. A seed that is slow to answer the probe is busy, and repeats,
    /// connections and tunnels from a crowd of new nodes would cost that seed its lease.
    pub async fn spare_during<T>(&self, seed: SocketAddr, probe: impl Future<Output = T>) -> T {
        self.spared.locked().insert(seed);
        let result = probe.await;
        self.spared.locked().remove(&seed);
        result
    }
}

fn resolution_setter(seeds: Arc<watch::Sender<Vec<Seed>>>, index: usize) -> impl Fn(SeedResolution) {
    move |resolution| {
        seeds.send_if_modified(|seeds| {
            // Keep the known addresses while no name server responds.
            let has_changed = seeds[index].resolution != resolution
                && !(resolution == SeedResolution::NoNameServer
                    && matches!(seeds[index].resolution, SeedResolution::Addresses(_)));
            if has_changed {
                seeds[index].resolution = resolution;
            }
            has_changed
        });
    }
}

async fn resolve(name: String, own_ip: Option<OwnIp>, publish: impl Fn(SeedResolution)) {
    let parts = name.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let Some((host, port)) = parts else { return publish(SeedResolution::NoAddress) }; // ruled out by config validation
    loop {
        let lookup = resolver::resolve_addresses(host, port);
        tokio::pin!(lookup);
        let response = match tokio::time::timeout(DNS_TIMEOUT, &mut lookup).await {
            Ok(response) => response,
            Err(_) => {
                publish(SeedResolution::NoNameServer);
                lookup.await
            }
        };
        publish(match response {
            Ok(addresses) if !addresses.is_empty() => SeedResolution::Addresses(match own_ip {
                Some(own_ip) => own_ip.alternatives(host, addresses).swap_remove(0),
                None => addresses,
            }),
            Ok(_) => SeedResolution::NoAddress,
            Err(error) => {
                tracing::debug!(name, %error, "seed not resolved");
                if error.kind() == io::ErrorKind::TimedOut {
                    SeedResolution::NoNameServer
                } else {
                    SeedResolution::NoAddress
                }
            }
        });
        periodic::sleep(RESOLVE_INTERVAL).await;
    }
}

pub(super) async fn contact_missing_seeds(
    rounds: Arc<Rounds>,
    seeds: SeedResolver,
    me: SocketAddr,
    census: watch::Receiver<Census>,
) {
    let mut changes = seeds.changes();
    let began = Instant::now();
    let mut fanout = 1_usize;
    loop {
        changes.mark_unchanged();
        let spared = seeds.spared.locked().clone();
        let known: BTreeSet<SocketAddr> = {
            let census = census.borrow();
            let living = census.iter().filter(|(info, _)| info.phase != Phase::Dead);
            living.map(|(info, _)| info.peer).collect()
        };
        let mut missing = Vec::new();
        for seed in seeds.addresses().into_iter().filter(|seed| *seed != me) {
            // The rounds take over once a seed's state is known.
            if !rounds.state.locked().table.has_state_at(seed) && !spared.contains(&seed) {
                let is_early = began.elapsed() < DATAGRAMS_FIRST_FOR;
                missing.push((seed, if is_early { Carrier::Datagrams } else { Carrier::Connection }));
            }
        }
        // One seed's answer names the others, so most nodes of a cluster that starts need only one.
        for (seed, carrier) in fastrand::choose_multiple(missing.iter(), fanout.min(missing.len())) {
            rounds.exchange(*seed, *carrier);
        }
        fanout = fanout.saturating_mul(2);
        let alone = known.iter().all(|addr| *addr == me);
        let pause = if alone { INTERVAL_WHEN_ALONE } else { INTERVAL_WHEN_JOINED };
        // Wake early to contact a newly resolved address.
        let _ = periodic::timeout(pause, changes.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ip_seeds_are_available_while_names_resolve() {
        let seeds =
            SeedResolver::start(["seed.invalid:7400", "10.0.0.2:7400", "[::1]:7400"].map(str::to_owned));
        let addresses = ["10.0.0.2:7400", "[::1]:7400"].map(|text| text.parse().expect("an address"));
        assert_eq!(seeds.addresses(), BTreeSet::from(addresses));
        assert_eq!(seeds.snapshot()[0].resolution, SeedResolution::Pending);
    }

    #[tokio::test]
    async fn keeps_addresses_on_dns_timeout_but_not_on_nxdomain() {
        let seeds = SeedResolver::start(["10.0.0.2:7400".to_owned()]);
        let known = seeds.snapshot();
        let publish = resolution_setter(seeds.resolved.clone(), 0);
        publish(SeedResolution::NoNameServer);
        assert_eq!(seeds.snapshot(), known);
        publish(SeedResolution::NoAddress);
        publish(SeedResolution::NoNameServer);
        assert_eq!(seeds.snapshot()[0].resolution, SeedResolution::NoNameServer);
    }
}
