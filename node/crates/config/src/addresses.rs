//! Derives a node's addresses from its settings, and refuses settings with which no cluster can form.
//!
//! Only the peer port ever opens to the network by default, and only with a cluster secret. Names stay unresolved here.

#[cfg(test)]
mod combinations;
mod local_only;
mod peer;

pub use local_only::LocalOnly;
pub use peer::{
    Arrival, OwnAddress, PeerAddresses, closed_seed_remedy, foreign_peer_remedy, is_own_ip, on_all_interfaces,
};

use super::raw::{ConfigErrors, Located};
use local_only::Cause;
use std::net::{IpAddr, SocketAddr};

const PEER_PORT: u16 = 7400;

const SECRET_REMEDY: &str = "run `ringway secret > cluster.key`, copy the file to every node, and name it with \
    `--secret-file cluster.key` or secret_file, or set RINGWAY_SECRET to its text";
const CLIENTS_SHUT_OUT: &str = "other nodes can reach this node, but clients on other machines can't: set \
    `--listen 0.0.0.0:8080`, or set listen to 127.0.0.1:8080 if all clients are local";

/// The addresses as the user has written them.
pub(super) struct AddressSettings {
    pub(super) listen: Option<Located<String>>,
    pub(super) peer: Option<Located<String>>,
    pub(super) advertise: Option<Located<String>>,
    pub(super) admin: Option<Located<String>>,
}

/// What else decides a node's addresses.
pub(super) struct AddressContext<'a> {
    pub(super) seeds: &'a [String],
    pub(super) has_secret: bool,
    pub(super) peers_behind_proxy: bool,
    pub(super) is_own: &'a dyn Fn(IpAddr) -> bool,
}

pub(super) struct Addresses {
    pub(super) listen: SocketAddr,
    pub(super) for_peers: PeerAddresses,
    pub(super) admin: SocketAddr,
    pub(super) local_only: Option<LocalOnly>,
    pub(super) warnings: Vec<String>,
}

impl Addresses {
    /// The result is valid only if `errors` stays empty.
    pub(super) fn derive(
        settings: AddressSettings,
        context: &AddressContext<'_>,
        errors: &mut ConfigErrors,
    ) -> Option<Self> {
        let is_listen_default = settings.listen.is_none();
        let listen = parse_address("listen", settings.listen, 8080, errors);
        let admin = parse_address("admin", settings.admin, 9400, errors);
        let peer = settings.peer.map_or(Some(None), |peer| own_address("peer", &peer, errors).map(Some));
        let advertise = match settings.advertise {
            Some(setting) => Some(own_address("advertise", &setting, errors)?),
            None => None,
        };

        let are_seeds_local = context.seeds.iter().all(|seed| is_loopback(host_of(seed)));
        let for_peers = PeerAddresses::derive(peer?, advertise, context.has_secret && !are_seeds_local);
        let addresses = Self {
            listen: listen?,
            admin: admin?,
            local_only: local_only(&for_peers, context),
            warnings: warnings(&for_peers, is_listen_default, context),
            for_peers,
        };
        if let Some(refusal) = addresses.refusal(context) {
            errors.add(None, refusal);
        }
        Some(addresses)
    }

    /// Returns an address at which other machines reach the client port or the admin port.
    pub(super) fn exposed_http_address(&self) -> Option<SocketAddr> {
        [self.listen, self.admin].into_iter().find(|addr| !addr.ip().is_loopback())
    }

    fn refusal(&self, context: &AddressContext<'_>) -> Option<String> {
        if !context.has_secret
            && let Some(address) = self.address_that_needs_secret(context.seeds)
        {
            return Some(format!(
                "other nodes may reach this one ({address}), so it needs a cluster secret: {SECRET_REMEDY}"
            ));
        }

        // A name may stand for this machine, so the node asks again once it has resolved its seeds.
        let seeds: Vec<_> = context.seeds.iter().map(|seed| seed.parse().ok()).collect::<Option<_>>()?;
        self.local_only?.refusal(&seeds, context.is_own)
    }

    fn address_that_needs_secret(&self, seeds: &[String]) -> Option<String> {
        let mut for_peers = self.for_peers.peer().into_iter().chain(self.for_peers.advertise());
        if let Some(address) = for_peers.find(|address| address.is_exposed()) {
            return Some(address.to_string());
        }
        if seeds.is_empty() {
            return None; // a single node generates its own secret
        }
        self.exposed_http_address().map(|addr| addr.to_string())
    }
}

fn local_only(for_peers: &PeerAddresses, context: &AddressContext<'_>) -> Option<LocalOnly> {
    let cause = if !context.has_secret {
        Cause::NoSecret
    } else if for_peers.dialed().is_exposed() || context.peers_behind_proxy {
        return None; // each host's proxy may forward a loopback address to another host
    } else if for_peers.advertise().is_some() {
        Cause::LoopbackAdvertise
    } else {
        Cause::LoopbackPeer
    };
    Some(LocalOnly { cause, port: for_peers.dialed().port() })
}

/// Warns of settings that work only with a proxy on this host.
fn warnings(for_peers: &PeerAddresses, is_listen_default: bool, context: &AddressContext<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    let dialed = for_peers.dialed();
    if !dialed.is_exposed() {
        return warnings;
    }

    if let Some(peer) = for_peers.peer()
        && !peer.is_exposed()
        && !context.peers_behind_proxy
    {
        warnings.push(format!(
            "other nodes dial {dialed}, but this node listens only at {peer}: remove `--peer`, or set \
             peers_behind_proxy if a proxy on this host connects the two"
        ));
    }
    if is_listen_default {
        warnings.push(CLIENTS_SHUT_OUT.to_owned());
    }
    warnings
}

fn parse_address(
    key: &str,
    raw: Option<Located<String>>,
    port: u16,
    errors: &mut ConfigErrors,
) -> Option<SocketAddr> {
    let Some(setting) = raw else { return Some(([127, 0, 0, 1], port).into()) };
    let parsed = parse_http_address(&setting.value);
    if parsed.is_none() {
        errors.add(
            setting.location,
            format!("{key} {:?} is not an address such as 0.0.0.0:{port} or [::1]:{port}", setting.value),
        );
    }
    parsed
}

/// Parses the value of `listen` or `admin`.
pub(super) fn parse_http_address(text: &str) -> Option<SocketAddr> {
    text.to_ascii_lowercase().replace("localhost:", "127.0.0.1:").parse().ok()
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

pub(super) fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|addr: IpAddr| addr.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(
        [listen, peer, advertise]: [&str; 3],
        seeds: &[&str],
        has_secret: bool,
    ) -> Result<Addresses, ConfigErrors> {
        let mut errors = ConfigErrors::default();
        let raw =
            |value: &str| (!value.is_empty()).then(|| Located { value: value.to_owned(), location: None });
        let seeds: Vec<_> = seeds.iter().map(|seed| (*seed).to_owned()).collect();
        let settings =
            AddressSettings { listen: raw(listen), peer: raw(peer), advertise: raw(advertise), admin: None };
        let context =
            AddressContext { seeds: &seeds, has_secret, peers_behind_proxy: false, is_own: &|_| false };
        let read = Addresses::derive(settings, &context, &mut errors);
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
            ("0.0.0.0:7500", &["ringway:7400"], (known("0.0.0.0:7500"), Some(OwnAddress::Detected(7500)))),
            ("[::]:7400", &[], (known("[::]:7400"), Some(found))),
            ("gw-1.example:7400", &[], (OwnAddress::Named("gw-1.example".to_owned(), 7400), None)),
        ] {
            let read = read(["", peer, ""], seeds, true).expect("valid").for_peers;
            assert_eq!(
                (read.peer(), read.advertise()),
                (Some(&expected.0), expected.1.as_ref()),
                "{peer} {seeds:?}"
            );
        }
        let derived = read([""; 3], &["ringway:7400"], true).expect("valid").for_peers;
        assert_eq!(derived, PeerAddresses::Derived(OwnAddress::Detected(7400)));
    }

    #[test]
    fn mistyped_ip_is_not_taken_as_host_name() {
        for invalid in ["10.0.0:7400", "10.0.0.256:7400", "gw 1:7400", "gw-1", ":7400", "gw-1:port", "7400"] {
            let message = read(["", invalid, ""], &[], true).map(|_| ()).expect_err(invalid).to_string();
            assert!(message.contains(invalid), "{message}");
        }
    }

    #[test]
    fn secret_is_needed_only_if_peers_can_connect() {
        for (addresses, seeds, reason) in [
            (["", "", ""], &["127.0.0.1:7401"][..], None),
            (["0.0.0.0:8080", "", ""], &[], None),
            (["0.0.0.0:8080", "", ""], &["127.0.0.1:7401"], Some("0.0.0.0:8080")),
            (["", "10.0.0.1:7400", ""], &[], Some("10.0.0.1:7400")),
            (["", "", "gw-1:7400"], &[], Some("gw-1:7400")),
            (["", "", ""], &["10.0.0.2:7400"], Some("10.0.0.2:7400")),
            (["", "", ""], &["may-be-local:7401"], None),
        ] {
            let refusal = read(addresses, seeds, false).err().map(|errors| errors.to_string());
            assert_eq!(refusal.is_some(), reason.is_some(), "{addresses:?} {seeds:?}");
            if let Some((refusal, reason)) = refusal.zip(reason) {
                assert!(refusal.contains(reason) && refusal.contains("--secret-file"), "{refusal}");
            }
        }
    }
}
