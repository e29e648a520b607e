//! How [placement](super::Placement) learns the peers' loads: roughly from announcements, and exactly by a query.

use super::{Load, Neighbors, Placement};
use proto::id::NodeRef;
use ringway_cluster::Cluster;
use ringway_cluster::announcements::{Announcement, Values};
use ringway_cluster::queries::{Channel, Query, Responder};
use ringway_decisions::ring::Position;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Asks a node for its present load.
#[derive(Serialize, Deserialize)]
pub struct GetServerLoad;

impl Query for GetServerLoad {
    type Answer = Load;
    const NAME: &'static str = "Load";
    const CHANNEL: Channel = Channel::Link;
}

impl Responder<GetServerLoad> for Placement {
    async fn respond(&self, _: GetServerLoad) -> Option<Load> {
        Some(self.answer())
    }
}

/// A node's [`Load`], as JSON.
struct AnnouncedLoad(Arc<str>);

impl Announcement for AnnouncedLoad {
    fn write(&self, values: &mut Values) {
        values.set("room", &self.0);
    }

    fn read(values: &Values) -> Option<Self> {
        Some(Self(values.get("room")?.into()))
    }
}

impl Neighbors for Cluster {
    fn announce(&self, load: String) {
        Cluster::announce(self, &AnnouncedLoad(load.into()));
    }

    fn announced(&self, node: NodeRef) -> Option<Arc<str>> {
        self.announced_by(node).map(|AnnouncedLoad(load)| load)
    }

    fn successors(&self, key: &[u8]) -> Vec<NodeRef> {
        let topology = self.topology();
        let nodes = topology.ring.successors(Position::for_key(key));
        nodes.filter(|node| !topology.succession.has_verdict(*node)).collect()
    }
}
