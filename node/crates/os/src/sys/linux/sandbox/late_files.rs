//! Decides which *late* files a sandbox may read: files in `/etc` that appeared after its rules were built.
//!
//! With a hidden file below `/etc`, the rules allow the other entries of `/etc` by inode. But systems replace
//! `resolv.conf`, `passwd` and their like by renaming a new inode over the old one.

use super::files::AllowedFiles;
use super::hidden::{HiddenPaths, inode, is_same_or_backup};
use crate::sys::Sandbox;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

pub(super) const ETC: &str = "/etc";

pub(super) struct LateFiles {
    sandbox: Sandbox,
    hidden_at_start: HiddenPaths,
    allowed: AllowedFiles,
    /// Keeps the inodes of `hidden_at_start` alive. A late file could otherwise get the number of a deleted secret.
    _pinned: Vec<File>,
}

pub(super) enum Decision {
    /// The sandbox's rules give the right answer, or the file's permissions do.
    LeaveToKernel,
    /// The file, opened for reading.
    Provide(File),
    /// The file is not hidden, but could be the next version of a secret. Holds the reason.
    Withhold(&'static str),
}

impl LateFiles {
    /// Returns `None` if one rule allows all of `/etc`, including late files.
    pub(super) fn new(sandbox: &Sandbox, hidden: HiddenPaths, allowed: AllowedFiles) -> Option<Self> {
        if !hidden.has_path_below(Path::new(ETC)) {
            return None;
        }
        let in_etc =
            hidden.paths.iter().flat_map(|path| path.ancestors()).filter(|path| path.starts_with(ETC));
        let pin = |path| File::options().read(true).custom_flags(libc::O_PATH).open(path);
        let _pinned = in_etc.flat_map(pin).collect();
        Some(Self { sandbox: sandbox.clone(), hidden_at_start: hidden, allowed, _pinned })
    }

    /// Decides on a read of `path`, which has no symlinks. `is_own_user` tells whether the reader has this process's
    /// user, and therefore its permissions.
    pub(super) fn decide(&self, path: &Path, is_own_user: impl Fn() -> bool) -> Decision {
        self.decide_if_late(path, is_own_user).unwrap_or(Decision::LeaveToKernel)
    }

    /// Returns `None` unless `path` is a regular late file that is not hidden, and that this process can read.
    fn decide_if_late(&self, path: &Path, is_own_user: impl Fn() -> bool) -> Option<Decision> {
        if !path.starts_with(ETC) {
            return None;
        }
        let with_metadata = |step| Some((step, fs::symlink_metadata(step).ok()?));
        let steps: Vec<(&Path, Metadata)> = path.ancestors().map(with_metadata).collect::<Option<_>>()?;
        let (_, metadata) = steps.first().filter(|(_, metadata)| metadata.is_file())?;
        if steps.iter().any(|(_, step)| self.allowed.inodes.contains(&inode(step))) {
            return None;
        }

        // A rotation may have pointed a hidden symlink at another file.
        let hidden_now = HiddenPaths::resolve(&self.sandbox).ok()?;
        let hidden = [&self.hidden_at_start, &hidden_now];
        if steps.iter().any(|(step, metadata)| hidden.iter().any(|paths| is_hidden(paths, step, metadata))) {
            return None;
        }
        let file = open_unchanged(path, metadata)?;

        let is_public =
            steps.iter().all(|(_, step)| step.mode() & if step.is_dir() { 0o001 } else { 0o004 } != 0);
        let is_replacement = path.ancestors().any(|step| self.allowed.paths.contains(step));
        let directory = path.ancestors().find(|dir| hidden.iter().any(|paths| paths.has_path_below(dir)));
        let is_beside_hidden =
            hidden.iter().flat_map(|entry| &entry.paths).any(|entry| entry.parent() == directory);
        Some(if !is_replacement && is_beside_hidden {
            Decision::Withhold("it is new, and in a directory that has files of the node")
        } else if is_public || (is_replacement && is_own_user()) {
            Decision::Provide(file)
        } else {
            Decision::Withhold("it is new, and not readable by all users")
        })
    }
}

/// Returns whether `path` is hidden, or is another name or a backup of a hidden path or of a directory above one.
fn is_hidden(hidden: &HiddenPaths, path: &Path, metadata: &Metadata) -> bool {
    if hidden.has_path_below(path) {
        return hidden.contains(path);
    }
    let mut protected = hidden.paths.iter().flat_map(|path| path.ancestors());
    hidden.inodes.contains(&inode(metadata)) || protected.any(|original| is_same_or_backup(path, original))
}

/// Opens `path` for reading, unless it has stopped being the file that `checked` describes.
fn open_unchanged(path: &Path, checked: &Metadata) -> Option<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NOCTTY | libc::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags).open(path).ok()?;
    (inode(&file.metadata().ok()?) == inode(checked)).then_some(file)
}
