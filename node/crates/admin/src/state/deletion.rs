//! Deletes a state for an operator, and tells what becomes of its backup.

use super::{Admin, invalid, recover};
use proto::wire::{RestoreMark, StateId};
use ringway_backup::GRACE_S;
use ringway_state::{Result, StateError, offsite, operations};
use serde::Serialize;

/// What becomes of a deleted state's snapshots.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BackupFate {
    Erased,
    /// The state may also have a superseded generation, which stays until its week is over.
    ErasedLater,
    Kept,
    /// This cluster only reads the backup.
    Untouched,
}

/// Returns `None` without a backup.
pub(crate) async fn delete(admin: &Admin, id: StateId, keeps_backup: bool) -> Result<Option<BackupFate>> {
    let states = &admin.states;
    let coverage = admin.offsite.as_ref().map(|offsite| offsite.coverage());
    let recovered = recover(states, id).await;
    if !keeps_backup {
        let head = offsite::newest_head(states, id).await.ok().flatten();
        let is_recent = |mark: RestoreMark| mark.after.term / 1_000 + GRACE_S > states.store().now_s();
        let is_successor = head.is_some_and(|head| {
            head.lineage.restored.is_some_and(|mark| mark.from != head.lineage_id() && is_recent(mark))
        });
        let fate = if is_successor { BackupFate::ErasedLater } else { BackupFate::Erased };
        // A deletion hides all snapshots, so the backup's answer matters only for a state that the cluster lacks.
        match operations::delete(states, id).await {
            Err(StateError::NotFound) => recovered.and(Err(StateError::NotFound)),
            deleted => deleted,
        }?;
        return Ok(coverage.map(|writing| writing.map_or(BackupFate::Untouched, |_| fate)));
    }

    let coverage = coverage
        .flatten()
        .ok_or_else(|| invalid("this cluster writes no backup that could keep the state"))?;
    recovered?;
    let upload = coverage.wait_for_upload(id, "the state stays until the backup has its last version");
    operations::delete_keeping_backup(states, id, upload).await?;
    Ok(Some(BackupFate::Kept))
}
