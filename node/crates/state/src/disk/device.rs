//! The interface to a node's disk, and its implementation on the file system.

use super::group_sync::GroupSync;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// The operations that a store needs. All except [`Self::spawn`] and [`Self::stalled_for`] may block.
pub(crate) trait Disk: Debug + Send + Sync {
    /// Runs `work` where it may block.
    fn spawn(&self, work: Box<dyn FnOnce() + Send>);

    /// Returns the age of the oldest unfinished operation.
    fn stalled_for(&self) -> Duration;

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file durably.
    fn replace(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Gives a file a second name that ends in `.kept`. Returns the name, unless the file already had it.
    fn link_as_kept(&self, path: &Path) -> io::Result<Option<PathBuf>>;

    /// Returns the space of the file system with `dir`, if it reports any.
    fn space(&self, dir: &Path) -> Option<DiskSpace>;
}

#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    pub total: u64,
    pub free: u64,
}

impl DiskSpace {
    pub fn of(dir: &Path) -> Option<Self> {
        let disk = nix::sys::statvfs::statvfs(dir).ok()?;
        let [total, free] = [disk.blocks(), disk.blocks_available()].map(|blocks| {
            (u128::from(blocks) * u128::from(disk.fragment_size())).try_into().unwrap_or(u64::MAX)
        });
        (total > 0).then_some(Self { total, free })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    /// Creates the file, or truncates it.
    Create,
}

pub(crate) trait DiskFile: Debug + Send {
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>>;

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    fn truncate(&mut self, len: u64) -> io::Result<()>;

    fn sync(&self) -> io::Result<()>;

    fn is_unlinked(&self) -> bool {
        false
    }
}

/// A file in memory, for a node without a writable `state_dir`.
impl DiskFile for Vec<u8> {
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        Ok(self.get(offset as usize..offset as usize + len).ok_or(io::ErrorKind::UnexpectedEof)?.to_vec())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let end = offset as usize + bytes.len();
        self.resize(end.max(self.len()), 0);
        self[offset as usize..end].copy_from_slice(bytes);
        Ok(())
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        Vec::truncate(self, len as usize);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// The operating system's file system.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSystem {
    /// The start times of the unfinished operations, by sequence number.
    unfinished: Arc<Mutex<BTreeMap<u64, Instant>>>,
    /// Shares directory syncs between renames. One is enough, since all renames are in the store's directory.
    renames: Arc<GroupSync>,
}

impl FileSystem {
    fn track_duration<T>(&self, operation: impl FnOnce() -> T) -> T {
        let mut unfinished = self.unfinished.locked();
        let number = unfinished.last_key_value().map_or(0, |(last, _)| last + 1);
        unfinished.insert(number, Instant::now());
        drop(unfinished);
        let result = operation();
        self.unfinished.locked().remove(&number);
        result
    }
}

impl Disk for FileSystem {
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn stalled_for(&self) -> Duration {
        self.unfinished.locked().values().next().map(Instant::elapsed).unwrap_or_default()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        let is_new = access == Access::Create;
        let mut options = File::options();
        options.read(true).write(access != Access::Read).create(is_new).truncate(is_new).mode(0o600);
        Ok(Box::new(SystemFile { file: self.track_duration(|| options.open(path))?, disk: self.clone() }))
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.track_duration(|| fs::rename(from, to).and_then(|()| self.renames.sync(|| sync_parent(to))))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.track_duration(|| fs::remove_file(path))
    }

    fn link_as_kept(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        let modified = fs::metadata(path)?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        let kept = path.with_extension(format!("{}.kept", modified.as_millis()));
        if kept.exists() {
            return Ok(None);
        }
        fs::hard_link(path, &kept).or_else(|_| fs::copy(path, &kept).map(drop))?;
        Ok(Some(kept))
    }

    fn space(&self, dir: &Path) -> Option<DiskSpace> {
        DiskSpace::of(dir)
    }
}

#[derive(Debug)]
struct SystemFile {
    file: File,
    disk: FileSystem,
}

impl DiskFile for SystemFile {
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.disk.track_duration(|| self.file.read_exact_at(&mut bytes, offset)).map(|()| bytes)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk.track_duration(|| self.file.write_all_at(bytes, offset))
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.disk.track_duration(|| self.file.set_len(len))
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.track_duration(|| self.file.sync_data())
    }

    fn is_unlinked(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }
}

/// Makes the creation or renaming of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}
