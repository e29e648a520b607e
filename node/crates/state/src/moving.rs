//! Moves a caller's state or a shared state to another route or caller.
//!
//! The source is deleted last, after the target has its content and its history. The target's head records which
//! version it has received, so a repeated move skips that step, and keeps the changes that were made at the target since.

use crate::decide::survey::StartingPoint;
use crate::history::sharing;
use crate::operations::{self, Export, NewContent};
use crate::transfer::StoreRequest;
use crate::versions::Versions;
use crate::volume::Draft;
use crate::{OpenMode, Result, StateError, States, caller_state_id};
use proto::wire::{
    MoveMark, PastVersion, StateContent, StateHead, StateId, StateLabel, StateTimeline, TimelineId,
};
use ringway_runtime::boxed;

/// Whether [`move_state`] also deletes the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveExtent {
    /// Keeps the source, as an interrupted move would.
    CopyOnly,
    Complete,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Moved {
    /// When the target's replaced version was saved, if the history keeps it.
    pub kept_ms: Option<u64>,
    /// Whether some of the source's earlier versions did not fit in the target's history.
    pub is_history_cut: bool,
}

/// Moves the state `from` to the route and caller of `label`. A target with data is replaced only if `may_replace`.
///
/// The future must not be cancelled, because a server that waits for the target would then save a head that claims the
/// move.
pub async fn move_state(
    states: &States,
    from: StateId,
    label: &StateLabel,
    may_replace: bool,
    extent: MoveExtent,
) -> Result<Moved> {
    let to = caller_state_id(&label.route, label.caller.ok_or(StateError::NotFound)?);
    if to == from {
        return Ok(Moved::default());
    }
    let survey = states.client.survey(from).await?;
    let is_movable = |head: &&StateHead| head.root.is_some() && head.label.session.is_none();
    let found = survey.newest().filter(is_movable).ok_or(StateError::NotFound)?;
    if let StartingPoint::Damaged = states.decide(&survey, None) {
        return Err(StateError::Damaged);
    }

    let label = StateLabel { content: found.label.content, ..label.clone() };
    let source = states.open(from, OpenMode::Overwrite(&found.label)).await?;
    let target = states.open(to, OpenMode::Overwrite(&label)).await?;
    // Lock the states in a fixed order, so that two moves in opposite directions can't deadlock.
    let (first, second) = if from < to { (&source, &target) } else { (&target, &source) };
    let _exclusive = (first.evict().await, second.evict().await);
    let (mut source, mut target) = (source.draft().await, target.draft().await);
    source.head.root.ok_or(StateError::NotFound)?;
    source.save_head().await?;

    let kept_ms = if target.head.moved_from == Some(version_digest(from, &source.head)) {
        None
    } else {
        boxed(copy_content(states, &source, &mut target, label, may_replace)).await?
    };
    let is_history_cut = boxed(copy_history(states, &mut source, &mut target)).await?;
    let moved = Moved { kept_ms, is_history_cut };
    if extent == MoveExtent::CopyOnly {
        return Ok(moved);
    }

    source.head.retention_s = None;
    // Sessions on a removed route stay open, and would otherwise find an empty state without an explanation.
    source.delete_with_notice(true).await?;
    Ok(moved)
}

fn version_digest(id: StateId, head: &StateHead) -> u64 {
    let bytes = [&id.0[..], &head.root.unwrap_or_default(), &head.changes.to_le_bytes()].concat();
    xxhash_rust::xxh3::xxh3_64_with_seed(&bytes, head.saved_ms())
}

async fn copy_content(
    states: &States,
    source: &Draft,
    target: &mut Draft,
    label: StateLabel,
    may_replace: bool,
) -> Result<Option<u64>> {
    let present = target.manifest().await?;
    if !present.files.is_empty() || present.text.is_some_and(|text| !text.is_empty()) {
        if !may_replace {
            return Err(StateError::TargetHasData);
        }
        // Unlike an import, a move fails if the replaced version can't be kept.
        target.recorder.is_replacing = true;
        let replaced = end_version(states, target);
        save_and_add_to_history(states, target.copy.id, replaced, target).await?;
    }

    let export = Export::from_cluster(states, source.copy.id, false).await?;
    if export.saved_ms() != source.head.saved_ms() {
        return Err(StateError::Fenced);
    }
    let adjust = |head: &mut StateHead| {
        head.moved_from = Some(version_digest(source.copy.id, &source.head));
        let histories = source.head.histories();
        head.lineage.moved = Some(MoveMark { source: source.copy.id, histories, after: head.version });
        head.is_incomplete = source.head.is_incomplete;
        // Report a replacement only if the target had content, or if the source had one to report.
        head.is_replaced = head.root.is_some() || source.head.is_replaced;
        head.label.caller_name = label.caller_name.or(head.label.caller_name.take());
        head.label.caller_alias = label.caller_alias.or(head.label.caller_alias.take());
        if label.content == StateContent::Folder {
            head.label.content = label.content;
        }
    };
    let content = NewContent::Version(Box::new(export));
    Ok(operations::replace_content(states, target, content, adjust).await?.kept_ms)
}

/// Returns the history entry that a draft's version would get if it were replaced now, if any.
fn end_version(states: &States, draft: &Draft) -> Option<PastVersion> {
    draft.recorder.next_timeline(states.holder(), &draft.head)?.previous
}

/// Saves the target's head, and adds a version from this node's copy of state `from` to the target's history.
async fn save_and_add_to_history(
    states: &States,
    from: StateId,
    version: Option<PastVersion>,
    target: &mut Draft,
) -> Result<()> {
    let id = TimelineId(target.head.version);
    let saved_ms = target.head.saved_ms();
    let timeline =
        target.head.timeline.get_or_insert_with(|| StateTimeline { id, saved_ms, previous: None }.into()).id;
    target.save_head().await?;
    let Some(version) = version else { return Ok(()) };
    let mut link = states.client.start_request(&states.network().me(), &StoreRequest::Fetch(from)).await?;
    sharing::receive(states.holder(), &mut link, target.copy.id, timeline, vec![version]).await
}

/// Returns [`Moved::is_history_cut`].
async fn copy_history(states: &States, source: &mut Draft, target: &mut Draft) -> Result<bool> {
    let (from, to) = (source.copy.id, target.copy.id);
    source.recorder.window = states.policy(&target.head.label.route).and_then(|policy| policy.history);
    source.recorder.is_replacing = false;
    let versions = Versions::list(states, from, false).await?;
    let copying = async {
        save_and_add_to_history(states, from, end_version(states, source), target).await?;
        versions.copy_to(states, to, target.head.timeline_id().ok_or(StateError::NotFound)?).await
    };
    let is_cut = match copying.await {
        // As with any write, a lack of space shortens the history.
        Err(StateError::NoRoomForHistory) => {
            tracing::warn!(state = %to, "no room for the whole history of a moved state");
            true
        }
        copied => copied.map(|()| false)?,
    };
    sharing::share_with_holders(&states.client, to, &states.client.survey(to).await?).await?;
    Ok(is_cut)
}
