//! Finds the servers behind an upstream's name. Each of its addresses is a replica of its own, with its own sessions.

use super::http::dial::Place;
use crate::shared::names::{self, dns, name};
use hickory_resolver::proto::rr::RData;
use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{net::TcpStream, task::JoinSet, time::timeout};

/// How long an answer of DNS counts: as long as its time to live says, within these bounds. Asking sooner than an hour's
/// says is cheap, as the network's own resolver remembers it.
const KEPT_MIN: Duration = Duration::from_secs(1);
const KEPT_MAX: Duration = Duration::from_secs(5);
/// Beyond this the answer is awaited in vain, mostly.
const LOOK_UP_TIME_MAX: Duration = Duration::from_secs(5);
/// Connecting to a server that listens takes a round trip.
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);

/// What a name stands for now.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Found {
    /// Sorted, since DNS gives them in another order each time.
    pub(super) places: Vec<Place>,
    pub(super) again_in: Duration,
}

/// Whether this `host:port` has a name, and no address.
pub(super) fn is_name(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_err()
}

/// Looks up `host:port`. A host that begins with an underscore has SRV records, such as `_mcp._tcp.example.com`: each names
/// a server and its port.
pub(super) async fn look_up(address: &str) -> io::Result<Found> {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "80"));
    let port = port.parse().map_err(io::Error::other)?;
    let looking = async {
        if host.starts_with('_') {
            return by_srv(host).await;
        }
        match by_dns(host, port).await {
            Ok(found) => Ok(found),
            // Names may come from elsewhere: mDNS, or another source of the system's.
            Err(error) => by_system(host, port).await.map_err(|_| error),
        }
    };
    let found =
        timeout(LOOK_UP_TIME_MAX, looking).await.map_err(|_| io::Error::other("DNS does not answer"))??;
    if found.places.is_empty() { Err(io::Error::other("the name has no address")) } else { Ok(found) }
}

async fn by_dns(host: &str, port: u16) -> io::Result<Found> {
    let answer = dns()?.lookup_ip(name(host)?).await.map_err(io::Error::other)?;
    let again_in = kept_for(answer.valid_until());
    let addresses = answer.iter().map(|ip| SocketAddr::new(ip, port)).collect();
    Ok(Found { places: places(one_family(addresses).await), again_in })
}

async fn by_system(host: &str, port: u16) -> io::Result<Found> {
    let addresses = names::addresses(host, port).await?;
    Ok(Found { places: places(one_family(addresses).await), again_in: KEPT_MAX })
}

/// The servers of the lowest priority number: others are for when these are gone (RFC 2782).
async fn by_srv(host: &str) -> io::Result<Found> {
    let resolver = dns()?;
    let answer = resolver.srv_lookup(name(host)?).await.map_err(io::Error::other)?;
    let mut again_in = kept_for(answer.valid_until());
    let records = answer.answers().iter().filter_map(|record| {
        let RData::SRV(srv) = &record.data else { return None };
        Some(srv)
    });
    let records: Vec<_> = records.collect();
    let first = records.iter().map(|srv| srv.priority).min();
    let mut all = Vec::new();
    for srv in records.into_iter().filter(|srv| Some(srv.priority) == first) {
        let name = srv.target.to_ascii();
        let Ok(found) = by_dns(&name, srv.port).await else { continue }; // one of several may be on its way out
        again_in = again_in.min(found.again_in);
        let host: Arc<str> = format!("{}:{}", name.trim_end_matches('.'), srv.port).into();
        all.extend(found.places.into_iter().map(|place| Place { host: Some(host.clone()), ..place }));
    }
    all.sort_by_key(|place| place.address);
    all.dedup_by_key(|place| place.address);
    Ok(Found { places: all, again_in })
}

fn kept_for(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now()).clamp(KEPT_MIN, KEPT_MAX)
}

fn places(addresses: BTreeSet<SocketAddr>) -> Vec<Place> {
    addresses.into_iter().map(|address| Place { address, host: None }).collect()
}

/// Where a name has addresses of both families, each server has one of each, and may listen at only one. The family that
/// can be connected to first is used.
async fn one_family(mut addresses: BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
    let has_both = addresses.iter().any(SocketAddr::is_ipv4) && addresses.iter().any(SocketAddr::is_ipv6);
    if has_both {
        let mut probes = JoinSet::new();
        for address in addresses.iter().copied() {
            probes.spawn(async move {
                let connected = timeout(PROBE_TIME_MAX, TcpStream::connect(address)).await;
                connected.is_ok_and(|connected| connected.is_ok()).then_some(address)
            });
        }
        let mut first = None;
        while let (None, Some(probed)) = (first, probes.join_next().await) {
            first = probed.ok().flatten();
        }
        let is_ipv6 = first.is_some_and(|address| address.is_ipv6());
        addresses.retain(|address| address.is_ipv6() == is_ipv6);
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[test]
    fn an_address_is_no_name() {
        for (address, expected) in
            [("mcp.example:80", true), ("localhost:80", true), ("10.0.0.1:80", false), ("[::1]:80", false)]
        {
            assert_eq!(is_name(address), expected, "{address}");
        }
    }

    #[tokio::test]
    async fn of_two_families_the_one_that_answers_is_used() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let own = listener.local_addr().expect("it is bound");
        let other = SocketAddr::from(([0, 0, 0, 0, 0, 0, 0, 1], own.port()));
        assert_eq!(one_family(BTreeSet::from([own, other])).await, BTreeSet::from([own]));
        let both = BTreeSet::from([own, SocketAddr::from(([127, 0, 0, 2], own.port()))]);
        assert_eq!(one_family(both.clone()).await, both);
    }

    #[tokio::test]
    async fn this_machines_own_name_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("it is bound").port();
        let found = look_up(&format!("localhost:{port}")).await.expect("every machine has it");
        assert!(found.places.iter().all(|place| place.address.ip().is_loopback()), "{found:?}");
        // An empty label fails without a query to a name server.
        assert!(look_up("no-such-name..invalid:80").await.is_err());
    }
}
