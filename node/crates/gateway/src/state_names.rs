//! Supplies callers' names to saved states, and warns of states that no caller can reach.

use crate::backends::Backends;
use crate::cluster_queries::ClusterQueries;
use crate::timers::ORPHAN_CHECK_INTERVAL;
use proto::id::Principal;
use proto::wire::CallerName;
use ringway_auth::named::is_principal_of;
use ringway_config::ServedRoutes;
use ringway_runtime::{BoxFuture, boxed, periodic};
use ringway_state::names::{NameSource, known_labels};
use ringway_state::orphans::OrphanCheck;
use std::sync::{Arc, Weak};

#[derive(Debug)]
pub struct ClusterNames(pub Weak<ClusterQueries>);

impl NameSource for ClusterNames {
    fn has_aliases(&self) -> bool {
        self.0.upgrade().is_some_and(|queries| queries.has_aliases())
    }

    fn name_of(&self, caller: Principal) -> BoxFuture<'_, Option<CallerName>> {
        boxed(async move { self.0.upgrade()?.query_names(&[caller]).await.remove(&caller) })
    }
}

pub fn orphan_check(served: &ServedRoutes) -> OrphanCheck<'_> {
    OrphanCheck { routes: served.configured(), is_principal_of }
}

/// Logs each new warning about orphaned states. Never returns.
pub async fn warn_of_orphans(backends: Arc<Backends>) -> anyhow::Result<()> {
    let mut logged = Vec::new();
    loop {
        let reloaded = backends.configured.notified();
        let served = backends.served_routes();
        let warnings = orphan_check(&served).warnings(&known_labels(backends.states()));
        for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
            tracing::warn!("{warning}");
        }
        logged = warnings;
        let _ = periodic::timeout(ORPHAN_CHECK_INTERVAL, reloaded).await;
    }
}
