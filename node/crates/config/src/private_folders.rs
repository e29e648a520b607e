//! Gives each caller a private folder where a route names a path with `${caller:name}`.
//!
//! In `/data/${caller:name}/sheets`, Ann's *folder* is `/data/ann`, and its *parent* is `/data`. Every sandbox of the
//! node closes the parent, and Ann's servers get her whole folder. No right depends on a path inside a folder, where
//! Ann could have put a link.

mod checks;
mod folder;
mod name;
mod paths;

pub use checks::describe_private_folders;
pub(super) use checks::{check, warnings};
pub use folder::PrivateFolder;
pub(super) use name::FolderName;
pub(super) use paths::Setting;

use super::template::{ExpandError, Template};
use super::{ChildCommand, Launch, Route};
use paths::FolderPath;
use ringway_os::sys::{Access, Sandbox};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl ChildCommand {
    /// Returns the real paths of the fixed directories that hold the callers' folders. They need not exist.
    pub fn folder_parents(&self) -> BTreeSet<PathBuf> {
        self.folder_paths().into_iter().flatten().map(|path| path.parent).collect()
    }

    /// Returns whether an argument names the caller's folder, which a probe lacks.
    pub fn has_folder_argument(&self) -> bool {
        self.arguments.iter().any(|text| self.names_folder(text, Setting::Argument))
    }

    /// Parses a setting's text, and inserts `name` if the text names the caller's folder.
    pub(super) fn template_with_folder(&self, text: &str, setting: Setting, name: &FolderName) -> Template {
        let template = self.template(text);
        if self.names_folder(text, setting) { template.with_caller_name(name.as_str()) } else { template }
    }

    /// Checks the references in an entry of `readable` or `writable`.
    pub(super) fn check_listed_path(&self, text: &str) -> Result<(), ExpandError> {
        self.template_with_folder(text, Setting::Writable, &FolderName::nobody()).expand(None).map(drop)
    }

    /// Returns the folders of one caller.
    pub(super) fn private_folders(&self, name: &FolderName) -> Vec<PrivateFolder> {
        let paths = self.folder_paths().unwrap_or_default();
        let parents: BTreeSet<_> = paths.iter().map(|path| &path.parent).collect();
        let folder = |parent: &PathBuf| {
            let inside = paths.iter().filter(|path| path.parent == *parent);
            PrivateFolder {
                path: parent.join(name.as_str()),
                access: access(&paths, parent),
                directories: inside.map(|path| path.directory(name)).collect(),
            }
        };
        parents.into_iter().map(folder).collect()
    }

    /// Returns the folders that are named after a caller without encoding, each with the path at which it is expected.
    pub(super) fn unencoded_folders(&self) -> Vec<(PathBuf, PathBuf)> {
        let entries = self.folder_parents().into_iter().flat_map(std::fs::read_dir).flatten().flatten();
        let folders = entries.map(|entry| entry.path()).filter(|path| path.is_dir());
        let renames = folders.filter_map(|path| {
            let encoded = FolderName::of_unencoded(path.file_name()?.to_str()?)?;
            Some((path.clone(), path.with_file_name(encoded.as_str())))
        });
        renames.collect()
    }

    /// Returns whether a server of this command, which started in `sandbox`, reaches a folder that `present` denies.
    pub(super) fn reaches_more_folders(&self, sandbox: &Sandbox, present: &Self) -> bool {
        let is_open = |sandbox: &Sandbox, parent: &PathBuf| {
            !sandbox.folder_parents.contains(parent)
                && sandbox.allowed.as_ref().is_none_or(|list| list.permits(parent, Access::Read))
        };
        let is_newly_closed =
            |parent: &PathBuf| is_open(sandbox, parent) && !is_open(&present.server_sandbox(), parent);
        if present.private.folder_parents().iter().any(is_newly_closed) {
            return true;
        }

        let [held, kept] = [self, present].map(|command| command.folder_paths().unwrap_or_default());
        held.iter().any(|FolderPath { parent, .. }| {
            let is_named = kept.iter().any(|path| path.parent == *parent);
            !is_named || (access(&held, parent), access(&kept, parent)) == (Access::Write, Access::Read)
        })
    }
}

impl Launch {
    /// Lets the server use its caller's folders.
    pub fn allow_private_folders(&self, sandbox: &mut Sandbox) {
        let Some(list) = &mut sandbox.allowed else { return };
        for PrivateFolder { path, access, .. } in &self.private_folders {
            let allowed = if *access == Access::Write { &mut list.writable } else { &mut list.readable };
            allowed.insert(path.clone());
            sandbox.own_folders.push(path.clone());
        }
    }
}

/// Returns the parents of all routes' folders.
pub(super) fn parents(routes: &[Arc<Route>]) -> BTreeSet<PathBuf> {
    routes.iter().filter_map(|route| route.command()).flat_map(|command| command.folder_parents()).collect()
}

/// As for a fixed path, `readable` overrides the command's own paths, and `writable` overrides `readable`.
fn access(paths: &[FolderPath], parent: &Path) -> Access {
    let is_in = |setting| paths.iter().any(|path| path.parent == parent && path.setting == setting);
    if is_in(Setting::Readable) && !is_in(Setting::Writable) { Access::Read } else { Access::Write }
}

#[cfg(test)]
mod tests;
