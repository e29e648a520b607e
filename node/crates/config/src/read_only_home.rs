//! Keeps a sandboxed server from changing the node's home, from which other users' servers and installers read.
//!
//! Applies only to a sandbox without an [allow list](super::allow_list).

use super::{ChildCommand, HOME_VARIABLES, in_node_home};
use ringway_os::sys::Sandbox;
use std::path::{Path, PathBuf};

/// Variables that move a directory with programs out of the home.
const CACHE_VARIABLES: [&str; 6] = [
    "NPM_CONFIG_CACHE",
    "npm_config_cache",
    "UV_CACHE_DIR",
    "UV_PYTHON_INSTALL_DIR",
    "PLAYWRIGHT_BROWSERS_PATH",
    "PUPPETEER_CACHE_DIR",
];

/// Variables and extensions that name code, which a server only reads.
const CODE_VARIABLES: [&str; 4] = ["PATH", "PYTHONPATH", "NODE_PATH", "VIRTUAL_ENV"];
pub(super) const CODE: [&str; 7] = ["cjs", "jar", "js", "mjs", "py", "sh", "ts"];
pub(super) const DATABASES: [&str; 4] = ["db", "duckdb", "sqlite", "sqlite3"];

impl ChildCommand {
    /// Returns the caches that variables choose for the route's installer.
    pub fn chosen_caches(&self) -> Vec<PathBuf> {
        let mut variables = self.operator_variables();
        let values = CACHE_VARIABLES
            .iter()
            .filter_map(|name| variables.remove(*name).or_else(|| std::env::var(name).ok()));
        values.map(PathBuf::from).filter(|dir| dir.is_absolute()).collect()
    }

    /// Makes the node's home read-only and hides its registry credentials, except for what the route names.
    pub(super) fn protect_home(&self, sandbox: &mut Sandbox) {
        let named = self.named_paths();
        let is_named = |path: &Path| named.iter().any(|named| path.starts_with(named));

        let dirs = node_home_dirs();
        sandbox.read_only.extend(dirs.iter().filter(|dir| !is_named(dir)).cloned());
        sandbox
            .writable
            .extend(named.iter().filter(|path| dirs.iter().any(|dir| path.starts_with(dir))).cloned());

        if self.hides_registry_credentials() {
            sandbox.files.extend(
                self.registry_credential_files()
                    .filter(|file| !file.canonicalize().is_ok_and(|file| is_named(&file))),
            );
        }
    }

    /// Returns the existing paths that the operator has written. A caller's values and state name nothing.
    fn named_paths(&self) -> Vec<PathBuf> {
        let mut variables = self.operator_variables();
        variables.retain(|name, _| !CODE_VARIABLES.contains(&name.as_str()));
        let own_arguments =
            self.arguments.iter().skip(self.package.as_ref().map_or(0, |package| package.arguments_start));
        let arguments = own_arguments.flat_map(|text| self.template(text).expand(None));
        let written = arguments.chain(variables.into_values()).filter_map(|text| {
            let (option, path) = text.split_at(text.find('/')?);
            // The root would lift the whole rule, and is as likely the path of a URL.
            let is_path =
                (option.is_empty() || option.ends_with(['=', ':'])) && Path::new(path).parent().is_some();
            is_path.then(|| PathBuf::from(path))
        });
        let linked = self.home.files.iter().filter_map(|file| in_node_home(file));
        written
            .chain(self.fixed_working_dir())
            .chain(linked)
            .filter_map(|path| writable_part(&path))
            .collect()
    }
}

/// Returns the real paths of the node's home, its XDG directories and its package caches.
pub(super) fn node_home_dirs() -> Vec<PathBuf> {
    let home = HOME_VARIABLES.iter().filter_map(|(_, dir)| in_node_home(dir.as_ref()));
    let caches = CACHE_VARIABLES.iter().filter_map(std::env::var_os).map(PathBuf::from);
    // A user without a home of its own has the root directory instead.
    home.chain(caches).flat_map(|dir| dir.canonicalize()).filter(|dir| dir.parent().is_some()).collect()
}

/// Returns what a server writes when it is given `path`. A database has journals beside it.
fn writable_part(path: &Path) -> Option<PathBuf> {
    let is_one_of =
        |kinds: &[&str]| !path.is_dir() && kinds.iter().any(|kind| path.extension() == Some(kind.as_ref()));
    let real = path.canonicalize().ok();
    if is_one_of(&DATABASES) {
        let folder = real.as_deref().unwrap_or(path).parent()?.canonicalize().ok()?;
        let mut home =
            HOME_VARIABLES.iter().filter_map(|(_, dir)| in_node_home(dir.as_ref())?.canonicalize().ok());
        return if home.any(|dir| dir.starts_with(&folder)) { real } else { Some(folder) };
    }
    real.filter(|_| !is_one_of(&CODE))
}
