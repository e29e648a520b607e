//! One state's history on this node: a [pack](crate::disk::pack) with whole versions, and a linked list of them.

#[cfg(test)]
mod tests;

use super::chunks::CompleteVersion;
use super::pack::{CHUNKS_START, PREFIX_LEN, Pack, PackPath};
use crate::decide::aging::{Aging, VERSIONS_MAX};
use crate::{Result, StateError, Store};
use foldhash::HashSet;
use proto::id::NodeRef;
use proto::wire::{ChunkHash, PastVersion, StateId, TimelineId};
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use tokio::time::Instant;

/// These files are not temporary, but stored files have this name.
pub(crate) const HISTORY_SUFFIX: &str = ".history.tmp";
/// Comes before [`HISTORY_SUFFIX`] in the name of a file that was unreadable at a start.
pub(crate) const UNREADABLE_SUFFIX: &str = ".unreadable";
/// A file is thinned whenever it has doubled, and exceeds this size.
const THINNED_LEN_MIN: u64 = 1024 * 1024;

/// The part of a history that is in the file's header, and in memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) timeline: TimelineId,
    /// The chunk with the last [`Segment`].
    last_segment: Option<ChunkHash>,
    count: usize,
    /// A digest of the versions, by which holders compare their files.
    pub(crate) digest: u64,
    /// The oldest ordinary version, and the oldest version that an operator has replaced.
    oldest: [Option<PastVersion>; 2],
    pub(crate) last_saved_ms: u64,
    /// The file's size after it was last thinned.
    thinned_len: u64,
}

#[derive(Serialize, Deserialize)]
struct Segment {
    previous: Option<ChunkHash>,
    versions: Vec<PastVersion>,
}

impl Summary {
    fn new(timeline: TimelineId, thinned_len: u64) -> Self {
        Self {
            timeline,
            last_segment: None,
            count: 0,
            digest: 0,
            oldest: [None; 2],
            last_saved_ms: 0,
            thinned_len,
        }
    }

    fn add_segment(&mut self, pack: &mut Pack, versions: Vec<PastVersion>) -> Result<ChunkHash> {
        for version in &versions {
            self.count += 1;
            let hash = xxhash_rust::xxh3::xxh3_64_with_seed(&version.root, version.saved_ms);
            self.digest = self.digest.wrapping_add(hash);
            self.last_saved_ms = self.last_saved_ms.max(version.saved_ms);
            let oldest = &mut self.oldest[usize::from(version.is_replaced)];
            if oldest.is_none_or(|oldest| version.ages_from_ms < oldest.ages_from_ms) {
                *oldest = Some(*version);
            }
        }
        let json = serde_json::to_vec(&Segment { previous: self.last_segment, versions })
            .map_err(io::Error::from)?;
        Ok(*self.last_segment.insert(pack.add(&json)?))
    }
}

#[derive(Debug, Default)]
pub(crate) struct VersionList {
    pub(crate) versions: Vec<PastVersion>,
    /// Whether damage may hide further versions.
    pub(crate) is_damaged: bool,
}

#[derive(Debug, Default)]
pub(crate) struct FileStatus {
    /// The versions that are only in the state's own file so far.
    pub(crate) pending: Vec<PastVersion>,
    /// `None` while the file has no versions.
    pub(crate) summary: Option<Arc<Summary>>,
    pub(crate) len: u64,
    /// The holders that this node has sent the history to.
    pub(crate) shares: BTreeMap<NodeRef, Share>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Share {
    /// The digest of the history that the holder has last accepted.
    pub(crate) digest: Option<u64>,
    /// The failed attempts since then.
    pub(crate) failures: Option<Failures>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Failures {
    pub(crate) since: Instant,
    pub(crate) count: u32,
    /// Whether the failures occurred during a drain. A drain ignores earlier failures.
    pub(crate) is_draining: bool,
    /// Whether drains and readiness have stopped waiting for the holder.
    pub(crate) is_lasting: bool,
}

impl FileStatus {
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.summary.is_none()
    }
}

/// Methods that return a `Result` and are not `async` block on the disk.
#[derive(Debug)]
pub(crate) struct HistoryFile {
    pub(crate) id: StateId,
    pub(crate) timeline: TimelineId,
    pub(crate) route: String,
    store: Weak<Store>,
    /// A commit locks this while it holds the state's pack, so the opposite order would deadlock.
    pack: Mutex<Option<Pack>>,
    status: Mutex<FileStatus>,
    is_erased: AtomicBool,
    /// Held from adding a version's chunks until the version is listed, and while unlisted chunks are dropped.
    pub(crate) writer: tokio::sync::Mutex<()>,
}

pub(crate) fn history_path(store: &Store, stem: impl Display) -> io::Result<PackPath> {
    Ok(PackPath { disk: store.disk.clone(), path: store.dir()?.join(format!("{stem}{HISTORY_SUFFIX}")) })
}

impl HistoryFile {
    pub(super) fn new(store: &Arc<Store>, id: StateId, timeline: TimelineId, route: &str) -> Self {
        Self {
            id,
            timeline,
            route: route.to_owned(),
            store: Arc::downgrade(store),
            pack: Mutex::default(),
            status: Mutex::default(),
            is_erased: AtomicBool::new(false),
            writer: tokio::sync::Mutex::default(),
        }
    }

    /// Takes over the history file that an earlier process has left on the disk.
    pub(crate) fn adopt(&self, store: &Store, pack: Pack) {
        self.update_status(store, Some(self.pack.locked().insert(pack)));
    }

    pub(crate) fn status(&self) -> MutexGuard<'_, FileStatus> {
        self.status.locked()
    }

    pub(crate) fn digest(&self) -> Option<u64> {
        self.status().summary.as_ref().map(|summary| summary.digest)
    }

    pub(crate) fn is_erased(&self) -> bool {
        self.is_erased.load(Relaxed)
    }

    fn store(&self) -> Result<Arc<Store>> {
        self.store.upgrade().ok_or(StateError::NoLease)
    }

    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let file = self.clone();
        self.store()?.run(move || work(&file)).await
    }

    pub(crate) fn with_pack<T>(&self, work: impl FnOnce(&mut Pack) -> Result<T>) -> Result<T> {
        let store = self.store()?;
        let mut slot = self.pack.locked();
        let pack = match &mut *slot {
            _ if self.is_erased() => return Err(StateError::NoVersion),
            Some(pack) => pack,
            None => slot.insert(Pack::new_staged(Some(history_path(&store, self.id)?), Default::default())),
        };
        let result = work(pack);
        self.update_status(&store, Some(pack));
        store.histories.mark_active(self.id);
        result
    }

    fn update_status(&self, store: &Store, pack: Option<&Pack>) {
        let mut status = self.status();
        let len = pack.map_or(0, Pack::len);
        store.histories.record_resize(std::mem::replace(&mut status.len, len), len);
        status.summary = pack.and_then(Pack::history);
    }

    /// Returns the versions that `aging` keeps.
    pub(crate) async fn versions(self: &Arc<Self>, aging: Aging) -> Result<VersionList> {
        let list = self.run(|file| file.with_pack(read_list)).await?;
        Ok(VersionList { versions: aging.retain(list.versions), ..list })
    }

    /// Makes versions durable whose chunks have been added.
    pub(crate) fn append(&self, versions: Vec<PastVersion>) -> Result<()> {
        if versions.is_empty() {
            return Ok(());
        }
        self.with_pack(|pack| {
            let mut summary =
                pack.history().map_or(Summary::new(self.timeline, pack.len()), Arc::unwrap_or_clone);
            summary.add_segment(pack, versions)?;
            pack.commit_history(summary, None)
        })
    }

    pub(crate) fn needs_pruning(&self, aging: &Aging) -> bool {
        let status = self.status();
        status.summary.as_ref().is_some_and(|summary| {
            status.len > THINNED_LEN_MIN.max(2 * summary.thinned_len)
                || summary.count > 2 * VERSIONS_MAX
                || summary.oldest.iter().flatten().any(|version| aging.is_overdue(version))
        })
    }

    /// Rewrites the file with the intact versions that `aging` keeps, as far as they fit in about `len_max` bytes.
    pub(crate) fn prune(&self, aging: &Aging, len_max: u64) -> Result<()> {
        let has_versions = self.with_pack(|pack| {
            let mut selection = Selection { len: CHUNKS_START, ..Selection::default() };
            let VersionList { versions, mut is_damaged } = read_list(pack)?;
            for version in aging.retain(versions) {
                match selection.add_if_fitting(pack, version, len_max) {
                    Err(StateError::Damaged) => is_damaged = true,
                    added => added?,
                }
            }
            if is_damaged {
                tracing::warn!(state = %self.id, "dropping damaged versions from this node's history of a state");
            }
            let Selection { versions, mut chunks, len, .. } = selection;
            if versions.is_empty() {
                return Ok(false);
            }
            let mut summary = Summary::new(self.timeline, len);
            chunks.push(summary.add_segment(pack, versions)?);
            pack.commit_history(summary, Some(&chunks)).map(|()| true)
        });
        match has_versions {
            Ok(true) => Ok(()),
            Err(error) if !error.is_disk_full() && !self.is_erased() => Err(error),
            Ok(false) | Err(_) => self.remove(),
        }
    }

    /// Frees the descriptor and the index, or removes a file without versions.
    pub(crate) fn close(&self) -> Result<()> {
        if self.digest().is_none() {
            return self.remove();
        }
        if let Some(pack) = &mut *self.pack.locked() {
            pack.close();
            self.update_status(&*self.store()?, Some(pack));
        }
        Ok(())
    }

    /// Removes the file, and fails the work in progress.
    pub(super) fn erase(&self) -> Result<()> {
        self.is_erased.store(true, Relaxed);
        self.status().pending.clear();
        self.remove()
    }

    fn remove(&self) -> Result<()> {
        let store = self.store()?;
        let mut slot = self.pack.locked();
        if slot.is_some()
            && let Err(error) = store.disk.remove(&history_path(&store, self.id)?.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error.into());
        }
        *slot = None;
        self.update_status(&store, None);
        Ok(())
    }
}

/// Reads the list of versions, back to the first damaged segment.
fn read_list(pack: &mut Pack) -> Result<VersionList> {
    let mut versions = Vec::new();
    let mut next = pack.history().and_then(|summary| summary.last_segment);
    while let Some(hash) = next {
        let segment: Segment = match pack.read(&hash) {
            Err(StateError::Damaged) => break,
            json => serde_json::from_slice(&json?).map_err(io::Error::from)?,
        };
        versions.extend(segment.versions);
        next = segment.previous;
    }
    Ok(VersionList { versions, is_damaged: next.is_some() })
}

/// The content of a rewritten file.
#[derive(Default)]
struct Selection {
    versions: Vec<PastVersion>,
    chunks: Vec<ChunkHash>,
    known: HashSet<ChunkHash>,
    len: u64,
}

impl Selection {
    /// An upper bound for the size of a version's entry in a segment.
    const ENTRY_LEN: u64 = 320;

    /// Adds a version, unless it would exceed `len_max`.
    fn add_if_fitting(&mut self, pack: &mut Pack, version: PastVersion, len_max: u64) -> Result<()> {
        let content = CompleteVersion::load(pack, version.root)?;
        let mut seen = HashSet::default();
        let is_new = |hash: &ChunkHash| !self.known.contains(hash) && seen.insert(*hash);
        let added: Vec<_> = content.chunks.iter().copied().filter(is_new).collect();

        let mut len = self.len + Self::ENTRY_LEN;
        for hash in &added {
            if len > len_max {
                return Ok(());
            }
            len += (PREFIX_LEN + pack.read(hash)?.len()) as u64;
        }
        if len <= len_max {
            self.len = len;
            self.versions.push(version);
            self.known.extend(&added);
            self.chunks.extend(added);
        }
        Ok(())
    }
}
