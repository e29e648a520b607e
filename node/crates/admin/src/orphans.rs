//! Warns of saved states that no caller can reach.

use crate::timers::ORPHAN_CHECK_INTERVAL;
use ringway_auth::named::is_principal_of;
use ringway_config::ServedRoutes;
use ringway_gateway::backends::Backends;
use ringway_runtime::periodic;
use ringway_state::States;
use ringway_state::names::known_labels;
use ringway_state::orphans::OrphanCheck;
use std::sync::Arc;

pub(crate) fn orphan_check(served: &ServedRoutes) -> OrphanCheck<'_> {
    OrphanCheck { routes: served.configured(), is_principal_of }
}

/// Logs each new warning about orphaned states. Never returns.
pub async fn warn_of_orphans(backends: Arc<Backends>, states: Arc<States>) -> anyhow::Result<()> {
    let mut logged = Vec::new();
    loop {
        let reloaded = backends.configured.notified();
        let served = backends.served_routes();
        let warnings = orphan_check(&served).warnings(&known_labels(&states));
        for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
            tracing::warn!("{warning}");
        }
        logged = warnings;
        let _ = periodic::timeout(ORPHAN_CHECK_INTERVAL, reloaded).await;
    }
}
