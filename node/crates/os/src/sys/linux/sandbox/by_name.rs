//! Performs the allowed operations that Landlock can't express, because its rules apply to existing inodes.
//!
//! - A listed path may not exist yet, and a listed file may be replaced, or have a journal beside it.
//! - The C library keeps shared memory in `/dev/shm` and nameless files in `/tmp`, whatever the environment says. Both
//!   go to the sandbox's own directory.
//!
//! This code runs outside the sandbox. It follows no symlink, and can't put one at a listed path, since the next sandbox
//! would then allow the link's target.

use super::hidden::HiddenPaths;
use super::listener::{Call, Reply};
use super::operation::{Action, Operation, WRITES, path_of};
use crate::sys::sandbox::is_within;
use crate::sys::{AllowList, Sandbox};
use nix::fcntl::{AtFlags, OFlag, open, openat, renameat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, linkat, unlinkat};
use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

const SHARED_MEMORY: &str = "/dev/shm";
const TMP: &str = "/tmp";
/// What databases and careful writers append to a file's name.
const SUFFIXES: [&str; 7] = ["", "-journal", "-shm", "-wal", ".lock", ".tmp", ".wal"];

pub(super) struct NamedFiles {
    sandbox: Sandbox,
    readable: Vec<PathBuf>,
    writable: Vec<PathBuf>,
    /// The listed directories, which Landlock handles alone.
    trees: Vec<PathBuf>,
    scratch_dir: Option<PathBuf>,
}

impl NamedFiles {
    pub(super) fn new(sandbox: &Sandbox, list: &AllowList) -> Self {
        let files = |paths: &BTreeSet<PathBuf>| {
            Vec::from_iter(paths.iter().filter(|path| path.is_file() || !path.exists()).cloned())
        };
        let mut writable = Vec::new();
        for file in files(&list.writable) {
            for suffix in SUFFIXES {
                let mut path = file.clone();
                path.as_mut_os_string().push(suffix);
                writable.push(path);
            }
        }
        Self {
            sandbox: sandbox.clone(),
            readable: files(&list.readable),
            writable,
            trees: list.writable.iter().filter(|path| path.is_dir()).cloned().collect(),
            scratch_dir: list.scratch_dir.clone(),
        }
    }

    /// Returns `None` if the kernel must decide.
    pub(super) fn perform(&self, Operation { path, action }: &Operation, call: &Call) -> Option<Reply> {
        let target = self.target(path, action)?;
        // The broker must not lend its own permissions to another user.
        if !call.has_own_user() {
            return None;
        }
        if let Action::Open { flags, mode } = *action
            && flags.contains(OFlag::O_TMPFILE)
        {
            return Some(openat(open_real_dir(&target)?, ".", flags, mode - call.umask()?).map(Some));
        }

        let dir = open_real_dir(target.parent()?)?;
        let name = target.file_name()?;
        let sibling = |from| self.target(from, action).filter(|source| source.parent() == target.parent());
        let result = match action {
            Action::Open { flags, mode } => {
                if target.symlink_metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
                    return None;
                }
                let flags = *flags | OFlag::O_NOFOLLOW | OFlag::O_NOCTTY | OFlag::O_NONBLOCK;
                return Some(openat(dir, name, flags, *mode - call.umask()?).map(Some));
            }
            Action::MakeDir { mode } => mkdirat(dir, name, *mode - call.umask()?),
            Action::Remove { is_dir: true } => unlinkat(dir, name, UnlinkatFlags::RemoveDir),
            Action::Remove { is_dir: false } => unlinkat(dir, name, UnlinkatFlags::NoRemoveDir),
            Action::Rename { from, has_flags } => {
                let source = sibling(from)?;
                if *has_flags {
                    // Programs then fall back to a plain rename.
                    return Some(Err(nix::Error::EINVAL));
                }
                renameat(&dir, source.file_name()?, &dir, name)
            }
            Action::Link { from } => linkat(&dir, sibling(from)?.file_name()?, &dir, name, AtFlags::empty()),
            Action::MakeSpecial | Action::Execute | Action::Connect => return None,
        };
        Some(result.map(|()| None))
    }

    /// Returns the path on which the broker may perform the action.
    fn target(&self, path: &Path, action: &Action) -> Option<PathBuf> {
        let is_listed = is_within(path, &self.writable)
            || match action {
                Action::Open { flags, .. } => !flags.intersects(WRITES) && is_within(path, &self.readable),
                Action::MakeDir { .. } => self.writable.iter().any(|listed| listed.starts_with(path)),
                _ => false,
            };
        if is_listed {
            // A rotation may have pointed a hidden symlink at another file.
            let hidden = HiddenPaths::resolve(&self.sandbox).ok()?;
            let is_protected = hidden.covers(path)
                || hidden.has_path_below(path)
                || is_within(path, &self.sandbox.read_only);
            return (!is_protected).then(|| path.to_owned());
        }

        let scratch_dir = self.scratch_dir.as_ref()?;
        let redirected = match action {
            Action::Open { flags, .. } if flags.contains(OFlag::O_TMPFILE) => {
                (path == TMP || path == SHARED_MEMORY).then(|| scratch_dir.clone())?
            }
            Action::MakeDir { .. } => return None,
            _ if path.parent()? == SHARED_MEMORY => scratch_dir.join(path.file_name()?),
            _ => return None,
        };
        (!is_within(path, &self.trees)).then_some(redirected)
    }
}

/// Returns `None` if a part of the path has become a symlink.
fn open_real_dir(path: &Path) -> Option<OwnedFd> {
    let dir = open(path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
    (path_of(&dir).ok()? == path).then_some(dir)
}
