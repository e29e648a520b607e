//! Checks that the backup has the versions that the cluster has.

use futures_util::{StreamExt, stream};
use proto::wire::{StateContent, StateHead, StateId};
use ringway_backup::Repository;
use ringway_state::names::display_name;
use ringway_state::{Result, StateError, States, offsite, operations};
use std::io;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::{sleep, timeout};

/// The time that an upload gets before its absence is reported.
const UPLOAD_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const READS_MAX: usize = 32;

pub(crate) struct Coverage {
    pub(super) repository: Arc<Repository>,
    pub(super) states: Arc<States>,
    /// The shortest time between two uploads of one state.
    pub(super) interval: Duration,
}

impl Coverage {
    /// Waits until the backup has the present version of a move's target.
    pub(crate) async fn wait_for_upload(&self, id: StateId) -> Result<()> {
        let head = offsite::newest_head(&self.states, id).await?.ok_or(StateError::NotFound)?;
        let polling = async {
            while !matches!(self.repository.has_version(id, &head).await, Ok(true)) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let late = "the target has the data, but the source stays until the target is in the backup";
        Ok(timeout(UPLOAD_TIME, polling).await.map_err(|_| io::Error::other(late))?)
    }

    /// Returns a message for each state whose last change should be in the backup by now, and is not.
    pub(crate) async fn find_gaps(&self) -> Vec<String> {
        let (surveys, silent) = operations::list(&self.states).await;
        let due_s =
            UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(self.interval + UPLOAD_TIME).as_secs();
        let mut due = Vec::new();
        for (id, survey) in surveys {
            if let Some(head) = survey.newest()
                && head.root.is_some()
                && head.label.content != StateContent::RecordOnly
                && head.saved_s < due_s
            {
                due.push((id, head.clone()));
            }
        }

        let checks = stream::iter(due).map(|(id, head)| self.find_gap(id, head));
        let gaps: Vec<_> = checks.buffered(READS_MAX).boxed().collect().await;
        let unchecked = silent.into_iter().map(|name| format!("node {name} has not listed its states"));
        gaps.into_iter().flatten().chain(unchecked).collect()
    }

    async fn find_gap(&self, id: StateId, head: StateHead) -> Option<String> {
        let name = display_name(&head.label);
        match self.repository.has_version(id, &head).await {
            Ok(true) => None,
            Ok(false) => Some(format!("{name} ({id}): the backup lacks the present version")),
            Err(error) => Some(format!("{name} ({id}): {error}")),
        }
    }
}
