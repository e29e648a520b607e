//! Checks that the backup has the versions that the cluster has.

use futures_util::{StreamExt, stream};
use proto::wire::{StateHead, StateId};
use ringway_backup::Repository;
use ringway_state::names::{display_name, live_label};
use ringway_state::{Result, StateError, States, offsite, operations};
use std::io;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::{Instant, sleep, timeout};

/// The time that an upload gets before its absence is reported.
const UPLOAD_TIME: Duration = Duration::from_secs(30);
/// A change that is due later than this is not checked.
const WAIT_MAX: Duration = Duration::from_secs(60);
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

    /// Returns a message for each state whose present version does not reach the backup in time. Waits for the upload
    /// of recent changes, because a busy state always has one.
    pub(crate) async fn find_gaps(&self) -> Vec<String> {
        let (surveys, silent) = operations::list(&self.states).await;
        let missing = operations::missing_nodes(&self.states, surveys.values(), silent);
        let mut problems: Vec<_> =
            missing.iter().map(|name| format!("node {name} has not listed its states")).collect();
        problems.extend(operations::incomplete_list_reason(&self.states).map(|reason| reason.to_string()));

        let mut checks = Vec::new();
        for (id, survey) in &surveys {
            let Some(head) = survey.newest().filter(|head| live_label(head).is_some()) else { continue };
            let age =
                UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(Duration::from_secs(head.saved_s));
            let time_left = (self.interval + UPLOAD_TIME).saturating_sub(age);
            if time_left <= WAIT_MAX {
                checks.push((*id, head.clone(), Instant::now() + time_left));
            }
        }

        let checks = stream::iter(checks).map(|(id, head, deadline)| self.find_gap(id, head, deadline));
        let gaps: Vec<_> = checks.buffered(READS_MAX).boxed().collect().await;
        gaps.into_iter().flatten().chain(problems).collect()
    }

    async fn find_gap(&self, id: StateId, head: StateHead, deadline: Instant) -> Option<String> {
        let name = display_name(&head.label);
        loop {
            match self.repository.has_version(id, &head).await {
                Ok(true) => return None,
                Ok(false) if self.is_deleted(id).await => return None,
                Ok(false) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Ok(false) => return Some(format!("{name} ({id}): the backup lacks the present version")),
                Err(error) => return Some(format!("{name} ({id}): {error}")),
            }
        }
    }

    async fn is_deleted(&self, id: StateId) -> bool {
        offsite::newest_head(&self.states, id)
            .await
            .is_ok_and(|head| head.is_none_or(|head| head.root.is_none()))
    }
}
