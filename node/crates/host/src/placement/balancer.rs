//! Gradually moves saved servers away from a node that is well above its share, or whose disk is full.

use super::shares::Shares;
use super::{Placement, is_movable, may_move};
use crate::timers::BALANCE_ROUND;
use proto::id::{NodeRef, RouteId};
use ringway_config::ChildCommand;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use tokio::time::sleep;

/// A surplus must last for this many rounds among the same nodes. That outlasts stale gossip and brief peaks.
const PATIENCE: u32 = 10;
/// Each round moves this fraction of the surplus, so that a surplus of 1,000 takes under a minute.
const SURPLUS_DIVISOR: u64 = 8;

/// Moves pause after this many rounds of them have not lowered the surplus, because the servers may be coming back.
const FUTILE_ROUNDS_MAX: u64 = 8;
const PAUSE_ROUNDS: u32 = 60;

/// Decides how many servers move in each round.
#[derive(Default)]
struct Pace {
    /// `None` while there is no surplus.
    rounds_to_wait: Option<u32>,
    last_sum: u64,
    moves_without_gain: u64,
}

impl Pace {
    fn next_round(&mut self, surpluses: &[u64]) -> u64 {
        let (surplus, sum) = (surpluses.iter().copied().max().unwrap_or(0), surpluses.iter().sum());
        if sum < std::mem::replace(&mut self.last_sum, sum) {
            self.moves_without_gain = 0;
        }
        let count = surplus.div_ceil(SURPLUS_DIVISOR);
        if self.moves_without_gain > FUTILE_ROUNDS_MAX * count {
            (self.rounds_to_wait, self.moves_without_gain) = (Some(PAUSE_ROUNDS), 0);
        }
        self.rounds_to_wait =
            (surplus > 0).then(|| self.rounds_to_wait.map_or(PATIENCE, |rounds| rounds.saturating_sub(1)));
        if self.rounds_to_wait == Some(0) { count } else { 0 }
    }
}

impl Placement {
    /// Gossips this node's load, and keeps the node within its share. Never returns.
    pub async fn run(self: Arc<Self>) {
        let (mut peers, mut pace) = (Vec::new(), Pace::default());
        loop {
            self.exchange_loads();
            let earlier = std::mem::replace(&mut peers, self.states.network().others());
            let is_steady =
                peers == earlier && peers.iter().all(|peer| !peer.is_draining) && self.knows_all_peers();
            let surpluses = Vec::from_iter(self.surpluses().into_iter().map(|(surplus, ..)| surplus));
            let count = pace.next_round(if is_steady { &surpluses } else { &[] });

            if self.permits.is_disk_full() {
                self.evacuate();
            } else {
                pace.moves_without_gain += self.shed(count).await;
            }
            sleep(BALANCE_ROUND).await;
        }
    }

    /// Moves up to `count` servers, and returns how many have moved.
    async fn shed(&self, count: u64) -> u64 {
        let mut asked = Vec::new();
        for moved in 0..count {
            while let Some((.., target)) =
                self.surpluses().into_iter().find(|(.., node)| !asked.contains(node))
            {
                if !self.refresh(target).await {
                    return moved;
                }
                asked.push(target);
            }
            let mut surpluses = self.surpluses().into_iter();
            let Some((_, route, _)) = surpluses.find(|(_, route, _)| self.permits.move_away(*route)) else {
                return moved;
            };
            let route = self.routes.locked().keys().find(|path| RouteId::from_path(path) == route).cloned();
            tracing::info!(route, "moving an idle stdio server to a node with less load");
        }
        count
    }

    /// Returns the surplus of each route that has one, with a node that has room. The route with the most servers is
    /// first.
    fn surpluses(&self) -> Vec<(u64, RouteId, NodeRef)> {
        let (nodes, loads) = self.survey(&[]);
        let movable = self.route_ids(is_movable);
        let mut surpluses = Vec::from_iter(self.route_ids(may_move).into_iter().filter_map(|route| {
            let (surplus, target) = Shares { nodes: &loads, route, class: &self.class(route) }.surplus()?;
            // On other routes, only servers that export their state can move.
            (movable.contains(&route) || self.permits.can_move(route)).then_some((
                surplus,
                route,
                nodes[target],
            ))
        }));
        surpluses.sort_by_key(|(_, route, _)| std::cmp::Reverse(loads[0].servers(&[*route])));
        surpluses
    }

    /// Moves every idle, saved server that a peer can run, since the server's next save would fail here.
    fn evacuate(&self) {
        for route in self.route_ids(|_| true) {
            let has_target = self.peers.locked().values().any(|peer| peer.load.has_room(route));
            while has_target && self.permits.move_away(route) {}
        }
    }

    fn route_ids(&self, filter: impl Fn(&ChildCommand) -> bool) -> Vec<RouteId> {
        let routes = self.routes.locked();
        routes
            .iter()
            .filter(|(_, command)| filter(command))
            .map(|(path, _)| RouteId::from_path(path))
            .collect()
    }
}
