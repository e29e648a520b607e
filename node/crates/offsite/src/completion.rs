//! Makes the writing cluster [complete](ringway_state::recovery) after a start: restores each state that the cluster
//! lacks or has in an outdated version, before a caller asks for that state.

use crate::Offsite;
use crate::timers::{COMPLETION_POLL, COMPLETION_RETRY_MAX};
use futures_util::{StreamExt, stream};
use ringway_backup::{Folder, Role};
use ringway_runtime::{Backoff, periodic};
use ringway_state::decide::survey::BackupTerm;
use ringway_state::recovery::{self, Occasion};
use ringway_state::{StateError, offsite};

/// Limit on the states that one node restores at once.
pub(crate) const STATES_MAX: usize = 16;

/// Never returns.
pub(crate) async fn run(offsite: &Offsite) {
    let states = &offsite.states;
    let is_due = async || {
        let is_complete = recovery::is_complete(states).await;
        offsite.metrics.backup_complete.set(is_complete.into());
        !is_complete
            && offsite.election.role() == Role::Writer
            && recovery::is_informed(states)
            && !states.network().is_draining()
    };
    let mut was_locked_out = false;
    loop {
        // The other cluster may change any state until this one writes.
        let role = offsite.election.role();
        was_locked_out = role == Role::LockedOut || (was_locked_out && role == Role::Claiming);
        if was_locked_out {
            offsite::doubt_present_versions(states);
        }

        if is_due().await
            && let Some(writer) = offsite.repository.term()
        {
            let term = BackupTerm { backup: offsite.repository.id, writer };
            let needless = async {
                while is_due().await {
                    periodic::sleep(COMPLETION_POLL).await;
                }
            };
            tokio::select! {
                biased;
                () = needless => {}
                () = recovery::complete_by(states, term, compare_all(offsite)) => continue,
            }
        }
        periodic::sleep(COMPLETION_POLL).await;
    }
}

/// Returns once the cluster has each state of the backup.
async fn compare_all(offsite: &Offsite) {
    let mut backoff = Backoff::new(COMPLETION_POLL, COMPLETION_RETRY_MAX);
    let mut pending = loop {
        match offsite.repository.folders(&offsite::known_ids(&offsite.states)).await {
            Ok(folders) => break folders,
            Err(_) => tokio::time::sleep(backoff.next_delay()).await, // the uploader reports a failing store
        }
    };
    // All nodes do this work, each from another starting point.
    let start = ringway_os::random().map_or(0, usize::from_le_bytes).checked_rem(pending.len());
    pending.rotate_left(start.unwrap_or(0));

    let restored_before = offsite.metrics.backup_restored.get();
    while !pending.is_empty() {
        let attempts = stream::iter(pending)
            .map(|folder| async { compare(offsite, &folder).await.err().map(|error| (folder, error)) });
        let failures: Vec<_> =
            attempts.buffer_unordered(STATES_MAX).filter_map(std::future::ready).boxed().collect().await;
        if let Some((_, error)) = failures.iter().find(|(_, error)| !error.is_transient()) {
            tracing::error!(states = failures.len(), %error, "can't restore all states of the backup yet");
        }
        pending = failures.into_iter().map(|(folder, _)| folder).collect();
        if !pending.is_empty() {
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
    let restored = offsite.metrics.backup_restored.get() - restored_before;
    tracing::info!(restored, "the cluster has all states of the backup");
}

async fn compare(offsite: &Offsite, folder: &Folder) -> Result<(), StateError> {
    let id = match folder.id {
        Some(id) => Some(id),
        None => offsite
            .repository
            .callers_state_in(folder)
            .await
            .map_err(|error| StateError::Backup(error.into()))?,
    };
    match id {
        Some(id) => recovery::recover(&offsite.states, id, Occasion::Comparison).await.map(drop),
        None => Ok(()),
    }
}
