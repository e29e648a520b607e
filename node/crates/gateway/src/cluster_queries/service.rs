//! Collects the routes' calls, the servers' stderr and the callers' names from all nodes.

use super::ClusterQueries;
use crate::timers::OPTIONAL_QUERY_TIMEOUT;
use proto::id::{NodeName, Principal, RouteId};
use proto::wire::{
    CallerName, CallerNamesListed, GetCallerNames, GetRouteCalls, GetStderr, RouteCalls, RouteCallsListed,
    StderrLine, StderrListed,
};
use ringway_peer::Peers;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

impl ClusterQueries {
    pub(crate) fn local_calls(&self, GetRouteCalls { routes }: GetRouteCalls) -> RouteCallsListed {
        let recent = &self.metrics.tool_calls.recent;
        RouteCallsListed { routes: routes.into_iter().map(|route| recent.last_minute(route)).collect() }
    }

    pub(crate) fn local_stderr(&self, GetStderr { route }: GetStderr) -> StderrListed {
        StderrListed { lines: self.backends.recent_stderr(route) }
    }

    pub(crate) fn local_names(&self, GetCallerNames { callers }: GetCallerNames) -> CallerNamesListed {
        CallerNamesListed::new(self.names.find(&callers))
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
        let (nodes, unreachable) = self.query_peers(fetch).await;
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
        let (mut nodes, unreachable) = self.query_peers(fetch).await;
        nodes.push((self.cluster.name().clone(), self.local_stderr(query)));
        let mut lines = Vec::new();
        for (name, listed) in nodes {
            lines.extend(listed.lines.into_iter().map(|line| (name.clone(), line)));
        }
        lines.sort_by_key(|(name, line)| (line.at_ms, name.clone()));
        (lines, unreachable)
    }

    /// Returns whether any route has a `caller_claim`.
    pub fn has_aliases(&self) -> bool {
        self.backends
            .served_routes()
            .iter()
            .any(|route| route.jwt().is_some_and(|jwt| jwt.caller_claim.is_some()))
    }

    /// Returns the names of those callers that some node knows. Only the entry nodes of a caller's requests see its token.
    pub async fn query_names(&self, callers: &[Principal]) -> HashMap<Principal, CallerName> {
        let mut names: HashMap<_, _> = self.names.find(callers).into_iter().collect();
        // Any node may have seen a newer alias.
        let has_aliases = self.has_aliases();
        let is_missing = |caller: &Principal| has_aliases || !names.contains_key(caller);
        let missing: HashSet<_> = callers.iter().copied().filter(is_missing).collect();
        let deadline = tokio::time::Instant::now() + OPTIONAL_QUERY_TIMEOUT;
        for chunk in Vec::from_iter(missing).chunks(GetCallerNames::CALLERS_MAX) {
            let fetch = |peers: Arc<Peers>, node, address| {
                let query = GetCallerNames { callers: chunk.to_vec() };
                async move {
                    tokio::time::timeout_at(deadline, peers.fetch_caller_names(node, address, &query))
                        .await
                        .ok()?
                }
            };
            let (nodes, _) = self.query_peers(fetch).await;
            for (caller, known) in nodes.into_iter().flat_map(|(_, listed)| listed.into_callers()) {
                self.names.remember(caller, &known.name, known.alias.as_ref());
            }
            names.extend(self.names.find(chunk));
        }
        names
    }
}
