//! The addresses for other nodes: their defaults, and the remedies if nobody reaches them.

use super::{PEER_PORT, is_loopback};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

const LOCAL_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), PEER_PORT);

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

    pub fn port(&self) -> u16 {
        match self {
            Self::Literal(addr) => addr.port(),
            Self::Named(_, port) | Self::Detected(port) => *port,
        }
    }
}

/// Where a node listens for other nodes, and which address they dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerAddresses {
    Same(OwnAddress),
    Separate {
        peer: OwnAddress,
        advertise: OwnAddress,
    },
    /// Only `advertise` is known before the start. [`Arrival::peer`] gives the address to listen at.
    Advertised(OwnAddress),
    /// Neither is set. The node advertises this address, which depends on the seeds, and listens on all interfaces.
    Derived(OwnAddress),
}

impl PeerAddresses {
    pub(super) fn derive(
        peer: Option<OwnAddress>,
        advertise: Option<OwnAddress>,
        joins_other_hosts: bool,
    ) -> Self {
        // Nobody can connect to 0.0.0.0.
        let advertise = match advertise.as_ref().or(peer.as_ref()) {
            Some(OwnAddress::Literal(addr)) if addr.ip().is_unspecified() => {
                Some(OwnAddress::Detected(addr.port()))
            }
            _ => advertise,
        };
        match (peer, advertise) {
            (Some(peer), Some(advertise)) => Self::Separate { peer, advertise },
            (Some(peer), None) => Self::Same(peer),
            (None, Some(advertise)) if advertise.is_exposed() => Self::Advertised(advertise),
            (None, Some(advertise)) => Self::Separate { peer: OwnAddress::Literal(LOCAL_PEER), advertise },
            (None, None) if joins_other_hosts => Self::Derived(OwnAddress::Detected(PEER_PORT)),
            (None, None) => Self::Same(OwnAddress::Literal(LOCAL_PEER)),
        }
    }

    /// Returns the address to listen at, unless it follows from `advertise`.
    pub fn peer(&self) -> Option<&OwnAddress> {
        match self {
            Self::Same(peer) | Self::Separate { peer, .. } => Some(peer),
            Self::Advertised(_) | Self::Derived(_) => None,
        }
    }

    /// Returns the address that other nodes dial, unless it is the one to listen at.
    pub fn advertise(&self) -> Option<&OwnAddress> {
        match self {
            Self::Same(_) => None,
            Self::Separate { advertise, .. } | Self::Advertised(advertise) | Self::Derived(advertise) => {
                Some(advertise)
            }
        }
    }

    pub fn dialed(&self) -> &OwnAddress {
        match self {
            Self::Same(dialed)
            | Self::Separate { advertise: dialed, .. }
            | Self::Advertised(dialed)
            | Self::Derived(dialed) => dialed,
        }
    }
}

/// How connections to the advertised address arrive at the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// The address is this host's.
    Direct,
    /// A proxy on this host has the address.
    LocalProxy,
    /// NAT or a proxy elsewhere has the address, and may change the port.
    Forwarded,
}

impl Arrival {
    /// Returns the address to listen at.
    pub fn peer(self, advertise: SocketAddr) -> SocketAddr {
        match self {
            Self::Direct => on_all_interfaces(advertise),
            Self::LocalProxy => LOCAL_PEER,
            Self::Forwarded => on_all_interfaces(SocketAddr::new(advertise.ip(), PEER_PORT)),
        }
    }
}

/// Returns the wildcard address with the same family and port.
pub fn on_all_interfaces(addr: SocketAddr) -> SocketAddr {
    let any: IpAddr =
        if addr.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, addr.port())
}

/// Returns whether this host has the address.
pub fn is_own_ip(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns the remedy for a seed at whose address nothing listens.
pub fn closed_seed_remedy(seed: SocketAddr) -> String {
    if seed.ip().is_loopback() {
        return "start that node".to_owned();
    }
    format!("start that node, or if it is running, set `--peer {}` there", on_all_interfaces(seed))
}

/// Returns the remedy for a `peer` that this host does not have.
pub fn foreign_peer_remedy(peer: SocketAddr) -> String {
    format!("behind NAT, set `--peer {} --advertise {peer}`", on_all_interfaces(peer))
}
