//! The paths that a sandbox hides, resolved at one moment.

use crate::sys::Sandbox;
use std::collections::{BTreeSet, HashSet};
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A device number and an inode number.
pub(super) type Inode = (u64, u64);

#[derive(Clone, Default)]
pub(super) struct HiddenPaths {
    /// The trees whose file names are hidden too, such as `state_dir`.
    pub(super) unlisted: Vec<PathBuf>,
    /// Includes `unlisted`. Only the last component of a path can be a symlink.
    pub(super) paths: Vec<PathBuf>,
    /// The inodes of the paths and their ancestors, which hard links and bind mounts share.
    pub(super) inodes: HashSet<Inode>,
}

impl HiddenPaths {
    pub(super) fn resolve(sandbox: &Sandbox) -> io::Result<Self> {
        let mut unlisted = vec![sandbox.state_dir.canonicalize()?];
        unlisted.extend(sandbox.folder_parents.iter().cloned());
        let mut paths = unlisted.clone();
        for file in &sandbox.files {
            paths.extend(paths_to_protect(file)?);
        }
        Self::new(unlisted, paths)
    }

    pub(super) fn with_unlisted_names(real_paths: &BTreeSet<PathBuf>) -> io::Result<Self> {
        let paths = Vec::from_iter(real_paths.iter().cloned());
        Self::new(paths.clone(), paths)
    }

    fn new(unlisted: Vec<PathBuf>, paths: Vec<PathBuf>) -> io::Result<Self> {
        let mut inodes = HashSet::new();
        for path in paths.iter().flat_map(|path| path.ancestors()) {
            inodes.extend(if_present(path, Path::metadata)?.as_ref().map(inode));
        }
        Ok(Self { unlisted, paths, inodes })
    }

    /// Returns whether `path` is a hidden path, or a backup of one.
    pub(super) fn contains(&self, path: &Path) -> bool {
        self.paths.iter().any(|hidden| is_same_or_backup(path, hidden))
    }

    /// Returns whether `path` is in a hidden tree, or is another name of a hidden path.
    pub(super) fn covers(&self, path: &Path) -> bool {
        let is_alias = |step: &Path| {
            !self.has_path_below(step)
                && step.symlink_metadata().is_ok_and(|found| self.inodes.contains(&inode(&found)))
        };
        path.ancestors().any(|step| self.contains(step) || is_alias(step))
    }

    /// Returns whether `dir` is an ancestor of a hidden path.
    pub(super) fn has_path_below(&self, dir: &Path) -> bool {
        self.paths.iter().any(|hidden| hidden != dir && hidden.starts_with(dir))
    }
}

pub(super) fn inode(metadata: &Metadata) -> Inode {
    (metadata.dev(), metadata.ino())
}

pub(super) fn with_real_parent(path: &Path) -> Option<PathBuf> {
    let Some(parent) = path.parent() else { return Some(path.to_owned()) };
    Some(parent.canonicalize().ok()?.join(path.file_name()?))
}

/// Returns whether `path` is `original`, or a copy that an editor or a rotation left beside it.
fn is_same_or_backup(path: &Path, original: &Path) -> bool {
    match path.as_os_str().as_bytes().strip_prefix(original.as_os_str().as_bytes()) {
        Some(b"" | b"~" | b".new" | b".old" | b".bak" | b".tmp") => true,
        Some([b'.', number @ ..]) => number.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

/// Returns the file's real or future path, and the symlinks that lead to it, which a child must not replace.
fn paths_to_protect(file: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::from_iter(if_present(file, Path::canonicalize)?);
    for path in file.ancestors() {
        if if_present(path, Path::symlink_metadata)?.is_none_or(|metadata| metadata.is_symlink())
            && let Some((parent, name)) = path.parent().zip(path.file_name())
        {
            paths.extend(if_present(parent, Path::canonicalize)?.map(|parent| parent.join(name)));
        }
    }
    Ok(paths)
}

/// Returns `None` only if `path` is known to be missing. After any other error, the rules could expose a secret.
fn if_present<T>(path: &Path, inspect: fn(&Path) -> io::Result<T>) -> io::Result<Option<T>> {
    match inspect(path) {
        Ok(found) => Ok(Some(found)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(io::Error::new(error.kind(), format!("can't hide {}: {error}", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_file_is_hidden_but_unknown_file_is_an_error() -> io::Result<()> {
        assert_eq!(paths_to_protect(Path::new("/no-such-dir/key"))?, [Path::new("/no-such-dir")]);
        assert!(paths_to_protect(&Path::new("/").join("too-long".repeat(1000))).is_err());
        Ok(())
    }
}
