//! Operator commands for states: list, export, import and delete.

use super::copy::LocalCopy;
use super::disk::chunks::{self, VersionLookup};
use super::disk::pack::Pack;
use super::error::{Result, StateError, run_blocking};
use super::folder::archive::{self, ExportMetadata};
use super::folder::scan::Snapshot;
use super::folder::working::WorkingFolder;
use super::holder::PAGE_SIZE;
use super::states::{OpenMode, States};
use super::transfer::StoreRequest;
use super::volume::Draft;
use proto::core::state::StateSurvey;
use proto::id::NodeName;
use proto::wire::{Manifest, StateContent, StateId, StateLabel};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

/// Attempts per export, since a busy state may be compacted while it is exported.
const EXPORT_ATTEMPTS: usize = 10;

/// Returns all states in the cluster, and the members that did not respond.
pub async fn list(states: &States) -> (BTreeMap<StateId, StateSurvey>, Vec<NodeName>) {
    let mut all = BTreeMap::<_, StateSurvey>::new();
    let mut silent = Vec::new();
    for (peer, mut page) in
        states.client.call_all(states.client.members(), &StoreRequest::List { after: None }).await
    {
        loop {
            let Ok(reports) = page else { break silent.push(peer.name) };
            let after = reports.get(PAGE_SIZE - 1).map(|(id, _)| *id);
            reports.into_iter().for_each(|(id, report)| all.entry(id).or_default().reports.push(report));
            if after.is_none() {
                break;
            }
            page = states.client.call(&peer, &StoreRequest::List { after }).await;
        }
    }
    (all, silent)
}

/// Exports the newest reachable version as a tar archive, while the state's server keeps running.
pub async fn export(states: &States, id: StateId, has_details: bool) -> Result<File> {
    let store = states.store().clone();
    let (copy, file) =
        run_blocking(move || Ok((Arc::new(LocalCopy::new_temporary(id, &store)?), store.scratch_file()?)))
            .await?;
    for _ in 0..EXPORT_ATTEMPTS {
        let survey = states.client.survey(id).await?;
        let head = survey.newest().ok_or(StateError::NotFound)?;
        let manifest = match states.client.fetch(&copy, head.root.ok_or(StateError::NotFound)?).await {
            Err(StateError::Damaged) => continue,
            fetched => fetched?.manifest,
        };
        let details =
            has_details.then(|| ExportMetadata { label: Some(head.label.clone()), text: manifest.text });
        return run_blocking(move || {
            copy.with_pack(|pack| {
                archive::write(&manifest.files, details.as_ref(), &file, &mut |hash| pack.read(hash))
            })?;
            Ok(file)
        })
        .await;
    }
    Err(StateError::Damaged)
}

/// Exports a `.state` or `.kept` file as a tar archive, without a running node.
pub fn export_file(path: &Path, to: &File) -> Result<()> {
    let mut pack = Pack::read_only(path)?;
    let head = pack.stored().head.clone().filter(|_| pack.stored().has_data).ok_or(StateError::NotFound)?;
    let VersionLookup::Complete(complete) =
        chunks::load_version(&mut pack, head.root.ok_or(StateError::NotFound)?)?
    else {
        return Err(StateError::Damaged);
    };
    let details = ExportMetadata { label: Some(head.label), text: complete.manifest.text };
    archive::write(&complete.manifest.files, Some(&details), to, &mut |hash| pack.read(hash))
}

/// An unpacked archive, ready to be saved as a state.
#[derive(Debug, Default)]
pub struct UnpackedArchive {
    folder: Option<WorkingFolder>,
    pub details: ExportMetadata,
}

impl UnpackedArchive {
    pub async fn new(states: &States, file: Arc<File>) -> Result<Self> {
        let store = states.store().clone();
        run_blocking(move || {
            let folder = WorkingFolder::create(&store)?;
            Ok(Self { details: archive::unpack(&file, folder.path())?, folder: Some(folder) })
        })
        .await
    }

    /// Replaces the files and the text of a state.
    pub async fn save_as(self, draft: &mut Draft, len_max: u64, record: Option<Arc<[u8]>>) -> Result<()> {
        let Self { folder, details: ExportMetadata { text, .. } } = self;
        let copy = draft.copy.clone();
        let snapshot = run_blocking(move || match folder {
            Some(folder) => Snapshot::default()
                .rescan(&folder.dir, len_max, &|chunk| copy.with_pack(|pack| pack.add(chunk))),
            None => Ok(Snapshot::default()),
        })
        .await?;
        draft.head.len = snapshot.len + text.as_ref().map_or(0, |text| text.len() as u64);
        draft.touch();
        draft.save(Manifest { files: snapshot.files, text, record }).await
    }
}

/// Replaces a state, or creates it if `label` or the archive identifies its session or caller.
pub async fn import(states: &States, id: StateId, label: Option<StateLabel>, file: File) -> Result<()> {
    let unpacked = UnpackedArchive::new(states, file.into()).await?;
    let known = states.client.survey(id).await?.newest().map(|head| head.label.clone());
    let is_its_own = |label: &StateLabel| {
        label.session.is_some()
            || label.caller.is_some_and(|caller| super::states::caller_state_id(&label.route, caller) == id)
    };
    let label = known.or(label).or(unpacked.details.label.clone().filter(is_its_own));
    let label =
        label.filter(|label| label.content != StateContent::RecordOnly).ok_or(StateError::NotFound)?;
    let volume = states.open(id, OpenMode::Overwrite(&label)).await?;
    let _turn = volume.evict().await;
    let mut draft = volume.draft().await;
    let record = draft.manifest().await.ok().and_then(|manifest| manifest.record);
    draft.head.is_incomplete = false;
    unpacked.save_as(&mut draft, states.policy(&label.route).unwrap_or_default().len_max, record).await
}

pub async fn delete(states: &States, id: StateId) -> Result<()> {
    let survey = states.client.survey(id).await?;
    let label = match survey.newest() {
        Some(head) if head.root.is_some() => head.label.clone(),
        None if survey.reports.iter().any(|report| report.is_damaged) => StateLabel::default(),
        Some(_) | None => return Err(StateError::NotFound),
    };
    let volume = states.open(id, OpenMode::Overwrite(&label)).await?;
    let _turn = volume.evict().await;
    volume.draft().await.delete().await
}
