//! Tells whose a route's states are, since all projects of one user have the same default `state_dir`.
//!
//! A *project* is a configuration file. The store remembers the routes that each project has had.

use crate::States;
use ringway_config::Route;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// The project to which a route's states belong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Project {
    /// Only this node's configuration file has had the route.
    Own,
    /// Another file, which still exists, has had the route.
    Other,
    /// The states are older than the record, or stem from a file that is gone, or from a node without a file.
    Unknown,
}

/// The paths and state names of each project's routes, by the absolute path of its file.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProjectRecord(BTreeMap<String, BTreeSet<String>>);

impl ProjectRecord {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn by_route(&self, own_file: Option<&str>) -> BTreeMap<String, Project> {
        let mut projects = BTreeMap::new();
        for (file, routes) in &self.0 {
            for route in routes {
                let project = projects.entry(route.clone()).or_insert(Project::Own);
                if own_file != Some(file) {
                    *project = Project::Other;
                }
            }
        }
        projects
    }
}

/// Returns the project of the route that a state's label names, as of the last [`record`]. Does not block.
pub fn of_route(states: &States, route: &str) -> Project {
    states.store().projects.locked().get(route).copied().unwrap_or(Project::Unknown)
}

/// Records that the configuration `file` has these routes, and forgets the files that are gone.
pub async fn record(states: &States, file: Option<&Path>, routes: &[Arc<Route>]) -> crate::Result<()> {
    let file = file.map(std::path::absolute).transpose()?.map(|file| file.to_string_lossy().into_owned());
    let mut names = Vec::new();
    for route in routes.iter().filter(|route| route.command().is_some()) {
        names.extend([route.path.clone(), route.state_name().to_owned()]);
    }

    let store = states.store().clone();
    let update = move || {
        let mut record = store.project_record();
        record
            .0
            .retain(|known, _| file.as_ref() == Some(known) || Path::new(known).try_exists().unwrap_or(true));
        if let Some(file) = &file {
            record.0.entry(file.clone()).or_default().extend(names);
        }
        *store.projects.locked() = record.by_route(file.as_deref());
        Ok(store.save_project_record(record)?)
    };
    states.store().run(update).await
}
