//! Connects a node's [states](ringway_state::offsite) to their [backup](ringway_backup) in object storage
//! (docs/backup.md). Neither of those crates knows the other.
//!
//! | module | job |
//! |---|---|
//! | [`source`] | presents the states to the uploader |
//! | [`advisor`] | presents the backup to the states, as their [holder of last resort](ringway_state::recovery) |
//! | [`completion`], [`refresh`] | restore what the cluster lacks, or has in an outdated version, in the background |
//! | [`restore`], [`coverage`] | restore and verify for operators |
//! | [`timers`] | the durations, with their reasons |
//!
//! # Invariants
//!
//! The simulator checks these with lost disks, stale survivors, a failing store and a second cluster.
//!
//! 1. A caller never reads a state that is older than the backup's newest, unless an operator has asked for that. The
//!    exception is a cluster that starts on old copies of all its disks while the store is down. Its states
//!    catch up later, or their callers are told of the fork.
//! 2. A cluster never erases or supersedes the backup of another living cluster.
//! 3. A deleted state does not come back by itself.
//! 4. A restore or a verification succeeds only if the data is whole and the newest.

mod advisor;
mod completion;
mod coverage;
mod refresh;
mod restore;
#[cfg(test)]
mod sim;
mod source;
mod timers;

pub use coverage::Coverage;
pub use refresh::RefreshError;
pub use restore::{RestoreError, RestoreOutcome, RestoreRequest};

use crate::timers::FLUSH_WITH_HEIR_MAX;
use advisor::Advisor;
use proto::wire::StateId;
use ringway_backup::{BackupError, Election, Repository, Role, Uploader};
use ringway_metrics::Metrics;
use ringway_state::{States, offsite};
use source::LocalStates;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};

#[derive(Debug, thiserror::Error)]
pub enum TakeOverError {
    #[error(transparent)]
    Refused(#[from] BackupError),
    #[error(
        "this cluster writes the backup, but a state may still lack the former writer's last changes: {0}"
    )]
    Outdated(#[from] RefreshError),
}

/// One node's part in the backup.
pub struct Offsite {
    pub repository: Arc<Repository>,
    pub election: Arc<Election>,
    states: Arc<States>,
    advisor: Arc<Advisor>,
    /// `None` if the backup is read-only.
    uploader: Option<Uploader>,
    /// The states that the uploader has found to be outdated. It reports each at most once per upload.
    outdated: Mutex<mpsc::UnboundedReceiver<StateId>>,
    metrics: Arc<Metrics>,
}

impl Offsite {
    /// Takes the settings `interval` and `history`. The states ask the backup from now on.
    pub fn new(
        repository: Arc<Repository>,
        states: &Arc<States>,
        metrics: &Arc<Metrics>,
        interval: Duration,
        history: Duration,
    ) -> Self {
        let (report, outdated) = mpsc::unbounded_channel();
        let source = Arc::new(LocalStates { states: states.clone(), outdated: report });
        let election = Arc::new(Election::new(repository.clone(), source.clone()));
        let advisor = Arc::new(Advisor::new(repository.clone(), election.clone()));
        offsite::set_last_resort(states, Arc::downgrade(&advisor) as _);
        let uploader = (election.role() != Role::ReadOnly).then(|| {
            offsite::enable_uploads(states);
            Uploader::new(repository.clone(), election.clone(), source, metrics.clone(), interval, history)
        });
        Self {
            repository,
            election,
            states: states.clone(),
            advisor,
            uploader,
            outdated: outdated.into(),
            metrics: metrics.clone(),
        }
    }

    /// Claims the backup, uploads changes, and restores what the cluster lacks. Never returns.
    pub async fn run(&self) {
        let writing = async {
            if let Some(uploader) = &self.uploader {
                let outdated = &mut *self.outdated.lock().await;
                tokio::join!(
                    Box::pin(uploader.run()),
                    Box::pin(completion::run(self)),
                    Box::pin(refresh::run(self, outdated))
                );
            }
        };
        tokio::join!(Box::pin(self.election.run()), writing);
    }

    /// Makes this cluster the only writer, and brings its unchanged copies up to the former writer's last changes.
    pub async fn take_over(&self) -> Result<(), TakeOverError> {
        self.election.take_over().await?;
        Ok(refresh::refresh_all(self).await?)
    }

    /// Returns `None` if this cluster only reads the backup.
    pub fn coverage(&self) -> Option<Coverage<'_>> {
        if self.election.role() == Role::LockedOut {
            return None;
        }
        Some(Coverage { offsite: self, interval: self.uploader.as_ref()?.interval() })
    }

    /// Returns why the backup can't be read or written at present.
    pub fn failure(&self) -> Option<BackupError> {
        self.election.failure().or_else(|| self.uploader.as_ref()?.failure())
    }

    pub fn interval(&self) -> Option<Duration> {
        Some(self.uploader.as_ref()?.interval())
    }

    pub fn update_gauges(&self) {
        if let Some(uploader) = &self.uploader {
            self.metrics.backup_lag.set(uploader.lag_s().cast_signed());
            self.metrics.backup_locked_out.set((self.election.role() == Role::LockedOut).into());
        }
    }

    /// Uploads a draining node's last changes.
    pub async fn flush(&self, time_left: Duration, has_heir: bool) {
        let Some(uploader) = &self.uploader else { return };
        let limit = if has_heir { time_left.min(FLUSH_WITH_HEIR_MAX) } else { time_left };
        if tokio::time::timeout(limit, uploader.flush()).await != Ok(true) {
            let remedy = if has_heir { "the remaining nodes upload them" } else { "keep state_dir" };
            tracing::warn!(
                lag_s = uploader.lag_s(),
                "the backup may lack this node's last changes; {remedy}"
            );
        }
    }
}
