//! Limits the number of open state files.

use crate::copy::LocalCopy;
use nix::sys::resource::{Resource, getrlimit};
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};

/// Limit on the files that one call of [`OpenPacks::add`] tries to close.
const CLOSES_MAX: usize = 8;

/// The copies whose files may be open, oldest first.
#[derive(Debug)]
pub(crate) struct OpenPacks {
    queue: Mutex<VecDeque<Weak<LocalCopy>>>,
    len_max: usize,
}

impl Default for OpenPacks {
    /// Limits the open packs to an eighth of the process's limit on open files.
    fn default() -> Self {
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(1_024, |(soft, _)| soft);
        Self { queue: Mutex::default(), len_max: (files / 8).clamp(16, 4_096) as usize }
    }
}

impl OpenPacks {
    /// Adds a copy, and closes the oldest files above the limit. Files that are in use stay open.
    pub(crate) fn add(&self, copy: &Arc<LocalCopy>) {
        let mut queue = self.queue.locked();
        if queue.len() == queue.capacity() {
            queue.retain(|copy| copy.strong_count() > 0); // each keeps a removed copy's 2 KiB allocated
        }
        queue.push_back(Arc::downgrade(copy));
        let surplus = queue.len().saturating_sub(self.len_max).min(CLOSES_MAX);
        let oldest: Vec<_> = queue.drain(..surplus).collect();
        drop(queue);
        for copy in oldest.iter().filter_map(Weak::upgrade) {
            if copy.close_unless_used() {
                copy.mark_unlisted();
            } else {
                self.queue.locked().push_back(Arc::downgrade(&copy));
            }
        }
    }
}
