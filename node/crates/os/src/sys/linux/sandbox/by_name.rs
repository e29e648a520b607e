//! Performs the allowed operations that Landlock can't express, because its rules apply to existing inodes.
//!
//! - A listed path may not exist yet, be replaced, or have a journal beside it.
//! - The right to list a directory would extend to all directories below.
//! - The C library keeps shared memory in `/dev/shm` and nameless files in `/tmp`, whatever the environment says. Both
//!   go to the sandbox's own directory.
//!
//! This code runs outside the sandbox. It follows no symlink, and can't put one at a listed path, since the next sandbox
//! would then allow the link's target.

use super::hidden::{HiddenPaths, Inode, inode};
use super::listener::{Call, Reply};
use super::operation::{Action, Operation, WRITES, path_of};
use crate::sys::sandbox::is_within;
use crate::sys::{AllowList, Sandbox};
use nix::fcntl::{AtFlags, OFlag, open, openat, renameat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, linkat, unlinkat};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

const SHARED_MEMORY: &str = "/dev/shm";
const TMP: &str = "/tmp";
/// What databases and careful writers append to a file's name.
const SUFFIXES: [&str; 6] = ["-journal", "-shm", "-wal", ".lock", ".tmp", ".wal"];

pub(super) struct NamedFiles {
    sandbox: Sandbox,
    list: AllowList,
    readable: Vec<ListedPath>,
    writable: Vec<ListedPath>,
}

struct ListedPath {
    path: PathBuf,
    /// The directory or device that the path named at the start, and that Landlock handles alone.
    ruled: Option<Inode>,
}

impl ListedPath {
    fn new(path: PathBuf) -> Self {
        Self { ruled: inode_unless_file(&path), path }
    }

    fn needs_broker_for(&self, path: &Path) -> bool {
        path.starts_with(&self.path) && (self.ruled.is_none() || self.ruled != inode_unless_file(&self.path))
    }
}

impl NamedFiles {
    pub(super) fn new(sandbox: &Sandbox, list: &AllowList) -> Self {
        let mut writable = Vec::from_iter(list.writable.iter().cloned().map(ListedPath::new));
        for file in list.writable.iter().filter(|path| inode_unless_file(path).is_none()) {
            for suffix in SUFFIXES {
                let mut path = file.clone();
                path.as_mut_os_string().push(suffix);
                writable.push(ListedPath { path, ruled: None });
            }
        }
        let readable = list.readable.iter().cloned().map(ListedPath::new).collect();
        Self { sandbox: sandbox.clone(), list: list.clone(), readable, writable }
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
        let is_read = matches!(action, Action::Open { flags, .. } if !flags.intersects(WRITES));
        let is_listing = is_read && self.list.listable.contains(path);
        let is_in = |paths: &[ListedPath]| paths.iter().any(|listed| listed.needs_broker_for(path));
        let is_missing_parent = matches!(action, Action::MakeDir { .. })
            && self.list.writable.iter().any(|listed| listed.starts_with(path));
        if !(is_listing || is_missing_parent || is_in(&self.writable) || (is_read && is_in(&self.readable))) {
            return self.private_target(path, action);
        }

        // A rotation may have pointed a hidden symlink at another file.
        let hidden = HiddenPaths::resolve(&self.sandbox).ok()?;
        let is_protected = hidden.covers(path)
            || (hidden.has_path_below(path) && !is_listing)
            || is_within(path, &self.sandbox.read_only);
        (!is_protected).then(|| path.to_owned())
    }

    fn private_target(&self, path: &Path, action: &Action) -> Option<PathBuf> {
        let scratch_dir = self.list.scratch_dir.as_ref()?;
        if is_within(path, &self.list.writable) || matches!(action, Action::MakeDir { .. }) {
            return None;
        }
        if matches!(action, Action::Open { flags, .. } if flags.contains(OFlag::O_TMPFILE)) {
            return [TMP, SHARED_MEMORY].map(Path::new).contains(&path).then(|| scratch_dir.clone());
        }
        let name = path.file_name()?;
        (path.parent()? == Path::new(SHARED_MEMORY)).then(|| scratch_dir.join(name))
    }
}

fn inode_unless_file(path: &Path) -> Option<Inode> {
    path.metadata().ok().filter(|found| !found.is_file()).as_ref().map(inode)
}

/// Returns `None` if a part of the path has become a symlink.
fn open_real_dir(path: &Path) -> Option<OwnedFd> {
    let dir = open(path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
    (path_of(&dir).ok()? == path).then_some(dir)
}
