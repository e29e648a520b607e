//! Collects the routes' calls and the servers' stderr from all nodes.

use super::{ClusterQueries, WAIT};
use proto::id::{NodeName, NodeRef, RouteId};
use proto::wire::{GetRouteCalls, GetStderr, RouteCalls, RouteCallsListed, StderrLine, StderrListed};
use ringway_cluster::queries::{NoAnswer, Responder};
use std::collections::BTreeSet;

impl ClusterQueries {
    fn local_calls(&self, GetRouteCalls { routes }: GetRouteCalls) -> RouteCallsListed {
        let recent = &self.metrics.tool_calls.recent;
        RouteCallsListed { routes: routes.into_iter().map(|route| recent.last_minute(route)).collect() }
    }

    /// Returns the last minute's calls of each of `routes`, and the nodes that did not respond.
    pub async fn query_calls(&self, routes: Vec<RouteId>) -> (Vec<RouteCalls>, BTreeSet<NodeName>) {
        let (nodes, unreachable) =
            self.nodes.gather(|node| self.fetch_calls(node, &routes)).await.into_parts();
        let mut totals = self.local_calls(GetRouteCalls { routes }).routes;
        for (_, calls) in nodes {
            for (total, calls) in totals.iter_mut().zip(&calls) {
                total.merge(calls);
            }
        }
        (totals, unreachable)
    }

    async fn fetch_calls(&self, node: NodeRef, routes: &[RouteId]) -> Result<Vec<RouteCalls>, NoAnswer> {
        let mut calls = Vec::new();
        for chunk in routes.chunks(GetRouteCalls::ROUTES_MAX) {
            let query = GetRouteCalls { routes: chunk.to_vec() };
            calls.extend(self.nodes.ask(node, &query, WAIT).await?.routes);
        }
        Ok(calls)
    }

    /// Returns a route's recent stderr, oldest first, and the nodes that did not respond.
    pub async fn query_stderr(&self, route: RouteId) -> (Vec<(NodeName, StderrLine)>, BTreeSet<NodeName>) {
        let (nodes, unreachable) = self.nodes.ask_all(self, GetStderr { route }, WAIT).await.into_parts();
        let mut lines = Vec::new();
        for (name, listed) in nodes {
            lines.extend(listed.lines.into_iter().map(|line| (name.clone(), line)));
        }
        lines.sort_by_key(|(name, line)| (line.at_ms, name.clone()));
        (lines, unreachable)
    }
}

impl Responder<GetRouteCalls> for ClusterQueries {
    async fn respond(&self, query: GetRouteCalls) -> Option<RouteCallsListed> {
        Some(self.local_calls(query))
    }
}

impl Responder<GetStderr> for ClusterQueries {
    async fn respond(&self, query: GetStderr) -> Option<StderrListed> {
        Some(StderrListed { lines: self.backends.recent_stderr(query.route) })
    }
}
