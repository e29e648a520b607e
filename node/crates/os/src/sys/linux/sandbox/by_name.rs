//! Performs the operations on files that a server may create, replace, or give a journal.
//!
//! Landlock's rules apply to existing inodes, and a rule for the directory would allow the other files too.
//!
//! This code runs outside the sandbox. It follows no symlink, and can't put one at a listed path, since the next sandbox
//! would then allow the link's target.

use super::hidden::HiddenPaths;
use super::interception::Interception;
use super::listener::{Call, Reply};
use super::operation::{Action, Operation, path_of};
use crate::sys::sandbox::is_within;
use crate::sys::{Access, AllowList, Sandbox};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, FcntlArg, OFlag, fcntl, open, openat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, ftruncate, linkat, unlinkat};
use std::ffi::{CString, OsStr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// What databases and careful writers append to a file's name.
const SUFFIXES: [&str; 7] = ["", "-journal", "-shm", "-wal", ".lock", ".tmp", ".wal"];

pub(super) struct NamedFiles {
    sandbox: Sandbox,
    /// The files and their companions. The server may make a directory of any missing one.
    paths: Vec<PathBuf>,
    /// Whether the rules let the server read new files at all of these paths.
    are_readable: bool,
}

impl NamedFiles {
    /// Returns `None` if the rules suffice.
    pub(super) fn new(sandbox: &Sandbox, list: &AllowList, hidden: &HiddenPaths) -> Option<Self> {
        let with_suffix = |file: &PathBuf, suffix: &str| {
            PathBuf::from([file.as_os_str(), suffix.as_ref()].join(OsStr::new("")))
        };
        let paths = Vec::from_iter(
            list.by_name.iter().flat_map(|file| SUFFIXES.map(|suffix| with_suffix(file, suffix))),
        );
        let mut dirs = list.by_name.iter().filter_map(|file| file.ancestors().find(|dir| dir.is_dir()));
        let are_readable = dirs.all(|dir| list.permits(dir, Access::Read) && !hidden.has_path_below(dir));
        (!paths.is_empty()).then(|| Self { sandbox: sandbox.clone(), paths, are_readable })
    }

    pub(super) fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    pub(super) fn interception(&self) -> Interception {
        if self.are_readable { Interception::Writes } else { Interception::Files }
    }

    /// Returns `None` if the kernel must decide.
    pub(super) fn perform(&self, Operation { path, action }: &Operation, call: &Call) -> Option<Reply> {
        // The broker must not lend its own permissions to another user.
        if !self.serves(path, action) || !call.has_own_user() {
            return None;
        }

        let dir = open_real_dir(path.parent()?)?;
        let name = path.file_name()?;
        let is_sibling = |from: &Path| from.parent() == path.parent() && self.serves(from, action);
        let result = match action {
            Action::Open { flags, mode } => {
                if path.symlink_metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
                    return None;
                }
                return Some(open_for_caller(&dir, name, *flags, *mode - call.umask()?).map(Some));
            }
            Action::Truncate { len } => open_for_caller(&dir, name, OFlag::O_WRONLY, Mode::empty())
                .and_then(|file| ftruncate(file, *len)),
            Action::MakeDir { mode } => mkdirat(dir, name, *mode - call.umask()?),
            Action::Remove { is_dir: true } => unlinkat(dir, name, UnlinkatFlags::RemoveDir),
            Action::Remove { is_dir: false } => unlinkat(dir, name, UnlinkatFlags::NoRemoveDir),
            Action::Rename { from, flags } if is_sibling(from) => {
                rename(&dir, from.file_name()?, name, *flags)
            }
            Action::Link { from } if is_sibling(from) => {
                linkat(&dir, from.file_name()?, &dir, name, AtFlags::empty())
            }
            Action::Rename { .. }
            | Action::Link { .. }
            | Action::MakeSpecial
            | Action::Execute
            | Action::Connect => {
                return None;
            }
        };
        Some(result.map(|()| None))
    }

    fn serves(&self, path: &Path, action: &Action) -> bool {
        let is_missing_parent =
            matches!(action, Action::MakeDir { .. }) && self.paths.iter().any(|file| file.starts_with(path));
        if !is_missing_parent && !is_within(path, &self.paths) {
            return false;
        }

        // A rotation may have pointed a hidden symlink at another file.
        let is_unhidden = |hidden: HiddenPaths| !hidden.covers(path) && !hidden.has_path_below(path);
        HiddenPaths::resolve(&self.sandbox).is_ok_and(is_unhidden)
            && !is_within(path, &self.sandbox.read_only)
    }
}

/// Opens a file without following a link, and without waiting for a FIFO that has just taken its place.
pub(super) fn open_for_caller(dir: &OwnedFd, name: &OsStr, flags: OFlag, mode: Mode) -> nix::Result<OwnedFd> {
    let guards = OFlag::O_NOFOLLOW | OFlag::O_NOCTTY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let file = openat(dir, name, flags | guards, mode)?;
    fcntl(&file, FcntlArg::F_SETFL(flags))?;
    Ok(file)
}

/// Returns `None` if a part of the path has become a symlink.
pub(super) fn open_real_dir(path: &Path) -> Option<OwnedFd> {
    let dir = open(path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
    (path_of(&dir).ok()? == path).then_some(dir)
}

#[expect(unsafe_code, reason = "nix wraps renameat2(2) only for glibc")]
pub(super) fn rename(dir: &OwnedFd, from: &OsStr, to: &OsStr, flags: libc::c_uint) -> nix::Result<()> {
    let c_string = |name: &OsStr| CString::new(name.as_bytes()).map_err(|_| Errno::EINVAL);
    let (from, to, dir) = (c_string(from)?, c_string(to)?, dir.as_raw_fd());
    // SAFETY: both strings are terminated, and outlive the call.
    let result = unsafe { libc::syscall(libc::SYS_renameat2, dir, from.as_ptr(), dir, to.as_ptr(), flags) };
    Errno::result(result).map(drop)
}
