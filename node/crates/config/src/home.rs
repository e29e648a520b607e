//! Decides which home directory a stdio server gets.

use super::project_dir::hidden_tree;
use super::raw::{ConfigErrors, ConfigTable, Located};
use super::template::{STATE_PLACEHOLDER, ValueSource};
use super::{ChildCommand, Route};
use proto::id::{Principal, RouteId};
use serde::{Deserialize, Serialize};
use std::path::{Component, Path, PathBuf};

/// The name of a private home inside a state folder.
pub(super) const SAVED_HOME: &str = ".home";

/// The folder in `state_dir` with callers' unsaved homes, each named `PREFIX-ROUTE-CALLER`.
pub const HOMES: &str = "homes";
/// The `cwd` that stands for the server's own home.
pub(super) const HOME_PLACEHOLDER: &str = "{home}";

/// The variables that locate a user's directories, with their default paths below the home.
pub const HOME_VARIABLES: [(&str, &str); 5] = [
    ("XDG_CACHE_HOME", ".cache"),
    ("XDG_CONFIG_HOME", ".config"),
    ("XDG_DATA_HOME", ".local/share"),
    ("XDG_STATE_HOME", ".local/state"),
    ("HOME", ""),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HomeMode {
    /// The node's own home.
    #[default]
    Shared,
    /// The route's `env` or `env_file` sets `HOME`.
    FromEnv,
    /// A separate home with links to the entries of the node's home. Never part of a saved state.
    Overlay,
    /// A separate home that starts empty. Part of the saved state, if the server has a state folder.
    Private,
}

impl HomeMode {
    pub(super) fn is_separate(self) -> bool {
        matches!(self, Self::Overlay | Self::Private)
    }
}

/// A route's settings for its servers' homes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Home {
    pub mode: HomeMode,
    /// Paths below the node's home that every separate home links to.
    pub files: Vec<PathBuf>,
    /// Files and folders below the node's home that a separate home gets a copy of, unless it has its own.
    pub copies: Vec<PathBuf>,
    /// Those of `copies` that don't start empty if the node's home lacks them.
    pub required_copies: Vec<PathBuf>,
    /// Whether an unsaved home belongs to a caller, instead of to one process.
    pub is_per_caller: bool,
}

/// The separate home of one process.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct HomePlan {
    /// `None` for a temporary directory in `state_dir`.
    pub path: Option<PathBuf>,
    /// The tree with all projects' states, which gets no link and no copy.
    pub state_dir: PathBuf,
    pub is_overlay: bool,
    pub files: Vec<PathBuf>,
    pub copies: Vec<PathBuf>,
    pub required_copies: Vec<PathBuf>,
    /// The node's own files, which no copied folder includes.
    pub hidden: Vec<PathBuf>,
}

impl ChildCommand {
    /// Returns `None` if the process gets no separate home. `folder` is its state folder.
    pub fn home_plan(
        &self,
        route: &str,
        caller: Option<Principal>,
        folder: Option<&Path>,
    ) -> Option<HomePlan> {
        let Home { mode, files, copies, required_copies, is_per_caller } = &self.home;
        if !mode.is_separate() {
            return None;
        }

        let node = self.private.snapshot();
        let state_dir = node.state_dir.unwrap_or_default();
        let path = match (folder, caller) {
            (Some(folder), _) if *mode == HomeMode::Private => Some(folder.join(SAVED_HOME)),
            (_, Some(caller)) if *is_per_caller && caller != Principal::ANYONE => {
                let start = name_start(&node.home_prefix.unwrap_or_default(), self.state_name_or(route));
                Some(state_dir.join(HOMES).join(format!("{start}{caller}")))
            }
            _ => None,
        };
        Some(HomePlan {
            path,
            state_dir: hidden_tree(state_dir),
            is_overlay: *mode == HomeMode::Overlay,
            files: files.clone(),
            copies: copies.clone(),
            required_copies: required_copies.clone(),
            hidden: node.files.into_iter().collect(),
        })
    }

    /// Returns warnings about `home_files` that are missing, and about directories that `env` gives to all users.
    pub(super) fn home_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for file in &self.home.files {
            if !in_node_home(file).is_some_and(|path| path.exists()) {
                warnings.push(format!("home_files: this user's home directory has no {}", file.display()));
            }
        }
        if self.home.mode == HomeMode::Shared || self.state.is_shared() {
            return warnings;
        }

        for (name, _) in HOME_VARIABLES {
            let Some(value) = self.written_variable(name) else { continue };
            if !value.contains(STATE_PLACEHOLDER)
                && !self.template(&value).sources().any(ValueSource::is_per_request)
            {
                warnings.push(format!(
                    "env gives all users the same {name}, which may include logins; remove the variable, or set \
                     home = \"shared\" if the users may share their whole home"
                ));
            }
        }
        warnings
    }
}

impl Route {
    /// Returns whether `state_dir` has callers' unsaved homes for this route of `cluster`.
    pub fn has_homes_in(&self, state_dir: &Path, cluster: &str) -> bool {
        let start = name_start(cluster, self.state_name());
        let mut homes = std::fs::read_dir(state_dir.join(HOMES)).into_iter().flatten().flatten();
        self.command().is_some() && homes.any(|home| home.file_name().to_string_lossy().starts_with(&start))
    }
}

/// Returns the part of an unsaved home's name that precedes the caller.
fn name_start(prefix: &str, state_name: &str) -> String {
    format!("{prefix}-{:08x}-", RouteId::from_path(state_name).0)
}

impl crate::private::HiddenResources {
    /// Lists a caller's unsaved homes at this node, including those of removed routes.
    pub fn homes_of(&self, caller: Principal) -> std::io::Result<Vec<PathBuf>> {
        let (prefix, suffix) = (self.snapshot().home_prefix.unwrap_or_default() + "-", format!("-{caller}"));
        let entries = match std::fs::read_dir(self.state_dir().join(HOMES)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut homes = entries.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
        homes.retain(|path| {
            let route =
                path.file_name().and_then(|name| name.to_str()?.strip_prefix(&prefix)?.strip_suffix(&suffix));
            route.is_some_and(|route| !route.contains('-'))
        });
        Ok(homes)
    }
}

/// Resolves a path below this process's home, following the XDG variables.
pub fn in_node_home(path: &Path) -> Option<PathBuf> {
    let moved = HOME_VARIABLES.iter().find_map(|(name, default)| {
        let dir = std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute())?;
        Some(dir.join(path.strip_prefix(default).ok()?))
    });
    let resolved = moved.or_else(|| Some(std::env::home_dir()?.join(path)))?;
    resolved.is_absolute().then(|| resolved.components().collect())
}

/// Reads `home_files` or `home_copies`, as normalized relative paths.
pub(super) fn read_files(
    table: &mut ConfigTable<'_>,
    key: &'static str,
    errors: &mut ConfigErrors,
) -> Option<Located<Vec<PathBuf>>> {
    let Located { value: entries, location } = table.take_strings(key, errors)?;
    let mut files = Vec::new();
    for entry in entries {
        let written = Path::new(&entry.value);
        let path =
            ["~", "$HOME", "."].iter().find_map(|home| written.strip_prefix(home).ok()).unwrap_or(written);
        if path.file_name().is_some() && path.components().all(|part| matches!(part, Component::Normal(_))) {
            files.push(path.components().collect());
        } else {
            let expected = "a relative path inside the home directory, such as \".npmrc\"";
            errors.add(entry.location, format!("{key}: {:?} is not {expected}", entry.value));
        }
    }
    Some(Located { value: files, location })
}
