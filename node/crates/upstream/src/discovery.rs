//! Resolves an upstream's name to addresses, each of which is a replica with its own sessions.

use super::http::dial::ResolvedAddress;
use crate::timers::{AAAA_TIMEOUT, ADDRESS_PROBE_TIMEOUT, RESOLVE_TIMEOUT, TTL_MAX, TTL_MIN};
use ringway_resolver::{self as resolver, DnsResolver, OwnIp, Service};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The addresses that a name currently resolves to.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Resolution {
    /// Sorted, since DNS varies the order.
    pub(super) resolved: Vec<ResolvedAddress>,
    /// SRV priorities, relative to the most preferred record.
    pub(super) priorities: BTreeMap<SocketAddr, u16>,
    pub(super) refresh_in: Duration,
}

/// Returns whether the host in `host:port` is a name rather than an IP address.
pub(super) fn is_host_name(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_err()
}

/// Resolves one upstream's name repeatedly, remembering which of its [alternatives](OwnIp::alternatives) works.
#[derive(Debug, Default)]
pub(super) struct Resolver {
    own_ip: OwnIp,
    /// For each host with alternatives, an address of the one that is in use.
    chosen: BTreeMap<String, SocketAddr>,
    /// The addresses that have failed recently.
    pub(super) failing: BTreeSet<SocketAddr>,
}

impl Resolver {
    pub(super) fn new(own_ip: OwnIp) -> Self {
        Self { own_ip, ..Self::default() }
    }

    /// Resolves `host:port`. A host that starts with an underscore, such as `_mcp._tcp.example.com`, is resolved
    /// through SRV records.
    pub(super) async fn resolve(&mut self, address: &str) -> io::Result<Resolution> {
        let (host, port) = address.rsplit_once(':').unwrap_or((address, "80"));
        let port = port.parse().map_err(io::Error::other)?;
        let lookup = async {
            if host.starts_with('_') {
                return self.resolve_srv(host).await;
            }
            let (addresses, refresh_in) = match resolve_addresses(host, port, self.needs_ipv6(host)).await {
                Ok(found) => found,
                // Fall back to the system's other sources, such as mDNS.
                Err(error) => (resolver::resolve_addresses(host, port).await.map_err(|_| error)?, TTL_MAX),
            };
            let resolved = self
                .choose(host, addresses)
                .await
                .into_iter()
                .map(|address| ResolvedAddress { address, host: None });
            Ok(Resolution { resolved: resolved.collect(), priorities: BTreeMap::new(), refresh_in })
        };

        let found =
            timeout(RESOLVE_TIMEOUT, lookup).await.map_err(|_| io::Error::other("DNS query timed out"))??;
        if found.resolved.is_empty() { Err(io::Error::other("the name has no address")) } else { Ok(found) }
    }

    /// Resolves SRV records of all priorities, so that the list does not change when a server fails or recovers.
    async fn resolve_srv(&mut self, host: &str) -> io::Result<Resolution> {
        let answer = DnsResolver::from_system()?.services(host).await?;
        let mut refresh_in = clamped_ttl(answer.valid_until);
        let mut targets = JoinSet::new();
        for Service { priority, host: name, port } in answer.records {
            let needs_ipv6 = self.needs_ipv6(&name);
            targets.spawn(async move {
                let found = resolve_addresses(&name, port, needs_ipv6).await.ok()?; // skip a target that is being removed
                Some((priority, name, found))
            });
        }

        let targets: BTreeSet<_> = targets.join_all().await.into_iter().flatten().collect();
        self.chosen.retain(|host, _| targets.iter().any(|(_, name, _)| name == host));
        let best_priority = targets.first().map_or(0, |(priority, ..)| *priority);
        let (mut resolved, mut priorities) = (BTreeMap::new(), BTreeMap::new());
        for (priority, name, (addresses, valid_for)) in targets {
            refresh_in = refresh_in.min(valid_for);
            for address in self.choose(&name, addresses).await {
                let host: Arc<str> = format!("{}:{}", name.trim_end_matches('.'), address.port()).into();
                resolved.entry(address).or_insert(ResolvedAddress { address, host: Some(host) });
                priorities.entry(address).or_insert(priority - best_priority);
            }
        }
        Ok(Resolution { resolved: resolved.into_values().collect(), priorities, refresh_in })
    }

    fn needs_ipv6(&self, host: &str) -> bool {
        self.chosen.get(host).is_some_and(SocketAddr::is_ipv6)
    }

    /// Keeps one alternative, since a server may listen on only one. That is the first that accepts, and it stays in use
    /// until only another one accepts.
    async fn choose(&mut self, host: &str, addresses: BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
        let mut alternatives = self.own_ip.alternatives(host, addresses);
        if alternatives.len() <= 1 {
            return alternatives.pop().unwrap_or_default();
        }

        // The addresses change, so the former choice is known by its kind.
        let kind = |address: &SocketAddr| (address.is_ipv4(), address.ip().is_loopback());
        let former = self.chosen.get(host).map(kind);
        if let Some(index) = alternatives.iter().position(|set| set.first().map(kind) == former) {
            alternatives[..=index].rotate_right(1);
            if !alternatives[0].is_subset(&self.failing) {
                return alternatives.swap_remove(0);
            }
        }

        for alternative in &alternatives {
            if let Some(address) = first_to_accept(alternative).await {
                self.chosen.insert(host.to_owned(), address);
                return alternative.clone();
            }
        }
        alternatives.swap_remove(0)
    }
}

/// Resolves a host from the hosts file or else DNS. Also returns the TTL.
async fn resolve_addresses(
    host: &str,
    port: u16,
    needs_ipv6: bool,
) -> io::Result<(BTreeSet<SocketAddr>, Duration)> {
    if let Some(listed) = resolver::lookup_hosts_file(host, port) {
        return Ok((listed, TTL_MAX));
    }

    let resolver = DnsResolver::from_system()?;
    let ipv4_only = async {
        tokio::time::sleep(AAAA_TIMEOUT).await;
        resolver.ipv4_addresses(host).await
    };

    let answer = tokio::select! {
        biased;
        both = resolver.addresses(host) => both?,
        Ok(ipv4) = ipv4_only, if !needs_ipv6 => ipv4,
    };
    let addresses = answer.records.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
    Ok((addresses, clamped_ttl(answer.valid_until)))
}

fn clamped_ttl(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now()).clamp(TTL_MIN, TTL_MAX)
}

async fn first_to_accept(addresses: &BTreeSet<SocketAddr>) -> Option<SocketAddr> {
    let mut probes = JoinSet::new();
    for &address in addresses {
        probes.spawn(async move {
            let connected = timeout(ADDRESS_PROBE_TIMEOUT, TcpStream::connect(address)).await;
            connected.is_ok_and(|connected| connected.is_ok()).then_some(address)
        });
    }

    loop {
        if let Ok(Some(address)) = probes.join_next().await? {
            return Some(address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[test]
    fn ip_literal_is_not_a_host_name() {
        for (address, expected) in
            [("mcp.example:80", true), ("localhost:80", true), ("10.0.0.1:80", false), ("[::1]:80", false)]
        {
            assert_eq!(is_host_name(address), expected, "{address}");
        }
    }

    #[tokio::test]
    async fn picks_address_family_that_accepts() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let listening = listener.local_addr().expect("a bound socket");
        let other = SocketAddr::from(([0, 0, 0, 0, 0, 0, 0, 1], listening.port()));
        let mut resolver = Resolver::default();
        assert_eq!(resolver.choose("a", [listening, other].into()).await, [listening].into());

        resolver.chosen.insert("a".into(), other);
        assert_eq!(resolver.choose("a", [listening, other].into()).await, [other].into(), "a choice is kept");
        resolver.failing.insert(other);
        assert_eq!(
            resolver.choose("a", [listening, other].into()).await,
            [listening].into(),
            "until it fails"
        );
        let both = BTreeSet::from([listening, SocketAddr::from(([127, 0, 0, 2], listening.port()))]);
        assert_eq!(resolver.choose("a", both.clone()).await, both);
    }

    #[cfg(target_os = "linux")] // other systems have only one loopback address
    #[tokio::test]
    async fn own_name_stays_loopback_if_only_that_accepts() {
        let listener = TcpListener::bind("127.0.1.1:0").await.expect("a port");
        let listening = listener.local_addr().expect("a bound socket");
        // No connection to a multicast address succeeds, or leaves the host.
        let public = SocketAddr::from(([224, 0, 0, 1], listening.port()));
        let choose = async || Resolver::new(OwnIp(public.ip())).choose("a", [listening].into()).await;
        assert_eq!(choose().await, [listening].into());
        drop(listener);
        assert_eq!(choose().await, [public].into());
    }

    #[tokio::test]
    async fn resolves_localhost() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("a bound socket").port();
        let found =
            Resolver::default().resolve(&format!("localhost:{port}")).await.expect("every machine has it");
        assert!(found.resolved.iter().all(|resolved| resolved.address.ip().is_loopback()), "{found:?}");
        // An empty label fails without a query to a name server.
        assert!(Resolver::default().resolve("no-such-name..invalid:80").await.is_err());
    }
}
