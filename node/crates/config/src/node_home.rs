//! Finds the directories that make up the node's home, from which all users' servers and installers read.

use super::{ChildCommand, HOME_VARIABLES, in_node_home};
use std::path::PathBuf;

/// Variables that move a directory with programs out of the home.
const CACHE_VARIABLES: [&str; 6] = [
    "NPM_CONFIG_CACHE",
    "npm_config_cache",
    "UV_CACHE_DIR",
    "UV_PYTHON_INSTALL_DIR",
    "PLAYWRIGHT_BROWSERS_PATH",
    "PUPPETEER_CACHE_DIR",
];

impl ChildCommand {
    /// Returns the caches that variables choose for the route's installer.
    pub fn chosen_caches(&self) -> Vec<PathBuf> {
        let mut variables = self.operator_variables();
        let values = CACHE_VARIABLES
            .iter()
            .filter_map(|name| variables.remove(*name).or_else(|| std::env::var(name).ok()));
        values.map(PathBuf::from).filter(|dir| dir.is_absolute()).collect()
    }
}

/// Returns the real paths of the node's home, its XDG directories and its package caches.
pub(super) fn node_home_dirs() -> Vec<PathBuf> {
    let home = HOME_VARIABLES.iter().filter_map(|(_, dir)| in_node_home(dir.as_ref()));
    let caches = CACHE_VARIABLES.iter().filter_map(std::env::var_os).map(PathBuf::from);
    // A user without a home of its own has the root directory instead.
    home.chain(caches).flat_map(|dir| dir.canonicalize()).filter(|dir| dir.parent().is_some()).collect()
}
