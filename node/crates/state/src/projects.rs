//! Tells whose a route's states are, since projects may have the same [`state_dir`](ProjectDir).
//!
//! A *project* is a configuration file. The store remembers the routes that each project has had. A node with a common home
//! may have no store, and then keeps them in a file.

use crate::names::{live_label, stored_heads};
use crate::{States, Store};
use proto::wire::StateHead;
use ringway_config::{Config, ProjectDir, Route, has_unsaved_homes};
use ringway_runtime::MutexExt;
use ringway_text::join_list;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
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

const RECORD_WITHOUT_STORE: &str = "routes.json";

/// Marks the names that a project's file had when it was last applied.
const LATEST: char = '+';

/// Saved data may belong to a file or a route that would start empty.
#[derive(Debug, thiserror::Error)]
pub enum PossiblyMoved {
    #[error(
        "this file has not run from this path before, but its routes have saved data: {}. If that data is this \
         project's, set state_dir to its directory; to start with empty states instead, set state_dir = {new_dir:?}",
        .findings.join("; ")
    )]
    File { findings: Vec<String>, new_dir: PathBuf },
    #[error(
        "the route {new} is new, and {gone}, which has saved data, is gone. If that is a rename, add state_name = \
         {gone:?} to {new}; to start with empty states instead, add state_name = {new:?}"
    )]
    Route { gone: String, new: String },
}

impl ProjectRecord {
    /// Reads the records in a configuration's `state_dir`, without locking it.
    pub fn stored(config: &Config) -> Self {
        let mut all = Self::default();
        let of_stores = Store::project_records_of(&config.project.path, config.cluster.as_str());
        for record in of_stores.into_iter().chain(Self::without_store(&config.project)) {
            for (file, routes) in record.0 {
                all.0.entry(file).or_default().extend(routes);
            }
        }
        all.forget_missing_files(&config.project);
        all
    }

    fn without_store(own: &ProjectDir) -> Option<Self> {
        serde_json::from_slice(&fs::read(own.path.join(RECORD_WITHOUT_STORE)).ok()?).ok()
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
        let earlier = ProjectRecord::without_store(&own);
        let mut record =
            earlier.clone().filter(|_| !store.exists()).unwrap_or_else(|| store.project_record());
        record.forget_missing_files(&own);
        if let Some(file) = &own.file {
            let known = record.0.entry(file.to_string_lossy().into_owned()).or_default();
            known.retain(|name| !name.starts_with(LATEST));
            known.extend(names.iter().map(|name| format!("{LATEST}{name}")));
            known.extend(names);
        }
        let projects = record.by_route(&own);
        *store.projects.locked() = projects;

        let shared = record.routes_in_common(&own, &routes);
        let file = own.path.join(RECORD_WITHOUT_STORE);
        if store.exists() && earlier.is_some() {
            fs::remove_file(file)?;
        } else if !store.exists()
            && earlier.as_ref().map_or(!record.is_empty(), |earlier| *earlier != record)
            && routes.iter().any(|route| route.has_common_home())
        {
            fs::write(file, json!(record).to_string())?;
        }
        store.save_project_record(record)?;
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
        return check_not_renamed(config);
    }
    Err(PossiblyMoved::File { findings, new_dir: config.project.empty_dir() })
}

/// Checks that one edit has not both removed a route with saved data and added one that would start empty. Blocks.
pub fn check_not_renamed(config: &Config) -> Result<(), PossiblyMoved> {
    let record = ProjectRecord::stored(config);
    let own = record.0.iter().filter(|(file, _)| config.project.has_file(file.as_ref()));
    let known = BTreeSet::from_iter(own.flat_map(|(_, names)| names).map(String::as_str));
    let is_new = |route: &&Arc<Route>| {
        let keeps_data = route.has_states_of_callers() || route.has_shared_state() || route.has_common_home();
        keeps_data && !route.has_written_state_name && !known.contains(route.path.as_str())
    };
    let Some(new) = config.routes.iter().find(is_new) else { return Ok(()) };

    let latest = known.iter().filter_map(|name| name.strip_prefix(LATEST));
    let removed =
        Vec::from_iter(latest.filter(|name| !config.routes.iter().any(|route| route.is_named(name))));
    if removed.is_empty() {
        return Ok(());
    }
    let (dir, cluster) = (&config.project.path, config.cluster.as_str());
    let heads = stored_heads(dir, cluster);
    let lasting = heads.iter().filter_map(live_label).filter(|label| label.session.is_none());
    let saved = BTreeSet::from_iter(lasting.map(|label| label.route.as_str()));
    match removed.into_iter().find(|name| saved.contains(name) || has_unsaved_homes(dir, cluster, name)) {
        Some(gone) => Err(PossiblyMoved::Route { gone: gone.to_owned(), new: new.path.clone() }),
        None => Ok(()),
    }
}

fn route_with_data(head: &StateHead) -> Option<&str> {
    let of_account = head.label.account_route().filter(|_| head.root.is_some());
    of_account.or_else(|| Some(live_label(head)?.route.as_str()))
}
