//! What a node announces about itself through gossip.

use super::Phase;
use crate::id::{NodeName, NodeRef, Zone};
use std::net::SocketAddr;
use std::time::Duration;

/// The major and minor version of the earliest release that can be in one cluster with this one.
pub const OLDEST_RELEASE: [u32; 2] = [0, 8];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    pub name: NodeName,
    pub node: NodeRef,
    pub phase: Phase,
    /// The address for clients.
    pub listen: SocketAddr,
    /// The address for other nodes.
    pub peer: SocketAddr,
    /// The address of the admin API.
    pub admin: SocketAddr,
    pub version: String,
    pub zone: Option<Zone>,
    /// The silence after which the node may be taken over, if it asks for more than the protocol's timeout.
    pub takeover_after: Option<Duration>,
}

/// Returns the leading numbers of a release, in the order in which releases compare.
pub fn version_numbers(version: &str) -> impl Iterator<Item = u32> {
    version.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse().ok())
}

impl NodeInfo {
    /// Returns whether the node's release precedes [`OLDEST_RELEASE`], or is unreadable.
    pub fn is_outdated(&self) -> bool {
        version_numbers(&self.version).lt(OLDEST_RELEASE)
    }

    /// Describes a node that serves clients, peers and operators at one address, as in tests and simulations.
    pub fn at(name: NodeName, node: NodeRef, phase: Phase, address: SocketAddr) -> Self {
        Self {
            name,
            node,
            phase,
            listen: address,
            peer: address,
            admin: address,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            zone: None,
            takeover_after: None,
        }
    }
}
