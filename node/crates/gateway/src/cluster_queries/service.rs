//! Collects the routes' calls and the servers' stderr from all nodes.

use super::ClusterQueries;
use proto::id::{NodeName, RouteId};
use proto::wire::{GetRouteCalls, GetStderr, RouteCalls, RouteCallsListed, StderrLine, StderrListed};
use ringway_peer::Peers;
use std::collections::BTreeSet;
use std::sync::Arc;

impl ClusterQueries {
    pub(crate) fn local_calls(&self, GetRouteCalls { routes }: GetRouteCalls) -> RouteCallsListed {
        let recent = &self.metrics.tool_calls.recent;
        RouteCallsListed { routes: routes.into_iter().map(|route| recent.last_minute(route)).collect() }
    }

    pub(crate) fn local_stderr(&self, GetStderr { route }: GetStderr) -> StderrListed {
        StderrListed { lines: self.backends.recent_stderr(route) }
    }

    /// Returns the last minute's calls of each of `routes`, and the nodes that did not respond.
    pub async fn query_calls(&self, routes: Vec<RouteId>) -> (Vec<RouteCalls>, BTreeSet<NodeName>) {
        let fetch = |peers: Arc<Peers>, node, address| {
            let routes = routes.clone();
            async move {
                let mut calls = Vec::new();
                for chunk in routes.chunks(GetRouteCalls::ROUTES_MAX) {
                    let query = GetRouteCalls { routes: chunk.to_vec() };
                    calls.extend(peers.fetch_route_calls(node, address, &query).await?.routes);
                }
                Some(calls)
            }
        };
        let (nodes, unreachable) = self.nodes.ask_peers(fetch).await;
        let mut totals = self.local_calls(GetRouteCalls { routes }).routes;
        for (_, calls) in nodes {
            for (total, calls) in totals.iter_mut().zip(&calls) {
                total.merge(calls);
            }
        }
        (totals, unreachable)
    }

    /// Returns a route's recent stderr, oldest first, and the nodes that did not respond.
    pub async fn query_stderr(&self, route: RouteId) -> (Vec<(NodeName, StderrLine)>, BTreeSet<NodeName>) {
        let query = GetStderr { route };
        let fetch = move |peers: Arc<Peers>, node, address| async move {
            peers.fetch_stderr(node, address, &query).await
        };
        let (mut nodes, unreachable) = self.nodes.ask_peers(fetch).await;
        nodes.push((self.cluster.name().clone(), self.local_stderr(query)));
        let mut lines = Vec::new();
        for (name, listed) in nodes {
            lines.extend(listed.lines.into_iter().map(|line| (name.clone(), line)));
        }
        lines.sort_by_key(|(name, line)| (line.at_ms, name.clone()));
        (lines, unreachable)
    }
}
