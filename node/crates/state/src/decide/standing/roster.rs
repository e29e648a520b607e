//! The part of a node's standing that is stored on disk.

use proto::id::{NodeName, NodeRef};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// The cluster membership that a node persists across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Roster {
    #[serde(rename = "members")]
    pub(crate) peers: Vec<(NodeName, NodeRef)>,
    /// The openers of stored sessions, if those incarnations have ended or will end with this process.
    pub(crate) ended: Vec<NodeRef>,
    /// The other nodes that have neither drained nor been replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) expected: Vec<NodeName>,
    /// The last addresses of the expected nodes. A roster from before 0.8.0 lacks this field and the next three.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) addresses: Vec<(NodeName, SocketAddr)>,
    /// The dead nodes that are expected again once this node has a peer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) excused: Vec<NodeName>,
    /// The nodes that are no longer expected, the earliest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) former: Vec<NodeName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) place: Option<Place>,
    /// The nodes that have drained recently.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) drained: Vec<NodeName>,
    /// The nodes whose recent drain is not known to have finished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) interrupted: Vec<NodeName>,
    /// Whether the node had not reached its cluster yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_blank: bool,
    /// See [`Standing::has_lost_peer`](super::Standing::has_lost_peer).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_lost_peer: bool,
}

/// Where a node ran, and where it looked for its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) address: SocketAddr,
    pub(crate) seeds: BTreeSet<String>,
}
