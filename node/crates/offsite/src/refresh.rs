//! Replaces the copies that are behind the backup, such as those of a node that returns from before a recovery, those
//! that were opened from old disks while the store was down, and those of a cluster that has just taken the backup over.
//! A copy that has changed meanwhile stays, and its client is told of the fork.

use crate::Offsite;
use crate::completion::STATES_MAX;
use crate::timers::{ANSWER_TIMEOUT, REFRESH_RETRY_MAX, REFRESH_RETRY_MIN};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use proto::wire::StateId;
use ringway_backup::Comparison;
use ringway_runtime::Backoff;
use ringway_state::listing::Listing;
use ringway_state::recovery::{self, Occasion};
use ringway_state::{StateError, offsite};
use tokio::sync::mpsc;

/// The uploader reports a state again later, so a few attempts are enough. These take about half a minute.
const ATTEMPTS_MAX: usize = 10;

/// Why a copy may still be outdated.
#[derive(Debug, thiserror::Error)]
pub enum RefreshError {
    #[error("this node does not know all of the cluster's states yet; try again when all nodes are ready")]
    Uninformed,
    #[error("the state {0} stayed in use; try again")]
    InUse(StateId),
    #[error(transparent)]
    State(#[from] StateError),
}

/// Returns only if the uploader is gone.
pub(crate) async fn run(offsite: &Offsite, outdated: &mut mpsc::UnboundedReceiver<StateId>) {
    let reported = stream::poll_fn(|context| outdated.poll_recv(context));
    reported.for_each_concurrent(STATES_MAX, |id| refresh(offsite, id).map(drop)).await;
}

/// Replaces every outdated copy, including those that servers are using. Stops at the first failure.
pub(crate) async fn refresh_all(offsite: &Offsite) -> Result<(), RefreshError> {
    let ids = stream::iter(retry(|| list_all(offsite)).await?).map(Ok);
    ids.try_for_each_concurrent(STATES_MAX, |id| refresh(offsite, id)).await
}

/// Asks all nodes, because only its holders know of a session's state.
async fn list_all(offsite: &Offsite) -> Result<Vec<StateId>, RefreshError> {
    if !recovery::is_informed(&offsite.states) {
        return Err(RefreshError::Uninformed);
    }
    let mut listing = Listing::new(&offsite.states);
    let mut ids = Vec::new();
    while let Some(page) = listing.next_page().await {
        ids.extend(page.into_keys());
    }
    let unread = Vec::from_iter(listing.unread_nodes());
    if unread.is_empty() { Ok(ids) } else { Err(StateError::AwaitingNodes(unread).into()) }
}

pub(crate) async fn refresh(offsite: &Offsite, id: StateId) -> Result<(), RefreshError> {
    retry(|| async { is_refreshed(offsite, id).await?.then_some(()).ok_or(RefreshError::InUse(id)) }).await
}

/// Returns the first success, or the last failure.
async fn retry<T, F: Future<Output = Result<T, RefreshError>>>(attempt: impl Fn() -> F) -> F::Output {
    let mut backoff = Backoff::new(REFRESH_RETRY_MIN, REFRESH_RETRY_MAX);
    for _ in 1..ATTEMPTS_MAX {
        if let Ok(value) = attempt().await {
            return Ok(value);
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
    attempt().await
}

async fn is_refreshed(offsite: &Offsite, id: StateId) -> Result<bool, StateError> {
    // The head is read after the catalog, so that a busy state does not seem to be behind its own uploads.
    let lookup = offsite.advisor.look_up(id, ANSWER_TIMEOUT).await?;
    let Some(head) = offsite::newest_head(&offsite.states, id).await? else { return Ok(true) };
    let is_due = match lookup.compare(Some(&head), Some(&head)) {
        Comparison::UpToDate => false,
        Comparison::Behind | Comparison::Deleted => true,
        Comparison::Forked => {
            head.is_unchecked && head.root.is_some() && offsite.advisor.is_fork_a_loss(&lookup, &head)
        }
    };
    if !is_due {
        return Ok(true);
    }
    recovery::stop_server(&offsite.states, id, &head).await?;
    recovery::recover(&offsite.states, id, Occasion::Restore).await
}
