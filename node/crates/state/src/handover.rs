//! Hands a draining node's states to the nodes that remain.
//!
//! The holders in a state's head are only names, and a node of that name may have restarted with an empty disk. A copy
//! therefore counts only after its holder has confirmed it, in its current incarnation and during this drain.

use super::copy::{Confirmation, LocalCopy};
use super::error::{Result, StateError};
use super::history;
use super::holder::PAGE_SIZE;
use super::network::StatePeer;
use super::relocation::{BATCH_LEN, Relocation};
use super::repair;
use super::roster;
use super::states::States;
use super::transfer::{self, StoreRequest};
use crate::decide::survey::{HolderReport, opens_at};
use crate::timers::{HANDOVER_POLL, HANDOVER_RETRY};
use proto::wire::{StateHead, StateId};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The number of states that are divided among the draining holders at a time.
const SHARE_LEN: usize = 5 * BATCH_LEN;

/// Stops all servers, and waits until the remaining nodes have confirmed every state, or no node remains.
///
/// The caller sets the deadline.
pub async fn finish(states: &States) {
    states.stopping.cancel();
    let _ = roster::persist(states).await;

    // Each poll iterates over all states, including confirmed ones, so poll less often as the handover goes on.
    let began = Instant::now();
    while !states.holder().ownerships().is_empty()
        || !states.holder().transfers.is_empty()
        || (has_heir(states) && unconfirmed_copies(states).next().is_some())
        || !history::sharing::is_handed_over(states.holder())
    {
        sleep((began.elapsed() / 10).clamp(HANDOVER_POLL / 2, HANDOVER_RETRY)).await;
    }

    // A peer that misses the notice takes the drain for interrupted, and may later make states wait for this node.
    let notice = StoreRequest::HandedOver(states.network().me().node);
    states.client.call_all(remaining_nodes(states), &notice).await;
}

/// Returns whether another active node can store states.
pub fn has_heir(states: &States) -> bool {
    !remaining_nodes(states).is_empty()
}

/// Counts the states whose latest version no remaining node has confirmed.
pub fn count_unconfirmed(states: &States) -> usize {
    // A state that holds only a session's record is not counted, since the record moves with the session.
    let with_content = unconfirmed_copies(states).filter(|(_, head)| !head.label.is_session_record());
    with_content.count() + states.kept_folders.load(Relaxed)
}

/// Hands over the states of a draining node, each as soon as no server on this node uses it. Never returns.
pub(super) async fn run(states: &Arc<States>) {
    loop {
        // A change of membership can leave many states unconfirmed, which the next round moves in batches.
        let remaining = remaining_nodes(states);
        if !remaining.is_empty() {
            hand_over_in_batches(states).await;
        }

        let mut handovers = JoinSet::new();
        let mut has_failed = false;
        // Holders that drain at once begin with different states, so that their claims don't collide.
        let me = states.network().me().name;
        let mut due: Vec<_> = unconfirmed_copies(states).map(|(copy, head)| (copy.id, head)).collect();
        due.sort_by_cached_key(|(id, head)| {
            let position = head.holders.iter().position(|name| *name == me).unwrap_or_default();
            (position + usize::from(id.0[0])) % head.holders.len().max(1)
        });

        for (id, head) in
            due.into_iter().take_while(|_| !remaining.is_empty() && remaining_nodes(states) == remaining)
        {
            while handovers.len() >= concurrency_max(&head) {
                has_failed |= !matches!(handovers.join_next().await, Some(Ok(Ok(()))));
            }
            if states.stopping.is_cancelled() || states.holder().ownership(id).is_none() {
                handovers.spawn(hand_over(states.clone(), states.holder().copy(id), head));
            }
        }

        has_failed |= handovers.join_all().await.iter().any(Result::is_err);
        sleep(if has_failed { HANDOVER_RETRY } else { HANDOVER_POLL }).await;
    }
}

/// Returns how many states of this size a node transfers at once. Concurrent small states share packets and syncs.
fn concurrency_max(head: &StateHead) -> usize {
    if transfer::is_small(head) { 32 } else { 8 }
}

/// Relocates this node's share of the small states, and waits while other draining holders relocate theirs.
async fn hand_over_in_batches(states: &States) {
    let mut relocation = Relocation::new(states);
    let due = confirm_idle(states, &mut relocation).await;
    for ids in due.chunks(SHARE_LEN) {
        // Other holders may begin to drain meanwhile.
        let share: Vec<_> = ids.iter().copied().filter(|id| is_moved_by_this_node(states, *id)).collect();
        for batch in share.chunks(BATCH_LEN) {
            relocation.run_batch(batch.iter().copied()).await;
        }
    }

    // A few states are quicker to hand over one by one.
    if due.len() > BATCH_LEN {
        while !confirm_idle(states, &mut relocation).await.is_empty() && states.holder().is_relocating() {
            sleep(HANDOVER_RETRY).await;
        }
    }
}

/// Returns whether this node moves the state. Holders that drain at once divide the states by id.
fn is_moved_by_this_node(states: &States, id: StateId) -> bool {
    let nodes = states.client.live_nodes();
    let mut holders = states.holder().copy(id).read_status(|status| status.holder_nodes.clone());
    holders.retain(|node| nodes.iter().any(|peer| peer.node == *node && peer.is_draining));
    holders.sort_unstable();
    usize::from(id.0[15]).checked_rem(holders.len()).is_some_and(|index| holders[index] == nodes[0].node)
}

/// Asks the remaining nodes to confirm the idle states. Returns the states that stay unconfirmed.
async fn confirm_idle(states: &States, relocation: &mut Relocation<'_>) -> Vec<StateId> {
    let idle = unconfirmed_copies(states).filter(|(copy, _)| states.holder().ownership(copy.id).is_none());
    let versions: Vec<_> = idle.map(|(copy, head)| (copy.id, head.version)).collect();
    let mut still_unconfirmed = Vec::new();
    for page in versions.chunks(PAGE_SIZE) {
        let outcomes = relocation.check_versions(page).await;
        for &(id, version) in page {
            let confirming = outcomes.get(&id).into_iter().flatten().filter(|(_, has_version)| *has_version);
            let by: Vec<_> = confirming.map(|(node, _)| *node).collect();
            if by.is_empty() {
                still_unconfirmed.push(id);
            } else {
                states.holder().copy(id).set_confirmation(Confirmation { version, by });
            }
        }
    }
    still_unconfirmed
}

/// Gets a remaining node to confirm that it has this copy, and transfers the copy first if necessary.
async fn hand_over(states: Arc<States>, copy: Arc<LocalCopy>, head: StateHead) -> Result<()> {
    let mut holders = remaining_nodes(&states);
    if head.root.is_none() {
        // A node with an old copy stores the tombstone in its own maintenance.
        states.client.call_all(holders.clone(), &StoreRequest::Announce { id: copy.id, head }).await;
        let is_confirmed = confirm(&states, &copy, holders, |_| true).await;
        return if is_confirmed { Ok(()) } else { Err(StateError::NotFound) };
    }

    // Ask only the listed holders, unless a later claim may have changed the holders.
    if copy.term() == head.version.term {
        holders.retain(|peer| head.holders.contains(&peer.name));
    }
    // Only a copy that can be opened without this node counts.
    let is_usable = |report: &HolderReport| {
        let opens = |head| opens_at(head, &report.holder_nodes, &states.holder().remaining_nodes());
        report.is_current && report.stored.head.as_ref().is_some_and(opens)
    };
    if confirm(&states, &copy, holders, is_usable).await {
        return Ok(());
    }

    let transfer = repair::maintain_copy(&states, copy.clone(), Duration::ZERO).await;
    // While a state waits for absent nodes, no copy can become current.
    let is_waiting = matches!(transfer, Err(StateError::AwaitingNodes(_) | StateError::UnknownTo(_)));
    confirm(&states, &copy, remaining_nodes(&states), |report| is_waiting || is_usable(report)).await;
    transfer
}

/// Asks `peers` whether they have this node's version, and records those that do. Returns whether any does.
async fn confirm(
    states: &States,
    copy: &LocalCopy,
    peers: Vec<StatePeer>,
    accepts: impl Fn(&HolderReport) -> bool,
) -> bool {
    let Some(head) = copy.status().stored.head else { return false };
    let mut by = Vec::new();
    for (peer, reply) in states.client.call_all(peers, &StoreRequest::Look(copy.id)).await {
        if reply.iter().flatten().any(|(_, report)| report.confirms_handover_of(&head) && accepts(report)) {
            by.push(peer.node);
        }
    }

    let is_confirmed = !by.is_empty();
    copy.set_confirmation(Confirmation { version: head.version, by });
    is_confirmed
}

fn remaining_nodes(states: &States) -> Vec<StatePeer> {
    states.network().others().into_iter().filter(|peer| peer.is_active).collect()
}

/// Lists the copies and tombstones that must not be discarded yet, with their heads.
fn unconfirmed_copies(states: &States) -> impl Iterator<Item = (Arc<LocalCopy>, StateHead)> {
    let me = states.network().me().name;
    let remaining = remaining_nodes(states);
    states.holder().copies().filter_map(move |copy| {
        let is_unsaved = states.holder().is_unsaved(copy.id);
        let head = copy.read_status(|status| {
            let head = status.stored.head.as_ref()?;
            // An old copy of a deleted state may still return.
            let is_needed_tombstone = head.root.is_none() && head.has_strays && !remaining.is_empty();
            if !(status.stored.has_data || is_needed_tombstone) {
                return None;
            }

            let Confirmation { version, by } = &status.confirmation;
            // A later version needs a new confirmation only if this node wrote it. Any other writer has that version
            // too, and hands it over in its own drain.
            let is_covered = head.version <= *version || head.holders.first() != Some(&me);
            let is_confirmed =
                is_covered && !is_unsaved && remaining.iter().any(|peer| by.contains(&peer.node));
            (!is_confirmed).then(|| head.clone())
        })?;
        Some((copy, head))
    })
}
