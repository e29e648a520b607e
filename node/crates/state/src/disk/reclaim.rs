//! Gives the space of history files to a write that finds the disk full.

use super::device::{Access, Disk, DiskFile, DiskSpace};
use super::history_files::HistoryFiles;
use crate::error::is_disk_full;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A disk or a file whose writes erase history files, the largest first, until they succeed.
#[derive(Debug)]
pub(crate) struct Reclaiming<T> {
    pub(crate) inner: T,
    pub(crate) histories: Arc<HistoryFiles>,
}

impl HistoryFiles {
    fn retry_while_full<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut candidates = None;
        loop {
            let error = match write() {
                Err(error) if is_disk_full(&error) => error,
                result => return result,
            };
            let Some(file) = candidates.get_or_insert_with(|| self.largest_first().into_iter()).next() else {
                let id = self.first_unloaded().ok_or(error)?;
                self.remove_unloaded(id, None);
                tracing::warn!(state = %id, "the disk is full; dropped an unreadable history");
                continue;
            };
            if self.erase_file(&file) {
                tracing::warn!(state = %file.id, "the disk is full; dropped this node's history of a state");
            }
        }
    }
}

impl Disk for Reclaiming<Arc<dyn Disk>> {
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        self.inner.spawn(work);
    }

    fn stalled_for(&self) -> Duration {
        self.inner.stalled_for()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.inner.list(dir)
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        let inner = self.histories.retry_while_full(|| self.inner.open(path, access))?;
        Ok(Box::new(Reclaiming { inner, histories: self.histories.clone() }))
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.replace(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn link_as_kept(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        self.inner.link_as_kept(path)
    }

    fn space(&self, dir: &Path) -> Option<DiskSpace> {
        self.inner.space(dir)
    }
}

impl DiskFile for Reclaiming<Box<dyn DiskFile>> {
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.inner.read(offset, len)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.histories.retry_while_full(|| self.inner.write(offset, bytes))
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.inner.truncate(len)
    }

    /// A failed sync is not retried, because the kernel may have dropped the pages.
    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }

    fn is_unlinked(&self) -> bool {
        self.inner.is_unlinked()
    }
}
