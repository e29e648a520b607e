//! Snapshots of a folder, and the differences between two of them.

use super::content::ChunkSink;
use super::stamp::FileStamp;
use super::walk::{FolderWalk, ScannedEntry};
use crate::disk::manifest::{FileEntry, FileKind};
use crate::error::Result;
use ringway_config::ExcludedFiles;
use std::fs::File;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

/// The contents of a folder at one point in time.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) files: Arc<[Arc<FileEntry>]>,
    pub(crate) len: u64,
    /// The files that this snapshot and its successors leave out.
    pub(crate) excluded: ExcludedFiles,
    /// The scan metadata for each entry of `files`. Empty if the folder has not been scanned.
    pub(super) scanned: Vec<ScannedEntry>,
    pub(super) root: Option<ScannedEntry>,
}

impl Snapshot {
    /// Creates a snapshot without cached stamps, as for a freshly restored folder.
    pub(crate) fn from_files(files: Arc<[Arc<FileEntry>]>, len: u64, excluded: ExcludedFiles) -> Self {
        Self { files, len, excluded, scanned: Vec::new(), root: None }
    }

    /// Takes a new snapshot. Concurrent writes can make it inconsistent, so verify it with [`Self::matches`].
    pub(crate) fn rescan(&self, folder: &File, len_max: u64, sink: ChunkSink<'_>) -> Result<Self> {
        FolderWalk::new(self, None).scan(folder, len_max, sink)
    }

    /// Returns whether the folder matches this snapshot. Reads only [mapped](super::maps) files.
    pub(crate) fn matches(&self, folder: &File) -> bool {
        FolderWalk::new(self, None).matches(folder)
    }

    pub(crate) fn has_same_files(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.files, &other.files) || self.files == other.files
    }

    /// Returns whether a file may have changed even if [`Self::matches`] is true.
    pub(crate) fn is_racy(&self) -> bool {
        let mut entries = self.scanned.iter().zip(self.files.iter());
        entries.any(|(scanned, entry)| scanned.is_racy && matches!(entry.kind, FileKind::File(_)))
    }

    /// Returns whether a file is smaller than in `before` or missing, as while a server rewrites it.
    pub(crate) fn has_shrunk(&self, before: &Self) -> bool {
        self.shrunk_files(before).next().is_some()
    }

    /// Returns, for each file that shrank in place, the latest possible time of its last change.
    pub(crate) fn truncation_times(&self, before: &Self) -> Vec<SystemTime> {
        let mut times = Vec::new();
        for (index, stamp) in self.shrunk_files(before) {
            let Some(stamp) = stamp else { continue };
            if before.file_stamp(index).is_none_or(|former| former.inode == stamp.inode) {
                let (changed, granularity) = stamp.change_time();
                times.extend(UNIX_EPOCH.checked_add(changed + granularity));
            }
        }
        times
    }

    /// Returns the index in `before` and the present stamp of each file that has shrunk.
    fn shrunk_files<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = (usize, Option<FileStamp>)> {
        let mut next = 0;
        before.files.iter().enumerate().filter_map(move |(index, entry)| {
            if self.files.get(next).is_some_and(|current| Arc::ptr_eq(current, entry)) {
                next += 1;
                return None;
            }
            let found = self.find(&entry.path, next);
            next = found.map_or(next, |found| found + 1);
            let FileKind::File(extents) = &entry.kind else { return None };
            let stamp = found.and_then(|found| self.file_stamp(found));
            let len_before: u64 = extents.iter().map(|extent| extent.len).sum();
            (stamp.map_or(0, |stamp| stamp.len) < len_before).then_some((index, stamp))
        })
    }

    /// Returns the index of `path`, trying `guess` first.
    fn find(&self, path: &[u8], guess: usize) -> Option<usize> {
        if self.files.get(guess).is_some_and(|entry| entry.path == path) {
            return Some(guess);
        }
        let is_slash = |byte: &u8| *byte == b'/';
        self.files.binary_search_by(|entry| entry.path.split(is_slash).cmp(path.split(is_slash))).ok()
    }

    fn file_stamp(&self, index: usize) -> Option<FileStamp> {
        let scanned = self.scanned.get(index)?;
        matches!(self.files[index].kind, FileKind::File(_)).then_some(scanned.stamp)
    }
}
