//! Applies a batch of [steps](Step) to this node's copies. A step fails if the copy is not in the state that the sender
//! expects.

use super::copy::{CopyRole, LocalCopy};
use super::decide::rules::Rule;
use super::decide::survey::opens_at;
use super::disk::chunks::CompleteVersion;
use super::error::{Result, StateError};
use super::holder::Holder;
use super::network::FrameLink;
use super::transfer::{BatchItem, Step};
use proto::wire::{StateHead, StateId};
use std::sync::Arc;
use tokio::task::JoinSet;

/// Concurrent disk operations per batch. The file system merges their syncs.
const LANES: usize = 8;
/// The minimum number of operations per blocking task. Fewer don't justify the cost of a task.
const LANE_LEN_MIN: usize = 4;

/// Receives a batch's chunks, applies its steps, and returns whether each step has succeeded.
pub(super) async fn serve(
    holder: &Arc<Holder>,
    link: &mut FrameLink,
    mut items: Vec<BatchItem>,
) -> Result<Vec<bool>> {
    for item in &mut items {
        if let Step::Fill { chunks, .. } = item.step {
            for _ in 0..chunks {
                item.chunks.push(link.receive().await?);
            }
        }
    }

    if items.iter().all(|item| matches!(item.step, Step::Check | Step::Confirm | Step::Announce(_))) {
        let run = |item: BatchItem| apply(holder, &holder.copy(item.id), item).unwrap_or(false);
        return Ok(items.into_iter().map(run).collect());
    }

    let items = items.into_iter().map(|item| (item.id, item)).collect();
    run_on_copies(holder, items, |holder, copy, item| {
        let has_succeeded = apply(holder, copy, item).unwrap_or(false);
        // Only a successful step pauses this node's maintenance. Otherwise retries of a failing step would prolong the
        // pause.
        if has_succeeded {
            holder.record_relocation_step();
        }
        has_succeeded
    })
    .await
}

/// Runs blocking `work` on many copies, and returns the results in order. Leaves no idle file open.
pub(super) async fn run_on_copies<T: Send + 'static, R: Send + 'static>(
    holder: &Arc<Holder>,
    mut items: Vec<(StateId, T)>,
    work: fn(&Holder, &LocalCopy, T) -> R,
) -> Result<Vec<R>> {
    let lane_len = items.len().div_ceil(LANES).max(LANE_LEN_MIN);
    let mut lanes = JoinSet::new();
    while !items.is_empty() {
        let first = items.len().saturating_sub(lane_len);
        let lane = items.split_off(first);
        let (holder, store) = (holder.clone(), holder.store.clone());
        let run_one = move |(id, item)| {
            let copy = holder.copy(id);
            let result = work(&holder, &copy, item);
            if !copy.close_unless_used() {
                copy.add_to_open_packs();
            }
            result
        };
        lanes.spawn(async move {
            store.run(move || Ok((first, lane.into_iter().map(run_one).collect::<Vec<_>>()))).await
        });
    }

    let mut finished = Vec::new();
    while let Some(lane) = lanes.join_next().await {
        finished.push(lane.map_err(std::io::Error::other)??);
    }
    finished.sort_by_key(|(first, _)| *first);
    Ok(finished.into_iter().flat_map(|(_, results)| results).collect())
}

fn apply(holder: &Holder, copy: &LocalCopy, item: BatchItem) -> Result<bool> {
    let BatchItem { id, version, step, chunks } = item;
    let stored_version = || copy.read_status(|status| status.stored.version_with_data());
    match step {
        Step::Fill { .. } | Step::Claim { .. } if holder.ownership(id).is_some() => Ok(false),
        Step::Fill { head, .. } => {
            if holder.store.is_volatile || stored_version().is_some_and(|own| head.lacks_changes_of(own)) {
                return Ok(false);
            }
            copy.with_pack(|pack| pack.add_all(&chunks))?;
            let content = load(copy, &head)?;
            if stored_version() != Some(version) {
                let holder_nodes = holder.incarnations_of(&head.holders);
                copy.commit(Arc::unwrap_or_clone(head), Some(&content), CopyRole::Fill, holder_nodes)?;
            }
            Ok(stored_version() == Some(version))
        }
        Step::Claim { claim, is_released } => {
            copy.accept_claim(claim, version.term)?;
            if is_released && Rule::AwaitRelease.is_enabled() {
                copy.release(version);
            }
            Ok(stored_version() == Some(version))
        }
        Step::Store { .. } if stored_version() != Some(version) => Ok(false),
        Step::Store { head, holder_nodes } => {
            let content = load(copy, &head)?;
            let current_in = copy.read_status(|status| status.current_in);
            let is_writer = holder_nodes.first() == Some(&holder.network.me().node);
            let role =
                if is_writer { CopyRole::Writer { current_in } } else { CopyRole::Standby { current_in } };
            copy.commit(Arc::unwrap_or_clone(head), Some(&content), role, holder_nodes)?;
            Ok(true)
        }
        Step::Confirm => {
            holder.confirm(copy, version);
            Ok(true)
        }
        Step::Announce(head) => {
            copy.record_pointer(Arc::unwrap_or_clone(head));
            Ok(true)
        }
        Step::Check => {
            let tenure = holder.serving_tenure().filter(|_| !holder.network.is_draining());
            let remaining = holder.remaining_nodes();
            Ok(tenure.is_some()
                && copy.read_status(|status| {
                    let Some(own) = status.stored.head.as_ref().filter(|own| own.version >= version) else {
                        return false;
                    };
                    let is_held = status.stored.has_data && status.current_in == tenure;
                    own.root.is_none() || (is_held && opens_at(own, &status.holder_nodes, &remaining))
                }))
        }
    }
}

fn load(copy: &LocalCopy, head: &StateHead) -> Result<CompleteVersion> {
    let root = head.root.ok_or(StateError::NotFound)?;
    copy.with_pack(|pack| CompleteVersion::load(pack, root))
}
