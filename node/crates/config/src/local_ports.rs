//! Decides which TCP ports of the node's machine its sandboxed servers can't use.

use super::{Auth, Config, Route, ServerAddress, Upstream, is_own_ip};
use ringway_text::join_list;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

impl Config {
    /// Returns the ports of the node, which has bound `listen` and `admin`, and those of its routes' local servers.
    pub fn closed_ports(&self, listen: SocketAddr, admin: SocketAddr) -> BTreeSet<u16> {
        let mut ports = self.local_server_ports();
        ports.extend([listen.port(), admin.port()]);
        ports
    }

    /// Returns the closed ports at which a process gets more than a caller with the same credentials.
    pub fn unguarded_ports(&self, listen: SocketAddr) -> BTreeSet<u16> {
        let has_local_route = listen.ip().is_loopback()
            && self.routes.iter().any(|route| route.auth.is_none() && !route.is_public);
        let mut ports = self.local_server_ports();
        ports.extend((has_local_route || self.trusts_local_header()).then_some(listen.port()));
        ports
    }

    fn local_server_ports(&self) -> BTreeSet<u16> {
        let servers = self.routes.iter().flat_map(|route| &route.upstreams).filter_map(Upstream::server);
        servers.filter_map(|server| local_port(server.url.server())).collect()
    }

    fn trusts_local_header(&self) -> bool {
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        self.routes.iter().any(|route| matches!(route.auth.as_deref(), Some(Auth::Header(_))))
            && self.trusted_proxies.iter().any(|proxies| loopback.iter().any(|ip| proxies.contains(ip)))
    }

    /// Returns an error if a server could pose as any caller, on a system that can't close the node's port.
    pub(super) fn check_trusted_servers(&self) -> Option<String> {
        let is_undecided = |route: &Route| {
            route.command().is_some_and(|command| {
                command.is_sandboxed && !command.allowed_paths.ports.contains(&self.listen.port())
            })
        };
        let paths =
            join_list(self.routes.iter().filter(|route| is_undecided(route)).map(|route| &route.path));
        (self.trusts_local_header() && !paths.is_empty()).then(|| {
            format!(
                "auth trusts a header from this machine, and before Linux 6.7 the servers of {paths} could pose as any \
                 user: use tokens or API keys, or name only other machines in trusted_proxies; to accept that risk, add \
                 ports = [{}] to these routes",
                self.listen.port()
            )
        })
    }
}

fn local_port(server: &ServerAddress) -> Option<u16> {
    let ServerAddress::Tcp { address, .. } = server else { return None };
    let (host, port) = address.rsplit_once(':')?;
    let is_own = address.parse::<SocketAddr>().is_ok_and(|address| is_own_ip(address.ip()))
        || nix::unistd::gethostname().is_ok_and(|name| name.eq_ignore_ascii_case(host));
    if server.is_local() || is_own { port.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use crate::{ConfigErrors, Flags, load};

    #[test]
    fn closes_the_node_and_its_local_servers() -> Result<(), ConfigErrors> {
        let routes = "[[route]]\npath = '/a'\nupstream = ['http://localhost:3000/a', 'http://[::1]:3001/a', 'http://far:3002/a']";
        let (listen, admin) = (([0, 0, 0, 0], 80).into(), ([127, 0, 0, 1], 90).into());
        for (top, unguarded) in [
            ("", &[3000, 3001][..]),
            ("auth.header = 'U'", &[80, 3000, 3001]),
            ("auth.header = 'U'\ntrusted_proxies = '10.0.0.1'", &[3000, 3001]),
        ] {
            let config = load(Some(("node.toml".as_ref(), &format!("{top}\n{routes}"))), Flags::default())?;
            assert_eq!(config.closed_ports(listen, admin), [80, 90, 3000, 3001].into());
            assert_eq!(Vec::from_iter(config.unguarded_ports(listen)), unguarded, "{top}");
        }
        Ok(())
    }
}
