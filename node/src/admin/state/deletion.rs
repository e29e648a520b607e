//! Deletes a state for an operator, and tells what becomes of its backup.

use super::{Admin, invalid, recover};
use crate::newer_version::all_run_at_least;
use proto::wire::StateId;
use ringway_state::{Result, StateError, operations};
use serde::Serialize;

/// Earlier versions erase the snapshots of every deleted state.
const FIRST_VERSION_THAT_KEEPS: &str = "0.5.0";

/// What becomes of a deleted state's snapshots.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum BackupFate {
    Erased,
    Kept,
    /// This cluster only reads the backup.
    Untouched,
}

/// Returns `None` without a backup.
pub(super) async fn delete(admin: &Admin, id: StateId, keeps_backup: bool) -> Result<Option<BackupFate>> {
    let states = admin.backends.states();
    let coverage = admin.offsite.as_ref().map(|offsite| offsite.coverage());
    let recovered = recover(states, id).await;
    if !keeps_backup {
        // A deletion hides all snapshots, so the backup's answer matters only for a state that the cluster lacks.
        match operations::delete(states, id).await {
            Err(StateError::NotFound) => recovered.and(Err(StateError::NotFound)),
            deleted => deleted,
        }?;
        return Ok(coverage.map(|writing| writing.map_or(BackupFate::Untouched, |_| BackupFate::Erased)));
    }

    let coverage = coverage
        .flatten()
        .ok_or_else(|| invalid("this cluster writes no backup that could keep the state"))?;
    if !all_run_at_least(&admin.cluster.topology(), FIRST_VERSION_THAT_KEEPS) {
        return Err(invalid("nodes older than 0.5.0 would erase the snapshots; upgrade those nodes first"));
    }
    recovered?;
    let upload = coverage.wait_for_upload(id, "the state stays until the backup has its last version");
    operations::delete_keeping_backup(states, id, upload).await?;
    Ok(Some(BackupFate::Kept))
}
