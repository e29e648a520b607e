//! A node's listen addresses, and the address that it advertises to peers.

use super::raw::{ConfigErrors, Located};
use std::net::SocketAddr;

const PEER_PORT: u16 = 7400;

/// This node's peer address as configured. It is resolved at startup.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum OwnAddress {
    Literal(SocketAddr),
    /// A host name and port.
    #[display("{_0}:{_1}")]
    Named(String, u16),
    /// The local address that routes to the seeds, with this port.
    #[display("this host's own address, port {_0}")]
    Detected(u16),
}

impl OwnAddress {
    /// Returns whether other machines can reach this address.
    pub fn is_exposed(&self) -> bool {
        match self {
            Self::Literal(addr) => !addr.ip().is_loopback(),
            Self::Named(host, _) => !is_loopback(host),
            Self::Detected(_) => true,
        }
    }
}

/// The addresses as the user has written them.
pub(super) struct AddressSettings {
    pub(super) listen: Option<Located<String>>,
    pub(super) peer: Option<Located<String>>,
    pub(super) advertise: Option<Located<String>>,
    pub(super) admin: Option<Located<String>>,
}

pub(super) struct Addresses {
    pub(super) listen: SocketAddr,
    pub(super) peer: OwnAddress,
    pub(super) advertise: Option<OwnAddress>,
    pub(super) admin: SocketAddr,
}

/// Who can reach the node, which decides whether it may run without a cluster secret.
pub(super) enum Exposure {
    /// Only this machine.
    Loopback,
    /// Clients or operators on other machines, but no other node.
    Alone,
    /// Other nodes, at this address.
    Exposed(String),
}

impl Addresses {
    pub(super) fn read(
        settings: AddressSettings,
        seeds: &[String],
        has_secret: bool,
        errors: &mut ConfigErrors,
    ) -> Option<Self> {
        let AddressSettings { listen, peer, advertise, admin } = settings;
        let listen = parse_address("listen", listen, 8080, errors);
        let admin = parse_address("admin", admin, 9400, errors);
        let peer = match peer {
            Some(setting) => own_address("peer", &setting, errors),
            None if has_secret
                && advertise.is_none()
                && !seeds.iter().all(|seed| is_loopback(host_of(seed))) =>
            {
                Some(OwnAddress::Detected(PEER_PORT))
            }
            None => Some(OwnAddress::Literal(([127, 0, 0, 1], PEER_PORT).into())),
        };
        let advertise = match advertise {
            Some(setting) => Some(own_address("advertise", &setting, errors)?),
            None => None,
        };
        let advertise = match (&advertise, &peer) {
            // Nobody can connect to 0.0.0.0.
            (Some(OwnAddress::Literal(addr)), _) | (None, Some(OwnAddress::Literal(addr)))
                if addr.ip().is_unspecified() =>
            {
                Some(OwnAddress::Detected(addr.port()))
            }
            _ => advertise,
        };
        Some(Self { listen: listen?, peer: peer?, advertise, admin: admin? })
    }

    pub(super) fn exposure(&self, seeds: &[String]) -> Exposure {
        let for_nodes = [Some(&self.peer), self.advertise.as_ref()];
        if let Some(address) = for_nodes.into_iter().flatten().find(|address| address.is_exposed()) {
            return Exposure::Exposed(address.to_string());
        }
        match [self.listen, self.admin].iter().find(|addr| !addr.ip().is_loopback()) {
            None => Exposure::Loopback,
            Some(_) if seeds.is_empty() => Exposure::Alone,
            Some(addr) => Exposure::Exposed(addr.to_string()),
        }
    }
}

fn parse_address(
    key: &str,
    raw: Option<Located<String>>,
    port: u16,
    errors: &mut ConfigErrors,
) -> Option<SocketAddr> {
    let Some(setting) = raw else { return Some(([127, 0, 0, 1], port).into()) };
    let parsed = setting.value.parse();
    if parsed.is_err() {
        errors.add(
            setting.location,
            format!("{key} {:?} is not an address such as 0.0.0.0:{port} or [::1]:{port}", setting.value),
        );
    }
    parsed.ok()
}

fn own_address(key: &str, setting: &Located<String>, errors: &mut ConfigErrors) -> Option<OwnAddress> {
    if let Ok(addr) = setting.value.parse() {
        return Some(OwnAddress::Literal(addr));
    }
    let named = setting.value.rsplit_once(':').and_then(|(host, port)| {
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        // A host that ends in a number is a mistyped IP address.
        let last = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
        let is_host = host.chars().all(is_name) && last.contains(|c: char| !c.is_ascii_digit());
        port.parse().ok().filter(|_| is_host).map(|port| OwnAddress::Named(host.to_owned(), port))
    });
    if named.is_none() {
        let message = format!(
            "{key} {:?} is neither an address such as 10.0.0.1:{PEER_PORT} nor this host's name with a port, such \
             as gateway-1:{PEER_PORT}",
            setting.value
        );
        errors.add(setting.location, message);
    }
    named
}

/// Returns the host of `HOST:PORT`.
fn host_of(seed: &str) -> &str {
    seed.rsplit_once(':').map_or(seed, |(host, _)| host.trim_matches(['[', ']']))
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.parse().is_ok_and(|addr: std::net::IpAddr| addr.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read([listen, peer, advertise]: [&str; 3], seeds: &[&str]) -> Result<Addresses, ConfigErrors> {
        let mut errors = ConfigErrors::default();
        let raw =
            |value: &str| (!value.is_empty()).then(|| Located { value: value.to_owned(), location: None });
        let seeds: Vec<_> = seeds.iter().map(|seed| (*seed).to_owned()).collect();
        let settings =
            AddressSettings { listen: raw(listen), peer: raw(peer), advertise: raw(advertise), admin: None };
        let read = Addresses::read(settings, &seeds, true, &mut errors);
        read.filter(|_| errors.0.is_empty()).ok_or(errors)
    }

    fn known(addr: &str) -> OwnAddress {
        OwnAddress::Literal(addr.parse().expect("an address"))
    }

    #[test]
    fn remote_seeds_enable_address_detection() {
        let found = OwnAddress::Detected(7400);
        for (peer, seeds, expected) in [
            ("", &[][..], (known("127.0.0.1:7400"), None)),
            ("", &["127.0.0.1:7401", "localhost:7402", "[::1]:7403"], (known("127.0.0.1:7400"), None)),
            ("", &["ringway:7400"], (found.clone(), None)),
            ("0.0.0.0:7500", &["ringway:7400"], (known("0.0.0.0:7500"), Some(OwnAddress::Detected(7500)))),
            ("[::]:7400", &[], (known("[::]:7400"), Some(found))),
            ("gw-1.example:7400", &[], (OwnAddress::Named("gw-1.example".to_owned(), 7400), None)),
        ] {
            let read = read(["", peer, ""], seeds).expect("valid");
            assert_eq!((read.peer, read.advertise), expected, "{peer} {seeds:?}");
        }
    }

    #[test]
    fn mistyped_ip_is_not_taken_as_host_name() {
        for invalid in ["10.0.0:7400", "10.0.0.256:7400", "gw 1:7400", "gw-1", ":7400", "gw-1:port", "7400"] {
            let message = read(["", invalid, ""], &[]).map(|_| ()).expect_err(invalid).to_string();
            assert!(message.contains(invalid), "{message}");
        }
    }

    #[test]
    fn secret_is_needed_only_if_peers_can_connect() {
        let exposure = |addresses, seeds: &[&str]| {
            let seeds_owned: Vec<_> = seeds.iter().map(|seed| (*seed).to_owned()).collect();
            match read(addresses, seeds).expect("valid").exposure(&seeds_owned) {
                Exposure::Loopback => "loopback".to_owned(),
                Exposure::Alone => "alone".to_owned(),
                Exposure::Exposed(address) => address,
            }
        };
        assert_eq!(exposure(["", "", ""], &["127.0.0.1:7401"]), "loopback");
        assert_eq!(exposure(["0.0.0.0:8080", "", ""], &[]), "alone");
        assert_eq!(exposure(["0.0.0.0:8080", "", ""], &["127.0.0.1:7401"]), "0.0.0.0:8080");
        assert_eq!(exposure(["", "10.0.0.1:7400", ""], &[]), "10.0.0.1:7400");
        assert_eq!(exposure(["", "", "gw-1:7400"], &[]), "gw-1:7400");
        assert!(exposure(["", "", ""], &["ringway:7400"]).contains("own address"));
    }
}
