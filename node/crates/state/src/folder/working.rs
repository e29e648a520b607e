//! A server's working folder: a disposable copy of a saved version.

use crate::disk::store::{Store, lock, lock_with_timeout, private_dir_builder};
use crate::timers::PREVIOUS_SERVER_WAIT;
use nix::fcntl::{Flock, FlockArg};
use proto::wire::StateId;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The free space below which the disk counts as full, since the server's own writes may have failed halfway.
const FREE_SPACE_MIN: u64 = 16 * 1024;

/// A server's working directory, deleted on drop.
#[derive(Debug)]
pub struct WorkingFolder {
    path: PathBuf,
    scratch: PathBuf,
    /// The directory, held with a shared lock. The server's supervisor process (the warden) takes the same lock.
    pub(crate) dir: Flock<File>,
}

impl WorkingFolder {
    /// Creates an empty directory under a temporary name.
    pub fn create(store: &Store) -> io::Result<Self> {
        let path = store.scratch_path()?;
        private_dir_builder().create(&path)?;
        let dir = Flock::lock(File::open(&path)?, FlockArg::LockShared).map_err(|(_, errno)| errno)?;
        Ok(Self { scratch: path.clone(), path, dir })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the directory to the path that the state has on every node.
    pub(crate) fn publish(&mut self, store: &Store, id: StateId) -> io::Result<()> {
        private_dir_builder().recursive(true).create(store.folders_dir())?;
        let path = store.folders_dir().join(id.to_string());
        fs::rename(&self.path, &path)?;
        self.path = path;
        Ok(())
    }

    /// Returns whether the path still refers to this directory.
    pub(crate) fn is_in_place(&self) -> bool {
        matches!((self.dir.metadata(), self.path.symlink_metadata()), (Ok(own), Ok(there)) if own.ino() == there.ino())
    }

    #[allow(clippy::useless_conversion, reason = "block counts have 32 bits on macOS")]
    pub(crate) fn is_disk_full(&self) -> bool {
        nix::sys::statvfs::fstatvfs(&*self.dir).is_ok_and(|disk| {
            disk.blocks() > 0
                && u64::from(disk.blocks_available()).saturating_mul(disk.fragment_size()) < FREE_SPACE_MIN
        })
    }

    /// Renames the folder to a `.kept` name, which Ringway never deletes.
    pub(crate) fn preserve(&self) -> io::Result<PathBuf> {
        let kept = self.scratch.with_extension("kept");
        if !self.is_in_place() {
            return Err(io::ErrorKind::NotFound.into());
        }
        fs::rename(&self.path, &kept).map(|()| kept)
    }
}

impl Drop for WorkingFolder {
    fn drop(&mut self) {
        if self.is_in_place() && fs::rename(&self.path, &self.scratch).is_ok() {
            let path = std::mem::take(&mut self.scratch);
            match tokio::runtime::Handle::try_current() {
                Ok(runtime) => drop(runtime.spawn_blocking(move || remove(&path))),
                Err(_) => remove(&path),
            }
        }
    }
}

/// Removes the folder left by this state's previous server, after waiting for its processes to exit.
pub(crate) fn remove_previous(store: &Store, id: StateId) -> io::Result<()> {
    let path = store.folders_dir().join(id.to_string());
    drop(lock_with_timeout(&path, PREVIOUS_SERVER_WAIT));
    discard(store, &path)
}

/// Removes the folders that no process uses.
pub(crate) fn remove_abandoned(store: &Store) {
    for entry in fs::read_dir(store.folders_dir()).into_iter().flatten().flatten() {
        let is_ours = entry.file_name().to_str().is_some_and(|name| name.parse::<StateId>().is_ok());
        if is_ours && let Ok(_lock) = lock(&entry.path()) {
            let _ = discard(store, &entry.path());
        }
    }
}

fn discard(store: &Store, path: &Path) -> io::Result<()> {
    let trash = store.scratch_path()?;
    match fs::rename(path, &trash) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(_) => remove(path),
        Ok(()) => remove(&trash),
    }
    Ok(())
}

/// Removes a file or tree, including read-only directories such as Go's module cache.
pub fn remove(path: &Path) {
    if fs::remove_file(path).or_else(|_| fs::remove_dir_all(path)).is_err()
        && let Err(error) = make_writable(path).and_then(|()| fs::remove_dir_all(path))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "can't remove a working folder");
    }
}

fn make_writable(dir: &Path) -> io::Result<()> {
    fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            make_writable(&entry.path())?;
        }
    }
    Ok(())
}
