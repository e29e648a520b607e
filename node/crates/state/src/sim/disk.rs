//! A simulated disk. A power loss keeps what was synced, and any sectors of the other writes.

use super::STORE_DIR;
use crate::disk::device::{Access, Disk, DiskFile, DiskSpace};
use crate::rng::Rng;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SECTOR_LEN: usize = 512;

#[derive(Debug, Default)]
struct Inode {
    data: Vec<u8>,
    synced: Vec<u8>,
}

type Directory = BTreeMap<PathBuf, Arc<Mutex<Inode>>>;
pub(super) type Snapshot = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Debug, Default)]
pub(super) struct Drive {
    files: Directory,
    synced_files: Directory,
    /// Incremented whenever a process ends, which makes that process's handles fail.
    generation: u64,
    pub(super) latency: Duration,
    pub(super) hangs_since: Option<Instant>,
    pub(super) is_full: bool,
    pub(super) is_read_only: bool,
    pub(super) has_refused_write: bool,
    /// The reported size of the disk.
    pub(super) size: Option<u64>,
    /// A limit on the total size of the files, which the disk does not report.
    pub(super) quota: Option<u64>,
    /// The power fails after this many more changes.
    pub(super) changes_until_power_loss: Option<usize>,
}

impl Drive {
    pub(super) fn end_process(&mut self) {
        self.generation += 1;
        self.changes_until_power_loss = None;
    }

    pub(super) fn lose_power(&mut self, rng: &Rng) {
        self.end_process();
        let mut files = self.synced_files.clone();
        files.retain(|path, _| self.files.contains_key(path) || rng.percent(50));
        let torn = |inode: &Inode| {
            let mut data = inode.synced.clone();
            data.resize(if rng.percent(50) { inode.data.len() } else { data.len() }, 0);
            for (old, new) in data.chunks_mut(SECTOR_LEN).zip(inode.data.chunks(SECTOR_LEN)) {
                let len = old.len().min(new.len());
                if old[..len] != new[..len] && rng.percent(50) {
                    old[..len].copy_from_slice(&new[..len]);
                }
            }
            data
        };
        self.restore(files.into_iter().map(|(path, inode)| (path, torn(&inode.locked()))).collect());
    }

    pub(super) fn used_len(&self) -> u64 {
        self.files.values().map(|inode| inode.locked().data.len() as u64).sum()
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        self.synced_files.iter().map(|(path, inode)| (path.clone(), inode.locked().synced.clone())).collect()
    }

    pub(super) fn restore(&mut self, snapshot: Snapshot) {
        let inode = |data: Vec<u8>| Arc::new(Mutex::new(Inode { synced: data.clone(), data }));
        self.files = snapshot.into_iter().map(|(path, data)| (path, inode(data))).collect();
        self.synced_files = self.files.clone();
    }

    pub(super) fn content(&self, name: &str) -> Option<Vec<u8>> {
        Some(self.files.get(&Path::new(STORE_DIR).join(name))?.locked().data.clone())
    }

    /// Flips a byte of a file: mostly near its end, where the newest chunks are.
    pub(super) fn damage(&self, name: &str, rng: &Rng) {
        let Some(inode) = self.files.get(&Path::new(STORE_DIR).join(name)) else { return };
        let Inode { data, synced } = &mut *inode.locked();
        let back = 1 + rng.below(if rng.percent(80) { 200 } else { data.len() });
        let offset = data.len().saturating_sub(back);
        for bytes in [data, synced] {
            if let Some(byte) = bytes.get_mut(offset) {
                *byte ^= 0x55;
            }
        }
    }
}

/// One process's access to a drive.
#[derive(Clone, Debug)]
pub(super) struct Mount {
    drive: Arc<Mutex<Drive>>,
    generation: u64,
    rng: Rng,
}

impl Mount {
    pub(super) fn new(drive: &Arc<Mutex<Drive>>, rng: &Rng) -> Self {
        Self { drive: drive.clone(), generation: drive.locked().generation, rng: rng.clone() }
    }

    /// Returns whether the process still runs.
    pub(super) fn is_alive(&self) -> bool {
        self.drive.locked().generation == self.generation
    }

    fn lock(&self) -> io::Result<MutexGuard<'_, Drive>> {
        Some(self.drive.locked())
            .filter(|drive| drive.generation == self.generation)
            .ok_or(io::ErrorKind::Other.into())
    }

    fn lock_for_change(&self) -> io::Result<MutexGuard<'_, Drive>> {
        let mut drive = self.lock()?;
        if drive.is_read_only {
            drive.has_refused_write = true;
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        match &mut drive.changes_until_power_loss {
            Some(0) => drive.lose_power(&self.rng),
            Some(left) => *left -= 1,
            None => {}
        }
        drop(drive);
        self.lock()
    }
}

impl Disk for Mount {
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        let mount = self.clone();
        ringway_runtime::spawn(async move {
            let latency = mount.drive.locked().latency;
            if mount.rng.percent(30) || !latency.is_zero() {
                sleep(latency + mount.rng.millis(1..4)).await;
            }
            while mount.lock().is_ok_and(|drive| drive.hangs_since.is_some()) {
                sleep(Duration::from_millis(500)).await;
            }
            work();
        });
    }

    fn stalled_for(&self) -> Duration {
        let drive = self.drive.locked();
        drive.hangs_since.map_or(drive.latency, |since| since.elapsed())
    }

    fn list(&self, _: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.lock()?.files.keys().cloned().collect())
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        let mut drive = self.lock()?;
        if access == Access::Create {
            drive.files.insert(path.to_owned(), Arc::default());
        }
        let inode = drive.files.get(path).ok_or(io::ErrorKind::NotFound)?.clone();
        Ok(Box::new(OpenFile { inode, mount: self.clone() }))
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut drive = self.lock_for_change()?;
        let inode = drive.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        drive.files.insert(to.to_owned(), inode);
        drive.synced_files = drive.files.clone();
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.lock_for_change()?.files.remove(path).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn link_as_kept(&self, _: &Path) -> io::Result<Option<PathBuf>> {
        self.lock().map(|_| None)
    }

    fn space(&self, _: &Path) -> Option<DiskSpace> {
        let drive = self.drive.locked();
        drive.size.map(|total| DiskSpace { total, free: total.saturating_sub(drive.used_len()) })
    }
}

#[derive(Debug)]
struct OpenFile {
    inode: Arc<Mutex<Inode>>,
    mount: Mount,
}

impl DiskFile for OpenFile {
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        drop(self.mount.lock()?);
        self.inode.locked().data.read(offset, len)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let drive = self.mount.lock_for_change()?;
        let is_full =
            drive.is_full || drive.quota.is_some_and(|quota| drive.used_len() + bytes.len() as u64 > quota);
        drop(drive);
        let data = &mut self.inode.locked().data;
        if is_full && offset as usize + bytes.len() > data.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        data.write(offset, bytes)
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        drop(self.mount.lock_for_change()?);
        DiskFile::truncate(&mut self.inode.locked().data, len)
    }

    fn sync(&self) -> io::Result<()> {
        drop(self.mount.lock_for_change()?);
        let Inode { data, synced } = &mut *self.inode.locked();
        synced.clone_from(data);
        Ok(())
    }
}
