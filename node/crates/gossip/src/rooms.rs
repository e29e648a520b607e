//! Gossip about each node's room for servers, as an opaque string. Versions before 0.5.0 only pass this key on.

use super::nodes;
use chitchat::{Chitchat, NodeState};
use proto::id::{ClusterName, NodeRef};
use std::collections::HashMap;
use std::sync::Arc;

const ROOM: &str = "room";

pub type Rooms = HashMap<NodeRef, Arc<str>>;

pub(super) fn announce(own_state: &mut NodeState, room: &str) {
    own_state.set(ROOM, room);
}

pub(super) fn collect_all(chitchat: &Chitchat, cluster: &ClusterName) -> Arc<Rooms> {
    let all = chitchat.node_states().iter().filter_map(|(id, state)| {
        let room = state.get(ROOM)?;
        let (info, _) = nodes::parse_node(cluster, id, state)?;
        Some((info.node, room.into()))
    });
    Arc::new(all.collect())
}
