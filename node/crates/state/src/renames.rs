//! Notices an edit that may have renamed a route, which would start empty beside its saved data.
//!
//! `state_dir` has a list of the routes that each configuration file had when it was last applied. The list is not in the
//! store, because a node that keeps only a common home has none.

use crate::names::{live_label, stored_heads};
use ringway_config::{Config, ProjectDir, Route, has_unsaved_homes};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub enum PossiblyRenamed {
    #[error(
        "the route {new} is new, and {gone}, which has saved data, is gone. If that is a rename, add state_name = \
         {gone:?} to {new}; to start with empty states instead, add state_name = {new:?}"
    )]
    Route { gone: String, new: String },
    #[error(
        "{list:?}, the list of this file's former routes, is damaged: {cause}. If you have renamed no route, delete it"
    )]
    Unknown { list: PathBuf, cause: serde_json::Error },
}

/// Returns `None` for a node without a configuration file.
fn list_path(project: &ProjectDir) -> Option<PathBuf> {
    let hash = blake3::hash(project.file.as_ref()?.as_os_str().as_encoded_bytes());
    Some(project.path.join(format!("routes-{:.16}.json", hash.to_hex().as_str())))
}

/// Returns whether the route's data outlasts its sessions.
fn has_lasting_data(route: &Route) -> bool {
    route.has_states_of_callers() || route.has_shared_state() || route.has_common_home()
}

/// Records the routes of a configuration that has been applied. Blocks.
pub(crate) fn record(project: &ProjectDir, routes: &[Arc<Route>]) -> io::Result<()> {
    let Some(list) = list_path(project) else { return Ok(()) };
    let lasting = routes.iter().filter(|route| has_lasting_data(route));
    let names = BTreeSet::from_iter(lasting.map(|route| route.state_name()));
    let text = serde_json::to_vec(&names)?;
    if fs::read(&list).map_or(names.is_empty(), |former| former == text) {
        return Ok(());
    }
    ringway_os::replace_file(&list, &text)
}

/// Checks that one edit has not both removed a route with saved data and added one that would start empty. Blocks.
pub fn check(config: &Config) -> Result<(), PossiblyRenamed> {
    let Some(list) = list_path(&config.project) else { return Ok(()) };
    // A `state_dir` that can't be read has a check of its own.
    let Ok(text) = fs::read(&list) else { return Ok(()) };
    let former: Vec<String> =
        serde_json::from_slice(&text).map_err(|cause| PossiblyRenamed::Unknown { list, cause })?;
    let (kept, removed): (Vec<_>, Vec<_>) =
        former.into_iter().partition(|name| config.routes.iter().any(|route| route.is_named(name)));
    if removed.is_empty() {
        return Ok(());
    }

    let (dir, cluster) = (&config.project.path, config.cluster.as_str());
    let heads = stored_heads(dir, cluster);
    let lasting = heads.iter().filter_map(live_label).filter(|label| label.session.is_none());
    let saved = BTreeSet::from_iter(lasting.map(|label| label.route.as_str()));
    let has_data = |name: &str| saved.contains(name) || has_unsaved_homes(dir, cluster, name);
    let would_start_empty = |route: &&Arc<Route>| {
        let is_new = !route.has_written_state_name && !kept.contains(&route.path);
        has_lasting_data(route) && is_new && !has_data(&route.path)
    };

    match (removed.into_iter().find(|name| has_data(name)), config.routes.iter().find(would_start_empty)) {
        (Some(gone), Some(new)) => Err(PossiblyRenamed::Route { gone, new: new.path.clone() }),
        _ => Ok(()),
    }
}
