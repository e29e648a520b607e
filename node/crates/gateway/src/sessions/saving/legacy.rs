//! Exchanges state with 0.2.0 nodes during a rolling upgrade or rollback.
//!
//! Such a node stores a text in the session's record, along with a reference to a tar archive that its standbys fetch.
//! This node imports both when it becomes the owner, and provides both while such a node is in the cluster.

use crate::sessions::deps::SessionDeps;
use crate::timers::{ARCHIVE_LOST_AFTER, ARCHIVE_READ_TIMEOUT, ARCHIVE_WAIT};
use proto::id::Nonce;
use proto::wire::{
    FetchFolder, FolderCopy, Phase, Record, RecordUpdate, SAVED_TEXT_LEN_MAX, SavedText, StateContent,
    StateRef, WireVersion,
};
use proto::wire::{FolderFetched, Lane};
use ringway_decisions::ring::Position;
use ringway_http::file_body::FileReader;
use ringway_peer::Peers;
use ringway_runtime::MutexExt;
use ringway_state::operations::{Export, UnpackedArchive};
use ringway_state::{OpenMode, Result, StateError, States, random_state_id};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex};
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

const FETCHES_MAX: usize = 8;

type Archive = (FolderCopy, Arc<File>);

#[derive(Debug, Default)]
struct ArchiveSlot {
    archive: Mutex<Option<Archive>>,
    /// Held while fetching. Records since when the newest archive has been missing.
    missing_since: tokio::sync::Mutex<Option<Instant>>,
    importing: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
pub(crate) struct LegacyState {
    deps: SessionDeps,
    peers: Arc<Peers>,
    /// The slot of each session, with the time of its last use.
    slots: Mutex<HashMap<Nonce, (Arc<ArchiveSlot>, Instant)>>,
    fetches: Semaphore,
}

impl LegacyState {
    pub(super) fn new(deps: SessionDeps, peers: Arc<Peers>) -> Arc<Self> {
        Arc::new(Self { deps, peers, slots: Mutex::default(), fetches: Semaphore::new(FETCHES_MAX) })
    }

    fn states(&self) -> &States {
        &self.deps.states
    }

    fn slot(&self, nonce: Nonce) -> Arc<ArchiveSlot> {
        let mut slots = self.slots.locked();
        let (slot, last_used) = slots.entry(nonce).or_insert_with(|| (Arc::default(), Instant::now()));
        *last_used = Instant::now();
        slot.clone()
    }

    pub(super) fn drop_unneeded(&self) {
        self.slots.locked().retain(|nonce, (slot, last_used)| {
            let is_needed =
                || matches!(self.deps.table.find_record(*nonce), Some(RecordUpdate::Live(record)) if record.has_legacy_state());
            Arc::strong_count(slot) > 1 || last_used.elapsed() < ARCHIVE_LOST_AFTER || is_needed()
        });
    }

    /// Returns whether [`Self::import`] or [`Self::mirror`] has work to do.
    pub(super) fn is_due(&self, record: &Record) -> bool {
        record.has_legacy_state() || self.state_to_mirror(record).is_some()
    }

    /// Returns whether the session's next owner would start its server without state.
    pub(super) fn has_heir_without_state(&self, nonce: Nonce) -> bool {
        let heir = self.deps.table.records(|records, _| records.heirs().owner(Position::for_session(nonce)));
        heir.is_some_and(|heir| {
            self.deps.cluster.topology().view.get(heir).is_some_and(|info| !info.wire.has_fields())
        })
    }

    fn state_to_mirror(&self, record: &Record) -> Option<StateRef> {
        let state = record
            .state()
            .filter(|_| self.deps.cluster.topology().view.wire() < WireVersion::DURABLE_STATE)?;
        self.states()
            .holder()
            .head(state.id)
            .is_none_or(|head| head.changes != state.mirrored)
            .then_some(state)
    }

    /// Starts fetching the archive that a record names. The future yields whether that finished in time.
    pub(in crate::sessions) fn prefetch(
        self: &Arc<Self>,
        record: &Record,
    ) -> impl Future<Output = bool> + use<> {
        let fetching = record.folder_copy().filter(|_| record.has_legacy_state()).map(|metadata| {
            let legacy = self.clone();
            let wanted = FetchFolder { nonce: record.nonce, version: metadata.version };
            ringway_runtime::spawn(async move { legacy.fetch(wanted).await })
        });
        async move {
            let Some(fetching) = fetching else { return true };
            matches!(timeout(ARCHIVE_WAIT, fetching).await, Ok(Ok(Ok(_))))
        }
    }

    /// Fetches an archive. Returns an older one, or none, only if the wanted version is lost.
    async fn fetch(&self, wanted: FetchFolder) -> Result<Option<Archive>> {
        let slot = self.slot(wanted.nonce);
        let mut missing_since = slot.missing_since.lock().await;
        let known = slot.archive.locked().clone();
        if known.as_ref().is_some_and(|(metadata, _)| metadata.version >= wanted.version) {
            return Ok(known);
        }

        let _permit = self.fetches.acquire().await;
        let topology = self.deps.cluster.topology();
        let me = self.deps.cluster.me();
        for info in topology.view.nodes().iter().filter(|info| info.phase != Phase::Dead && info.node != me) {
            // Avoid the calls lane, where the transfer would delay calls.
            let fetched = self.peers.call_streaming(info.node, info.peer, Lane::Streams, &wanted).await;
            let Some((FolderFetched { copy: Some(metadata) }, mut reader)) = fetched else { continue };
            let mut file = tokio::fs::File::from_std(self.states().store().scratch_file()?);
            while let Ok(Ok(Some(chunk))) = timeout(ARCHIVE_READ_TIMEOUT, reader.read_chunk()).await {
                file.write_all(&chunk).await?;
            }
            file.flush().await?;
            if file.metadata().await?.len() == metadata.len {
                let archive = Some((metadata, Arc::new(file.into_std().await)));
                slot.archive.locked().clone_from(&archive);
                *missing_since = None;
                return Ok(archive);
            }
        }

        if missing_since.get_or_insert_with(Instant::now).elapsed() < ARCHIVE_LOST_AFTER {
            return Err(io::Error::other("no node has the folder that a node of 0.2.0 has saved").into());
        }
        Ok(known)
    }

    /// Imports the state that a 0.2.0 node saved. Returns the session's updated record.
    pub(super) async fn import(&self, nonce: Nonce) -> Result<Arc<Record>> {
        let own_record = || self.deps.table.record(nonce).ok_or(StateError::Fenced);
        if own_record()?.has_legacy_state() {
            let slot = self.slot(nonce);
            let _importing = slot.importing.lock().await;
            if let Some(record) = Some(own_record()?).filter(|record| record.has_legacy_state()) {
                let state = Box::pin(self.convert(&record)).await?;
                self.deps.table.change(nonce, |record| record.set_state(&state));
            }
        }
        own_record()
    }

    async fn convert(&self, record: &Record) -> Result<StateRef> {
        let mut unpacked = UnpackedArchive::default();
        // Only a node that has stopped the server has saved its last changes.
        let mut is_complete = record.current_upstream.is_none();
        if let Some(FolderCopy { version, .. }) = record.folder_copy() {
            let archive = self.fetch(FetchFolder { nonce: record.nonce, version }).await?;
            is_complete &= archive.as_ref().is_some_and(|(metadata, _)| metadata.version >= version);
            if let Some((_, file)) = archive {
                unpacked = UnpackedArchive::new(self.states(), FileReader::new(file), u64::MAX).await?;
            }
        }

        unpacked.metadata.text = record.saved_text().map(|saved| saved.text);
        let content = if record.folder_copy().is_some() { StateContent::Folder } else { StateContent::Text };
        let state = StateRef {
            legacy: record.legacy_digest(),
            ..StateRef::new(random_state_id(), content, self.deps.cluster.name().clone())
        };

        let label =
            record.label(self.deps.backends.route_path(record.birth.route).unwrap_or_default(), content);
        let volume = self.states().open(state.id, OpenMode::New(&label)).await?;
        let mut draft = volume.draft().await;
        draft.head.is_incomplete = !is_complete;
        unpacked.save_as(&mut draft, u64::MAX, record.to_stored(&state)).await?;
        Ok(StateRef { mirrored: draft.head.changes, ..state })
    }

    /// Writes the newest version into the record's 0.2.0 fields.
    pub(super) async fn mirror(&self, nonce: Nonce) -> Result<()> {
        let Some(state) = self.deps.table.record(nonce).and_then(|record| self.state_to_mirror(&record))
        else {
            return Ok(());
        };
        let volume = self.states().open(state.id, OpenMode::Existing).await?;
        let mut draft = volume.draft().await;
        let text = draft.manifest().await?.text;
        let at_s = draft.head.saved_s as u32;
        self.deps.table.change(nonce, |record| {
            if state.content == StateContent::Folder {
                let (epoch, count) = record.folder_copy().map(|copy| copy.version).unwrap_or_default();
                record.set_folder_copy(&FolderCopy {
                    version: (epoch.max(record.epoch), count + 1),
                    len: draft.head.len,
                    at_s,
                });
            }
            if let Some(text) = text.filter(|text| text.len() <= SAVED_TEXT_LEN_MAX) {
                record.save_text(&SavedText { at_s, text });
            }
            record.set_state(&StateRef {
                legacy: record.legacy_digest(),
                mirrored: draft.head.changes,
                ..state
            });
        });
        Ok(())
    }

    /// Returns the archive that another node requests.
    pub(crate) async fn archive(&self, request: FetchFolder) -> Option<Archive> {
        let slot = self.slot(request.nonce);
        let is_new_enough = |metadata: &FolderCopy| metadata.version >= request.version;
        if let Some(cached) = slot.archive.locked().clone().filter(|(metadata, _)| is_new_enough(metadata)) {
            return Some(cached);
        }

        let Some(RecordUpdate::Live(record)) = self.deps.table.find_record(request.nonce) else {
            return None;
        };
        let metadata =
            record.folder_copy().filter(|metadata| is_new_enough(metadata) && !record.has_legacy_state())?;
        let mut export = Export::from_cluster(self.states(), record.state()?.id, false).await.ok()?;
        export.metadata = None;

        let file = self.states().store().scratch_file().ok()?;
        let writing = tokio::task::spawn_blocking(move || export.write_to(&file).map(|()| file));
        let file = writing.await.ok()?.ok()?;
        let archive = Some((FolderCopy { len: file.metadata().ok()?.len(), ..metadata }, Arc::new(file)));
        slot.archive.locked().clone_from(&archive);
        archive
    }
}
