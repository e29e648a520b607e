//! Lists the paths whose content stays on a host, although the servers of a route change it.

use super::ChildCommand;
use super::named_paths::contains_node_home;
use ringway_os::sys::real_path;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

impl ChildCommand {
    /// Returns the real paths that the route names for writing, with or without a sandbox. Each path's key is the same
    /// on hosts whose homes are in different places.
    pub fn host_paths(&self) -> BTreeMap<String, PathBuf> {
        let mut writable = self.allow_list().writable;
        writable.extend(self.folder_parents());
        if !self.is_sandboxed {
            // A writable home would cover the paths in it.
            let confined = Self { has_read_only_home: true, ..self.clone() };
            writable.extend(confined.unlisted_paths().iter().filter_map(|path| real_path(path)));
        }

        let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());
        let home = home.filter(|home| home.parent().is_some());
        let name = |path: &Path| match home.as_ref().and_then(|home| path.strip_prefix(home).ok()) {
            Some(below) => format!("~/{}", below.display()),
            None => path.display().to_string(),
        };
        // The home's caches are no files of users, and neither are the kernel's file systems.
        let is_of_host = |path: &Path| {
            contains_node_home(path) || ["/dev", "/proc", "/sys"].iter().any(|dir| path.starts_with(dir))
        };
        writable.into_iter().filter(|path| !is_of_host(path)).map(|path| (name(&path), path)).collect()
    }
}
