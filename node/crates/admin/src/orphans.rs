//! Warns of saved states that no caller can reach.

use crate::timers::ORPHAN_CHECK_INTERVAL;
use proto::wire::{StateId, StateLabel};
use ringway_auth::named::is_principal_of;
use ringway_config::{ProjectDir, ServedRoutes};
use ringway_gateway::backends::Backends;
use ringway_os::{Condition, ConditionKind};
use ringway_runtime::periodic;
use ringway_state::States;
use ringway_state::names::{known_labels, known_states};
use ringway_state::orphans::OrphanCheck;
use ringway_state::projects::{self, Project, SHARING_REMEDY};
use std::sync::Arc;

pub(crate) fn orphan_check<'a>(served: &'a ServedRoutes, states: &States) -> OrphanCheck<'a> {
    OrphanCheck::new(served.configured(), is_principal_of, &known_labels(states))
}

/// Returns the states that this node knows, except those of other projects in the same `state_dir`.
pub(crate) fn states_of_project(states: &States) -> Vec<(StateId, StateLabel)> {
    let mut known = known_states(states);
    known.retain(|(_, label)| !is_of_other_project(states, label));
    known
}

pub(crate) fn is_of_other_project(states: &States, label: &StateLabel) -> bool {
    projects::of_route(states, &label.route) == Project::Other
}

/// Warns of orphaned states, and of states that another project uses too. Never returns.
pub async fn warn_of_orphans(
    backends: Arc<Backends>,
    states: Arc<States>,
    project: ProjectDir,
) -> anyhow::Result<()> {
    let mut logged = Vec::new();
    let mut sharing: Option<Condition> = None;
    loop {
        let reloaded = backends.configured.notified();
        let served = backends.served_routes();
        // The store reports a failing disk itself, and the next round tries again.
        if let Ok(cause) = projects::record(&states, &project, served.configured()).await
            && cause.as_deref() != sharing.as_ref().map(Condition::cause)
        {
            let begin =
                |cause| Condition::begin(ConditionKind::Other, "default state_dir", cause, SHARING_REMEDY);
            sharing = cause.map(begin);
        }

        let known = states_of_project(&states);
        let warnings = orphan_check(&served, &states).warnings(known.iter().map(|(_, label)| label));
        for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
            tracing::warn!("{warning}");
        }
        logged = warnings;
        let _ = periodic::timeout(ORPHAN_CHECK_INTERVAL, reloaded).await;
    }
}
