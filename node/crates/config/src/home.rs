//! Decides which home directory a stdio server gets.

use super::project_dir::hidden_tree;
use super::raw::{ConfigErrors, ConfigTable, Located};
use super::template::{STATE_PLACEHOLDER, ValueSource};
use super::{ChildCommand, Route};
use proto::id::{Principal, RouteId};
use serde::{Deserialize, Serialize};
use std::path::{Component, Path, PathBuf};
use walkdir::{DirEntry, WalkDir};

/// The name of a private home inside a state folder.
pub const SAVED_HOME: &str = ".home";

/// The folder in `state_dir` with callers' unsaved homes, each named `PREFIX-ROUTE-CALLER`.
pub const HOMES: &str = "homes";
/// Stands for the server's own home, as `cwd` or at the start of a path.
pub(super) const HOME_PLACEHOLDER: &str = "{home}";

/// The entries of a home that hold nothing of its user's.
const IMPERSONAL: [&str; 3] = [".cache", ".npm", ".ringway-links"];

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
    pub fn is_separate(self) -> bool {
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
    /// Whether all processes have one lasting home, because the node serves only the user of its machine.
    pub is_common: bool,
}

/// The separate home of one process.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct HomePlan {
    /// `None` for a temporary directory in `state_dir`.
    pub path: Option<PathBuf>,
    /// The tree with all projects' states, which gets no link and no copy.
    pub state_dir: PathBuf,
    pub is_overlay: bool,
    /// Whether the home is all that the server has of its state folder.
    pub is_whole_state: bool,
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
        let Home { mode, files, copies, required_copies, is_per_caller, is_common } = &self.home;
        if !mode.is_separate() {
            return None;
        }

        let node = self.private.snapshot();
        let state_dir = node.state_dir.unwrap_or_default();
        let caller = if *is_common {
            caller.map(|_| Principal::ANYONE)
        } else {
            caller.filter(|caller| *is_per_caller && *caller != Principal::ANYONE)
        };
        let path = match (folder, caller) {
            (Some(folder), _) if *mode == HomeMode::Private => Some(folder.join(SAVED_HOME)),
            (_, Some(caller)) => {
                let start = name_start(&node.home_prefix.unwrap_or_default(), self.state_name_or(route));
                Some(state_dir.join(HOMES).join(format!("{start}{caller}")))
            }
            _ => None,
        };
        Some(HomePlan {
            path,
            state_dir: hidden_tree(state_dir),
            is_whole_state: self.state.saves_homes,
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

/// Replaces `{home}` where it begins a path. Elsewhere, it may be part of a script.
pub fn with_home(text: &str, home: &str) -> String {
    let mut parts = text.split(HOME_PLACEHOLDER);
    let mut replaced = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let begins_path = replaced.is_empty() || replaced.ends_with(['=', ':', ',', ';', '/']);
        replaced += if begins_path { home } else { HOME_PLACEHOLDER };
        replaced += part;
    }
    replaced
}

/// Returns whether a home has a file of its user's, besides caches and Ringway's links.
pub fn has_own_files(home: &Path) -> bool {
    own_files(home).next().is_some()
}

/// Lists the files of [`has_own_files`]. An unreadable directory counts as a file, since it may hold some.
pub fn own_files(home: &Path) -> impl Iterator<Item = PathBuf> {
    let is_own =
        |entry: &DirEntry| entry.depth() != 1 || IMPERSONAL.iter().all(|name| entry.file_name() != *name);
    let entries = WalkDir::new(home).follow_root_links(false).into_iter().filter_entry(is_own);
    entries.filter_map(|entry| match entry {
        Ok(entry) => entry.file_type().is_file().then(|| entry.into_path()),
        Err(error) => error.path().filter(|path| path.exists()).map(Path::to_owned),
    })
}

/// Returns whether `state_dir` has files in unsaved homes for a route of `cluster`.
pub fn has_unsaved_homes(state_dir: &Path, cluster: &str, state_name: &str) -> bool {
    homes_in(state_dir, cluster, state_name).any(|(_, home)| has_own_files(&home))
}

impl Route {
    pub fn has_common_home(&self) -> bool {
        self.command().is_some_and(|command| command.home.is_common)
    }

    pub fn has_homes_in(&self, state_dir: &Path, cluster: &str) -> bool {
        self.command().is_some() && has_unsaved_homes(state_dir, cluster, self.state_name())
    }
}

impl ChildCommand {
    /// Lists the route's unsaved homes at this node, with their callers.
    pub fn unsaved_homes(&self, route: &str) -> Vec<(Principal, PathBuf)> {
        let prefix = self.private.snapshot().home_prefix.unwrap_or_default();
        homes_in(&self.private.state_dir(), &prefix, self.state_name_or(route)).collect()
    }
}

fn homes_in(
    state_dir: &Path,
    prefix: &str,
    state_name: &str,
) -> impl Iterator<Item = (Principal, PathBuf)> + use<> {
    let start = name_start(prefix, state_name);
    let entries = std::fs::read_dir(state_dir.join(HOMES)).into_iter().flatten().flatten();
    entries.filter_map(move |home| {
        Some((home.file_name().to_str()?.strip_prefix(&start)?.parse().ok()?, home.path()))
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_is_replaced_only_where_it_begins_a_path() {
        assert_eq!(with_home("{home}/a,{home}", "/h"), "/h/a,/h");
        assert_eq!(with_home("--db=sqlite:///{home}/a", "/h"), "--db=sqlite:////h/a");
        for script in ["cd ${home}", "print(f'{home}/a')"] {
            assert_eq!(with_home(script, "/h"), script);
        }
    }
}
