//! Restores one state for an operator.

use crate::Offsite;
use crate::advisor::{SelectedSnapshot, Unreadable};
use proto::wire::{StateHead, StateId};
use ringway_backup::{BackupError, Comparison, Lookup, Selection};
use ringway_state::StateError;
use ringway_state::offsite::{self, Download};
use ringway_state::operations::{Export, Undo};
use ringway_state::recovery::{self, Occasion};
use tokio::sync::broadcast::error::RecvError;

#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreRequest {
    pub at_s: Option<u64>,
    pub generation: Option<usize>,
    /// Whether to replace a state that already continues the snapshot.
    pub overwrites: bool,
}

#[derive(Debug)]
pub enum RestoreOutcome {
    Restored {
        len: u64,
        time_s: u64,
        undo: Undo,
        /// The damage because of which this may be an earlier snapshot than the requested one.
        fallback: Option<BackupError>,
    },
    /// The cluster has an intact copy of the snapshot or of a later version, or has deleted the state.
    Present,
    NoSnapshot,
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(
        "the state has changed both here and in the backup since its last restore; --overwrite replaces it"
    )]
    ChangedInBoth,
}

impl RestoreRequest {
    fn is_for_latest(self) -> bool {
        self.at_s.is_none() && self.generation.is_none()
    }

    /// Returns whether a state with this `head` needs no restore.
    fn is_met_by(self, head: Option<&StateHead>, lookup: &Lookup, selection: &Selection) -> bool {
        if self.overwrites {
            return false;
        }
        if self.is_for_latest() {
            return lookup.compare(head, head) == Comparison::UpToDate;
        }
        // The cluster may have recovered by itself before the operator could ask for an earlier time.
        let corrects_recovery = |head: &StateHead| {
            let automatic = head.lineage.restored.filter(|mark| mark.automatic_root.is_some());
            automatic.zip(self.at_s).is_some_and(|(mark, at_s)| at_s.saturating_mul(1_000) < mark.after.term)
        };
        head.is_some_and(|head| {
            selection.is_continued_by(head) && (head.root.is_none() || !corrects_recovery(head))
        })
    }
}

impl Offsite {
    /// Restores a state, and reports the size of each downloaded part.
    pub async fn restore(
        &self,
        id: StateId,
        request: RestoreRequest,
        mut on_progress: impl FnMut(usize),
    ) -> Result<RestoreOutcome, RestoreError> {
        let mut progress = self.advisor.progress.subscribe();
        let mut restoring = Box::pin(self.try_restore(id, request));
        loop {
            tokio::select! {
                biased;
                received = progress.recv() => match received {
                    Ok((downloaded, len)) if downloaded == id => on_progress(len),
                    Ok(_) | Err(RecvError::Lagged(_) | RecvError::Closed) => {}
                },
                outcome = &mut restoring => return outcome,
            }
        }
    }

    async fn try_restore(
        &self,
        id: StateId,
        request: RestoreRequest,
    ) -> Result<RestoreOutcome, RestoreError> {
        // A caller may open the state at any time, and a recovery is safe against that. If it fails, so does the rest, or
        // the rest falls back to an earlier snapshot.
        let recovering = async {
            !request.overwrites
                && request.is_for_latest()
                && matches!(recovery::recover(&self.states, id, Occasion::Restore).await, Ok(true))
        };
        let (is_recovered, lookup) = tokio::join!(recovering, self.repository.look_up(id));
        let lookup = lookup?;
        let selection = match (lookup.select(request.generation, request.at_s), lookup.damage()) {
            (Ok(selection), _) => selection,
            (Err(_), Some(damage)) => return Err(damage.into()),
            (Err(BackupError::NoSnapshot), None) => return Ok(RestoreOutcome::NoSnapshot),
            (Err(error), None) => return Err(error.into()),
        };
        if is_recovered {
            let (len, time_s) = (selection.len(), selection.time_s());
            return Ok(RestoreOutcome::Restored { len, time_s, undo: Undo::default(), fallback: None });
        }

        // The head is read after the catalog, so that a busy state does not seem to be behind its own uploads.
        let head = match offsite::newest_head(&self.states, id).await {
            Err(StateError::Damaged) => None,
            Err(_) if request.overwrites => None,
            head => head?,
        };
        let is_met = |head: Option<&StateHead>| request.is_met_by(head, &lookup, &selection);
        if is_met(head.as_ref()) && self.is_intact(id, head.as_ref()).await? {
            return Ok(RestoreOutcome::Present);
        }
        let has_both = |head: &StateHead| {
            lookup.compare(Some(head), None) == Comparison::Forked && selection.is_continued_by(head)
        };
        if !request.overwrites && request.is_for_latest() && head.as_ref().is_some_and(has_both) {
            return Err(RestoreError::ChangedInBoth);
        }

        let mut fallback = lookup.damage();
        let (download, snapshot) = self.download_intact(id, selection.clone(), &mut fallback).await?;
        let seen_root = head.and_then(|head| head.root);
        let is_kept = |present: &StateHead| {
            present.root != seen_root && present.root.is_some() && is_met(Some(present))
        };
        let is_latest = request.is_for_latest() && !request.overwrites && fallback.is_none();
        Ok(match download.restore(&self.states, &snapshot, is_latest, is_kept).await? {
            Some(undo) => {
                tracing::info!(state = %id, "an operator has restored a state from the backup");
                let (len, time_s) = (snapshot.selection.len(), snapshot.selection.time_s());
                RestoreOutcome::Restored { len, time_s, undo, fallback }
            }
            None => RestoreOutcome::Present,
        })
    }

    /// Returns whether some node has all the data of a state that exists.
    async fn is_intact(&self, id: StateId, head: Option<&StateHead>) -> Result<bool, StateError> {
        if head.is_none_or(|head| head.root.is_none()) {
            return Ok(true);
        }
        match Export::from_cluster(&self.states, id, true).await {
            Err(StateError::Damaged | StateError::NotFound) => Ok(false),
            exported => exported.map(|_| true),
        }
    }

    /// Downloads the last intact snapshot up to `selection`, and records the first damage in `fallback`.
    async fn download_intact(
        &self,
        id: StateId,
        mut selection: Selection,
        fallback: &mut Option<BackupError>,
    ) -> Result<(Download, SelectedSnapshot), RestoreError> {
        loop {
            let snapshot = self.advisor.snapshot(id, selection);
            let damage = match Download::of(&self.states, id, &snapshot).await {
                Err(StateError::Backup(error)) => {
                    error.downcast::<Unreadable>().map_err(StateError::Backup)?.0
                }
                download => return Ok((download?, snapshot)),
            };
            let Some(earlier) = snapshot.selection.earlier() else { return Err(damage.into()) };
            fallback.get_or_insert(damage);
            selection = earlier;
        }
    }
}
