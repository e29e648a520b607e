//! Chooses the node at which a server starts. Sessions stay with their owners.
//!
//! Gossip only suggests a peer. Before a server goes there, the peer is asked for its present [`Load`], and its permits
//! have the last word. [`shares`] decides, and the [`balancer`] moves running servers.

mod balancer;
mod cluster;
mod colocated;
mod outgrown;
mod shares;
#[cfg(test)]
mod tests;

pub use cluster::GetServerLoad;
pub use colocated::colocated_members;
pub(crate) use shares::Load;

use crate::permits::{Permits, Priority, Room};
use crate::process::{Overrun, Spawner};
use crate::timers::LOAD_REPORT_TIMEOUT;
use outgrown::OutgrownStates;
use proto::id::{NodeRef, RouteId};
use proto::wire::StateId;
use ringway_cluster::queries::{Nodes, Wait};
use ringway_config::ChildCommand;
use ringway_runtime::MutexExt;
use ringway_state::States;
use shares::Shares;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::sync::{Arc, Mutex, OnceLock};

/// How many nodes one start is offered to, so that it can't circle among full nodes.
pub(crate) const ATTEMPTS_MAX: usize = 4;

/// What placement needs from the cluster.
pub trait Neighbors: Debug + Send + Sync {
    /// Gossips this node's load.
    fn announce(&self, load: String);

    /// Returns what a peer has gossiped, if that has arrived yet.
    fn announced(&self, node: NodeRef) -> Option<Arc<str>>;

    /// Returns the nodes in ring order, from the position of `key`.
    fn successors(&self, key: &[u8]) -> Vec<NodeRef>;
}

#[derive(Debug)]
pub struct Placement {
    permits: Arc<Permits>,
    spawner: Arc<dyn Spawner>,
    states: Arc<States>,
    nodes: Nodes,
    neighbors: Arc<dyn Neighbors>,
    routes: Mutex<BTreeMap<String, Arc<ChildCommand>>>,
    /// This node's latest report.
    reported: Mutex<Load>,
    peers: Mutex<HashMap<NodeRef, PeerLoad>>,
    outgrown: Mutex<OutgrownStates>,
    /// The [`colocated_members`] of all merged routes.
    colocated: Mutex<HashSet<RouteId>>,
    /// The routes whose servers this node leaves to its peers.
    unproven: Mutex<HashSet<RouteId>>,
}

#[derive(Debug, Default)]
struct PeerLoad {
    load: Load,
    /// The routes of the servers that this node has sent to the peer since that report.
    sent: Vec<RouteId>,
    /// Whether any report has had a route. Those of a joining node have none.
    has_offered: bool,
}

impl Placement {
    pub(crate) fn new(
        permits: Arc<Permits>,
        spawner: Arc<dyn Spawner>,
        states: Arc<States>,
        nodes: Nodes,
        neighbors: Arc<dyn Neighbors>,
    ) -> Self {
        let (routes, reported, peers, outgrown, colocated, unproven) = Default::default();
        Self {
            permits,
            spawner,
            states,
            nodes,
            neighbors,
            routes,
            reported,
            peers,
            outgrown,
            colocated,
            unproven,
        }
    }

    pub(crate) fn configure(&self, routes: BTreeMap<String, Arc<ChildCommand>>) {
        *self.routes.locked() = routes;
    }

    /// Sets whether the route's servers start at this node only if no peer can run them.
    pub fn leave_to_peers(&self, route: RouteId, is_left: bool) {
        let mut unproven = self.unproven.locked();
        _ = if is_left { unproven.insert(route) } else { unproven.remove(&route) };
    }

    fn is_left_to_peers(&self, route: RouteId) -> bool {
        let routes = self.routes.locked();
        let configured = routes.iter().find(|(path, _)| RouteId::from_path(path) == route);
        let cannot_start = configured.is_some_and(|(path, command)| {
            (command.package.is_some() && self.spawner.lacks_package(command))
                || self.fails_only_here(path, command)
        });
        cannot_start || self.unproven.locked().contains(&route)
    }

    /// Returns whether a command has just failed to start at this node, while a peer offers to run it. A failure that a
    /// caller's values may have caused says nothing about the node.
    pub(crate) fn fails_only_here(&self, route: &str, command: &ChildCommand) -> bool {
        self.spawner.is_cooling_down(route, command)
            && !command.depends_on_caller()
            && self.has_room_elsewhere(RouteId::from_path(route))
    }

    /// Returns whether any peer seems to have room for a call's server.
    pub fn has_room_elsewhere(&self, route: RouteId) -> bool {
        self.peers.locked().values().any(|peer| peer.load.has_room(route))
    }

    /// Returns the first node that has room and is within its share: this node, and then the ring from `key` on.
    /// Returns `None` if no node but the `tried` ones is known to have room.
    pub async fn choose(
        &self,
        route: RouteId,
        key: &[u8],
        priority: Priority,
        tried: &[NodeRef],
    ) -> Option<NodeRef> {
        let (wanted, least) =
            if priority.is_urgent() { (Room::Free, Room::Evictable) } else { (Room::Ample, Room::Ample) };
        let (class, mut excluded, mut asked) = (self.class(route), tried.to_vec(), Vec::new());
        for peer in self.peers_to_ask_first(route) {
            self.refresh(peer).await;
        }
        loop {
            let (nodes, loads) = self.survey(key);
            let is_fresh = |index: usize| index == 0 || asked.contains(&nodes[index]);
            let best =
                Shares { nodes: &loads, route, class: &class }.rank(wanted).into_iter().find(|index| {
                    let has_room = loads[*index].room(route) <= Some(least);
                    // A call is not refused on hearsay.
                    let may_ask = asked.len() < ATTEMPTS_MAX && (has_room || priority.is_urgent());
                    !excluded.contains(&nodes[*index]) && if is_fresh(*index) { has_room } else { may_ask }
                })?;

            let node = nodes[best];
            if is_fresh(best) {
                self.peers.locked().entry(node).and_modify(|peer| peer.sent.push(route));
                return Some(node);
            }
            asked.push(node);
            if !self.refresh(node).await {
                excluded.push(node);
            }
        }
    }

    /// Returns the peers whose room gossip may not show yet, since they or this node have just joined.
    fn peers_to_ask_first(&self, route: RouteId) -> Vec<NodeRef> {
        let needs_any_peer = self.is_left_to_peers(route) && !self.has_room_elsewhere(route);
        let has_offered = |node| self.peers.locked().get(&node).is_some_and(|peer| peer.has_offered);
        let others = self.states.network().others().into_iter();
        let wanted = others.filter(|peer| needs_any_peer || (peer.is_active && !has_offered(peer.node)));
        wanted.map(|peer| peer.node).take(ATTEMPTS_MAX).collect()
    }

    /// Records that a state's server has started at this node. `overrun` is set if a limit ends the server.
    pub(crate) fn record_start(&self, id: StateId, overrun: Arc<OnceLock<Overrun>>) {
        self.outgrown.locked().record_start(id, overrun);
    }

    /// Returns a peer with more free memory, if this node ran out of memory for the state's latest server. Shares don't
    /// apply, because they assume a server of typical size.
    pub(crate) async fn roomier_peer(
        &self,
        route: RouteId,
        id: StateId,
        tried: &[NodeRef],
    ) -> Option<NodeRef> {
        if !self.outgrown.locked().contains(id) {
            return None;
        }
        let (nodes, loads) = self.survey(&id.0);
        let mut peers = Vec::from_iter(nodes.into_iter().zip(loads).skip(1));
        peers.retain(|(node, load)| !tried.contains(node) && load.room(route).is_some());
        peers.sort_by_key(|(_, load)| (load.room(route), Reverse(load.capacity)));

        let mut answers = Vec::new();
        for (node, _) in peers.into_iter().take(ATTEMPTS_MAX) {
            answers.extend(self.ask(node).await.map(|load| (node, load)));
        }
        shares::roomiest(answers, route, self.free_mib()?)
    }

    /// Returns this node's load for a peer that has asked.
    pub(crate) fn answer(&self) -> Load {
        Load { free: self.free_mib(), ..self.report() }
    }

    fn free_mib(&self) -> Option<u64> {
        Some(self.permits.free_memory()? >> 20)
    }

    /// Returns whether every peer reports its load.
    pub fn knows_all_peers(&self) -> bool {
        self.states.network().others().iter().all(|peer| self.knows(peer.node))
    }

    fn knows(&self, node: NodeRef) -> bool {
        self.peers.locked().contains_key(&node)
    }

    /// Returns whether a call's server can start at this node, whatever the node's share.
    pub fn has_room_here(&self, route: RouteId) -> bool {
        self.permits.has_room(route) && !self.states.store().is_down() && !self.is_left_to_peers(route)
    }

    /// Returns whether a peer seems to have room for a call's server.
    pub(crate) fn has_room_at(&self, node: NodeRef, route: RouteId) -> bool {
        self.peers.locked().get(&node).is_some_and(|peer| peer.load.has_room(route))
    }

    pub(crate) fn has_slow_disk(&self, node: NodeRef) -> bool {
        self.peers.locked().get(&node).is_some_and(|peer| peer.load.has_slow_disk)
    }

    /// Returns whether some node seems to have room for a server that no request waits for.
    pub fn has_spare_room(&self, route: RouteId) -> bool {
        self.permits.has_spare_room(route)
            || self.peers.locked().values().any(|peer| peer.load.room(route) == Some(Room::Ample))
    }

    /// Returns this node's load for its peers. A failing command is left out, since a node without servers would
    /// otherwise attract every start.
    fn report(&self) -> Load {
        let mut reported = self.reported.locked();
        let load = self.own_load(|route, command| !self.spawner.is_failing(route, command));
        if (Load { version: reported.version, ..load.clone() }) != *reported {
            *reported = Load { version: reported.version + 1, ..load };
        }
        reported.clone()
    }

    fn own_load(&self, can_run: impl Fn(&str, &ChildCommand) -> bool) -> Load {
        let network = self.states.network();
        let is_serving = network.me().is_active && network.is_leased() && !self.permits.is_disk_full();
        let mut routes = self.routes.locked().clone();
        routes.retain(|route, command| {
            let lacks_disk = command.state_content().is_some() && self.states.store().is_down();
            let is_unproven = self.unproven.locked().contains(&RouteId::from_path(route));
            is_serving
                && !lacks_disk
                && !is_unproven
                && !self.spawner.lacks_package(command)
                && can_run(route, command)
        });
        let capacity = self.permits.memory().map_or(0, |memory| memory.limit >> 20);
        Load {
            version: 0,
            capacity: capacity.try_into().unwrap_or(u32::MAX),
            routes: self.permits.occupancy(routes.keys().map(|route| RouteId::from_path(route))),
            free: None,
            has_slow_disk: self.states.store().is_slow(),
        }
    }

    /// Returns this node, and the peers with a known load in ring order.
    fn survey(&self, key: &[u8]) -> (Vec<NodeRef>, Vec<Load>) {
        let own_load = self.own_load(|route, command| !self.fails_only_here(route, command));
        let me = (self.states.network().me().node, own_load);
        let ring = self.neighbors.successors(key);
        let peers = self.peers.locked();
        let known = ring.into_iter().filter_map(|node| {
            let PeerLoad { load, sent, .. } = peers.get(&node)?;
            let mut load = load.clone();
            sent.iter().for_each(|route| load.add(*route, 1));
            Some((node, load))
        });
        [me].into_iter().chain(known).unzip()
    }

    /// Returns the routes that are as movable as `route`.
    fn class(&self, route: RouteId) -> Vec<RouteId> {
        let mut classes = [Vec::new(), Vec::new()];
        for (path, command) in self.routes.locked().iter() {
            classes[usize::from(is_movable(command))].push(RouteId::from_path(path));
        }
        classes.into_iter().find(|class| class.contains(&route)).unwrap_or_default()
    }

    /// Asks a peer for its load, and returns whether the peer has answered.
    async fn refresh(&self, node: NodeRef) -> bool {
        self.ask(node).await.map(|load| self.observe(node, load)).is_some()
    }

    async fn ask(&self, node: NodeRef) -> Option<Load> {
        self.nodes.ask(node, &GetServerLoad, Wait::AtMost(LOAD_REPORT_TIMEOUT)).await.ok()
    }

    fn observe(&self, node: NodeRef, load: Load) {
        let mut peers = self.peers.locked();
        let peer = peers.entry(node).or_default();
        peer.has_offered |= !load.routes.is_empty();
        if load.version > peer.load.version {
            // Whatever the report doesn't show yet is still on its way.
            let mut accounted = std::mem::replace(&mut peer.load, load);
            peer.sent.retain(|route| {
                accounted.add(*route, 1);
                accounted.servers(&[*route]) > peer.load.servers(&[*route])
            });
        }
    }

    /// Announces this node's load, and reads those of its peers.
    fn exchange_loads(&self) {
        self.neighbors.announce(serde_json::json!(self.report()).to_string());
        let others = self.states.network().others();
        self.peers.locked().retain(|node, peer| {
            peer.sent.clear(); // some starts fail, and others replace a server
            others.iter().any(|peer| peer.node == *node)
        });
        for peer in others {
            if let Some(Ok(load)) =
                self.neighbors.announced(peer.node).map(|load| serde_json::from_str(&load))
            {
                self.observe(peer.node, load);
            }
        }
    }
}

/// Returns whether a route's saved servers may move for balance. Moving a shared server would interrupt every caller.
fn may_move(command: &ChildCommand) -> bool {
    !command.is_pinned && !command.state.is_shared()
}

/// Returns whether all of a route's servers may move, as far as its settings tell.
fn is_movable(command: &ChildCommand) -> bool {
    may_move(command) && command.state.scope.is_some() && command.state_tools.is_none()
}
