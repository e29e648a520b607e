//! The directories that a warden locks or creates for its child.

use super::run_dir::{RunDir, RunName};
use nix::fcntl::{Flock, FlockArg};
use ringway_os::sys::Sandbox;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Where `npx`, `uvx` and `pipx` write below the home directory.
const CACHES: [&str; 4] = [".cache", ".config", ".local/share", ".npm"];

/// A child's locked directories. Dropping this releases the locks and removes the temporary files.
#[derive(Default)]
pub(in super::super) struct ChildDirectories {
    run_dir: Option<RunDir>,
    locks: Vec<Flock<File>>,
}

impl ChildDirectories {
    /// Takes a shared lock, which the child does not inherit.
    pub(super) fn lock_shared(&mut self, dir: &Path) -> io::Result<()> {
        self.locks.push(lock(dir, FlockArg::LockShared)?);
        Ok(())
    }

    /// Claims the child's only run directory. Without a `name`, no other process shares the directory.
    pub(super) fn claim(&mut self, state_dir: &Path, name: Option<&RunName>) -> io::Result<&RunDir> {
        let name = name.cloned().map_or_else(RunName::random, Ok)?;
        let path = std::path::absolute(name.path(state_dir))?;
        Ok(self.run_dir.insert(RunDir::claim(path)?))
    }

    /// Creates a temporary directory in `state_dir`, where other sandboxes can't see it.
    pub(in super::super) fn create_temporary(&mut self, state_dir: &Path) -> io::Result<PathBuf> {
        self.claim(state_dir, None)?.subdirectory("folder")
    }
}

/// Returns the usual cache directories of `home`. Creates those that the child may write, which a sandboxed child can't
/// do itself if its home contains a hidden path.
pub(super) fn create_caches(home: &Path, sandbox: &Sandbox) -> Vec<PathBuf> {
    let mut caches = Vec::from(CACHES.map(|name| home.join(name)));
    for dir in caches.iter().filter(|dir| !sandbox.is_read_only(dir)) {
        let _ = create(dir); // the child reports a cache that it can't use
    }
    caches.retain(|dir| dir.is_dir());
    caches
}

pub(in super::super) fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

pub(super) fn lock(dir: &Path, mode: FlockArg) -> io::Result<Flock<File>> {
    Flock::lock(File::open(dir)?, mode).map_err(|(_, errno)| errno.into())
}
