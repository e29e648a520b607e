//! Answers the states' [questions](ringway_state::recovery) from the backup.

use crate::timers::{ANSWER_TIMEOUT, PRECAUTION_TIMEOUT};
use futures_util::TryStreamExt;
use proto::wire::{ChunkHash, RestoreMark, StateHead, StateId, StateLabel, StateVersion};
use ringway_backup::{BackupError, Comparison, Election, Lookup, Repository, Role, Selection};
use ringway_runtime::{BoxFuture, boxed};
use ringway_state::decide::survey::BackupTerm;
use ringway_state::offsite::Download;
use ringway_state::recovery::{Advice, Doubt, LastResort, Question, Snapshot};
use ringway_state::{Result, StateError};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::time::timeout;

/// Listeners that fall further behind miss some progress.
const PROGRESS_QUEUE_LEN: usize = 256;

pub(crate) struct Advisor {
    repository: Arc<Repository>,
    election: Arc<Election>,
    /// Announces the size of each downloaded batch of chunks.
    pub(crate) progress: broadcast::Sender<(StateId, usize)>,
}

pub(crate) struct SelectedSnapshot {
    id: StateId,
    pub(crate) selection: Selection,
    repository: Arc<Repository>,
    progress: broadcast::Sender<(StateId, usize)>,
}

/// The reason for refusing a state whose latest snapshot is unreadable.
#[derive(Debug, thiserror::Error)]
#[error("{0}; `ringway backup restore` falls back to an earlier snapshot")]
pub(crate) struct Unreadable(pub(crate) BackupError);

fn failure(error: BackupError) -> StateError {
    StateError::Backup(if error.is_damage() { Unreadable(error).into() } else { error.into() })
}

fn no_response() -> BackupError {
    BackupError::Store("no response in time".to_owned())
}

impl Advisor {
    pub(crate) fn new(repository: Arc<Repository>, election: Arc<Election>) -> Self {
        Self { repository, election, progress: broadcast::Sender::new(PROGRESS_QUEUE_LEN) }
    }

    pub(crate) fn snapshot(&self, id: StateId, selection: Selection) -> SelectedSnapshot {
        SelectedSnapshot {
            id,
            selection,
            repository: self.repository.clone(),
            progress: self.progress.clone(),
        }
    }

    /// Returns whether the callers of a forked state miss the backup's side. A cluster that only reads differs from the
    /// backup on purpose, and so does a cluster that an operator has chosen over that side's.
    pub(crate) fn is_fork_a_loss(&self, lookup: &Lookup, head: &StateHead) -> bool {
        matches!(self.election.role(), Role::Writer | Role::Claiming) && !lookup.is_overruled_by(head)
    }

    pub(crate) async fn look_up(&self, id: StateId, time_max: Duration) -> Result<Lookup> {
        let Ok(lookup) = timeout(time_max, self.repository.look_up(id)).await else {
            self.repository.mark_unreachable();
            return Err(failure(no_response()));
        };
        let lookup = lookup.map_err(failure)?;
        lookup.damage().map_or(Ok(lookup), |damage| Err(failure(damage)))
    }

    async fn answer(&self, question: Question<'_>) -> Result<Advice> {
        let Question { id, doubt, head, newest } = question;
        let mut lookup = match doubt {
            Doubt::Restarted if self.election.role() == Role::LockedOut => return Ok(Advice::Keep),
            Doubt::Restarted if !self.repository.is_reachable() => return Ok(Advice::Unknown),
            Doubt::Restarted => match self.look_up(id, PRECAUTION_TIMEOUT).await {
                Ok(lookup) => lookup,
                Err(_) => return Ok(Advice::Unknown),
            },
            Doubt::Lost | Doubt::Requested => self.look_up(id, ANSWER_TIMEOUT).await?,
        };

        // A successor's data replaces this cluster's only if that successor is gone.
        let is_behind = matches!(lookup.compare(head, newest), Comparison::Behind | Comparison::Deleted);
        if is_behind && doubt != Doubt::Requested && head.is_some_and(|head| lookup.has_superseded(head)) {
            let role = timeout(ANSWER_TIMEOUT, self.election.decided_role()).await;
            if role.unwrap_or_else(|_| Err(no_response())).map_err(failure)? != Role::Writer {
                return Ok(Advice::Keep);
            }
            lookup = self.look_up(id, ANSWER_TIMEOUT).await?;
        }

        Ok(match lookup.compare(head, newest) {
            Comparison::Forked if head.is_some_and(|head| self.is_fork_a_loss(&lookup, head)) => {
                Advice::Forked
            }
            Comparison::UpToDate | Comparison::Forked => Advice::Keep,
            Comparison::Deleted => Advice::Delete,
            Comparison::Behind => {
                Advice::Restore(Box::new(self.snapshot(id, lookup.select(None, None).map_err(failure)?)))
            }
        })
    }
}

impl LastResort for Advisor {
    fn advise<'a>(&'a self, question: Question<'a>) -> BoxFuture<'a, Result<Advice>> {
        boxed(self.answer(question))
    }

    fn is_current(&self, term: BackupTerm) -> bool {
        term.backup == self.repository.id && self.repository.term().is_none_or(|writer| writer == term.writer)
    }
}

impl fmt::Debug for Advisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Advisor").field(&self.election.role()).finish()
    }
}

impl Snapshot for SelectedSnapshot {
    fn label(&self) -> &StateLabel {
        &self.selection.label
    }

    fn root(&self) -> ChunkHash {
        self.selection.root()
    }

    fn len(&self) -> u64 {
        self.selection.len()
    }

    fn term(&self) -> u64 {
        self.selection.term()
    }

    fn restore_mark(&self, after: StateVersion) -> RestoreMark {
        self.selection.restore_mark(after)
    }

    fn download<'a>(&'a self, into: &'a Download) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let mut batches = self.repository.download(&self.selection).await.map_err(failure)?;
            while let Some(chunks) = batches.try_next().await.map_err(failure)? {
                let len = chunks.iter().map(Vec::len).sum();
                into.add(chunks).await?;
                let _ = self.progress.send((self.id, len));
            }
            Ok(())
        })
    }
}
