//! A state that this node owns. Ownership ends when the last handle is dropped.

use super::client::HolderClient;
use super::comparison::needs_pointers;
use super::copy::LocalCopy;
use super::decide::rules::Rule;
use super::disk::chunks::{self, CompleteVersion};
use super::disk::health::DiskCondition;
use super::disk::presence;
use super::error::{Result, StateError};
use super::history::recorder::Recorder;
use super::holder::Ownership;
use super::replication::{Replication, VersionContent};
use super::transfer::{self, StoreRequest};
use crate::disk::manifest::Manifest;
use proto::wire::{Lineage, StateHead, StateId, StateVersion};
use ringway_runtime::{BoxFuture, boxed};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, Notify, OwnedMutexGuard, watch};

/// Limit on chunks sent along with a version. Standbys request the rest.
const INLINE_CHUNKS_MAX: usize = 32;

#[derive(Debug)]
pub struct Volume {
    pub id: StateId,
    pub(super) ownership: Arc<Ownership>,
    /// Held by the one server or operator command that may change the files.
    exclusive: Arc<Mutex<()>>,
    /// Notified when a server begins to watch for evictions, since it has missed the earlier ones.
    new_watcher: Notify,
    draft: Arc<Mutex<Draft>>,
    is_retired: AtomicBool,
}

impl Volume {
    pub(super) fn new(ownership: Arc<Ownership>, draft: Draft) -> Arc<Self> {
        Arc::new(Self {
            id: draft.copy.id,
            ownership,
            exclusive: Arc::default(),
            new_watcher: Notify::new(),
            draft: Arc::new(Mutex::new(draft)),
            is_retired: AtomicBool::new(false),
        })
    }

    /// Prevents reuse of this volume: later opens wait until all handles are dropped, and then claim the state again.
    /// Otherwise a new server would inherit a claim that another node has superseded.
    pub fn retire(&self) {
        self.is_retired.store(true, Relaxed);
    }

    /// Fails, and retires the volume, if another node has superseded its claim. A new server must check that, since the claim
    /// may be that of the previous server, from before this node was taken over.
    pub async fn check_claim(&self) -> Result<()> {
        self.retire_if_fenced(async { self.draft().await.check_ownership().await }).await
    }

    pub(super) async fn retire_if_fenced(&self, check: impl Future<Output = Result<()>>) -> Result<()> {
        if self.is_retired() || matches!(check.await, Err(StateError::Fenced)) {
            self.retire();
            return Err(StateError::Fenced);
        }
        Ok(())
    }

    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.load(Relaxed)
    }

    pub async fn draft(&self) -> MutexGuard<'_, Draft> {
        self.draft.lock().await
    }

    pub(super) async fn owned_draft(&self) -> OwnedMutexGuard<Draft> {
        self.draft.clone().lock_owned().await
    }

    /// Returns whether lost changes were reported since the last call.
    pub fn take_lost_changes_flag(&self) -> bool {
        self.ownership.has_lost_changes.swap(false, Relaxed)
    }

    /// Waits until no server uses the state, and locks it.
    pub async fn lock_exclusive(&self) -> OwnedMutexGuard<()> {
        self.exclusive.clone().lock_owned().await
    }

    pub(super) fn watch_evictions(&self) -> watch::Receiver<()> {
        let evictions = self.ownership.evictions.subscribe();
        self.new_watcher.notify_waiters();
        evictions
    }

    /// Stops the state's server, and returns a guard that keeps others from starting.
    pub(super) async fn evict(&self) -> OwnedMutexGuard<()> {
        let mut locking = std::pin::pin!(self.lock_exclusive());
        loop {
            let new_watcher = self.new_watcher.notified();
            self.ownership.evictions.send_replace(());
            tokio::select! {
                biased;
                guard = &mut locking => return guard,
                () = new_watcher => {}
            }
        }
    }
}

/// The next version of a state.
#[derive(Debug)]
pub struct Draft {
    pub head: StateHead,
    pub(super) client: HolderClient,
    pub(super) copy: Arc<LocalCopy>,
    replication: Replication,
    pub(super) recorder: Recorder,
    /// The content of `head`, once it is loaded.
    content: Option<Arc<CompleteVersion>>,
    /// `head` as of the last save.
    saved: Option<StateHead>,
    /// The last use of the state before this owner's term.
    pub(super) inherited_term: u64,
    /// Whether another owner is known to have used the state since.
    pub(super) is_superseded: bool,
}

impl Draft {
    pub(super) fn new(
        client: &HolderClient,
        copy: Arc<LocalCopy>,
        mut head: StateHead,
        replication: Replication,
    ) -> Self {
        let recorder = Recorder::new(&head);
        // Each owner counts as a user, unless it only repairs the state.
        let inherited_term = head.repaired_after.take().unwrap_or(head.version.term);
        let client = client.clone();
        Self {
            recorder,
            head,
            client,
            copy,
            replication,
            content: None,
            saved: None,
            inherited_term,
            is_superseded: false,
        }
    }

    /// Returns whether the state belongs to a session or caller. A spare server's state does not, and is not saved.
    pub(super) fn has_session_or_caller(&self) -> bool {
        self.head.label.session.is_some() || self.head.label.caller.is_some()
    }

    /// Waits for this node's lease, and checks that no other node has taken the state over.
    pub async fn check_ownership(&mut self) -> Result<()> {
        self.replication.check_ownership(self.head.version).await
    }

    /// Returns the manifest, first fetching any chunks that this node lacks.
    pub async fn manifest(&mut self) -> Result<Manifest> {
        if let (None, Some(root)) = (&self.content, self.head.root) {
            let fetched = self.client.fetch(&self.copy, root).await;
            if fetched.is_err() && self.copy.status().stored.is_writer_fenced(self.head.version) {
                return Err(StateError::Fenced); // the next owner's version has replaced the chunks
            }
            self.content = Some(fetched?.into());
        }
        Ok(self.content.as_ref().map(|content| content.manifest.clone()).unwrap_or_default())
    }

    /// Discards the loaded content, after a failure in which the pack may have dropped fetched chunks.
    pub(super) fn unload(&mut self) {
        self.content = None;
    }

    /// Replaces damaged chunks with copies from other nodes.
    pub(super) async fn repair_chunks(&mut self) -> Result<()> {
        if let Some(content) = self.content.take() {
            let read_all = move |copy: &LocalCopy| {
                // Reading a damaged chunk removes it from the pack's index.
                for hash in content.chunks.iter() {
                    transfer::read_chunks(copy, &[*hash])?;
                }
                Ok(())
            };
            self.copy.run(read_all).await?;
        }
        self.manifest().await.map(drop)
    }

    /// Saves `manifest` and the head. If neither has changed, only checks that this node is still the owner.
    pub fn save(&mut self, manifest: Manifest) -> BoxFuture<'_, Result<()>> {
        boxed(async move {
            let former = self.content.clone();
            if former.as_ref().is_some_and(|former| *former.manifest == manifest) {
                if self.is_saved() {
                    return self.check_ownership().await;
                }
                return self.commit(VersionContent { complete: former, new_chunks: Vec::new() }).await;
            }

            let before = former.as_ref().map(|former| former.manifest.clone()).unwrap_or_default();
            let has_changed = (&before.files, &before.text) != (&manifest.files, &manifest.text);
            let write = move |copy: &LocalCopy| {
                let complete = copy.with_pack(|pack| chunks::write_manifest(pack, manifest))?;
                let known = former.map(|former| former.chunks.clone()).unwrap_or_default();
                let new: Vec<_> =
                    presence::added_chunks(&complete.chunks, &known).take(INLINE_CHUNKS_MAX).collect();
                let new_chunks = transfer::read_chunks(copy, &new)?;
                Ok(VersionContent { new_chunks, complete: Some(complete.into()) })
            };
            let content = self.copy.run(write).await?;

            let former_timeline = self.head.timeline.clone();
            let former_root = self.head.root;
            if has_changed {
                self.head.timeline = self.recorder.next_timeline(&self.client.holder, &self.head);
                self.head.changes += 1;
                self.head.saved_s = self.now_s();
            }
            let committed = self.commit(content).await;
            if committed.is_err() && self.head.root == former_root {
                self.head.timeline = former_timeline;
            }
            committed?;
            if has_changed {
                self.client.holder.count_outcome("saved");
            }
            Ok(())
        })
    }

    /// Saves the head with unchanged content.
    pub(super) async fn save_head(&mut self) -> Result<()> {
        let manifest = self.manifest().await?;
        self.save(manifest).await
    }

    pub async fn delete(&mut self) -> Result<()> {
        self.delete_with_notice(false).await
    }

    /// Deletes the state. If `is_replaced`, the next client that uses the state is told of the deletion.
    pub(super) async fn delete_with_notice(&mut self, is_replaced: bool) -> Result<()> {
        self.save_tombstone(is_replaced, |lineage| &mut lineage.deleted_after).await
    }

    /// Deletes the state for good, but not its snapshots in the backup.
    pub(super) async fn delete_keeping_backup(&mut self) -> Result<()> {
        self.head.retention_s = None;
        self.save_tombstone(false, |lineage| &mut lineage.kept_after).await
    }

    async fn save_tombstone(
        &mut self,
        is_replaced: bool,
        mark: fn(&mut Lineage) -> &mut Option<StateVersion>,
    ) -> Result<()> {
        if self.is_deleted() && self.is_saved() {
            return Ok(());
        }
        self.head = StateHead {
            len: 0,
            saved_s: self.now_s(),
            is_incomplete: false,
            is_replaced,
            replacement_notices: None,
            moved_from: None,
            timeline: None,
            is_announced: false,
            ..self.head.clone()
        };
        self.head.label.clear_names();
        *mark(&mut self.head.lineage) = Some(self.head.version);
        self.recorder = Recorder::default();
        self.commit(VersionContent::default()).await
    }

    /// Whether this owner has deleted the state.
    pub(super) fn is_deleted(&self) -> bool {
        self.saved.as_ref().is_some_and(|saved| saved.root.is_none())
    }

    pub(super) fn now_s(&self) -> u64 {
        self.client.holder.latest_time_s()
    }

    /// Resets the retention timer.
    pub fn touch(&mut self) {
        self.head.used_s = self.head.used_s.max(self.now_s());
    }

    /// Brings the number of copies back to three. Waits up to `wait_max` for new standbys.
    pub(super) async fn replenish_standbys(&mut self, wait_max: Duration) -> Result<()> {
        if self.head.root.is_none() {
            return Ok(());
        }
        let manifest = self.manifest().await?;
        self.replication.awaits_all_holders = !wait_max.is_zero();
        let mut is_due = self.replication.choose_standbys(&mut self.head);
        if !wait_max.is_zero() {
            self.replication.wait_for_new_standbys(wait_max).await;
            is_due |= self.replication.choose_standbys(&mut self.head);
        }
        if let Some(ownership) = self.client.holder.ownership(self.copy.id) {
            is_due |= ownership.needs_refresh.swap(false, Relaxed);
        }
        if is_due {
            self.saved = None;
        }
        self.save(manifest).await
    }

    fn is_saved(&self) -> bool {
        let Some(saved) = &self.saved else { return false };
        StateHead { version: saved.version, ..self.head.clone() } == *saved
    }

    async fn commit(&mut self, content: VersionContent) -> Result<()> {
        let should_announce = self.saved.take().is_none() || content.complete.is_none();
        let former_root = self.head.root;
        let former_holders = self.head.holders.clone();
        self.head.root = content.complete.as_ref().map(|complete| complete.root);
        self.content.clone_from(&content.complete);

        let saved = self.replication.save(&mut self.head, &content).await;
        // A hanging disk may still store the version, and then drop the chunks of the former one.
        let has_failed = self.client.holder.store.condition() == DiskCondition::Failed;
        if matches!(saved, Err(StateError::Io(_) | StateError::Damaged))
            || (has_failed && matches!(saved, Err(StateError::DiskDown)))
        {
            // The version did not reach this node's disk.
            self.head.root = former_root;
            self.content = None;
        }
        saved?;
        self.recorder.confirm(&self.head);

        let should_announce = should_announce || self.head.holders != former_holders;
        if needs_pointers(&self.head) && (should_announce || !self.head.is_announced) {
            self.announce().await?;
        }
        self.saved = Some(self.head.clone());
        Ok(())
    }

    /// Tells the nodes without a copy that the state exists, so that it is not recreated empty while all holders are
    /// down.
    ///
    /// The first announcement waits for all peers. Later announcements are sent in the background.
    async fn announce(&mut self) -> Result<()> {
        let client = self.client.clone();
        let mut others = client.network().others();
        others.retain(|peer| !self.head.holders.contains(&peer.name));
        let request = StoreRequest::Announce { id: self.copy.id, head: self.head.clone() };
        if self.head.is_announced || self.head.root.is_none() || !Rule::AwaitAnnouncement.is_enabled() {
            others.retain(|peer| !self.replication.is_filling_standby(peer));
            if !others.is_empty() {
                ringway_runtime::spawn(async move { client.call_all(others, &request).await });
            }
            return Ok(());
        }

        let nodes: Vec<_> = others.iter().map(|peer| peer.node).collect();
        client.notify(&nodes, &request, self.replication.retry_deadline()).await?;
        self.head.is_announced = true;
        Ok(())
    }
}
