//! Replaces the copies that are behind the backup, such as those of a node that returns from before a recovery, those
//! that were opened from old disks while the store was down, and those of a cluster that has just taken the backup over.

use crate::Offsite;
use crate::completion::STATES_MAX;
use crate::timers::{REFRESH_RETRY_MAX, REFRESH_RETRY_MIN};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use proto::wire::StateId;
use ringway_backup::Comparison;
use ringway_runtime::Backoff;
use ringway_state::recovery::{self, Occasion};
use ringway_state::{StateError, offsite};
use tokio::sync::mpsc;

/// The uploader reports a state again later, so a few attempts are enough. These take about half a minute.
const ATTEMPTS_MAX: usize = 10;

/// Returns only if the uploader is gone.
pub(crate) async fn run(offsite: &Offsite, outdated: &mut mpsc::UnboundedReceiver<StateId>) {
    let reported = stream::poll_fn(|context| outdated.poll_recv(context));
    reported.for_each_concurrent(STATES_MAX, |id| refresh(offsite, id).map(drop)).await;
}

/// Replaces every outdated copy, including those that servers are using. Stops at the first failure.
pub(crate) async fn refresh_all(offsite: &Offsite) -> Result<(), StateError> {
    let ids = stream::iter(offsite::known_ids(&offsite.states)).map(Ok);
    ids.try_for_each_concurrent(STATES_MAX, |id| refresh(offsite, id)).await
}

async fn refresh(offsite: &Offsite, id: StateId) -> Result<(), StateError> {
    let mut backoff = Backoff::new(REFRESH_RETRY_MIN, REFRESH_RETRY_MAX);
    let mut attempts = 1..ATTEMPTS_MAX;
    loop {
        let error = match is_refreshed(offsite, id).await {
            Ok(true) => return Ok(()),
            Ok(false) => StateError::Fenced,
            Err(error) => error,
        };
        attempts.next().ok_or(error)?;
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn is_refreshed(offsite: &Offsite, id: StateId) -> Result<bool, StateError> {
    // The head is read after the catalog, so that a busy state does not seem to be behind its own uploads.
    let lookup = offsite.repository.look_up(id).await.map_err(|error| StateError::Backup(error.into()))?;
    let Some(head) = offsite::newest_head(&offsite.states, id).await? else { return Ok(true) };
    if !matches!(lookup.compare(Some(&head), Some(&head)), Comparison::Behind | Comparison::Deleted) {
        return Ok(true);
    }
    recovery::stop_server(&offsite.states, id).await;
    recovery::recover(&offsite.states, id, Occasion::Restore).await
}
