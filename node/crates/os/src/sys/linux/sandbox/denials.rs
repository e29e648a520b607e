//! Finds the operations that Landlock is about to refuse. The kernel tells only the caller, and a privileged auditor.
//!
//! The result is advice for the operator, and decides nothing.

use super::hidden::HiddenPaths;
use super::operation::{Action, Operation, WRITES};
use crate::sys::sandbox::is_within;
use crate::sys::{Access, AllowList, Denial, DenialCause, Sandbox, SandboxSupport};
use nix::fcntl::OFlag;
use nix::unistd::AccessFlags;
use std::collections::HashSet;
use std::path::{Path, PathBuf};

/// Names of caches, settings and services that programs try at each start, and do without.
const OPTIONAL: [&str; 7] = [
    ".curlrc",
    ".npmrc",
    ".sqliterc",
    "__pycache__",
    "DEPENDENCIES_VALIDATED",
    "fontconfig",
    "system_bus_socket",
];

pub(super) struct DenialCheck {
    sandbox: Sandbox,
    list: AllowList,
    /// The trees that the layer with the hidden paths allows.
    unhidden: HashSet<PathBuf>,
    support: SandboxSupport,
}

impl DenialCheck {
    pub(super) fn new(
        sandbox: &Sandbox,
        list: AllowList,
        unhidden: HashSet<PathBuf>,
        support: SandboxSupport,
    ) -> Self {
        Self { sandbox: sandbox.clone(), list, unhidden, support }
    }

    pub(super) fn check(&self, Operation { path, action }: &Operation) -> Option<Denial> {
        let exists = |path: &Path| path.symlink_metadata().is_ok();
        let change_entry = |path: &Path| self.find(path, path.parent()?, Access::Write);
        match action {
            Action::Open { flags, .. } if !flags.intersects(WRITES) => self.find(path, path, Access::Read),
            Action::Open { flags, .. } if flags.contains(OFlag::O_CREAT) && !exists(path) => {
                change_entry(path)
            }
            Action::Open { .. } => self.find(path, path, Access::Write),
            Action::Execute => self.find(path, path, Access::Read),
            Action::Connect if self.support.denies_named_sockets => self.find(path, path, Access::Connect),
            Action::MakeDir { .. } if !exists(path) => change_entry(path),
            Action::Remove { .. } if exists(path) => change_entry(path),
            // Only a listed directory allows these.
            Action::MakeSpecial | Action::Link { .. } if !exists(path) => self.change_dir_of(path),
            Action::Rename { has_flags: true, .. } if exists(path) => None, // fails with `EEXIST`
            Action::Rename { from, .. } if exists(from) => {
                self.change_dir_of(path).or_else(|| self.change_dir_of(from))
            }
            Action::Connect
            | Action::Link { .. }
            | Action::MakeDir { .. }
            | Action::MakeSpecial
            | Action::Remove { .. }
            | Action::Rename { .. } => None,
        }
    }

    fn change_dir_of(&self, path: &Path) -> Option<Denial> {
        let dir = path.parent()?;
        self.find(dir, dir, Access::Write)
    }

    /// `checked` is the file whose rules and permissions apply to an operation on `path`.
    fn find(&self, path: &Path, checked: &Path, access: Access) -> Option<Denial> {
        let is_unhidden =
            access == Access::Connect || checked.ancestors().any(|step| self.unhidden.contains(step));
        if is_unhidden && self.list.permits(checked, access) {
            return None;
        }
        let flags = if access == Access::Read { AccessFlags::R_OK } else { AccessFlags::W_OK };
        if nix::unistd::access(checked, flags).is_err() || self.is_routine(path, access) {
            return None;
        }

        let hidden = HiddenPaths::resolve(&self.sandbox).ok()?;
        let mut packages =
            self.sandbox.readable.iter().chain(&self.sandbox.read_only).flat_map(|dir| dir.canonicalize());
        let cause = if access == Access::Write && packages.any(|dir| path.starts_with(dir)) {
            DenialCause::Installed
        } else if hidden.covers(path) {
            DenialCause::Hidden
        } else if hidden.has_path_below(path) {
            // Such a directory may be listed, unless it is above `state_dir`.
            (access != Access::Read).then_some(DenialCause::BesideHidden)?
        } else if !is_unhidden && is_within(path, &self.list.writable) {
            DenialCause::BesideHidden
        } else {
            DenialCause::Unlisted
        };
        Some(Denial { path: path.to_string_lossy().into_owned(), access, cause })
    }

    /// Programs also open the directories above their own, to search for settings or to sync a new file.
    fn is_routine(&self, path: &Path, access: Access) -> bool {
        let mut listed = self.list.readable.iter().chain(&self.list.writable);
        path.iter().any(|name| OPTIONAL.iter().any(|optional| name == *optional))
            || (access == Access::Read && listed.any(|tree| tree != path && tree.starts_with(path)))
    }
}
