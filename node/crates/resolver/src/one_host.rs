//! Gives a name the same addresses at every node.
//!
//! Nodes know replicas and seeds by their addresses. A host would count several times if its own node saw it at a loopback
//! address, or if nodes chose different versions of IP.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Debian and Ubuntu give a host's own name this address in `/etc/hosts`.
const OWN_NAME_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// The address at which other nodes reach this one.
#[derive(Clone, Copy, Debug)]
pub struct OwnIp(pub IpAddr);

impl Default for OwnIp {
    fn default() -> Self {
        Self(Ipv4Addr::LOCALHOST.into())
    }
}

impl OwnIp {
    /// Splits the addresses of `host` into the sets that lead to the same servers, none of them empty. Every node puts the
    /// same set first: that of the cluster's version of IP, and for this host's own name, the address that others see.
    pub fn alternatives(self, host: &str, addresses: BTreeSet<SocketAddr>) -> Vec<BTreeSet<SocketAddr>> {
        let mut public = BTreeSet::new();
        if !self.0.is_loopback() && is_own_name(host, &addresses) {
            public.extend(addresses.iter().map(|address| SocketAddr::new(self.0, address.port())));
        }
        let (same_version, other_version) =
            addresses.into_iter().partition(|address| address.is_ipv4() == self.0.is_ipv4());
        [public, same_version, other_version].into_iter().filter(|set| !set.is_empty()).collect()
    }
}

/// Returns whether the loopback `addresses` of a name stand for this host. Another loopback name, such as that of a sidecar,
/// means a different host at each node.
fn is_own_name(host: &str, addresses: &BTreeSet<SocketAddr>) -> bool {
    let first_label = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let is_host_name = || {
        let own = nix::unistd::gethostname().unwrap_or_default();
        first_label(host) != "localhost" && first_label(host) == first_label(&own.to_string_lossy())
    };
    addresses.iter().all(|address| address.ip().is_loopback())
        && (addresses.iter().any(|address| address.ip() == OWN_NAME_ADDRESS) || is_host_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_prefers_the_same_addresses() {
        let parse = |ips: &str| {
            BTreeSet::from_iter(ips.split(' ').map(|ip| SocketAddr::new(ip.parse().expect(ip), 80)))
        };
        for (own, found, expected) in [
            ("10.0.0.1", "10.0.0.2 10.0.0.3", &["10.0.0.2 10.0.0.3"][..]),
            ("10.0.0.1", "10.0.0.2 fd00::2", &["10.0.0.2", "fd00::2"]),
            ("fd00::1", "10.0.0.2 fd00::2", &["fd00::2", "10.0.0.2"]),
            ("10.0.0.1", "fd00::2", &["fd00::2"]),
            ("10.0.0.1", "127.0.1.1", &["10.0.0.1", "127.0.1.1"]),
            ("fd00::1", "127.0.1.1", &["fd00::1", "127.0.1.1"]),
            ("10.0.0.1", "127.0.0.1 ::1", &["127.0.0.1", "::1"]),
            ("127.0.0.1", "127.0.1.1", &["127.0.1.1"]),
        ] {
            let alternatives =
                OwnIp(own.parse().expect(own)).alternatives("not-this-host.test", parse(found));
            assert_eq!(alternatives, Vec::from_iter(expected.iter().copied().map(parse)), "{found} at {own}");
        }
    }
}
