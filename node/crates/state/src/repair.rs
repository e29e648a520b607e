//! Performs the work that [maintenance](super::maintenance) has found due.

use super::copy::{CopyStatus, LocalCopy};
use super::decide::expiry::is_expired;
use super::decide::rules::Rule;
use super::decide::survey::{HolderReport, StateSurvey, StoredMetadata};
use super::error::{Result, StateError};
use super::history;
use super::relocation::{BATCH_LEN, Relocation};
use super::states::{OpenMode, States};
use super::transfer::StoreRequest;
use crate::timers::{FILL_TIMEOUT, REFRESH_DELAY};
use proto::wire::{StateHead, StateId};
use ringway_decisions::records::STANDBYS;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Limit on concurrent repairs. Each occupies a thread at every holder, and competes with calls for the disks.
const REPAIRS_MAX: usize = 8;

/// A copy that needs maintenance.
pub(super) struct DueCopy {
    pub(super) id: StateId,
    pub(super) head: StateHead,
    pub(super) unused_for: Duration,
}

/// Relocates states in batches where that is possible, and maintains the others one by one.
pub(super) async fn maintain_due(states: &Arc<States>, mut due: Vec<DueCopy>) {
    let mut relocation = Relocation::new(states);
    let mut moved = HashSet::new();
    for batch in due.chunks(BATCH_LEN).take_while(|_| !states.network().is_draining()) {
        moved.extend(relocation.run_batch(batch.iter().map(|copy| copy.id)).await);
    }

    // A state that another holder has changed meanwhile is left to the next pass.
    let me = states.network().me().name;
    let has_changed = |copy: &DueCopy| {
        let stored = states.holder().head(copy.id);
        stored.is_some_and(|stored| stored.version > copy.head.version && stored.holders.first() != Some(&me))
    };
    due.retain(|copy| !moved.contains(&copy.id) && !has_changed(copy));

    // A new node has a pointer to write for every caller. Missing copies are more urgent.
    due.sort_by_cached_key(|copy| {
        states.holder().copy(copy.id).read_status(CopyStatus::has_unstored_pointer)
    });

    let mut tasks = JoinSet::new();
    for DueCopy { id, unused_for, .. } in due.into_iter().take_while(|_| !states.network().is_draining()) {
        while tasks.len() >= REPAIRS_MAX {
            tasks.join_next().await;
        }
        let (states, copy) = (states.clone(), states.holder().copy(id));
        // Don't write a pointer during a relocation, which may soon deliver the state's data.
        let is_pointer = copy.read_status(CopyStatus::has_unstored_pointer);
        if !(is_pointer && states.holder().is_relocating()) {
            tasks.spawn(async move { maintain_copy(&states, copy, unused_for).await });
        }
    }
    while tasks.join_next().await.is_some() {}
}

/// Brings one state to its number of copies, drops a surplus copy, or applies the retention. This node
/// has seen the state unused for `unused_for`.
pub(super) async fn maintain_copy(states: &States, copy: Arc<LocalCopy>, unused_for: Duration) -> Result<()> {
    let id = copy.id;
    let result = try_maintain_copy(states, copy, unused_for).await;
    result.inspect_err(|error| tracing::debug!(state = %id, %error, "maintenance of a saved state failed"))
}

async fn try_maintain_copy(states: &States, copy: Arc<LocalCopy>, unused_for: Duration) -> Result<()> {
    let CopyStatus { stored: own, pointer, .. } = copy.status();
    if pointer.is_some() && !own.has_data {
        return copy.run(LocalCopy::store_pointer).await;
    }

    let survey = states.client.survey(copy.id).await?;
    let newest = survey.newest().ok_or(StateError::NotFound)?.clone();
    if !own.has_data {
        // A per-caller state can be found only through its pointers.
        let is_needed =
            survey.newest_with_data().is_some() || (newest.root.is_some() && newest.label.session.is_none());
        // A dead node may return with a copy of a deleted state, however late.
        let is_needed = is_needed
            || (newest.has_strays
                && Rule::KeepTombstones.is_enabled()
                && !states.holder().standing().dead_nodes().is_empty());
        let is_needed = is_needed || !states.backup.release_tombstone(copy.id, &own);
        return if is_needed { Ok(()) } else { copy.run(move |copy| copy.remove(&own)).await };
    }

    // Only an owner can notify the model that a diverged copy's changes are lost.
    let needs_owner =
        newest.root.is_some() && own.head.as_ref().is_some_and(|own| newest.lacks_changes_of(own.version));
    let is_opened_here = states.holder().ownership(copy.id).is_some();
    if is_surplus(states, &own, &newest, &survey)
        && !is_opened_here
        && (!needs_owner || survey.owner().is_some())
    {
        history::sharing::share_with_holders(&states.client, copy.id, &survey).await?;
        states.holder().prepare_for_version(&copy, &newest).await?;
        return copy.run(move |copy| copy.replace_with_pointer(newest, &own)).await;
    }

    if let Some(owner) = survey.owner() {
        if owner.stored.head.as_ref().is_some_and(|head| newest.lacks_changes_of(head.version)) {
            states.client.call_all(states.client.live_nodes(), &StoreRequest::Evict(copy.id)).await; // a forgotten node has returned
        } else if unused_for >= REFRESH_DELAY {
            request_refresh(states, &copy, owner).await;
        }
        return Ok(());
    }

    let volume = states.try_open_with_survey(copy.id, OpenMode::Existing, Some(survey.clone())).await?;
    let mut draft = volume.draft().await;
    let clocks_s: Vec<_> = survey.reports.iter().filter_map(|report| report.now_s).collect();
    let unused_for =
        if own.head.is_some_and(|own| own.used_s == draft.head.used_s) { unused_for } else { Duration::ZERO };
    if is_expired(&draft.head, states.policy(&draft.head.label.route), &clocks_s, unused_for)
        && survey.silent.is_empty()
    {
        if Arc::strong_count(&volume) == 1 && !survey.reports.iter().any(|report| report.is_wanted) {
            tracing::info!(state = %copy.id, route = draft.head.label.route, "deleting a state that was unused for state_retention");
            return draft.delete().await;
        }
        draft.touch();
    }

    // Unless a server has got this volume first, the former owner may claim the state again.
    let is_unused = draft.head.version.seq == 0;
    draft.head.repaired_after = is_unused.then_some(draft.inherited_term);
    let repairing = async {
        draft.replenish_standbys(FILL_TIMEOUT).await?;
        draft.head.is_incomplete |= volume.take_lost_changes_flag();
        draft.replenish_standbys(Duration::ZERO).await
    };
    let repaired = repairing.await;
    draft.head.repaired_after = None;
    repaired
}

/// Asks the owner to save the state again, which makes this holder's copy current. The owner of an idle server can't
/// detect that this node's tenure has ended.
async fn request_refresh(states: &States, copy: &LocalCopy, owner: &HolderReport) {
    let is_holder = owner.holder_nodes.contains(&states.network().me().node);
    if is_holder && owner.is_current && !copy.is_current_in(states.holder().tenure()) {
        let mut peers = states.network().others();
        peers.retain(|peer| peer.name == owner.node);
        states.client.call_all(peers, &StoreRequest::Refresh(copy.id)).await;
    }
}

/// Returns whether the state is deleted, or three other nodes have a newer version.
fn is_surplus(states: &States, own: &StoredMetadata, newest: &StateHead, survey: &StateSurvey) -> bool {
    let version = |stored: &StoredMetadata| stored.head.as_ref().map(|head| head.version);
    let newer =
        survey.reports.iter().filter(|report| report.is_current && version(&report.stored) > version(own));
    newest.root.is_none()
        || (newer.count() > STANDBYS && !newest.holders.contains(&states.network().me().name))
}
