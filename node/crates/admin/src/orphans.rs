//! Warns of saved states that no caller can reach.

use crate::timers::ORPHAN_CHECK_INTERVAL;
use proto::wire::{StateId, StateLabel};
use ringway_auth::named::is_principal_of;
use ringway_config::ServedRoutes;
use ringway_gateway::backends::Backends;
use ringway_runtime::periodic;
use ringway_state::States;
use ringway_state::names::known_states;
use ringway_state::orphans::OrphanCheck;
use ringway_state::projects::{self, Project};
use std::path::PathBuf;
use std::sync::Arc;

pub(crate) fn orphan_check(served: &ServedRoutes) -> OrphanCheck<'_> {
    OrphanCheck { routes: served.configured(), is_principal_of }
}

/// Returns the states that this node knows, except those of other projects in the same `state_dir`.
pub(crate) fn states_of_project(states: &States) -> Vec<(StateId, StateLabel)> {
    let mut known = known_states(states);
    known.retain(|(_, label)| projects::of_route(states, &label.route) != Project::Other);
    known
}

/// Logs each new warning about orphaned states. `file` is the node's configuration. Never returns.
pub async fn warn_of_orphans(
    backends: Arc<Backends>,
    states: Arc<States>,
    file: Option<PathBuf>,
) -> anyhow::Result<()> {
    let mut logged = Vec::new();
    loop {
        let reloaded = backends.configured.notified();
        let served = backends.served_routes();
        // The store reports a failing disk itself, and the next round tries again.
        let _ = projects::record(&states, file.as_deref(), served.configured()).await;

        let known = states_of_project(&states);
        let warnings = orphan_check(&served).warnings(known.iter().map(|(_, label)| label));
        for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
            tracing::warn!("{warning}");
        }
        logged = warnings;
        let _ = periodic::timeout(ORPHAN_CHECK_INTERVAL, reloaded).await;
    }
}
