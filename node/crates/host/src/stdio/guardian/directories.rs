//! The directories that a warden locks or creates for its child.

use crate::timers::DIRECTORY_ABANDONED_AFTER;
use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

/// Where `npx`, `uvx` and `pipx` write below the home directory.
const CACHES: [&str; 4] = [".cache", ".config", ".local/share", ".npm"];
const TEMPORARY_PARENT: &str = "child-tmp";

/// A socket's path has at most 103 bytes on macOS and 107 on Linux, of which Chromium needs 45 below `TMPDIR`.
const TMPDIR_LEN_MAX: usize = 40;
/// Where to put a link to a temporary directory with a longer path.
const LINK_DIRS: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

/// A child's locked directories. Dropping this releases the locks and removes the temporary directories.
#[derive(Default)]
pub(in super::super) struct ChildDirectories {
    locks: Vec<Flock<File>>,
    temporary: Vec<PathBuf>,
    /// The arguments of [`temporary_path`] for those directories.
    pub(super) temporary_ids: Vec<i32>,
}

impl ChildDirectories {
    /// Takes a shared lock, which the child does not inherit.
    pub(super) fn lock_shared(&mut self, dir: &Path) -> io::Result<()> {
        self.locks.push(lock(dir, FlockArg::LockShared)?);
        Ok(())
    }

    /// Creates a temporary directory in `state_dir`, where other sandboxes can't see it.
    pub(in super::super) fn create_temporary(&mut self, state_dir: &Path) -> io::Result<PathBuf> {
        create(&state_dir.join(TEMPORARY_PARENT))?;
        let (id, dir) = loop {
            let id = i32::from_ne_bytes(ringway_os::random().map_err(io::Error::other)?);
            let dir = temporary_path(state_dir, id);
            match DirBuilder::new().mode(0o700).create(&dir) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => break created.map(|()| (id, dir))?,
            }
        };
        self.temporary_ids.push(id);
        self.temporary.push(dir.clone());
        self.lock_shared(&dir)?;
        Ok(dir)
    }
}

impl Drop for ChildDirectories {
    fn drop(&mut self) {
        for dir in &self.temporary {
            remove_temporary(dir);
        }

        // Also remove the directories of wardens that were killed.
        let parent = self.temporary.first().and_then(|dir| dir.parent());
        for entry in parent.into_iter().flat_map(fs::read_dir).flatten().flatten() {
            let modified = entry.metadata().and_then(|metadata| metadata.modified());
            let age = modified.ok().and_then(|time| time.elapsed().ok());
            if age > Some(DIRECTORY_ABANDONED_AFTER)
                && lock(&entry.path(), FlockArg::LockExclusiveNonblock).is_ok()
            {
                remove_temporary(&entry.path());
            }
        }
    }
}

pub(in super::super) fn temporary_path(state_dir: &Path, id: i32) -> PathBuf {
    state_dir.join(TEMPORARY_PARENT).join(format!("{id:08x}"))
}

/// Returns a path of a temporary directory that leaves room for sockets. A sandbox checks the target of a link, so the
/// link does not reveal the directory.
pub(super) fn short_path(dir: &Path) -> Option<PathBuf> {
    if dir.as_os_str().len() <= TMPDIR_LEN_MAX {
        return Some(dir.to_owned());
    }
    link_paths(dir).into_iter().find(|link| symlink(dir, link).is_ok())
}

fn link_paths(dir: &Path) -> [PathBuf; LINK_DIRS.len()] {
    let name = format!("ringway-{}", dir.file_name().unwrap_or_default().display());
    LINK_DIRS.map(|parent| Path::new(parent).join(&name))
}

fn remove_temporary(dir: &Path) {
    for link in link_paths(dir) {
        if fs::read_link(&link).is_ok_and(|target| target == dir) {
            let _ = fs::remove_file(link);
        }
    }
    ringway_state::remove_tree(dir);
}

/// Creates the usual cache directories, which a sandboxed child can't do if its home contains a hidden path.
pub(super) fn create_caches(home: &Path) -> impl Iterator<Item = PathBuf> {
    CACHES.into_iter().map(|name| home.join(name)).filter(|dir| create(dir).is_ok())
}

pub(in super::super) fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn lock(dir: &Path, mode: FlockArg) -> io::Result<Flock<File>> {
    Flock::lock(File::open(dir)?, mode).map_err(|(_, errno)| errno.into())
}
