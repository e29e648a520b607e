//! The history files of one store, and their total size.

use super::history_file::HistoryFile;
use super::pack::{Pack, PackPath};
use crate::Store;
use crate::decide::aging::{self, Aging, AgingTime, space_budget};
use crate::decide::survey::StoredMetadata;
use proto::id::NodeRef;
use proto::wire::{ChunkHash, PastVersion, StateHead, StateId, TimelineId};
use ringway_runtime::MutexExt;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// Limit on the versions that a state's own file keeps for the archiver.
const PENDING_MAX: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct HistoryFiles {
    files: Mutex<BTreeMap<StateId, Arc<HistoryFile>>>,
    /// The files that were unreadable at startup, or whose state was.
    unloaded: Mutex<BTreeMap<StateId, Vec<UnloadedFile>>>,
    created: Notify,
    /// The files that were used since the archiver's last pass.
    active: Mutex<BTreeSet<StateId>>,
    /// The files whose state may have a new holder.
    unshared: Mutex<BTreeSet<StateId>>,
    /// Each route's `state_history`.
    windows: Mutex<HashMap<String, Option<Duration>>>,
    len: AtomicU64,
    len_max: AtomicU64,
    state_len_max: AtomicU64,
}

#[derive(Debug)]
struct UnloadedFile {
    path: PackPath,
    /// `None` if the state is unreadable.
    timeline: Option<TimelineId>,
}

impl HistoryFiles {
    pub(crate) fn set_len_max(&self, len_max: u64) {
        self.len_max.store(len_max, Relaxed);
    }

    pub(crate) fn configure(&self, route: &str, window: Option<Duration>, state_len_max: u64) {
        self.windows.locked().insert(route.to_owned(), window);
        self.state_len_max.store(state_len_max, Relaxed);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.len_max.load(Relaxed) > 0
    }

    pub(crate) fn aging(&self, route: &str, time: AgingTime) -> Aging {
        Aging { time, window: self.windows.locked().get(route).copied().flatten() }
    }

    /// Returns the total size of the files.
    pub(crate) fn len(&self) -> u64 {
        self.len.load(Relaxed)
    }

    pub(super) fn record_resize(&self, before: u64, after: u64) {
        self.len.fetch_add(after.wrapping_sub(before), Relaxed);
    }

    /// Returns the present limit on the total size. Blocks on the disk.
    pub(crate) fn budget(&self, store: &Store) -> u64 {
        let space = store.dir().ok().and_then(|dir| store.disk.space(dir));
        let share = space.map_or(u64::MAX, |space| {
            space_budget(space.total, space.free.saturating_add(self.len()), self.state_len_max.load(Relaxed))
        });
        share.min(self.len_max.load(Relaxed))
    }

    pub(crate) fn get(&self, id: StateId) -> Option<Arc<HistoryFile>> {
        self.files.locked().get(&id).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<HistoryFile>> {
        self.files.locked().values().cloned().collect()
    }

    /// Returns the file for the stored `head`. The caller locks the state's pack, which excludes a deletion.
    pub(crate) fn get_or_create(
        &self,
        store: &Arc<Store>,
        id: StateId,
        head: &StateHead,
    ) -> Option<Arc<HistoryFile>> {
        let timeline = head.timeline_id().filter(|_| self.is_enabled())?;
        let create = || Arc::new(HistoryFile::new(store, id, timeline, &head.label.route));
        let file = self.files.locked().entry(id).or_insert_with(create).clone();
        self.created.notify_waiters();
        Some(file).filter(|file| file.timeline == timeline && !file.is_erased())
    }

    pub(crate) async fn wait_for_any(&self) {
        let created = self.created.notified();
        if self.files.locked().is_empty() {
            created.await;
        }
    }

    /// Keeps a file for as long as its state stays in `timeline`. Without one, keeps the file until its unreadable state
    /// is replaced, because the next start may be able to read the state.
    pub(crate) fn keep_unloaded(&self, id: StateId, path: PackPath, timeline: Option<TimelineId>) {
        self.unloaded.locked().entry(id).or_default().push(UnloadedFile { path, timeline });
    }

    pub(crate) fn has_unloaded(&self, id: StateId) -> bool {
        self.unloaded.locked().contains_key(&id)
    }

    pub(super) fn first_unloaded(&self) -> Option<StateId> {
        self.unloaded.locked().keys().next().copied()
    }

    /// Removes a state's unloaded files, except those of the `present` timeline. Blocks on the disk.
    pub(super) fn remove_unloaded(&self, id: StateId, present: Option<TimelineId>) {
        let Some(files) = self.unloaded.locked().remove(&id) else { return };
        for UnloadedFile { path, timeline } in files {
            if present.is_some() && timeline == present {
                self.keep_unloaded(id, path, timeline);
            } else {
                let _ = path.disk.remove(&path.path); // the next start checks the file again
            }
        }
    }

    /// Erases a state's history. Blocks on the disk. After a failure, the archiver tries again.
    pub(crate) fn erase(&self, id: StateId) {
        self.remove_unloaded(id, None);
        if let Some(file) = self.get(id) {
            self.erase_file(&file);
        }
    }

    /// Returns whether the file is gone.
    pub(crate) fn erase_file(&self, file: &Arc<HistoryFile>) -> bool {
        if file.erase().is_err() {
            self.mark_active(file.id);
            return false;
        }
        let mut files = self.files.locked();
        if files.get(&file.id).is_some_and(|listed| Arc::ptr_eq(listed, file)) {
            files.remove(&file.id);
        }
        true
    }

    /// Forgets the files that have no versions and no users.
    pub(crate) fn forget_empty(&self) {
        self.files.locked().retain(|_, file| {
            let status = file.status();
            Arc::strong_count(file) > 1 || status.len > 0 || !status.is_empty()
        });
    }

    pub(crate) fn largest_first(&self) -> Vec<Arc<HistoryFile>> {
        let mut files = self.all();
        files.retain(|file| file.status().len > 0);
        files.sort_by_cached_key(|file| std::cmp::Reverse(file.status().len));
        files
    }

    pub(crate) fn mark_active(&self, id: StateId) {
        self.active.locked().insert(id);
    }

    pub(crate) fn count_active(&self) -> usize {
        self.active.locked().len()
    }

    pub(crate) fn take_active(&self) -> BTreeSet<StateId> {
        std::mem::take(&mut self.active.locked())
    }

    pub(crate) fn mark_unshared(&self, id: StateId) {
        self.unshared.locked().insert(id);
    }

    pub(crate) fn take_unshared(&self) -> BTreeSet<StateId> {
        std::mem::take(&mut self.unshared.locked())
    }
}

/// Records a commit to a state's `pack`. Returns the roots that a compaction must keep for the archiver.
pub(crate) fn record_commit(
    store: &Arc<Store>,
    id: StateId,
    pack: &mut Pack,
    before: &StoredMetadata,
    after: &StoredMetadata,
    holder_nodes: &[NodeRef],
) -> Vec<ChunkHash> {
    let histories = &store.histories;
    histories.remove_unloaded(id, after.timeline_id());
    if histories.get(id).is_some_and(|file| Some(file.timeline) != after.timeline_id()) {
        histories.erase(id);
    }
    if let Some(previous) = previous_version(after)
        && previous_version(before) != Some(previous)
        && pack.contains(&previous.root).unwrap_or(false)
    {
        enqueue(store, id, after, previous);
    }

    let Some(file) = histories.get(id) else { return Vec::new() };
    histories.mark_unshared(id);
    let mut status = file.status();
    status.shares.retain(|node, _| holder_nodes.contains(node));
    status.pending.iter().map(|version| version.root).collect()
}

pub(crate) fn enqueue(store: &Arc<Store>, id: StateId, stored: &StoredMetadata, version: PastVersion) {
    if let Some(file) = stored.head.as_ref().and_then(|head| store.histories.get_or_create(store, id, head)) {
        let pending = &mut file.status().pending;
        pending.push(version);
        aging::thin(pending, PENDING_MAX, |_| 0);
        store.histories.mark_active(id);
    }
}

pub(crate) fn previous_version(stored: &StoredMetadata) -> Option<PastVersion> {
    stored.head.as_ref().filter(|_| stored.has_data)?.timeline.as_ref()?.previous
}
