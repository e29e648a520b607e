//! This node's copy of one state, and the rules by which it accepts claims and versions.

use super::decide::standing::Tenure;
use super::disk::chunks::CompleteVersion;
use super::disk::history_files::record_commit;
use super::disk::pack::{Pack, PackPath};
use super::disk::store::Store;
use super::error::{Result, StateError};
use super::network::StatePeer;
use crate::decide::survey::{OwnershipClaim, StoredMetadata};
use proto::id::{NodeName, NodeRef, Nonce};
use proto::wire::{StateHead, StateId, StateVersion};
use ringway_runtime::MutexExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// This node's copy of one state. [`Self::close_unless_used`] and methods that return a `Result` may block on the disk.
#[derive(Debug)]
pub(super) struct LocalCopy {
    pub(super) id: StateId,
    store: Arc<Store>,
    /// `None` until something is stored. All writers lock this before `status`.
    pack: Mutex<Option<Pack>>,
    status: Mutex<CopyStatus>,
    /// Whether the store's list of open files has this copy.
    is_listed: AtomicBool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct CopyStatus {
    pub(super) stored: StoredMetadata,
    pub(super) is_damaged: bool,
    /// A newer head that this node has heard of, and not stored yet.
    pub(super) pointer: Option<Box<StateHead>>,
    /// The tenure in which this node became a holder. The copy is current only during that tenure.
    pub(super) current_in: Option<Tenure>,
    agreement: VersionAgreement,
    /// The last version for which this node was a holder.
    pub(super) released: StateVersion,
    /// Whether this node wrote the version and no standby has stored it.
    pub(super) is_unconfirmed: bool,
    /// Whether this node wrote the version, and has accepted no other node's claim since. No later change was then
    /// acknowledged.
    pub(super) is_last_writer: bool,
    /// Whether this node wrote the version, and a standby has failed to store it after the save.
    pub(super) is_standby_behind: bool,
    /// The term in which this node has created the state, until a save succeeds.
    unsaved_creation: Option<u64>,
    /// The incarnations that the owner sent the version to. A later incarnation of a holder may have an empty disk.
    pub(super) holder_nodes: Vec<NodeRef>,
    pub(super) confirmation: Confirmation,
}

impl CopyStatus {
    fn record_claim(&mut self, claim: OwnershipClaim) {
        self.is_last_writer &= self.stored.claim.as_ref().is_some_and(|former| former.by == claim.by);
        self.stored.claim = Some(claim);
    }

    /// Returns whether no client was ever told that any of this copy's content is saved.
    pub(super) fn is_unacknowledged(&self) -> bool {
        self.stored.head.as_ref().is_some_and(|head| Some(head.version.term) == self.unsaved_creation)
    }

    /// Returns the stored metadata. If this node has no data, the head is the newest one that it has heard of.
    pub(super) fn known_metadata(&self) -> StoredMetadata {
        let StoredMetadata { ref claim, has_data, is_fill, .. } = self.stored;
        StoredMetadata { claim: claim.clone(), head: self.known_head().cloned(), has_data, is_fill }
    }

    /// Returns the head of [`Self::known_metadata`].
    pub(super) fn known_head(&self) -> Option<&StateHead> {
        if self.has_unstored_pointer() { self.pointer.as_deref() } else { self.stored.head.as_ref() }
    }

    /// Returns whether this node has heard of a version that it has not stored.
    pub(super) fn is_behind(&self) -> bool {
        self.pointer.as_ref().map(|head| head.version) > self.stored.head.as_ref().map(|head| head.version)
    }

    /// Returns the head of a newer version that this node has heard of, if this node has the data of an older version.
    pub(super) fn later_head(&self) -> Option<StateHead> {
        self.pointer.as_deref().filter(|_| self.is_behind() && self.stored.has_data).cloned()
    }

    pub(super) fn has_unstored_pointer(&self) -> bool {
        self.is_behind() && !self.stored.has_data
    }

    /// Returns the head, if this node has its data and knows of no later claim.
    pub(super) fn settled_head(&self) -> Option<&StateHead> {
        let is_settled = |head: &&StateHead| {
            self.stored.has_data && !self.is_unconfirmed && head.version.term == self.stored.term()
        };
        self.stored.head.as_ref().filter(is_settled)
    }
}

/// Why a node stores a version.
#[derive(Clone, Copy, Debug)]
pub(super) enum CopyRole {
    /// This node owns the state. `current_in` is its tenure if the copy is current from now on.
    Writer { current_in: Option<Tenure> },
    /// The owner counts on the copy.
    Standby { current_in: Option<Tenure> },
    /// The node may become a holder later.
    Fill,
}

/// The holders that have reported the same version as this node during one tenure.
#[derive(Clone, Debug, Default)]
struct VersionAgreement {
    tenure: Tenure,
    nodes: Vec<NodeRef>,
}

/// The nodes that have confirmed a version during this node's drain.
#[derive(Clone, Debug, Default)]
pub(super) struct Confirmation {
    pub(super) version: StateVersion,
    pub(super) by: Vec<NodeRef>,
}

impl LocalCopy {
    pub(super) fn new(id: StateId, store: &Arc<Store>) -> Self {
        let store = store.clone();
        Self { id, store, pack: Mutex::default(), status: Mutex::default(), is_listed: false.into() }
    }

    pub(super) fn load(id: StateId, store: &Arc<Store>, path: &Path) -> Self {
        let pack = Pack::load(&PackPath { disk: Arc::new(store.reclaiming_disk()), path: path.to_owned() })
            .inspect_err(|error| tracing::error!(file = %path.display(), %error, "can't read a saved state"))
            .ok();
        let stored = pack.as_ref().map(|pack| pack.stored().clone()).unwrap_or_default();
        let status = CopyStatus { stored, is_damaged: pack.is_none(), ..CopyStatus::default() };
        Self { pack: Mutex::new(pack), status: Mutex::new(status), ..Self::new(id, store) }
    }

    /// Creates a temporary copy outside the store, for an export.
    pub(super) async fn new_temporary(id: StateId, store: &Arc<Store>) -> Result<Arc<Self>> {
        let owner = store.clone();
        let file = store.run(move || Ok(owner.scratch_pack()?)).await?;
        Ok(Arc::new(Self::detached(id, store, Pack::new_temporary(file))))
    }

    /// Wraps a pack that the store neither writes nor closes.
    pub(super) fn detached(id: StateId, store: &Arc<Store>, pack: Pack) -> Self {
        Self { pack: Mutex::new(Some(pack)), is_listed: true.into(), ..Self::new(id, store) }
    }

    /// Takes the pack out of a temporary copy.
    pub(super) fn take_pack(&self) -> Result<Pack> {
        self.pack.locked().take().ok_or(StateError::NotFound)
    }

    pub(super) fn status(&self) -> CopyStatus {
        self.status.locked().clone()
    }

    /// Reads the status without cloning it. `read` must take no lock.
    pub(super) fn read_status<T>(&self, read: impl FnOnce(&CopyStatus) -> T) -> T {
        read(&self.status.locked())
    }

    pub(super) fn term(&self) -> u64 {
        self.status.locked().stored.term()
    }

    pub(super) fn is_current_in(&self, tenure: Tenure) -> bool {
        self.status.locked().current_in == Some(tenure)
    }

    pub(super) fn session(&self) -> Option<(Nonce, NodeRef)> {
        self.status.locked().stored.head.as_ref()?.label.session
    }

    pub(super) fn mark_unconfirmed(&self) {
        self.status.locked().is_unconfirmed = true;
    }

    pub(super) fn mark_standby_behind(&self) {
        self.status.locked().is_standby_behind = true;
    }

    pub(super) fn clear_standby_behind(&self) {
        self.status.locked().is_standby_behind = false;
    }

    pub(super) fn set_unsaved_creation(&self, term: Option<u64>) {
        self.status.locked().unsaved_creation = term;
    }

    pub(super) fn set_confirmation(&self, confirmation: Confirmation) {
        self.status.locked().confirmation = confirmation;
    }

    /// Remembers a newer head that another node has reported, for [`Self::store_pointer`] to write. A node with data
    /// does not replace its stored head.
    pub(super) fn record_pointer(&self, head: StateHead) {
        let mut status = self.status.locked();
        if status.later_head().or(status.known_metadata().head).is_none_or(|own| own.version < head.version) {
            status.pointer = Some(head.into());
        }
    }

    pub(super) fn store_pointer(&self) -> Result<()> {
        let status = self.status();
        let known = status.known_metadata();
        if let Some(head) = known.head.filter(|head| status.stored.head.as_ref() != Some(head)) {
            self.replace_with_pointer(head, &status.stored)?;
        }
        let pointer = &mut self.status.locked().pointer;
        pointer.take_if(|pointer| !status.stored.has_data && Some(&*pointer) == status.pointer.as_ref());
        Ok(())
    }

    /// Marks the copy as current if it has `version`, unless this node has been dropped as a holder since.
    pub(super) fn become_current(&self, version: StateVersion, tenure: Tenure) {
        let mut status = self.status.locked();
        if version > status.released && status.settled_head().is_some_and(|head| head.version == version) {
            status.current_in = Some(tenure);
        }
    }

    /// Records that `holder` has the same `version`, and marks the copy as current once all holders have it. The first
    /// of `live_nodes` is this node.
    pub(super) fn record_agreement(
        &self,
        holder: NodeRef,
        version: StateVersion,
        tenure: Tenure,
        live_nodes: &[StatePeer],
    ) {
        let mut status = self.status.locked();
        let Some(head) = status.settled_head().filter(|head| head.version == version) else { return };
        let holders = head.holders.clone();

        let me = live_nodes[0].node;
        if status.agreement.tenure != tenure {
            status.agreement = VersionAgreement { tenure, nodes: Vec::new() };
        }
        if !status.agreement.nodes.contains(&holder) {
            status.agreement.nodes.extend([holder, me]);
        }

        let find_agreeing = |name: &NodeName| {
            live_nodes.iter().find(|peer| peer.name == *name && status.agreement.nodes.contains(&peer.node))
        };
        let nodes: Option<Vec<_>> = holders.iter().map(|name| Some(find_agreeing(name)?.node)).collect();
        if let Some(nodes) = nodes.filter(|nodes| nodes.contains(&me)) {
            status.holder_nodes = nodes;
            drop(status);
            self.become_current(version, tenure);
        }
    }

    /// Marks the copy as current if this node is the only holder. Call only while the node has no peers.
    pub(super) fn become_current_if_sole_holder(&self, me: &StatePeer, tenure: Tenure) {
        let version = self.status.locked().settled_head().map(|head| head.version);
        if let Some(version) = version {
            self.record_agreement(me.node, version, tenure, std::slice::from_ref(me));
        }
    }

    pub(super) fn add_holder_node(&self, node: NodeRef) {
        let mut status = self.status.locked();
        status.holder_nodes.retain(|known| known.tag != node.tag);
        status.holder_nodes.push(node);
    }

    /// Runs blocking `work` on this copy.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let copy = self.clone();
        let list_and_work = move || {
            copy.add_to_open_packs();
            work(&copy)
        };
        self.store.run(list_and_work).await
    }

    /// Runs `work` on the pack, creating the pack if needed.
    pub(super) fn with_pack<T>(&self, work: impl FnOnce(&mut Pack) -> Result<T>) -> Result<T> {
        let mut slot = self.pack.locked();
        let pack = match &mut *slot {
            Some(pack) => pack,
            None if self.status().is_damaged => slot.insert(self.replace_file("it is damaged")?),
            None => slot.insert(Pack::new_staged(self.store.pack_path(self.id)?, self.status().stored)),
        };
        work(pack)
    }

    /// Sets the file aside, and creates an empty one.
    fn replace_file(&self, reason: &str) -> Result<Pack> {
        let path = self.store.pack_path(self.id)?;
        if let Some(path) = &path {
            path.set_aside(reason)?;
        }
        let stored = StoredMetadata { has_data: false, ..self.status().stored };
        let pack = Pack::create(path, stored.clone())?;
        self.status.locked().stored = stored;
        Ok(pack)
    }

    /// Accepts a claim to own the state, unless another claim has arrived since the claimant saw `seen_term`.
    pub(super) fn accept_claim(&self, claim: OwnershipClaim, seen_term: u64) -> Result<()> {
        let mut pack = self.pack.locked();
        let stored = self.status().stored;
        if stored.term() > seen_term {
            return Err(StateError::Fenced);
        }

        if let Some(pack) = &mut *pack {
            pack.commit(StoredMetadata { claim: Some(claim.clone()), ..stored })?;
        }
        self.status.locked().record_claim(claim);
        Ok(())
    }

    /// Accepts a claim in memory if this node has no data that a later claimant could rely on. Returns `None` if the
    /// node has data, or may be storing some.
    pub(super) fn accept_claim_without_data(
        &self,
        claim: &OwnershipClaim,
        seen_term: u64,
    ) -> Option<Result<()>> {
        let _pack = self.pack.try_lock().ok()?;
        let has_data = self.status.locked().stored.has_data;
        let accepted = (!has_data).then(|| self.accept_claim_in_memory(claim.clone(), seen_term))?;
        Some(accepted.map(|()| self.status.locked().current_in = None))
    }

    /// Accepts a claim without writing it to disk. This claimant must not rely on the copy. A later one can, because
    /// the copy stays current until an owner releases it.
    pub(super) fn accept_claim_in_memory(&self, claim: OwnershipClaim, seen_term: u64) -> Result<()> {
        let mut status = self.status.locked();
        if status.stored.term() > seen_term {
            return Err(StateError::Fenced);
        }
        status.record_claim(claim);
        Ok(())
    }

    /// Sets this copy aside if it has diverged from `head`, and returns whether it did. Call before adding the chunks
    /// of `head`.
    pub(super) fn set_aside_if_diverged(&self, head: &StateHead) -> Result<bool> {
        let mut pack = self.pack.locked();
        let stored = self.status().stored;
        let has_diverged =
            stored.has_data && stored.head.is_some_and(|own| head.lacks_changes_of(own.version));
        if has_diverged {
            *pack = Some(self.replace_file("the cluster went on without its last changes")?);
        }
        Ok(has_diverged)
    }

    /// Stores a version durably.
    pub(super) fn commit(
        &self,
        head: StateHead,
        content: Option<&CompleteVersion>,
        role: CopyRole,
        holder_nodes: Vec<NodeRef>,
    ) -> Result<()> {
        self.with_pack(|pack| {
            let before = self.status().stored;
            let version = head.version;
            if before.is_writer_fenced(version) {
                return Err(StateError::Fenced);
            }
            if before.head.as_ref().is_some_and(|own| own.version > version) {
                return Ok(()); // a retry already stored a newer version
            }
            if let Some(content) = content
                && !pack.missing_chunks(&content.chunks)?.is_empty()
            {
                return Err(StateError::Damaged);
            }

            let claim =
                head.holders.first().map(|owner| OwnershipClaim::of_holder(version.term, owner.clone()));
            let (is_fill, current_in) = match role {
                CopyRole::Writer { current_in } | CopyRole::Standby { current_in } => (false, current_in),
                CopyRole::Fill => (before.is_fill || !before.has_data, None),
            };
            let stored = StoredMetadata { claim, head: Some(head), has_data: content.is_some(), is_fill };
            match content {
                Some(_) => pack.commit(stored.clone())?,
                None => pack.clear(stored.clone())?,
            }
            let pinned = record_commit(&self.store, self.id, pack, &before, &stored, &holder_nodes);
            // A new timeline means that this node has missed a deletion. The deleted data must not stay in the file.
            let is_recreated =
                before.timeline_id().is_some_and(|former| Some(former) != stored.timeline_id());

            let is_writer = matches!(role, CopyRole::Writer { .. });
            let mut status = self.status.locked();
            *status = CopyStatus {
                stored,
                is_damaged: false,
                is_unconfirmed: false,
                is_last_writer: is_writer,
                is_standby_behind: status.is_standby_behind && is_writer,
                holder_nodes,
                agreement: Default::default(),
                current_in: current_in.filter(|_| version > status.released),
                ..std::mem::take(&mut *status)
            };
            drop(status);

            let compact = |content: &CompleteVersion| {
                if is_recreated {
                    pack.retain(content.chunks.iter().copied().collect())
                } else {
                    pack.compact(&content.chunks, &pinned)
                }
            };
            if let Some(Err(error)) = content.map(compact) {
                tracing::debug!(state = %self.id, %error, "can't compact a saved state");
                self.store.record_failure(&error);
            }
            Ok(())
        })
    }

    /// Records that this node is not a holder of versions after `last`.
    pub(super) fn release(&self, last: StateVersion) {
        let mut status = self.status.locked();
        status.released = status.released.max(last);
        if status.stored.head.as_ref().is_none_or(|own| own.version <= last) {
            status.current_in = None;
        }
    }

    /// Replaces the data with a pointer to the holders of `head`, unless the copy differs from `expected`.
    pub(super) fn replace_with_pointer(&self, head: StateHead, expected: &StoredMetadata) -> Result<()> {
        self.with_pack(|pack| {
            let stored = self.status().stored;
            if stored.head == expected.head && stored.claim == expected.claim {
                // Chunks beside a pointer belong to a version that this node is about to store, as its owner or holder.
                let keeps_chunks =
                    !stored.has_data && (head.root.is_some() || stored.term() > head.version.term);
                let stored = StoredMetadata { head: Some(head), has_data: false, ..stored };
                if keeps_chunks { pack.commit(stored.clone()) } else { pack.clear(stored.clone()) }?;
                self.store.histories.erase(self.id);
                let mut status = self.status.locked();
                status.stored = stored;
                status.is_damaged = false;
                status.current_in = None;
            }
            Ok(())
        })
    }

    /// Deletes the file, unless the copy differs from `expected`.
    pub(super) fn remove(&self, expected: &StoredMetadata) -> Result<()> {
        let mut pack = self.pack.locked();
        if self.status().stored == *expected {
            if pack.is_some()
                && let Some(PackPath { disk, path }) = self.store.pack_path(self.id)?
                && let Err(error) = disk.remove(&path)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                return Err(error.into());
            }
            *pack = None;
            *self.status.locked() = CopyStatus::default();
        }
        Ok(())
    }

    /// Closes the file, unless anything but the holder and the caller refers to this copy. Returns whether it did.
    pub(super) fn close_unless_used(self: &Arc<Self>) -> bool {
        let Ok(mut pack) = self.pack.try_lock() else { return false };
        let is_unused = Arc::strong_count(self) <= 2;
        if is_unused && let Some(pack) = &mut *pack {
            pack.close();
        }
        is_unused
    }

    pub(super) fn add_to_open_packs(self: &Arc<Self>) {
        if !self.is_listed.swap(true, Ordering::Relaxed) {
            self.store.open_packs.add(self);
        }
    }

    pub(super) fn mark_unlisted(&self) {
        self.is_listed.store(false, Ordering::Relaxed);
    }
}
