//! Keeps the members of a merged session at the session's owner, because they may work on the same files.

use super::{ATTEMPTS_MAX, Placement};
use crate::permits::Room;
use proto::id::{NodeRef, RouteId};
use ringway_config::{Route, ServedRoutes};
use ringway_runtime::MutexExt;

/// Returns the members of `merged` that must share a host: its stdio routes without state, if there are several.
pub fn colocated_members(merged: &Route, served: &ServedRoutes) -> Vec<RouteId> {
    let routes = merged.members.iter().filter_map(|member| served.by_id(RouteId::from_path(&member.route)));
    let stateless = routes.filter(|route| route.command().is_some() && !route.keeps_state());
    let members = Vec::from_iter(stateless.map(|route| route.id));
    if members.len() > 1 { members } else { Vec::new() }
}

impl Placement {
    pub(crate) fn configure_colocation(&self, served: &ServedRoutes) {
        *self.colocated.locked() = served.iter().flat_map(|route| colocated_members(route, served)).collect();
    }

    pub(crate) fn is_colocated(&self, route: RouteId) -> bool {
        self.colocated.locked().contains(&route)
    }

    /// Returns the nodes that seem to have less room for one of `members` than another node has for all. A slow disk counts
    /// as almost no room.
    pub async fn fuller_nodes(&self, members: &[RouteId]) -> Vec<NodeRef> {
        // A load without routes may date from before its node had joined.
        let (nodes, loads) = self.survey(&[]);
        let blank = nodes.into_iter().zip(loads).skip(1).filter(|(_, load)| load.routes.is_empty());
        for (node, _) in Vec::from_iter(blank.take(ATTEMPTS_MAX)) {
            self.refresh(node).await;
        }

        let (nodes, loads) = self.survey(&[]);
        let rooms = loads.iter().map(|load| {
            let room = members.iter().map(|route| load.room(*route).unwrap_or(Room::Full)).max();
            (room == Some(Room::Full), load.has_slow_disk, room)
        });
        let best = rooms.clone().min();
        nodes.into_iter().zip(rooms).filter(|(_, room)| Some(*room) > best).map(|(node, _)| node).collect()
    }
}
