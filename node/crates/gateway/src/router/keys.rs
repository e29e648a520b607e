//! Keeps an affinity key of a stdio route at the node that has served it, and with that at its process.

use super::Router;
use crate::routed_request::{Affinity, RoutedRequest};
use proto::id::NodeRef;
use ringway_config::Route;
use ringway_decisions::ring::Position;
use ringway_host::KeyNode;

impl Router {
    pub(super) fn key_node_of(&self, request: &RoutedRequest) -> Option<KeyNode> {
        let Affinity::Key(position) = request.affinity else { return None };
        self.host.key_node(&request.route, position)
    }

    /// Returns the node that has served a key lately, unless that node has left the ring.
    pub(super) fn bound_node(&self, route: &Route, position: Position) -> Option<NodeRef> {
        let tag = self.host.key_node(route, position)?.get()?;
        self.cluster.topology().ring.nodes().iter().copied().find(|node| node.tag == tag)
    }

    pub(super) fn key_owner(&self, route: &Route, position: Position) -> Option<NodeRef> {
        self.bound_node(route, position).or_else(|| self.cluster.topology().ring.owner(position))
    }
}
