//! Replaces the copies that the uploader finds to be behind the backup, such as those of a node that returns from
//! before a recovery, or that were opened from old disks while the store was down.

use crate::Offsite;
use futures_util::{StreamExt, stream};
use proto::wire::StateId;
use ringway_backup::Comparison;
use ringway_runtime::Backoff;
use ringway_state::recovery::{self, Occasion};
use ringway_state::{StateError, offsite};
use std::time::Duration;
use tokio::sync::mpsc;

const STATES_MAX: usize = 4;
/// The uploader reports a state again later, so a few attempts are enough. These take about half a minute.
const ATTEMPTS_MAX: usize = 10;
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(4);

/// Returns only if the uploader is gone.
pub(crate) async fn run(offsite: &Offsite, outdated: &mut mpsc::UnboundedReceiver<StateId>) {
    let refresh = |id| async move {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        for _ in 0..ATTEMPTS_MAX {
            if matches!(is_refreshed(offsite, id).await, Ok(true)) {
                return;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    stream::poll_fn(|context| outdated.poll_recv(context)).for_each_concurrent(STATES_MAX, refresh).await;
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
