use super::outgrown::OutgrownStates;
use super::shares::{Load, Shares, roomiest};
use crate::Overrun;
use crate::permits::Room;
use proto::id::RouteId;
use proto::wire::StateId;
use ringway_state::rng::{Rng, seeds};
use std::sync::{Arc, OnceLock};

const ROUTE: RouteId = RouteId(1);

/// Nodes that see each other's loads without delay. All routes are of one class.
#[derive(Debug)]
struct Cluster {
    rng: Rng,
    nodes: Vec<Load>,
    routes: Vec<RouteId>,
}

impl Cluster {
    fn random(seed: u64) -> Self {
        let rng = Rng::new(seed);
        let routes = Vec::from_iter((0..1 << rng.below(5)).map(RouteId));
        let empty = Vec::from_iter(routes.iter().map(|route| (*route, 0, Room::Ample)));
        let node = |_| Load { capacity: 512 << rng.below(5), routes: empty.clone(), ..Load::default() };
        Self { nodes: (0..2 + rng.below(29)).map(node).collect(), rng, routes }
    }

    /// Returns the routes of up to 4,096 servers, or fewer where each decision is costly. Some routes are much busier.
    fn demand(&self) -> Vec<RouteId> {
        let count = (1 << self.rng.below(13)).min(20_000 / self.nodes.len() / self.routes.len());
        (0..count).map(|_| self.routes[self.skewed(self.routes.len())]).collect()
    }

    fn skewed(&self, bound: usize) -> usize {
        self.rng.below(1 + self.rng.below(bound))
    }

    fn scatter(&mut self) -> usize {
        let demand = self.demand();
        for route in &demand {
            let node = self.skewed(self.nodes.len());
            self.nodes[node].add(*route, 1);
        }
        demand.len()
    }

    fn shares(&self, route: RouteId) -> Shares<'_> {
        Shares { nodes: &self.nodes, route, class: &self.routes }
    }

    /// Starts a server from a random position of the ring, and returns its node.
    fn start(&mut self, route: RouteId, wanted: Room) -> usize {
        let position = self.rng.below(self.nodes.len());
        self.nodes.rotate_left(position);
        let node = self.shares(route).rank(wanted)[0];
        self.nodes[node].add(route, 1);
        self.nodes.rotate_right(position);
        (node + position) % self.nodes.len()
    }

    /// Moves servers until no node has a surplus.
    fn balance(&mut self, moves_max: usize) {
        let (mut moves, mut calm_nodes) = (0, 0);
        while calm_nodes < self.nodes.len() {
            calm_nodes += 1;
            for route in self.routes.clone() {
                while self.shares(route).surplus().is_some() {
                    self.nodes[0].add(route, -1);
                    let target = self.start(route, Room::Ample);
                    (moves, calm_nodes) = (moves + 1, 0);
                    assert_eq!(self.nodes[target].room(route), Some(Room::Ample), "{self:?}");
                    assert!(target != 0 && moves <= moves_max, "move {moves} to {target}: {self:?}");
                }
            }
            self.nodes.rotate_left(1);
        }
    }

    fn assert_within(&self, percent: u64) {
        let servers = |node: &Load| node.servers(&self.routes).expect("a route");
        let total: u64 = self.nodes.iter().map(servers).sum();
        let capacity: u64 = self.nodes.iter().map(|node| u64::from(node.capacity)).sum();
        for node in &self.nodes {
            let bound = (total * percent * u64::from(node.capacity)).div_ceil(100 * capacity);
            assert!(servers(node) <= bound, "{node:?} exceeds {bound}: {self:?}");
        }
    }
}

fn clusters() -> impl Iterator<Item = Cluster> {
    seeds(0..12).map(Cluster::random)
}

fn load(capacity: u32, servers: u32, room: Room) -> Load {
    Load { version: 1, capacity, routes: vec![(ROUTE, servers, room)], ..Load::default() }
}

fn shares(nodes: &[Load]) -> Shares<'_> {
    Shares { nodes, route: ROUTE, class: &[ROUTE] }
}

#[test]
fn starts_stay_well_within_the_bound() {
    for mut cluster in clusters() {
        for route in cluster.demand() {
            cluster.start(route, Room::Free);
        }
        cluster.assert_within(113);
    }
}

#[test]
fn moves_end_within_the_bound() {
    for mut cluster in clusters() {
        let servers = cluster.scatter();
        cluster.balance(2 * servers); // once for the class, and once for the route
        cluster.assert_within(125);
    }
}

#[test]
fn moves_end_among_full_nodes_and_missing_routes() {
    for mut cluster in clusters() {
        for node in &mut cluster.nodes {
            node.routes.retain(|_| cluster.rng.percent(80));
            for (.., room) in node.routes.iter_mut().filter(|_| cluster.rng.percent(40)) {
                *room = cluster.rng.pick(&[Room::Free, Room::Evictable, Room::Full]).expect("a room");
            }
        }
        let servers = cluster.scatter();
        cluster.balance(2 * servers);
    }
}

#[test]
fn surplus_begins_above_the_weighted_bound() {
    let surplus = |own, peer| shares(&[own, peer]).surplus().map(|(surplus, _)| surplus);
    assert_eq!(surplus(load(1, 25, Room::Free), load(3, 55, Room::Ample)), None);
    assert_eq!(surplus(load(1, 27, Room::Free), load(3, 53, Room::Ample)), Some(2));
    assert_eq!(surplus(load(1, 27, Room::Free), load(3, 53, Room::Free)), None);
    assert_eq!(surplus(load(0, 51, Room::Free), load(3, 29, Room::Ample)), Some(1), "unknown capacity");
}

#[test]
fn room_ranks_before_share_and_ring_order() {
    let nodes = [(0, Room::Full), (0, Room::Evictable), (9, Room::Ample), (1, Room::Free), (0, Room::Ample)];
    let nodes = nodes.map(|(servers, room)| load(1, servers, room));
    assert_eq!(shares(&nodes).rank(Room::Free), [3, 4, 2, 1, 0]);
    assert_eq!(shares(&nodes).rank(Room::Ample), [4, 2, 3, 1, 0]);
}

#[test]
fn slow_disk_is_the_last_choice_and_moves_nothing() {
    let slow = |servers| Load { has_slow_disk: true, ..load(1, servers, Room::Ample) };
    let nodes = [slow(0), load(1, 0, Room::Full), load(1, 9, Room::Evictable), load(1, 9, Room::Free)];
    assert_eq!(shares(&nodes).rank(Room::Free), [3, 2, 0, 1]);
    assert_eq!(shares(&[slow(9), slow(0)]).rank(Room::Free), [1, 0]);
    assert_eq!(shares(&[slow(50), load(1, 0, Room::Ample)]).surplus(), None);
    assert_eq!(shares(&[load(1, 50, Room::Ample), slow(0)]).surplus(), None);
}

#[test]
fn state_is_outgrown_from_a_kill_until_its_next_start() {
    let mut outgrown = OutgrownStates::default();
    let ids = [1, 2, 3].map(|byte| StateId([byte; 16]));
    for (id, overrun) in
        ids.into_iter().zip([Overrun::NodeMemory { used: 1 }, Overrun::RouteMemory { max: 1 }])
    {
        let ending = Arc::new(OnceLock::new());
        outgrown.record_start(id, ending.clone());
        outgrown.record_start(ids[2], Arc::default());
        assert!(!outgrown.contains(id));
        ending.get_or_init(|| overrun);
    }
    assert_eq!(ids.map(|id| outgrown.contains(id)), [true, false, false]);
    outgrown.record_start(ids[0], Arc::default());
    assert!(!outgrown.contains(ids[0]));
}

#[test]
fn outgrown_state_goes_to_the_most_free_memory() {
    let peers =
        [(Some(900), Room::Full), (Some(300), Room::Ample), (Some(400), Room::Free), (None, Room::Ample)];
    let peers = Vec::from_iter((0..).zip(peers.map(|(free, room)| Load { free, ..load(1, 0, room) })));
    assert_eq!(roomiest(peers.clone(), ROUTE, 200), Some(2));
    assert_eq!(roomiest(peers, ROUTE, 400), None);
}

#[test]
fn load_of_a_later_version_is_readable() {
    let json = r#"{"version":1,"capacity":512,"routes":[[1,7,"Evictable"]]}"#;
    assert_eq!(serde_json::to_string(&load(512, 7, Room::Evictable)).expect("JSON"), json);
    let later = json.replace("Evictable", "Unheard").replace('{', r#"{"new":0,"#);
    assert_eq!(serde_json::from_str(&later).ok(), Some(load(512, 7, Room::Full)));
}
