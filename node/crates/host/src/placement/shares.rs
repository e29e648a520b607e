//! Consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam, 2018), without IO or a clock.
//!
//! A node's *share* of a set of servers is proportional to its memory limit. Two sets count for a route: its own
//! servers, so that heavy routes spread, and its *class*, so that many small routes do. The movable routes form one
//! class, and all others the second.

use crate::permits::Room;
use proto::id::RouteId;
use serde::{Deserialize, Serialize};

/// A multiple of a share, in eighths. The gap between the two keeps new servers from being moved.
#[derive(Clone, Copy)]
enum Bound {
    Start = 9,
    Stay = 10,
}

/// What a node tells its peers about its servers. Its JSON is part of the wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Orders the reports of one node.
    pub(crate) version: u64,
    /// The memory limit in MiB, or 0 if it is unknown.
    pub(crate) capacity: u32,
    /// The number of servers and the room, for each route that the node can run.
    pub(crate) routes: Vec<(RouteId, u32, Room)>,
    /// The free memory in MiB. Only in the answer to a peer, because each change would be gossiped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) free: Option<u64>,
    /// Whether the disk with the servers' states and homes is slow or down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_slow_disk: bool,
}

impl Load {
    pub(super) fn room(&self, route: RouteId) -> Option<Room> {
        self.routes.iter().find(|(id, ..)| *id == route).map(|(.., room)| *room)
    }

    pub(super) fn has_room(&self, route: RouteId) -> bool {
        self.room(route).is_some_and(|room| room != Room::Full)
    }

    pub(super) fn add(&mut self, route: RouteId, change: i32) {
        if let Some((_, servers, _)) = self.routes.iter_mut().find(|(id, ..)| *id == route) {
            *servers = servers.saturating_add_signed(change);
        }
    }

    /// Counts the servers of some routes. Returns `None` if the node can run none of those.
    pub(super) fn servers(&self, routes: &[RouteId]) -> Option<u64> {
        let selected = self.routes.iter().filter(|(id, ..)| routes.contains(id));
        selected.map(|(_, servers, _)| u64::from(*servers)).reduce(|sum, servers| sum + servers)
    }
}

/// Returns the peer with room for the route and the most free memory, if that is more than `own_free`.
pub(super) fn roomiest<T>(peers: Vec<(T, Load)>, route: RouteId, own_free: u64) -> Option<T> {
    let roomier = peers.into_iter().filter(|(_, load)| load.has_room(route) && load.free > Some(own_free));
    roomier.max_by_key(|(_, load)| load.free).map(|(peer, _)| peer)
}

/// The shares of one route, among nodes in ring order.
pub(super) struct Shares<'a> {
    pub(super) nodes: &'a [Load],
    pub(super) route: RouteId,
    pub(super) class: &'a [RouteId],
}

impl Shares<'_> {
    /// Returns the nodes that can run the route, in the order in which a new server prefers them. Nodes without
    /// `wanted` room come late, and only full nodes come after those with a slow disk.
    pub(super) fn rank(&self, wanted: Room) -> Vec<usize> {
        let (is_over, nodes) = (self.is_over_with_another(1), self.nodes.iter().enumerate());
        let keys = nodes.filter_map(|(node, load)| {
            let room = load.room(self.route)?.max(wanted);
            Some((room == Room::Full, load.has_slow_disk, room, is_over[node], node))
        });
        let mut keys = Vec::from_iter(keys);
        keys.sort_unstable();
        keys.into_iter().map(|(.., node)| node).collect()
    }

    /// Returns by how many servers the first node exceeds its bound, and a node that can take one of the route's.
    ///
    /// A move lowers the excess of the class, or else lowers that of the route and keeps the former. So moves end.
    pub(super) fn surplus(&self) -> Option<(u64, usize)> {
        if self.nodes[0].has_slow_disk {
            return None; // the node has no share, but slowness stops no server
        }
        let [of_class, of_route] = [self.class, &[self.route]].map(|routes| {
            self.nodes[0].servers(routes).unwrap_or(0).saturating_sub(self.bounds(routes, Bound::Stay, 0)[0])
        });
        let is_over = self.is_over_with_another(0);
        let has_room = |node: &usize| self.nodes[*node].room(self.route) == Some(Room::Ample);
        let target = (1..self.nodes.len()).filter(has_room).min_by_key(|node| is_over[*node])?;
        let surplus = match is_over[target] {
            (false, false) => of_class.max(of_route),
            (false, true) => of_class,
            (true, _) => 0,
        };
        (surplus > 0 && self.nodes[0].servers(&[self.route]) > Some(0)).then_some((surplus, target))
    }

    /// Returns for each node whether another server would exceed its bound for the class, and for the route.
    fn is_over_with_another(&self, new_servers: u64) -> Vec<(bool, bool)> {
        let is_over = |routes: &[RouteId]| {
            let bounds = self.nodes.iter().zip(self.bounds(routes, Bound::Start, new_servers));
            Vec::from_iter(
                bounds.map(|(load, bound)| load.servers(routes).is_none_or(|count| count >= bound)),
            )
        };
        is_over(self.class).into_iter().zip(is_over(&[self.route])).collect()
    }

    fn bounds(&self, routes: &[RouteId], bound: Bound, new_servers: u64) -> Vec<u64> {
        let is_weighted = self.nodes.iter().all(|load| load.capacity > 0);
        let has_fast_disk =
            self.nodes.iter().any(|load| !load.has_slow_disk && load.servers(routes).is_some());
        let counted = |load: &Load| load.servers(routes).filter(|_| !(load.has_slow_disk && has_fast_disk));
        let weight = |load: &Load| match counted(load) {
            Some(_) if is_weighted => u64::from(load.capacity),
            Some(_) => 1,
            None => 0,
        };
        let servers = self.nodes.iter().filter_map(counted).sum::<u64>() + new_servers;
        let divisor = 8 * self.nodes.iter().map(weight).sum::<u64>().max(1);
        let bound_of = |load| servers.saturating_mul(bound as u64 * weight(load)).div_ceil(divisor);
        self.nodes.iter().map(bound_of).collect()
    }
}
