//! Operator commands for states: export, import and delete.

use super::client::Patience;
use super::copy::LocalCopy;
use super::decide::rules::Rule;
use super::disk::chunks::CompleteVersion;
use super::disk::device::FileSystem;
use super::disk::pack::{Pack, PackPath};
use super::error::{Result, StateError, run_blocking};
use super::folder::archive::{self, ExportMetadata};
use super::folder::graft;
use super::folder::scan::Snapshot;
use super::folder::working::WorkingFolder;
use super::history::archiver;
use super::states::{OpenMode, States};
use super::volume::{Draft, Volume};
use crate::decide::survey::{StartingPoint, StateSurvey};
use crate::disk::manifest::{FileEntry, Manifest};
use proto::wire::{StateContent, StateHead, StateId, StateLabel};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

/// Attempts per export, since a busy state may be compacted while it is exported.
pub(super) const EXPORT_ATTEMPTS: usize = 10;

/// Returns the version to export. Unless `is_forced`, fails if a newer one may exist.
pub(super) fn head_to_export(states: &States, survey: &StateSurvey, is_forced: bool) -> Result<StateHead> {
    let doubt = match states.decide(survey, None) {
        _ if survey.newest().is_some_and(|head| head.label.is_account()) => return Err(StateError::NotFound),
        _ if survey.is_existence_unknown() => StateError::MissingSeeds.to_string(),
        StartingPoint::From { head, may_have_lost: false } => {
            return head.cloned().ok_or(StateError::NotFound);
        }
        StartingPoint::From { .. } => "a holder is forgotten or has lost its copy".to_owned(),
        StartingPoint::WaitFor(nodes) => StateError::AwaitingNodes(nodes).to_string(),
        StartingPoint::Damaged => return Err(StateError::Damaged),
    };

    if !is_forced && Rule::ExportNewest.is_enabled() {
        return Err(StateError::MayBeOld(doubt));
    }
    let is_live = survey.newest().is_some_and(|newest| newest.root.is_some());
    survey.newest_with_data().filter(|_| is_live).cloned().ok_or(StateError::NotFound)
}

/// One version of a state, ready to be written as a tar archive.
#[derive(Debug)]
pub struct Export {
    pack: Pack,
    files: Arc<[Arc<FileEntry>]>,
    len: u64,
    pub metadata: ExportMetadata,
}

impl Export {
    /// Reads the newest version while the state's server keeps running. `is_forced` accepts a version that may be old.
    /// Only a node without an intact copy of that version needs disk space, to fetch one.
    pub async fn from_cluster(states: &States, id: StateId, is_forced: bool) -> Result<Self> {
        Self::read_chosen(states, id, |survey| head_to_export(states, survey, is_forced)).await
    }

    pub(super) async fn read_chosen(
        states: &States,
        id: StateId,
        mut choose: impl FnMut(&StateSurvey) -> Result<StateHead>,
    ) -> Result<Self> {
        let mut fetched: Option<Arc<LocalCopy>> = None;
        let mut failure = StateError::Damaged;
        for _ in 0..EXPORT_ATTEMPTS {
            let survey = states.client.survey_with(id, Patience::Quorum).await?;
            let head = choose(&survey)?;
            let root = head.root.ok_or(StateError::NotFound)?;
            let (store, local_head) = (states.store().clone(), head.clone());
            let reading = states.store().run(move || {
                let path = store.pack_path(id)?.ok_or(StateError::NotFound)?;
                Self::from_pack(Pack::read_only(&path)?, local_head)
            });
            if let Ok(export) = reading.await {
                return Ok(export);
            }

            let copy = match &fetched {
                Some(copy) => copy.clone(),
                None => fetched.insert(LocalCopy::new_temporary(id, states.store()).await?).clone(),
            };
            match states.client.fetch(&copy, root).await {
                Err(error @ (StateError::Damaged | StateError::AwaitingNodes(_))) => {
                    failure = error;
                    continue;
                }
                fetched => fetched?,
            };
            return copy.run(move |copy| Self::from_pack(copy.take_pack()?, head)).await;
        }
        Err(failure)
    }

    /// Reads a `.state` or `.kept` file, without a running node.
    pub fn from_file(path: &Path) -> Result<Self> {
        let pack =
            Pack::read_only(&PackPath { disk: Arc::new(FileSystem::default()), path: path.to_owned() })?;
        let head = pack
            .stored()
            .head
            .clone()
            .filter(|head| pack.stored().has_data && !head.label.is_account())
            .ok_or(StateError::NotFound)?;
        Self::from_pack(pack, head)
    }

    /// Creates an export of the version `head` in `pack`. Verifies all chunks first, because the cause of an error
    /// can't be reported once the download has begun.
    pub(super) fn from_pack(mut pack: Pack, head: StateHead) -> Result<Self> {
        let root = head.root.ok_or(StateError::NotFound)?;
        let CompleteVersion { manifest, .. } = CompleteVersion::load(&mut pack, root)?;
        for hash in manifest.files.iter().flat_map(|entry| entry.chunks()) {
            pack.read(&hash)?;
        }

        let saved_ms = head.saved_ms();
        let metadata = ExportMetadata { saved_ms, label: Some(head.label), text: manifest.text.clone() };
        Ok(Self { pack, files: manifest.files.clone(), len: head.len, metadata })
    }

    /// Returns the Unix time at which the version was saved.
    pub fn saved_ms(&self) -> u64 {
        self.metadata.saved_ms
    }

    pub(super) fn saved_at(self, saved_ms: u64) -> Self {
        Self { metadata: ExportMetadata { saved_ms, ..self.metadata }, ..self }
    }

    /// See [`graft::find`].
    pub(super) fn find(&self, file: &str) -> Option<Vec<u8>> {
        graft::find(&self.files, file)
    }

    /// Makes everything except the tree at `path` as in the `current` version.
    pub(super) fn keep_only(&mut self, path: &[u8], current: Manifest) -> Result<()> {
        self.files = graft::graft(&current.files, &self.files, path).ok_or(StateError::NoSuchFile)?.into();
        let text_len = current.text.as_ref().map_or(0, |text| text.len() as u64);
        self.len = graft::counted_len(&self.files) + text_len;
        self.metadata.text = current.text;
        Ok(())
    }

    /// Replaces the files and the text of a state. A version that was saved once is exempt from the size limit.
    async fn save_as(self, draft: &mut Draft, record: Option<Arc<[u8]>>) -> Result<()> {
        let Self { pack: mut source, files, len, metadata } = self;
        let add_chunks = move |copy: &LocalCopy| {
            for hash in files.iter().flat_map(|entry| entry.chunks()) {
                // Read the chunk instead of checking its presence: unused chunks are never verified, so the pack's copy
                // may be damaged.
                if copy.with_pack(|pack| pack.read(&hash)).is_err() {
                    let data = source.read(&hash)?;
                    copy.with_pack(|pack| pack.add(&data))?;
                }
            }
            Ok(files)
        };
        let files = draft.copy.run(add_chunks).await?;
        draft.head.len = len;
        draft.touch();
        draft.save(Manifest { files, text: metadata.text, record }).await
    }

    /// Writes the archive. Blocks on the disk and on `writer`.
    pub fn write_to(mut self, writer: impl Write) -> Result<()> {
        archive::write(&self.files, &self.metadata, writer, &mut |hash| self.pack.read(hash))
    }
}

/// An unpacked archive, ready to be saved as a state.
#[derive(Debug, Default)]
pub struct UnpackedArchive {
    folder: Option<WorkingFolder>,
    pub metadata: ExportMetadata,
}

impl UnpackedArchive {
    /// Unpacks `archive`, which is read on a blocking thread, up to a state of `len_max` bytes.
    async fn new(states: &States, archive: impl Read + Send + 'static, len_max: u64) -> Result<Self> {
        let store = states.store().clone();
        run_blocking(move || {
            let folder = WorkingFolder::create(&store)?;
            Ok(Self { metadata: archive::unpack(archive, folder.path(), len_max)?, folder: Some(folder) })
        })
        .await
    }

    /// Replaces the files and the text of a state.
    async fn save_as(self, draft: &mut Draft, len_max: u64, record: Option<Arc<[u8]>>) -> Result<()> {
        let Self { folder, metadata: ExportMetadata { text, .. } } = self;
        let copy = draft.copy.clone();
        let scan = move |folder: WorkingFolder| {
            Snapshot::default().rescan(&folder.dir, len_max, &|chunk| copy.with_pack(|pack| pack.add(chunk)))
        };
        let snapshot = match folder {
            Some(folder) => run_blocking(move || scan(folder)).await?,
            None => Snapshot::default(),
        };

        let len = snapshot.len + text.as_ref().map_or(0, |text| text.len() as u64);
        if len > len_max {
            return Err(StateError::TooLarge(len_max));
        }
        draft.head.len = len;
        draft.touch();
        draft.save(Manifest { files: snapshot.files, text, record }).await
    }
}

/// Replaces a state, or creates it if `label` or the archive identifies its session or caller.
pub async fn import(
    states: &States,
    id: StateId,
    label: Option<StateLabel>,
    archive: impl Read + Send + 'static,
) -> Result<Replaced> {
    let stored_label = states.client.survey(id).await?.newest().map(|head| head.label.clone());
    let known_label = match (stored_label, label) {
        (Some(stored), Some(named)) => Some(StateLabel { caller_name: named.caller_name, ..stored }),
        (stored, named) => stored.or(named),
    };
    let route_limit = |label: &StateLabel| states.policy(&label.route).unwrap_or_default().len_max;
    // The archive's metadata comes last, so the route of a new state is not known yet.
    let len_max = known_label.as_ref().map_or_else(|| states.largest_route_limit(), route_limit);
    let unpacked = match UnpackedArchive::new(states, archive, len_max.min(states.len_max)).await {
        Err(StateError::TooLarge(limit)) if limit == states.len_max && limit < len_max => {
            Err(StateError::NodeFull)
        }
        unpacked => unpacked,
    }?;

    let matches_id = |label: &StateLabel| {
        label.session.is_some()
            || label.caller.is_some_and(|caller| super::states::caller_state_id(&label.route, caller) == id)
    };
    let label = known_label.or(unpacked.metadata.label.clone().filter(matches_id));
    let label =
        label.filter(|label| label.content != StateContent::RecordOnly).ok_or(StateError::NotFound)?;
    replace(states, id, &label, unpacked).await
}

/// The result of an import.
#[derive(Debug)]
pub struct Replaced {
    pub undo: Undo,
    /// The archive's label, if it names another route or caller.
    pub foreign_label: Option<StateLabel>,
}

/// What has become of the version that an operator has replaced.
#[derive(Clone, Copy, Debug, Default)]
pub struct Undo {
    /// When the version was saved, if the history keeps it.
    pub kept_ms: Option<u64>,
    /// Whether the version had other data, and the history does not keep it.
    pub not_kept: bool,
}

pub(super) enum NewContent {
    Archive(Box<UnpackedArchive>),
    Version(Box<Export>),
}

/// Replaces a state's content, or creates the state. The history keeps the replaced version, and the client is
/// notified at its next tool call.
pub async fn replace(
    states: &States,
    id: StateId,
    label: &StateLabel,
    unpacked: UnpackedArchive,
) -> Result<Replaced> {
    let mut archived = unpacked.metadata.label.clone();
    let foreign_label =
        archived.take_if(|other| (&other.route, other.caller) != (&label.route, label.caller));
    let name = label.caller_name.clone().or(archived.and_then(|own| own.caller_name));
    let adjust = |head: &mut StateHead| {
        // No client has seen a state that the import creates.
        head.is_replaced = head.root.is_some() || head.origin != Default::default();
        if let Some(name) = name {
            head.label.set_caller_name(&name);
        }
    };

    let volume = states.open(id, OpenMode::Overwrite(label)).await?;
    let _exclusive = volume.evict().await;
    let content = NewContent::Archive(Box::new(unpacked));
    let undo = replace_content(states, &mut *volume.draft().await, content, adjust).await?;
    Ok(Replaced { undo, foreign_label })
}

/// Saves `content`, with a head that `adjust` has changed.
pub(super) async fn replace_content(
    states: &States,
    draft: &mut Draft,
    content: NewContent,
    adjust: impl FnOnce(&mut StateHead),
) -> Result<Undo> {
    let policy = states.policy(&draft.head.label.route).unwrap_or_default();
    let record = draft.manifest().await.ok().and_then(|manifest| manifest.record);
    let before = draft.head.clone();
    draft.head.is_incomplete = false;
    draft.head.is_replaced = true;
    draft.head.moved_from = None;
    adjust(&mut draft.head);

    draft.recorder.window = policy.history;
    draft.recorder.is_replacing = true;
    let saved = match content {
        NewContent::Archive(archive) => archive.save_as(draft, policy.len_max, record).await,
        NewContent::Version(version) => version.save_as(draft, record).await,
    };
    if saved.is_err() && draft.head.root == before.root {
        // Undo the changes to the head, since a waiting server may continue with this draft.
        let StateHead { len, is_incomplete, is_replaced, moved_from, lineage, .. } = before;
        draft.head = StateHead { len, is_incomplete, is_replaced, moved_from, lineage, ..draft.head.clone() };
        draft.unload();
    }
    saved?;

    let timeline = draft.head.timeline.as_ref().filter(|_| draft.head.timeline != before.timeline);
    if let Some(replaced) = timeline.and_then(|timeline| timeline.previous)
        && archiver::is_kept(states.holder(), draft.copy.id, &replaced).await
    {
        return Ok(Undo { kept_ms: Some(replaced.saved_ms), not_kept: false });
    }
    let not_kept = before.changes > 0 && before.root.is_some() && before.changes != draft.head.changes;
    if not_kept {
        tracing::warn!(state = %draft.copy.id, "the history can't keep the version that an operator has replaced");
    }
    Ok(Undo { kept_ms: None, not_kept })
}

/// Deletes the state of a session that its client has ended, so that the session's id stays invalid.
pub async fn delete_session(states: &States, id: StateId) -> Result<()> {
    let volume = match states.open(id, OpenMode::Existing).await {
        Err(StateError::NotFound) => return Ok(()),
        opened => opened?,
    };
    let mut draft = volume.draft().await;
    draft.head.is_session_deleted = true;
    draft.delete().await
}

pub async fn delete(states: &States, id: StateId) -> Result<()> {
    let volume = open_for_deletion(states, id).await?;
    let _exclusive = volume.evict().await;
    let mut draft = volume.draft().await;
    draft.head.retention_s = None; // the tombstone never expires
    draft.delete().await
}

/// Deletes a state but not its snapshots, once its server has stopped and `upload` has backed up its last version.
pub async fn delete_keeping_backup(
    states: &States,
    id: StateId,
    upload: impl Future<Output = Result<()>>,
) -> Result<()> {
    let volume = open_for_deletion(states, id).await?;
    let _exclusive = volume.evict().await;
    upload.await?;
    volume.draft().await.delete_keeping_backup().await
}

async fn open_for_deletion(states: &States, id: StateId) -> Result<Arc<Volume>> {
    let survey = states.client.survey(id).await?;
    let label = match survey.newest() {
        Some(head) if head.root.is_some() => head.label.clone(),
        // A running server has yet to save its first version, and would do so after the deletion.
        head if survey.owner().is_some() => head.map(|head| head.label.clone()).unwrap_or_default(),
        None if survey.reports.iter().any(|report| report.is_damaged) => StateLabel::default(),
        None if survey.is_existence_unknown() => return Err(StateError::MissingSeeds),
        Some(_) | None => {
            return Err(match states.decide(&survey, None) {
                StartingPoint::WaitFor(nodes) => StateError::AwaitingNodes(nodes),
                StartingPoint::From { .. } | StartingPoint::Damaged => StateError::NotFound,
            });
        }
    };

    states.open(id, OpenMode::Overwrite(&label)).await
}
