//! Finds the routes that this node's sessions no longer need, and frees what the node keeps for discarded routes.

use super::Sessions;
use super::deps::SessionDeps;
use proto::id::RouteId;
use proto::wire::{FindUnusedRoutes, Phase, UnusedRoutes};
use ringway_cluster::queries::Responder;
use ringway_config::ServedRoutes;
use ringway_decisions::records::SessionHolding;
use ringway_state::names::known_labels;
use std::sync::Arc;

impl Sessions {
    /// Returns those of the queried routes that are certainly unused on this node.
    pub fn find_unused_routes(&self, query: &FindUnusedRoutes) -> UnusedRoutes {
        let SessionDeps { cluster, table, backends, states, .. } = &self.deps;
        let mut routes = query.routes.clone();
        routes.retain(|route| backends.current_route(*route).is_none() && !self.admission.is_opening(*route));
        table.retain_unused_routes(&mut routes, query.digest);
        // Checked after the table, which no longer has the sessions that a drain has handed over.
        if routes.is_empty() || matches!(cluster.phase(), Phase::Draining | Phase::Dead) {
            return UnusedRoutes::default();
        }

        // After all nodes have restarted, a session exists only in its saved state until its client returns.
        for label in known_labels(states) {
            let Some((nonce, _)) = label.session else { continue };
            let saved = RouteId::from_path(&label.route);
            routes
                .retain(|route| *route != saved || matches!(table.holding(nonce), SessionHolding::Ended(_)));
        }
        UnusedRoutes { routes }
    }

    /// Discards the former routes that `remaining` lacks.
    pub fn discard_routes(&self, remaining: &Arc<ServedRoutes>) {
        self.deps.backends.configure(remaining);
        self.prune_routes();
    }

    /// Frees the table entries and metrics of the routes that are not served.
    pub fn prune_routes(&self) {
        let served = self.deps.backends.served_routes();
        let is_served = |route| served.by_id(route).is_some();
        self.deps.backends.prune();
        self.deps.metrics.retain_routes(is_served);
        self.admission.retain_routes(is_served);
        self.exchange.recovery.retain_routes(is_served);
        self.exchange.record_updater.retain_routes(is_served);
    }
}

impl Responder<FindUnusedRoutes> for Sessions {
    async fn respond(&self, query: FindUnusedRoutes) -> Option<UnusedRoutes> {
        Some(self.find_unused_routes(&query))
    }
}
