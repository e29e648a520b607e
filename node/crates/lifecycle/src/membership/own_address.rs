//! Determines this node's address for its peers when the configuration gives a host name or no address.

use crate::timers::{RESOLVE_RETRY, RESOLVE_TIMEOUT, SEEDS_TIMEOUT};
use anyhow::{Context, bail};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use ringway_config::{
    Arrival, Config, OwnAddress, PeerAddresses, foreign_peer_remedy, is_own_ip, on_all_interfaces,
};
use ringway_gossip::SeedResolver;
use ringway_resolver as resolver;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use tokio::time::Instant;

/// Returns the address to listen on for peers, and the address to advertise if one is configured.
pub async fn find_own_address(config: &Config) -> anyhow::Result<(SocketAddr, Option<SocketAddr>)> {
    let seeds = config.seeds.as_slice();
    match &config.for_peers {
        PeerAddresses::Same(peer) => Ok((select_address("peer", peer, None, seeds).await?, None)),
        PeerAddresses::Separate { peer, advertise } => {
            let is_peer_ipv4 = match peer {
                OwnAddress::Literal(addr) => Some(addr.is_ipv4()),
                OwnAddress::Named(..) | OwnAddress::Detected(_) => None,
            };
            let peer = select_address("peer", peer, None, seeds).await?;
            Ok((peer, Some(select_address("advertise", advertise, is_peer_ipv4, seeds).await?)))
        }
        PeerAddresses::Advertised(advertise) => {
            let advertise = select_address("advertise", advertise, None, seeds).await?;
            Ok((find_arrival(advertise, config.peers_behind_proxy).peer(advertise), Some(advertise)))
        }
        PeerAddresses::Derived(advertise) => {
            let advertise = select_address("peer", advertise, None, seeds).await?;
            Ok((widest_free_address(advertise), Some(advertise)))
        }
    }
}

/// Returns all interfaces, so that peers with other seeds reach this node too. Returns only `own` if the port is in use
/// at another address of this host.
fn widest_free_address(own: SocketAddr) -> SocketAddr {
    let all = on_all_interfaces(own);
    let Err(error) = TcpListener::bind(all) else { return all };
    tracing::warn!(%error, "can't listen for peers at {all}, so this node listens only at {own}: set peer to keep that");
    own
}

fn find_arrival(advertise: SocketAddr, peers_behind_proxy: bool) -> Arrival {
    if !is_own_ip(advertise.ip()) {
        return Arrival::Forwarded;
    }
    if peers_behind_proxy {
        return Arrival::LocalProxy;
    }
    let Err(error) = TcpListener::bind(advertise) else { return Arrival::Direct };
    tracing::warn!(
        %error,
        "can't listen at the advertised address {advertise}, so this node listens at {}: if a proxy on this host \
         connects the two, set peers_behind_proxy; otherwise advertise a free port",
        Arrival::LocalProxy.peer(advertise)
    );
    Arrival::LocalProxy
}

async fn select_address(
    key: &str,
    configured: &OwnAddress,
    is_ipv4: Option<bool>,
    seeds: &[String],
) -> anyhow::Result<SocketAddr> {
    let matches_family = |ip: &IpAddr| is_ipv4.is_none_or(|is_ipv4| ip.is_ipv4() == is_ipv4);
    let (named, port) = match configured {
        OwnAddress::Literal(addr) => return Ok(*addr),
        OwnAddress::Named(host, port) => (resolved_own_ip(key, host, *port).await?, *port),
        OwnAddress::Detected(port) => (None, *port),
    };

    let ip = match named {
        Some(ip) => ip,
        None => detect_address(matches_family, seeds).await.with_context(|| {
            format!(
                "can't tell this host's address for other nodes: set advertise to it, such as 10.0.0.1:{port}"
            )
        })?,
    };
    let addr = SocketAddr::new(ip, port);
    tracing::info!(%addr, "found this node's peer address ({key})");
    Ok(addr)
}

/// Resolves this host's own name. Returns `None` if it resolves only to loopback addresses.
async fn resolved_own_ip(key: &str, host: &str, port: u16) -> anyhow::Result<Option<IpAddr>> {
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let mut has_warned = false;
    let addresses: BTreeSet<IpAddr> = loop {
        let found = resolver::resolve_addresses(host, port).await;
        let why = match found.map(|all| all.iter().map(SocketAddr::ip).collect::<BTreeSet<_>>()) {
            Ok(addresses) if !addresses.is_empty() => break addresses,
            Ok(_) => io::ErrorKind::NotFound.into(),
            Err(error) => error,
        };
        if Instant::now() >= deadline {
            return Err(why).with_context(|| format!("{key}: the name {host} has no address"));
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(host, error = %why, "waiting for the host name in {key} to resolve");
        }
        tokio::time::sleep(RESOLVE_RETRY).await;
    };
    chosen_address(key, host, port, &addresses, is_own_ip)
}

/// Picks this host's address from those that its name resolves to.
fn chosen_address(
    key: &str,
    host: &str,
    port: u16,
    addresses: &BTreeSet<IpAddr>,
    is_own: impl Fn(IpAddr) -> bool,
) -> anyhow::Result<Option<IpAddr>> {
    // Debian gives a host's own name the address 127.0.1.1.
    if !host.eq_ignore_ascii_case("localhost") && addresses.iter().all(IpAddr::is_loopback) {
        return Ok(None);
    }

    // A name shared by several nodes resolves to all their addresses.
    if let Some(own) = addresses.iter().find(|ip| is_own(**ip)) {
        return Ok(Some(*own));
    }
    match addresses.first() {
        Some(only) if addresses.len() == 1 && key == "advertise" => Ok(Some(*only)),
        Some(only) if addresses.len() == 1 => {
            let remedy = foreign_peer_remedy(SocketAddr::new(*only, port));
            bail!("{key}: the name {host} has the address {only}, which is not this host's; {remedy}")
        }
        _ => {
            let others: Vec<_> = addresses.iter().map(ToString::to_string).collect();
            bail!("{key}: the name {host} has the address {}, which is not this host's", others.join(", "))
        }
    }
}

/// Returns this host's only address, or else the source address of its route to the seeds.
async fn detect_address(
    matches_family: impl Fn(&IpAddr) -> bool,
    seeds: &[String],
) -> anyhow::Result<IpAddr> {
    let own: BTreeSet<IpAddr> = interface_addresses()?.into_iter().filter(&matches_family).collect();
    if own.len() <= 1 {
        return own.first().copied().context("it has only loopback addresses in the IP version of `peer`");
    }

    let seeds = SeedResolver::start(seeds.iter().cloned());
    let mut changes = seeds.changes();
    let deadline = Instant::now() + SEEDS_TIMEOUT;
    loop {
        let sources = seeds.addresses().into_iter().filter_map(|seed| source_address_for(seed).ok());
        let sources: BTreeSet<IpAddr> =
            sources.filter(|ip| !ip.is_loopback() && matches_family(ip)).collect();
        if !sources.is_empty() {
            return only_address(&sources);
        }
        if seeds.snapshot().is_empty()
            || !matches!(tokio::time::timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
        {
            return only_address(&own);
        }
    }
}

/// Returns the only address, preferring IPv4. Fails if the choice is ambiguous.
fn only_address(addresses: &BTreeSet<IpAddr>) -> anyhow::Result<IpAddr> {
    let is_ipv4 = addresses.iter().any(IpAddr::is_ipv4);
    let mut same = addresses.iter().filter(|ip| ip.is_ipv4() == is_ipv4);
    match (same.next(), same.next()) {
        (Some(only), None) => Ok(*only),
        _ => {
            let all: Vec<_> = addresses.iter().map(ToString::to_string).collect();
            bail!("it has several: {}", all.join(", "))
        }
    }
}

/// Returns the source address that the system would use to reach `to`, without sending anything.
fn source_address_for(to: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((on_all_interfaces(to).ip(), 0))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns this host's addresses, except loopback and link-local ones.
fn interface_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let all = getifaddrs()?.filter(|interface| {
        interface.flags.contains(InterfaceFlags::IFF_UP)
            && !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK)
    });
    let ips = all.filter_map(|interface| {
        let address = interface.address?;
        let ipv4 = address.as_sockaddr_in().map(|addr| IpAddr::V4(addr.ip()));
        ipv4.or_else(|| address.as_sockaddr_in6().map(|addr| IpAddr::V6(addr.ip())))
    });

    let is_link_local = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    Ok(ips.filter(|ip| !is_link_local(ip)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(configured: &[&str]) -> BTreeSet<IpAddr> {
        configured.iter().map(|ip| ip.parse().expect("an address")).collect()
    }

    #[test]
    fn picks_address_only_if_unambiguous() {
        for (addresses, chosen_address) in [
            (&["10.0.0.1"][..], Some("10.0.0.1")),
            (&["10.0.0.1", "fd00::1", "fd00::2"], Some("10.0.0.1")),
            (&["fd00::1"], Some("fd00::1")),
            (&["10.0.0.1", "192.168.0.1"], None),
            (&["fd00::1", "fd00::2"], None),
        ] {
            let found = only_address(&ips(addresses)).ok();
            assert_eq!(found, chosen_address.map(|ip| ip.parse().expect("an address")), "{addresses:?}");
        }
    }

    #[test]
    fn host_name_resolves_to_address_reachable_by_peers() {
        for (key, host, addresses, expected) in [
            ("peer", "localhost", &["127.0.0.1"][..], Ok(Some("127.0.0.1"))),
            ("peer", "gateway-1", &["127.0.1.1"], Ok(None)),
            ("peer", "ringway", &["10.0.0.1", "10.0.0.2"], Ok(Some("10.0.0.2"))),
            ("peer", "behind-nat", &["192.0.2.1"], Err(())),
            ("advertise", "behind-nat", &["192.0.2.1"], Ok(Some("192.0.2.1"))),
            ("advertise", "ringway", &["10.0.0.1", "10.0.0.3"], Err(())),
        ] {
            let is_own = |ip: IpAddr| ip.is_loopback() || ip.to_string() == "10.0.0.2";
            let found = chosen_address(key, host, 7400, &ips(addresses), is_own).map_err(|_| ());
            let expected = expected.map(|ip| ip.map(|ip| ip.parse().expect("an address")));
            assert_eq!(found, expected, "{key} {host}");
        }
    }

    #[test]
    fn local_proxy_keeps_the_advertised_address() {
        let free = SocketAddr::from(([127, 0, 0, 1], 0));
        let proxy = TcpListener::bind(free).expect("a free port");
        assert_eq!(find_arrival(proxy.local_addr().expect("a bound socket"), false), Arrival::LocalProxy);
        assert_eq!(find_arrival(free, true), Arrival::LocalProxy, "the proxy may start after the node");
        assert_eq!(find_arrival(free, false), Arrival::Direct);
    }

    #[test]
    fn derived_address_listens_everywhere_unless_a_neighbor_has_the_port() {
        let free = SocketAddr::from(([127, 0, 0, 1], 0));
        assert!(widest_free_address(free).ip().is_unspecified());
        let neighbor = TcpListener::bind(free).expect("a free port");
        let own = SocketAddr::from(([127, 0, 0, 2], neighbor.local_addr().expect("a bound socket").port()));
        assert_eq!(widest_free_address(own), own);
    }

    #[test]
    fn source_address_towards_loopback_is_loopback() {
        let towards = source_address_for(([127, 0, 0, 1], 7400).into()).expect("a socket");
        assert!(towards.is_loopback());
    }
}
