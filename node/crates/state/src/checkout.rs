//! Lends a state to its servers: its working folder, and the saves made from that folder.

use super::disk::health::DiskCondition;
use super::disk::pack::Pack;
use super::error::{Result, StateError, run_blocking};
use super::folder::restore::{restore, without_excluded};
use super::folder::scan::Snapshot;
use super::folder::watch::FolderWatch;
use super::folder::working::{WorkingFolder, remove_previous};
use super::names::NameLookup;
use super::recovery;
use super::renewal::renew_claim;
use super::states::States;
use super::volume::{Draft, Volume};
use crate::disk::manifest::Manifest;
use crate::timers::TOUCH_INTERVAL_S;
use proto::wire::{ReplacementNotices, StateContent, StateHead};
use ringway_config::{ExcludedFiles, StatePolicy};
use ringway_runtime::{MutexExt, boxed};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::Instant;

/// Limit on rescans of a folder that keeps changing while its server is paused.
const SCANS_MAX: usize = 20;
/// Growth allowed even on a full node, so that a database can still create its lock and log files.
const GROWTH_MIN: u64 = 256 * 1024;

/// The processes of one server. The methods block.
pub trait Processes: Send + Sync {
    /// Pauses the processes until the returned guard is dropped.
    fn pause(&self) -> Box<dyn Send>;

    fn kill(&self);

    /// Returns the inodes of the files that the processes can change through a memory map, or `None` if unknown.
    fn mapped_inodes(&self) -> Option<Vec<u64>>;
}

#[derive(Debug)]
pub struct Checkout {
    /// Declared first so that it is dropped before the exclusive lock.
    folder: Option<Arc<WorkingFolder>>,
    states: Arc<States>,
    pub volume: Arc<Volume>,
    pub route: String,
    /// Whether acknowledged changes may be missing.
    pub is_incomplete: bool,
    /// Whether the client has yet to learn that an operator has replaced the content.
    pub is_replaced: bool,
    pub replacement_notices: Option<ReplacementNotices>,
    /// Changes only during a [`PendingSave`].
    saved: Mutex<Saved>,
    /// Locked only on blocking threads.
    watch: Arc<Mutex<FolderWatch>>,
    initial_len: u64,
    name_lookup: tokio::sync::Mutex<NameLookup>,
    evictions: watch::Receiver<()>,
    _exclusive: OwnedMutexGuard<()>,
}

/// The content of the last saved version.
#[derive(Clone, Debug)]
struct Saved {
    snapshot: Arc<Snapshot>,
    text: Option<Arc<str>>,
}

/// A save in progress. It holds the state's lock, because a compaction would drop the scanned chunks.
#[derive(Debug)]
pub struct PendingSave<'a> {
    checkout: &'a Checkout,
    draft: OwnedMutexGuard<Draft>,
    before: Saved,
    snapshot: Arc<Snapshot>,
}

impl Checkout {
    /// Waits until the state's previous server has ended, and restores the folder.
    pub async fn new(states: &Arc<States>, volume: Arc<Volume>) -> Result<Self> {
        Self::excluding(states, volume, ExcludedFiles::default()).await
    }

    /// Like [`Self::new`], with a route's `state_exclude`.
    pub async fn excluding(
        states: &Arc<States>,
        volume: Arc<Volume>,
        excluded: ExcludedFiles,
    ) -> Result<Self> {
        let exclusive = volume.lock_exclusive().await;
        if states.stopping.is_cancelled() {
            return Err(StateError::NoLease);
        }

        let mut draft = volume.owned_draft().await;
        draft.head.is_incomplete |= volume.take_lost_changes_flag();
        let mut manifest = match draft.manifest().await {
            Err(StateError::Damaged) => repair(states, &mut draft).await?,
            manifest => manifest?,
        };
        if draft.is_deleted() {
            if draft.head.is_session_deleted {
                return Err(StateError::SessionDeleted);
            }
            draft.save(manifest.clone()).await?;
        }

        manifest.files = without_excluded(&manifest.files, &excluded);
        let folder = match restore_folder(states, &draft, &manifest).await {
            Err(StateError::Damaged) => {
                repair(states, &mut draft).await?;
                restore_folder(states, &draft, &manifest).await
            }
            restored => restored,
        }?;

        let StateHead { label, len, is_incomplete, is_replaced, replacement_notices, changes, .. } =
            draft.head.clone();
        if changes > 0 {
            states.holder().count_outcome("carried");
        }
        volume.ownership.folder_len.store(len, Relaxed);
        let files_len = len.saturating_sub(text_len(manifest.text.as_deref()));
        Ok(Self {
            folder,
            states: states.clone(),
            evictions: volume.watch_evictions(),
            volume,
            route: label.route,
            is_incomplete,
            is_replaced,
            replacement_notices,
            saved: Mutex::new(Saved {
                snapshot: Snapshot::from_files(manifest.files, files_len, excluded).into(),
                text: manifest.text,
            }),
            watch: Arc::default(),
            initial_len: len,
            name_lookup: Default::default(),
            _exclusive: exclusive,
        })
    }

    pub fn path(&self) -> Option<&str> {
        self.folder.as_ref()?.path().to_str()
    }

    /// Returns the state text that a server has exported last.
    pub fn text(&self) -> Option<Arc<str>> {
        self.saved.locked().text.clone()
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        self.saved.locked().snapshot.clone()
    }

    /// Returns the route's state policy from the current configuration.
    pub fn policy(&self) -> StatePolicy {
        self.states.policy(&self.route).unwrap_or_default()
    }

    pub fn count_outcome(&self, outcome: &'static str) {
        self.states.holder().count_outcome(outcome);
    }

    /// Resolves when the server must stop, because of an operator's command or node shutdown.
    pub fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let mut evictions = self.evictions.clone();
        let stopping = self.states.stopping.clone();
        async move { _ = stopping.run_until_cancelled(evictions.changed()).await }
    }

    /// Returns whether [`Self::evicted`] would resolve at once.
    pub fn is_evicted(&self) -> bool {
        self.evictions.has_changed().unwrap_or(true) || self.is_node_stopping()
    }

    /// Tells whether this node's disk hangs while other nodes could save the state.
    pub fn should_move(&self) -> watch::Receiver<bool> {
        self.volume.ownership.should_move.subscribe()
    }

    /// Returns whether a failed save proves that the server can't continue at this node. Silence proves nothing.
    pub fn must_stop_after(&self, error: &StateError) -> bool {
        let has_failed = self.states.store().condition() == DiskCondition::Failed;
        matches!(error, StateError::Fenced) || (has_failed && matches!(error, StateError::DiskDown))
    }

    /// Returns a counter of the times that this node has lost or regained its lease.
    pub fn lease_changes(&self) -> impl Fn() -> u64 + use<> {
        let states = self.states.clone();
        move || states.lease_changes()
    }

    pub fn is_node_stopping(&self) -> bool {
        self.states.stopping.is_cancelled()
    }

    pub fn is_node_leaving(&self) -> bool {
        !self.states.network().me().is_active
    }

    /// Records the time of the oldest unsaved change, which is reported to operators.
    pub fn set_unsaved_since(&self, since: Option<Instant>) {
        *self.volume.ownership.unsaved_since.locked() = since;
    }

    /// Checks the folder for changes. Reads only the files that the server has mapped.
    pub async fn may_have_changed(&self) -> bool {
        let Some(folder) = self.folder.clone() else { return false };
        let snapshot = self.snapshot();
        let watch = self.watch.clone();
        self.states
            .store()
            .run(move || {
                let mut watch = watch.locked();
                Ok(watch.is_racy(&snapshot)
                    || !folder.is_in_place()
                    || !watch.matches(&snapshot, &folder.dir))
            })
            .await
            .unwrap_or(true)
    }

    /// Adds kernel watches for the files of a large folder that have not changed recently. Call about once a second.
    pub async fn watch_files(&self) {
        let snapshot = self.snapshot();
        if let Some(folder) = self.folder.clone().filter(|_| FolderWatch::is_worth_watching(&snapshot)) {
            let watch = self.watch.clone();
            let _ = run_blocking(move || {
                watch.locked().maintain(&snapshot, &folder.dir);
                Ok(())
            })
            .await;
        }
    }

    pub async fn begin_save(&self) -> PendingSave<'_> {
        let draft = self.volume.owned_draft().await;
        let before = self.saved.locked().clone();
        PendingSave { draft, snapshot: before.snapshot.clone(), before, checkout: self }
    }

    /// Waits for this node's lease, and checks that no other node has used the state.
    pub async fn check_ownership(&self) -> Result<()> {
        let mut draft = self.volume.draft().await;
        match draft.check_ownership().await {
            Err(StateError::Fenced) => renew_claim(&self.states, &mut draft).await,
            checked => checked,
        }
    }

    /// Like [`Volume::check_claim`], for a server that joins the running ones.
    pub async fn check_claim(&self) -> Result<()> {
        self.volume.retire_if_fenced(self.check_ownership()).await
    }

    /// Replaces lost standbys and resets the retention timer.
    pub async fn maintain(&self, has_server_ended: bool) -> Result<()> {
        let mut draft = self.volume.draft().await;
        match self.maintain_draft(&mut draft, has_server_ended).await {
            Err(StateError::Fenced) => renew_claim(&self.states, &mut draft).await?,
            maintained => return maintained,
        }
        self.maintain_draft(&mut draft, has_server_ended).await
    }

    async fn maintain_draft(&self, draft: &mut Draft, has_server_ended: bool) -> Result<()> {
        let retention_s = self.policy().retention.map(|retention| retention.as_secs());
        let interval_s =
            retention_s.map_or(TOUCH_INTERVAL_S, |retention_s| TOUCH_INTERVAL_S.min(retention_s / 4));
        if has_server_ended || draft.now_s() > draft.head.used_s + interval_s {
            draft.touch();
        }
        draft.head.retention_s = retention_s;
        draft.replenish_standbys(Duration::ZERO).await
    }

    /// Preserves the working folder if this node's copy lacks its latest changes.
    pub async fn preserve_unsaved_folder(&self) {
        let copy = self.volume.draft().await.copy.clone();
        if !copy.status().is_unconfirmed
            && self.may_have_changed().await
            && let Some(Ok(kept)) = self.folder.as_ref().map(|folder| folder.preserve())
        {
            self.states.kept_folders.fetch_add(1, Relaxed);
            tracing::error!(state = %self.volume.id, folder = %kept.display(), "kept a folder with unsaved changes");
        }
    }

    /// Returns the route's size limit for this state. A lowered limit applies only once the state fits within it.
    fn route_limit(&self, head: &StateHead) -> u64 {
        let limit = self.policy().len_max;
        if head.len > limit { head.len_max.max(head.len) } else { limit }
    }

    fn node_limit(&self) -> u64 {
        let own_len = self.volume.ownership.folder_len.load(Relaxed);
        let others_len = self.states.holder().folders_len().saturating_sub(own_len);
        self.states.len_max.saturating_sub(others_len).max(self.initial_len + GROWTH_MIN).max(own_len)
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        self.set_unsaved_since(None);
        self.volume.ownership.folder_len.store(0, Relaxed);
    }
}

impl PendingSave<'_> {
    fn is_needed(&self) -> bool {
        self.draft.has_session_or_caller() && !self.draft.is_deleted()
    }

    /// Takes a consistent snapshot of the folder. Pauses the server if it `is_busy` or turns out to be writing.
    pub async fn scan(&mut self, processes: Arc<dyn Processes>, is_busy: bool) -> Result<()> {
        let Some(folder) = self.checkout.folder.clone().filter(|_| self.is_needed()) else { return Ok(()) };
        let route_limit = self.checkout.route_limit(&self.draft.head);
        let len_max = route_limit.min(self.checkout.node_limit());
        let copy = self.draft.copy.clone();
        let before = self.snapshot.clone();
        let watch = self.checkout.watch.clone();

        let scanning = self.checkout.states.store().run(move || {
            if !folder.is_in_place() {
                return Err(StateError::FolderGone);
            }

            let sink = |chunk: &[u8]| copy.with_pack(|pack: &mut Pack| pack.add(chunk));
            let list_mapped = || processes.mapped_inodes();
            let mut paused = is_busy.then(|| processes.pause());
            let mut watch = watch.locked();
            let mut snapshot = watch.rescan(&before, &folder.dir, len_max, &sink, &list_mapped)?;
            if snapshot.has_same_files(&before) {
                return Ok(snapshot);
            }

            // If the saved copy is gone too, another program is emptying `state_dir`. Don't save that as a change.
            if copy.with_pack(Pack::is_removed)? && snapshot.has_shrunk(&before) {
                return Err(StateError::FolderGone);
            }
            if folder.is_disk_full() {
                return Err(io::Error::from(io::ErrorKind::StorageFull).into());
            }

            for _ in 0..SCANS_MAX {
                if watch.matches(&snapshot, &folder.dir) {
                    return Ok(snapshot);
                }
                paused.get_or_insert_with(|| processes.pause());
                snapshot = watch.rescan(&snapshot, &folder.dir, len_max, &sink, &list_mapped)?;
            }
            Err(io::Error::other("another program keeps writing to the folder").into())
        });

        let scanned = scanning.await;
        if scanned.as_ref().is_err_and(|error| !error.is_silence()) {
            self.draft.unload();
        }
        self.snapshot = match scanned {
            Err(StateError::TooLarge(limit)) if limit < route_limit => return Err(StateError::NodeFull),
            scanned => scanned?.into(),
        };
        Ok(())
    }

    pub fn has_shrunk(&self) -> bool {
        self.has_changed(None) && self.snapshot.has_shrunk(&self.before.snapshot)
    }

    /// See [`Snapshot::truncation_times`].
    pub fn truncations(&self) -> Vec<SystemTime> {
        self.snapshot.truncation_times(&self.before.snapshot)
    }

    pub fn has_changed(&self, text: Option<&Arc<str>>) -> bool {
        !self.snapshot.has_same_files(&self.before.snapshot)
            || text.is_some_and(|text| self.before.text.as_ref() != Some(text))
    }

    /// Records that a client has been told that an operator replaced the state's content. A shared state has `notices`.
    pub fn mark_replacement_reported(&mut self, notices: Option<ReplacementNotices>) {
        self.draft.head.is_replaced = false;
        self.draft.head.replacement_notices = notices;
    }

    /// Saves the scanned files and `text` durably. `is_incomplete` tells the next owner that changes are missing.
    pub async fn commit(mut self, text: Option<Arc<str>>, is_incomplete: bool) -> Result<()> {
        if !self.is_needed() {
            return Ok(());
        }

        let text = text.or_else(|| self.before.text.clone());
        let len = self.snapshot.len + text_len(text.as_deref());
        let checkout = self.checkout;
        let mut saved = self.save(&text, len, is_incomplete).await;
        if matches!(saved, Err(StateError::Fenced)) {
            saved = match renew_claim(&checkout.states, &mut self.draft).await {
                Ok(()) => self.save(&text, len, is_incomplete).await,
                failed => failed,
            };
        }

        if saved.is_ok() {
            checkout.volume.ownership.folder_len.store(len, Relaxed);
            *checkout.saved.locked() = Saved { snapshot: self.snapshot, text };
        } else if !matches!(saved, Err(StateError::TooLarge(_))) {
            // The pack may have dropped chunks, so force all files to be reread.
            let Snapshot { files, len, excluded, .. } = &*self.before.snapshot;
            checkout.saved.locked().snapshot =
                Snapshot::from_files(files.clone(), *len, excluded.clone()).into();
        }
        saved
    }

    async fn save(&mut self, text: &Option<Arc<str>>, len: u64, is_incomplete: bool) -> Result<()> {
        if self.has_changed(text.as_ref()) {
            let len_max = self.checkout.route_limit(&self.draft.head);
            if len > len_max {
                return Err(StateError::TooLarge(len_max));
            }
            self.draft.head.len = len;
            self.draft.head.len_max = len_max;
        }

        self.draft.head.is_incomplete = is_incomplete;
        self.draft.recorder.is_replacing = false;
        self.draft.recorder.window = self.checkout.policy().history;
        self.checkout
            .name_lookup
            .lock()
            .await
            .complete(&self.checkout.states, &mut self.draft.head.label)
            .await;
        let files = self.snapshot.files.clone();
        let manifest = Manifest { files, text: text.clone(), ..self.draft.manifest().await? };
        self.draft.save(manifest).await
    }
}

fn text_len(text: Option<&str>) -> u64 {
    text.map_or(0, |text| text.len() as u64)
}

/// Replaces damaged chunks from the other holders, or else from the backup.
async fn repair(states: &States, draft: &mut Draft) -> Result<Manifest> {
    match draft.repair_chunks().await {
        Err(StateError::Damaged) => boxed(recovery::repair(states, draft)).await?,
        repaired => repaired?,
    }
    draft.manifest().await
}

async fn restore_folder(
    states: &States,
    draft: &Draft,
    manifest: &Manifest,
) -> Result<Option<Arc<WorkingFolder>>> {
    if draft.head.label.content != StateContent::Folder {
        return Ok(None);
    }
    let store = states.store().clone();
    let copy = draft.copy.clone();
    let files = manifest.files.clone();
    let create = move || {
        remove_previous(&store, copy.id)?;
        let mut folder = WorkingFolder::create(&store)?;
        restore(&files, folder.path(), &mut |hash| copy.with_pack(|pack| pack.read(hash)))?;
        folder.publish(&store, copy.id)?;
        Ok(Some(Arc::new(folder)))
    };
    states.store().run(create).await
}
