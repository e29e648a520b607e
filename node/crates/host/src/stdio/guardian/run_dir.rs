//! Run directories: `run/NAME` in `state_dir` holds the temporary files of the servers with one owner.
//!
//! Each warden that uses a run directory holds a shared lock on it. Only the holder of the exclusive lock removes the
//! directory and its [links](super::tmp_links), so the last warden cleans up, and a later one does so for a killed warden.
//! A sandbox allows only the subdirectories, so a server can neither take the lock nor redirect a path.

use super::{directories, tmp_links};
use crate::timers::DIRECTORY_ABANDONED_AFTER;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The parent of the run directories.
pub(super) const PARENT: &str = "run";

/// 14 characters have 70 bits, which keep users apart. `/var/lib/ringway/run/NAME/tmp` is still short enough.
const NAME_LEN: usize = 14;

/// The name of a run directory. Servers save paths with this name, so a release must not change how it is derived.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in super::super) struct RunName(String);

/// Returns whether a server may be using an unsaved home. Its warden then has a lock on the home's run directory.
pub(crate) fn is_home_in_use(home: &Path, state_dir: &Path) -> bool {
    let run_dir = RunName::of(home, state_dir).map(|name| name.path(state_dir));
    let locked = run_dir.and_then(|dir| directories::lock(&dir, FlockArg::LockExclusiveNonblock));
    locked.is_err_and(|error| error.kind() != io::ErrorKind::NotFound)
}

impl RunName {
    /// Returns the name for the servers of a state folder or a lasting home. It does not depend on `state_dir`.
    pub(in super::super) fn of(owner: &Path, state_dir: &Path) -> io::Result<Self> {
        let state_dir = std::path::absolute(state_dir)?;
        let owner = std::path::absolute(owner)?;
        let owner = owner.strip_prefix(state_dir).unwrap_or(&owner);
        Ok(Self(digest(owner.as_os_str().as_encoded_bytes(), NAME_LEN)))
    }

    pub(in super::super) fn random() -> io::Result<Self> {
        let bytes: [u8; 16] = ringway_os::random().map_err(io::Error::other)?;
        Ok(Self(digest(&bytes, NAME_LEN)))
    }

    pub(in super::super) fn path(&self, state_dir: &Path) -> PathBuf {
        state_dir.join(PARENT).join(&self.0)
    }
}

/// A run directory in use. Dropping this removes the directory, unless another process uses it.
pub(super) struct RunDir {
    path: PathBuf,
    /// `None` only during the drop.
    lock: Option<Flock<File>>,
}

impl RunDir {
    /// Joins the present users of the directory. Without any, the directory starts empty.
    pub(super) fn claim(path: PathBuf) -> io::Result<Self> {
        directories::create(path.parent().unwrap_or(&path))?;
        loop {
            match DirBuilder::new().mode(0o700).create(&path) {
                // The next sweep deletes what a killed warden has left, so that this start need not wait.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    if retire_if_unused(&path)?.is_some() {
                        continue;
                    }
                }
                created => created?,
            }
            if let Some(lock) = lock_in_place(&path, FlockArg::LockShared)? {
                return Ok(Self { path, lock: Some(lock) });
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of a subdirectory, which is created if needed.
    pub(super) fn subdirectory(&self, name: &str) -> io::Result<PathBuf> {
        let dir = self.path.join(name);
        directories::create(&dir)?;
        Ok(dir)
    }
}

impl Drop for RunDir {
    fn drop(&mut self) {
        self.lock = None;
        remove_if_unused(&self.path);
        if let Some(state_dir) = self.path.ancestors().nth(2) {
            remove_abandoned(state_dir);
        }
    }
}

/// Returns `len` lower-case characters of five bits each.
pub(super) fn digest(bytes: &[u8], len: usize) -> String {
    let mut text = data_encoding::BASE32_DNSSEC.encode(blake3::hash(bytes).as_bytes());
    text.truncate(len);
    text
}

/// Removes the directories of wardens that were killed.
fn remove_abandoned(state_dir: &Path) {
    let entries = fs::read_dir(state_dir.join(PARENT)).into_iter();
    for entry in entries.flatten().flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        let age = modified.ok().and_then(|time| time.elapsed().ok());
        if age > Some(DIRECTORY_ABANDONED_AFTER) {
            remove_if_unused(&entry.path());
        }
    }
}

fn remove_if_unused(dir: &Path) {
    if let Ok(Some(retired)) = retire_if_unused(dir) {
        ringway_state::remove_tree(&retired);
    }
}

/// Frees the name of a directory that no process uses, and returns the directory's new path.
fn retire_if_unused(dir: &Path) -> io::Result<Option<PathBuf>> {
    let Some(_lock) = lock_in_place(dir, FlockArg::LockExclusiveNonblock)? else { return Ok(None) };
    tmp_links::remove_links_to(dir);
    let retired = dir.with_file_name(RunName::random()?.0);
    if fs::rename(dir, &retired).is_err() {
        ringway_state::remove_tree(dir); // a full disk may have no room for the new name
        if dir.exists() {
            return Ok(None);
        }
    }
    Ok(Some(retired))
}

/// Returns `None` if the lock is taken, or the directory was retired before the lock was granted.
fn lock_in_place(dir: &Path, mode: FlockArg) -> io::Result<Option<Flock<File>>> {
    let locking = directories::lock(dir, mode).and_then(|lock| {
        let is_in_place = lock.metadata()?.ino() == dir.metadata()?.ino();
        Ok(is_in_place.then_some(lock))
    });
    match locking {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::WouldBlock) => Ok(None),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::SystemTime;

    fn name(owner: &str, state_dir: &str) -> RunName {
        RunName::of(&Path::new(state_dir).join(owner), state_dir.as_ref()).expect("a name")
    }

    #[test]
    fn name_depends_only_on_the_owner() {
        assert_eq!(name("folders/1", "/a"), name("folders/1", "/b/c"));
        assert_ne!(name("folders/1", "/a"), name("folders/2", "/a"));
        assert_eq!(name("folders/ec38c138632be0af6896a92da2bca61a", "/a").0, "etaisi03frlqfb");
    }

    #[test]
    fn last_user_removes_the_directory() -> io::Result<()> {
        let state_dir = tempfile::tempdir()?;
        let path = RunName::random()?.path(state_dir.path());
        let first = RunDir::claim(path.clone())?;
        let file = first.subdirectory("tmp")?.join("file");
        fs::write(&file, "")?;

        let second = RunDir::claim(path)?;
        drop(first);
        assert!(file.exists());
        drop(second);
        assert_eq!(fs::read_dir(state_dir.path().join(PARENT))?.count(), 0);
        Ok(())
    }

    #[test]
    fn files_of_killed_wardens_are_removed() -> io::Result<()> {
        let state_dir = tempfile::tempdir()?;
        let path = RunName::random()?.path(state_dir.path());
        for left in [path.clone(), state_dir.path().join("run/0000002a")] {
            fs::create_dir_all(left.join("tmp"))?;
            File::open(left)?.set_modified(SystemTime::UNIX_EPOCH)?;
        }

        let dir = RunDir::claim(path)?;
        assert_eq!(fs::read_dir(dir.path())?.count(), 0);
        drop(dir);
        assert_eq!(fs::read_dir(state_dir.path().join(PARENT))?.count(), 0);
        Ok(())
    }

    #[test]
    fn exits_spare_the_files_of_concurrent_starts() -> io::Result<()> {
        let state_dir = tempfile::tempdir()?;
        let path = RunName::random()?.path(state_dir.path());
        let start_and_exit = |name: &str| {
            for _ in 0..200 {
                let dir = RunDir::claim(path.clone()).expect("a directory");
                fs::write(dir.path().join(name), "").expect("a file");
                std::thread::yield_now();
                assert!(dir.path().join(name).exists());
            }
        };
        std::thread::scope(|scope| {
            for name in ["a", "b", "c"] {
                scope.spawn(move || start_and_exit(name));
            }
        });
        assert!(!path.exists());
        Ok(())
    }
}
