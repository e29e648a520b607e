//! The metadata that shows whether a file has changed.

use crate::disk::manifest::FileTime;
use crate::timers::{COARSE_GRANULARITY, TIMESTAMP_GRANULARITY};
use nix::sys::stat::FileStat;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Limit on the changed inodes that a round remembers.
const CHANGES_MAX: usize = 2_048;

/// The stamps of files that are known not to have changed.
///
/// Lookups in a large map are slow, so callers keep the round in which they have found a stamp. Within that round, only
/// the few inodes that have been removed need another lookup.
#[derive(Debug)]
pub(super) struct CurrentStamps {
    by_inode: foldhash::HashMap<u64, FileStamp>,
    removed: foldhash::HashSet<u64>,
    /// Unique in this process, and never 0.
    pub(super) round: u64,
}

impl CurrentStamps {
    pub(super) fn new() -> Self {
        Self { by_inode: Default::default(), removed: Default::default(), round: next_round() }
    }

    /// Returns whether `stamp` is current. `found_in` is the round in which it was found before, or 0.
    pub(super) fn contains(&self, stamp: &FileStamp, found_in: u64) -> bool {
        (found_in == self.round && !self.removed.contains(&stamp.inode))
            || self.by_inode.get(&stamp.inode) == Some(stamp)
    }

    pub(super) fn has_inode(&self, inode: u64) -> bool {
        self.by_inode.contains_key(&inode)
    }

    pub(super) fn insert(&mut self, stamp: FileStamp) {
        self.by_inode.insert(stamp.inode, stamp);
    }

    pub(super) fn remove(&mut self, inode: u64) {
        self.by_inode.remove(&inode);
        self.removed.insert(inode);
        if self.removed.len() > CHANGES_MAX {
            self.removed.clear();
            self.round = next_round();
        }
    }
}

fn next_round() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Relaxed)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileStamp {
    pub(super) inode: u64,
    pub(super) len: u64,
    pub(super) modified: FileTime,
    pub(super) changed: FileTime,
}

impl FileStamp {
    pub(super) fn from_stat(stat: &FileStat) -> Self {
        Self {
            inode: stat.st_ino,
            len: stat.st_size.unsigned_abs(),
            modified: FileTime { seconds: stat.st_mtime, nanos: stat.st_mtime_nsec },
            changed: FileTime { seconds: stat.st_ctime, nanos: stat.st_ctime_nsec },
        }
    }

    /// Returns the ctime since the Unix epoch, and its granularity.
    pub(super) fn change_time(self) -> (Duration, Duration) {
        let FileTime { seconds, nanos } = self.changed;
        let granularity = if nanos == 0 { COARSE_GRANULARITY } else { TIMESTAMP_GRANULARITY };
        (Duration::new(seconds.unsigned_abs(), nanos as u32), granularity)
    }

    pub(super) fn is_recent(self) -> bool {
        self.may_have_changed_since(SystemTime::now())
    }

    /// Returns whether the file may have changed since `time`. A timestamp in the future is ignored, since the clock
    /// must have been set back.
    pub(super) fn may_have_changed_since(self, time: SystemTime) -> bool {
        let (changed, granularity) = self.change_time();
        let unix_time = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default();
        unix_time(time) < changed + granularity && changed < unix_time(SystemTime::now()) + granularity
    }
}
