//! Scans a large folder without asking for the metadata of every file.
//!
//! An entry is skipped only while the kernel [watches](FileWatcher) it and has reported nothing. All other entries are
//! checked as in a full scan: new and recently used ones, files that are open for writing, and those beyond the
//! kernel's limits. Without a watcher, every scan is a full one.

#[cfg(test)]
mod tests;

use super::content::ChunkSink;
use super::maps::ListMapped;
use super::scan::Snapshot;
use super::stamp::{CurrentStamps, FileStamp};
use super::walk::FolderWalk;
use crate::disk::manifest::FileKind;
use crate::error::Result;
use ringway_os::sys::{self, FileWatcher, WatchId, WatchKind};
use std::fs::File;
use std::io;

/// The minimum number of entries in a watched folder. Smaller folders are cheap to scan, and the kernel allows only few
/// watchers.
const ENTRIES_MIN: usize = 1_000;
/// Limit on the watches that one call of [`FolderWatch::maintain`] adds, since saves wait meanwhile.
const BATCH_LEN: usize = 4_096;
/// Calls of [`FolderWatch::maintain`] between attempts to watch an entry that has been refused.
const RETRY_PERIOD: u32 = 30;
/// Calls of [`FolderWatch::maintain`] between full scans, which find changes that the kernel has not reported.
const AUDIT_PERIOD: u32 = 300;

#[derive(Debug, Default)]
pub(crate) struct FolderWatch {
    watches: Option<Watches>,
    has_started: bool,
    maintenances: u32,
}

#[derive(Debug)]
struct Watches {
    watcher: Box<dyn FileWatcher>,
    inodes: foldhash::HashMap<WatchId, u64>,
    current: CurrentStamps,
    /// The number of watches added since the last scan.
    added: usize,
    refused: foldhash::HashSet<u64>,
}

impl FolderWatch {
    /// Like [`Snapshot::rescan`].
    pub(crate) fn rescan(
        &mut self,
        before: &Snapshot,
        folder: &File,
        len_max: u64,
        sink: ChunkSink<'_>,
        list_mapped: ListMapped<'_>,
    ) -> Result<Snapshot> {
        let snapshot = FolderWalk::new(before, self.refresh_stamps())
            .with_mapped(list_mapped)
            .scan(folder, len_max, sink)?;
        if let Some(watches) = &mut self.watches {
            watches.added = 0;
        }

        if !self.has_started && snapshot.files.len() >= ENTRIES_MIN {
            self.has_started = true;
            self.watch(&snapshot, folder, usize::MAX);
        }
        Ok(snapshot)
    }

    /// Like [`Snapshot::matches`].
    pub(crate) fn matches(&mut self, snapshot: &Snapshot, folder: &File) -> bool {
        FolderWalk::new(snapshot, self.refresh_stamps()).matches(folder)
    }

    /// Returns whether a scan is due even if the folder [matches](Self::matches). Recently changed entries must be
    /// read again, and a scan after many new watches speeds up later scans.
    pub(crate) fn is_racy(&self, snapshot: &Snapshot) -> bool {
        match &self.watches {
            Some(watches) if watches.added >= ENTRIES_MIN => true,
            Some(_) => snapshot.scanned.iter().chain(&snapshot.root).any(|scanned| scanned.is_racy),
            None => snapshot.is_racy(),
        }
    }

    /// Returns whether [`Self::maintain`] has anything to do.
    pub(crate) fn is_worth_watching(snapshot: &Snapshot) -> bool {
        snapshot.scanned.len() >= ENTRIES_MIN
    }

    /// Watches entries that have not changed recently. Call about once a second.
    pub(crate) fn maintain(&mut self, snapshot: &Snapshot, folder: &File) {
        self.maintenances = self.maintenances.wrapping_add(1);
        if self.maintenances.is_multiple_of(AUDIT_PERIOD)
            && self.watches.is_some()
            && !snapshot.matches(folder)
            && self.matches(snapshot, folder)
        {
            tracing::warn!("a full scan found a change in a state folder that the kernel had not reported");
            self.watches = None;
        }
        if self.maintenances.is_multiple_of(RETRY_PERIOD)
            && let Some(watches) = &mut self.watches
        {
            watches.refused.clear();
        }
        self.watch(snapshot, folder, BATCH_LEN);
    }

    /// Tries to watch up to `count_max` more entries.
    fn watch(&mut self, snapshot: &Snapshot, folder: &File, count_max: usize) {
        self.refresh_stamps();
        if self.watches.is_none() {
            self.watches = sys::current().file_watcher(folder).ok().map(Watches::new);
        }
        if let Some(watches) = &mut self.watches {
            watches.add(snapshot, folder, count_max);
        }
    }

    /// Reads all pending notifications, and returns the stamps that are still valid.
    fn refresh_stamps(&mut self) -> Option<&CurrentStamps> {
        if let Err(error) = self.watches.as_mut()?.remove_fired_watches() {
            tracing::debug!(%error, "scanning a whole state folder");
            self.watches = None;
        }
        self.watches.as_ref().map(|watches| &watches.current)
    }
}

impl Drop for FolderWatch {
    fn drop(&mut self) {
        // Closing a watcher blocks until the kernel has freed its watches.
        if let (Some(watches), Ok(runtime)) = (self.watches.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn_blocking(move || drop(watches));
        }
    }
}

impl Watches {
    fn new(watcher: Box<dyn FileWatcher>) -> Self {
        let current = CurrentStamps::new();
        Self { watcher, inodes: Default::default(), current, added: 0, refused: Default::default() }
    }

    fn remove_fired_watches(&mut self) -> io::Result<()> {
        for id in self.watcher.take_fired()? {
            if let Some(inode) = self.inodes.remove(&id) {
                self.current.remove(inode);
            }
        }
        Ok(())
    }

    fn add(&mut self, snapshot: &Snapshot, folder: &File, mut count_max: usize) {
        for (entry, scanned) in snapshot.files.iter().zip(&snapshot.scanned) {
            let inode = scanned.stamp.inode;
            let is_watched =
                self.current.contains(&scanned.stamp, scanned.found_in) || self.current.has_inode(inode);
            if scanned.is_racy || is_watched || self.refused.contains(&inode) {
                continue;
            }

            let kind = match entry.kind {
                FileKind::Directory => WatchKind::Directory,
                FileKind::File(_) => WatchKind::File,
                FileKind::Symlink(_) => WatchKind::Symlink,
                FileKind::HardLink(_) => continue,
            };
            let Some(left) = count_max.checked_sub(1) else { return };
            count_max = left;

            match self.watcher.add(folder, &entry.path, kind) {
                Ok((id, stat)) if FileStamp::from_stat(&stat) == scanned.stamp => {
                    self.inodes.insert(id, inode);
                    self.current.insert(scanned.stamp);
                    self.added += 1;
                }
                Ok((id, _)) => {
                    self.watcher.remove(id);
                    self.refused.insert(inode);
                }
                Err(error) if error.kind() == io::ErrorKind::QuotaExceeded => return,
                Err(_) => _ = self.refused.insert(inode),
            }
        }
    }
}
