//! Measures a server's directories in `state_dir`.

use crate::stdio::guardian::SpawnRequest;
use crate::stdio::limits::ServerLimits;
use crate::stdio::processes::ProcessTree;
use crate::{Overrun, server_files};
use ringway_state::run_blocking;
use std::collections::{HashMap, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The unit of `st_blocks`.
const BLOCK_LEN: u64 = 512;
/// What an empty file counts, since it takes an inode.
const FILE_LEN_MIN: u64 = 4096;
/// Each kill takes a quarter of the disk's reserve, so a caller gets one chance to clean up, and half stays free.
const KILLS_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(in crate::stdio) struct Folders {
    /// The run directory, which is removed when the last of its servers ends.
    temporary: Option<PathBuf>,
    /// A home that outlasts the server, on a route without `state`.
    home: Option<PathBuf>,
    state: Option<PathBuf>,
    pub(super) limits: ServerLimits,
    /// The size of `home` before the start.
    inherited: u64,
    /// The size of `state` before the start.
    restored: u64,
    last_size: AtomicU64,
}

/// Bounds the lasting homes over all their servers, since each server may add something before it is stopped.
#[derive(Debug, Default)]
pub(super) struct FullHomes {
    /// The size at which a start first found each home above its `max_disk`. Such a home may grow by another `max_disk`.
    /// A fixed ceiling would deny the cleanup after one fast write.
    first_sizes: HashMap<PathBuf, u64>,
    /// The number of each home's servers that were killed during the present shortage of disk space.
    kills: HashMap<PathBuf, u32>,
}

impl FullHomes {
    /// Fails with the home if that gets no further server.
    pub(super) fn admit<'a>(&mut self, folders: &'a Folders) -> Result<(), (&'a Path, Overrun)> {
        let (Some(home), size) = (&folders.home, folders.inherited) else { return Ok(()) };
        if self.kills.get(home) >= Some(&KILLS_MAX) {
            return Err((home, Overrun::NoDiskForHome));
        }
        let Some(max) = folders.limits.get().disk_max.filter(|max| size > *max) else {
            self.first_sizes.remove(home);
            return Ok(());
        };
        let first_size = *self.first_sizes.entry(home.clone()).or_insert(size);
        if size.saturating_sub(first_size) > max { Err((home, Overrun::ClosedHome { max })) } else { Ok(()) }
    }

    pub(super) fn count_kill(&mut self, folders: &Folders) {
        if let Some(home) = &folders.home {
            *self.kills.entry(home.clone()).or_default() += 1;
        }
    }

    pub(super) fn end_shortage(&mut self) {
        self.kills.clear();
    }
}

impl Folders {
    /// Lists and measures the folders that may exist before the server starts.
    pub(in crate::stdio) async fn new(limits: ServerLimits, request: &SpawnRequest) -> Self {
        let is_only_home = request.home.as_ref().is_some_and(|plan| plan.is_whole_state);
        let state = request.folder.clone().filter(|_| !is_only_home);
        let is_in_state = |home: &Path| state.as_ref().is_some_and(|folder| home.starts_with(folder));
        let home = request.home.as_ref().and_then(|plan| plan.path.clone()).filter(|home| !is_in_state(home));
        let inherited = size_of(home.clone()).await;
        let restored = size_of(state.clone()).await;
        let last_size = inherited.into();
        let run_dir = request.run_name.as_ref().zip(request.launch.state_dir.as_ref());
        let temporary = run_dir.map(|(name, state_dir)| name.path(state_dir));
        Self { temporary, home, state, limits, inherited, restored, last_size }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.temporary.is_none() && self.state.is_none()
    }

    /// Returns the size of what the server has not written itself.
    pub(super) fn size_at_start(&self) -> u64 {
        self.inherited + self.restored
    }

    pub(super) fn last_size(&self) -> u64 {
        self.last_size.load(Relaxed)
    }

    /// Returns the route's limit, and the size at which the server is stopped. A server whose home is full already gets
    /// some room, so that its user can delete files.
    pub(super) fn limit(&self) -> Option<(u64, u64)> {
        self.limits.get().disk_max.map(|max| (max, max.max(self.inherited + max / 10)))
    }

    /// Returns the sizes of the temporary files and of the lasting home.
    pub(super) fn measure(&self, processes: &ProcessTree) -> (u64, u64) {
        let Some(Ok(root)) = self.temporary.as_ref().map(std::fs::metadata) else { return (0, 0) };
        // tmpfile(3) and its kin remove the name at once.
        let unlinked = processes.list().into_iter().flat_map(|pid| processes.system.unlinked_files(pid));
        let named = self.temporary.iter().flat_map(|dir| walk(dir));
        let temporary = total_size(named.chain(unlinked.filter(|file| file.dev() == root.dev())));
        let home = self.home.as_deref().map_or(0, |home| total_size(walk(home)));
        self.last_size.store(temporary + home, Relaxed);
        (temporary, home)
    }

    pub(super) fn measure_state(&self) -> u64 {
        self.state.as_deref().map_or(0, |dir| total_size(walk(dir)))
    }
}

async fn size_of(dir: Option<PathBuf>) -> u64 {
    let Some(dir) = dir else { return 0 };
    run_blocking(move || Ok(total_size(walk(&dir)))).await.unwrap_or(0)
}

/// Follows no links, so the shared files and caches that a home links to are left out.
fn walk(dir: &Path) -> impl Iterator<Item = Metadata> + use<> {
    let entries = server_files::walk(dir).same_file_system(true);
    entries.into_iter().flatten().flat_map(|entry| entry.path().symlink_metadata())
}

fn total_size(files: impl Iterator<Item = Metadata>) -> u64 {
    let mut seen = HashSet::new();
    let distinct = files.filter(|file| file.nlink() == 1 || seen.insert(file.ino()));
    distinct.map(|file| (file.blocks() * BLOCK_LEN).max(FILE_LEN_MIN)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdio::limits::Limits;
    use std::fs;

    #[test]
    fn full_home_has_a_ceiling() {
        let mut homes = FullHomes::default();
        let mut admits = |name: &str, inherited| {
            let limits = ServerLimits::new(Limits { disk_max: Some(20), memory_max: None });
            let folders = Folders { home: Some(name.into()), limits, inherited, ..Folders::default() };
            homes.admit(&folders).is_ok()
        };
        assert_eq!(
            [0, 70, 80, 90, 91, 91].map(|size| admits("a", size)),
            [true, true, true, true, false, false]
        );
        assert!(admits("b", 91));
        assert_eq!([85, 20, 21, 42].map(|size| admits("a", size)), [true, true, true, false]);
    }

    #[test]
    fn second_kill_closes_a_home_during_a_shortage() {
        let (mut homes, folders) =
            (FullHomes::default(), Folders { home: Some("a".into()), ..Folders::default() });
        for is_admitted in [true, false] {
            homes.count_kill(&folders);
            assert_eq!(homes.admit(&folders).is_ok(), is_admitted);
        }
        homes.end_shortage();
        assert!(homes.admit(&folders).is_ok());
    }

    #[test]
    fn links_and_holes_take_no_space() -> std::io::Result<()> {
        let (dir, cache) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let path = |name| dir.path().join(name);
        fs::write(path("file"), vec![1; 1 << 20])?;
        fs::hard_link(path("file"), path("same"))?;
        fs::File::create(path("sparse"))?.set_len(1 << 30)?;
        fs::copy(path("file"), cache.path().join("package"))?;
        std::os::unix::fs::symlink(cache.path(), path("cache"))?;
        assert_eq!(total_size(walk(dir.path())) >> 20, 1);
        Ok(())
    }
}
