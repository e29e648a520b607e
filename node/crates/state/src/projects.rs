//! Tells whose a route's states are, since projects may have the same [`state_dir`](ProjectDir).
//!
//! A *project* is a configuration file. The store remembers the routes that each project has had.

use crate::names::{live_label, stored_heads};
use crate::renames::{self, PossiblyRenamed};
use crate::{States, Store};
use proto::wire::StateHead;
use ringway_config::{Config, ProjectDir, Route};
use ringway_runtime::MutexExt;
use ringway_text::join_list;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRecord(BTreeMap<String, BTreeSet<String>>);

/// The remedy for [shared routes](ProjectRecord::routes_in_common).
pub const SHARING_REMEDY: &str =
    "set state_dir in each project: to that directory where the states belong, and to another one elsewhere";

/// Saved data may belong to a file or a route that would start empty.
#[derive(Debug, thiserror::Error)]
pub enum PossiblyMoved {
    #[error(
        "this file has not run from this path before, but its routes have saved data: {}. If that data is this \
         project's, set state_dir to its directory; to start with empty states instead, set state_dir = {new_dir:?}",
        .findings.join("; ")
    )]
    File { findings: Vec<String>, new_dir: PathBuf },
    #[error(transparent)]
    Route(#[from] PossiblyRenamed),
}

impl ProjectRecord {
    /// Reads the records in a configuration's `state_dir`, without locking it.
    pub fn stored(config: &Config) -> Self {
        let mut all = Self::default();
        for record in Store::project_records_of(&config.project.path, config.cluster.as_str()) {
            for (file, routes) in record.0 {
                all.0.entry(file).or_default().extend(routes);
            }
        }
        all.forget_missing_files(&config.project);
        all
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the project of each recorded route.
    pub fn by_route(&self, own: &ProjectDir) -> BTreeMap<String, Project> {
        let mut projects = BTreeMap::new();
        for (file, routes) in &self.0 {
            let is_own = own.has_file(file.as_ref());
            for route in routes {
                let project = projects.entry(route.clone()).or_insert(Project::Own);
                if !is_own {
                    *project = Project::Other;
                }
            }
        }
        projects
    }

    /// Describes the routes whose states another project uses too, only because both have the default `state_dir`.
    pub fn routes_in_common(&self, own: &ProjectDir, routes: &[Arc<Route>]) -> Option<String> {
        if !own.is_default() {
            return None;
        }
        self.0.iter().filter(|(file, _)| !own.has_file(file.as_ref())).find_map(|(file, names)| {
            let shared = routes.iter().filter(|it| it.needs_state_dir() && names.contains(it.state_name()));
            let paths = join_list(shared.map(|route| &route.path));
            let dir = own.path.display();
            (!paths.is_empty())
                .then(|| format!("the project {file} also uses the states of {paths} in {dir}"))
        })
    }

    fn forget_missing_files(&mut self, own: &ProjectDir) {
        self.0.retain(|file, _| own.has_file(file.as_ref()) || Path::new(file).try_exists().unwrap_or(true));
    }
}

/// Returns the project of the route that a state's label names, as of the last [`record`]. Does not block.
pub fn of_route(states: &States, route: &str) -> Project {
    states.store().projects.locked().get(route).copied().unwrap_or(Project::Unknown)
}

/// Records that the project has these routes, and forgets the files that are gone. Returns the
/// [shared routes](ProjectRecord::routes_in_common).
pub async fn record(
    states: &States,
    own: &ProjectDir,
    routes: &[Arc<Route>],
) -> crate::Result<Option<String>> {
    let mut names = Vec::new();
    for route in routes.iter().filter(|route| route.command().is_some() || route.has_accounts()) {
        names.extend(route.names().map(str::to_owned));
    }

    let (store, own, routes) = (states.store().clone(), own.clone(), routes.to_vec());
    let update = move || {
        let mut record = store.project_record();
        record.forget_missing_files(&own);
        if let Some(file) = &own.file {
            record.0.entry(file.to_string_lossy().into_owned()).or_default().extend(names);
        }
        let projects = record.by_route(&own);
        *store.projects.locked() = projects;

        let shared = record.routes_in_common(&own, &routes);
        store.save_project_record(record)?;
        if !store.is_volatile {
            renames::record(&own, &routes)?;
        }
        Ok(shared)
    };
    states.store().run(update).await
}

/// Checks that neither a new `state_dir` nor a new path of a route hides states, accounts or homes that may be this
/// project's. Blocks.
pub fn check_not_moved(config: &Config) -> Result<(), PossiblyMoved> {
    let cluster = config.cluster.as_str();
    let mut findings = Vec::new();
    for (dir, last_file) in config.project.possible_former_dirs() {
        let heads = stored_heads(&dir, cluster);
        let saved = BTreeSet::from_iter(heads.iter().filter_map(route_with_data));
        let has_data = |route: &&Arc<Route>| {
            route.names().iter().any(|name| saved.contains(name)) || route.has_homes_in(&dir, cluster)
        };
        let paths = join_list(config.routes.iter().filter(has_data).map(|route| &route.path));
        if paths.is_empty() {
            continue;
        }
        let source =
            last_file.map_or("of an unknown project".to_owned(), |file| format!("of {}", file.display()));
        findings.push(format!("{paths} in {dir:?}, {source}"));
    }
    if findings.is_empty() {
        return Ok(renames::check(config)?);
    }
    Err(PossiblyMoved::File { findings, new_dir: config.project.empty_dir() })
}

fn route_with_data(head: &StateHead) -> Option<&str> {
    let of_account = head.label.account_route().filter(|_| head.root.is_some());
    of_account.or_else(|| Some(live_label(head)?.route.as_str()))
}
