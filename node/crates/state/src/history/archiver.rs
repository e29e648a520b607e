//! Copies ended versions into history files, and drops versions for their age or for lack of space.

use crate::copy::{CopyStatus, LocalCopy};
use crate::decide::aging::{self, Aging, AgingTime, version_key};
use crate::disk::chunks::{self, VersionLookup};
use crate::disk::history_file::{HISTORY_SUFFIX, HistoryFile, UNREADABLE_SUFFIX, VersionList, history_path};
use crate::disk::history_files::{enqueue, previous_version};
use crate::disk::pack::{Pack, PackPath};
use crate::holder::Holder;
use crate::timers::{ARCHIVE_TICK, REVIEW_INTERVAL, WARNING_INTERVAL};
use crate::transfer::ROUNDS_MAX;
use crate::{Result, StateError};
use proto::wire::{ChunkHash, PastVersion, StateId};
use ringway_runtime::periodic;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::time::Instant;

/// Limit on the files that stay open from one tick to the next.
const OPEN_FILES_MAX: usize = 32;

/// Reads the headers of the history files, and finishes what the previous process has left undone.
pub(crate) fn load(holder: &Holder, files: &[PathBuf]) {
    let store = &holder.store;
    for stem in files.iter().filter_map(|path| path.file_name()?.to_str()?.strip_suffix(HISTORY_SUFFIX)) {
        let Ok(path) = history_path(store, stem) else { continue };
        if load_file(holder, stem, &path).is_none() {
            let _ = store.disk.remove(&path.path);
        }
    }

    let aging =
        Aging { time: AgingTime { now_ms: store.now_s() * 1_000, age_max_ms: u64::MAX }, window: None };
    for copy in holder.copies() {
        let Some(previous) = copy.read_status(|status| previous_version(&status.stored)) else { continue };
        let summary = store.histories.get(copy.id).and_then(|file| file.status().summary.clone());
        if !aging.is_expired(&previous)
            && summary.is_none_or(|summary| summary.last_saved_ms < previous.saved_ms)
        {
            enqueue(store, copy.id, &copy.status().stored, previous);
        }
    }
}

/// Returns `None` if the file belongs to no present state.
fn load_file(holder: &Holder, stem: &str, path: &PackPath) -> Option<()> {
    let store = &holder.store;
    let id = stem.trim_end_matches(UNREADABLE_SUFFIX).parse().ok()?;
    let CopyStatus { stored, is_damaged, .. } = holder.status(id)?;
    if is_damaged {
        store.histories.keep_unloaded(id, path.clone(), None);
        return Some(());
    }
    let timeline = stored.timeline_id()?;
    if stem.ends_with(UNREADABLE_SUFFIX) {
        store.histories.keep_unloaded(id, path.clone(), Some(timeline));
        return Some(());
    }

    match Pack::load(path) {
        Ok(pack) => {
            pack.history().filter(|summary| summary.timeline == timeline)?;
            store.histories.get_or_create(store, id, &stored.head?)?.adopt(store, pack);
        }
        // Rename the unreadable file, because the next version would overwrite it.
        Err(error) => {
            let aside = history_path(store, format_args!("{id}{UNREADABLE_SUFFIX}")).ok()?;
            let (kept, timeline) = match store.disk.replace(&path.path, &aside.path) {
                Ok(()) => (aside, Some(timeline)),
                Err(_) => (path.clone(), None),
            };
            tracing::error!(state = %id, file = %kept.path.display(), %error, "can't read the history of a state; keeping the file");
            store.histories.keep_unloaded(id, kept, timeline);
        }
    }
    Some(())
}

fn aging_time(holder: &Holder) -> AgingTime {
    holder.clocks.aging_time(&holder.network.others())
}

pub(super) fn aging_of(holder: &Holder, file: &HistoryFile) -> Aging {
    holder.store.histories.aging(&file.route, aging_time(holder))
}

pub(crate) async fn budget(holder: &Holder) -> Result<u64> {
    let store = holder.store.clone();
    holder.store.run(move || Ok(store.histories.budget(&store))).await
}

/// Archives pending versions, and drops old ones. Never returns.
pub(super) async fn run(holder: &Holder) {
    let histories = &holder.store.histories;
    let mut were_active = BTreeSet::new();
    let mut reviewed_at = Instant::now();
    let mut next_warning = Instant::now();
    loop {
        histories.wait_for_any().await;
        periodic::sleep(ARCHIVE_TICK).await;
        let mut active = histories.take_active();
        if reviewed_at.elapsed() >= REVIEW_INTERVAL {
            reviewed_at = Instant::now();
            histories.forget_empty();
            let time = aging_time(holder);
            let mut due = histories.all();
            due.retain(|file| file.needs_pruning(&histories.aging(&file.route, time)));
            active.extend(due.into_iter().map(|file| file.id));
        }

        let mut lacks_space = false;
        for file in active.union(&were_active).filter_map(|id| histories.get(*id)) {
            lacks_space |= maintain(holder, &file, active.contains(&file.id)).await.is_err_and(|error| {
                tracing::debug!(state = %file.id, %error, "can't update the history of a state");
                matches!(error, StateError::NoRoomForHistory) || error.is_disk_full()
            });
        }
        were_active = active;

        lacks_space |= shrink_to_budget(holder).await.unwrap_or(false);
        if lacks_space && next_warning <= Instant::now() {
            next_warning = Instant::now() + WARNING_INTERVAL;
            tracing::warn!(
                bytes = histories.len(),
                "the history of states has used its share of state_dir; versions are dropped early"
            );
        }
    }
}

async fn maintain(holder: &Holder, file: &Arc<HistoryFile>, is_active: bool) -> Result<()> {
    if file.is_erased() {
        let (histories, erased) = (holder.store.histories.clone(), file.clone());
        return file.run(move |_| Ok(histories.erase_file(&erased))).await.map(drop);
    }
    let Ok(_writer) = file.writer.try_lock() else {
        holder.store.histories.mark_active(file.id);
        return Ok(());
    };
    if !is_active {
        let copy = holder.copy(file.id);
        return file.run(move |file| file.close().and_then(|()| compact_state(&copy, file))).await;
    }

    let archived = archive_pending(holder, file).await;
    let aging = aging_of(holder, file);
    if file.needs_pruning(&aging) {
        file.run(move |file| file.prune(&aging, u64::MAX)).await?;
    }
    close_if_many_are_open(holder, file).await.and(archived)
}

/// The caller holds [`HistoryFile::writer`].
pub(super) async fn close_if_many_are_open(holder: &Holder, file: &Arc<HistoryFile>) -> Result<()> {
    if holder.store.histories.count_active() > OPEN_FILES_MAX {
        file.run(HistoryFile::close).await?;
    }
    Ok(())
}

/// Runs a compaction that had to wait until the pending versions were archived.
fn compact_state(copy: &Arc<LocalCopy>, file: &HistoryFile) -> Result<()> {
    if !copy.read_status(|status| status.stored.has_data) {
        return Ok(());
    }
    copy.add_to_open_packs();
    copy.with_pack(|pack| {
        pack.unpin();
        // Compact only an unused copy: another user may have added chunks for its next commit.
        let is_unused = Arc::strong_count(copy) <= 2 && file.status().pending.is_empty();
        if let Some(root) = pack.stored().head.as_ref().and_then(|head| head.root).filter(|_| is_unused)
            && let VersionLookup::Complete(version) = chunks::load_version(pack, root)?
        {
            pack.compact(&version.chunks, &[])?;
        }
        Ok(())
    })
}

/// Moves the pending versions to the history file, or drops them. The caller holds [`HistoryFile::writer`].
pub(super) async fn archive_pending(holder: &Holder, file: &Arc<HistoryFile>) -> Result<()> {
    let pending = file.status().pending.clone();
    if pending.is_empty() {
        return Ok(());
    }

    let (store, history) = (holder.store.clone(), file.clone());
    let archive = move |copy: &LocalCopy| {
        let budget = store.histories.budget(&store);
        let mut copied = Vec::new();
        let mut outcome = Ok(());
        let mut remaining = &pending[..];
        // Over the budget, the other versions wait until older ones have made room.
        while (copied.is_empty() || store.histories.len() <= budget)
            && let Some(version) = remaining.split_off_first()
        {
            if version.len >= budget {
                outcome = Err(StateError::NoRoomForHistory);
                continue;
            }
            match copy_version(copy, &history, version.root) {
                Err(StateError::Damaged) => {
                    tracing::warn!(state = %history.id, "can't add a damaged version to this node's history");
                }
                result => result.map(|()| copied.push(*version))?,
            }
        }
        history.append(copied)?;
        let handled = &pending[..pending.len() - remaining.len()];
        history.status().pending.retain(|version| !handled.contains(version));
        outcome
    };
    holder.copy(file.id).run(archive).await.inspect_err(|_| file.status().pending.clear())
}

/// Locks the state's file for one chunk at a time, so that commits wait only briefly.
fn copy_version(copy: &LocalCopy, file: &HistoryFile, root: ChunkHash) -> Result<()> {
    for _ in 0..ROUNDS_MAX {
        let VersionLookup::Missing(missing) = file.with_pack(|pack| chunks::load_version(pack, root))? else {
            return Ok(());
        };
        for hash in missing {
            let data = copy.with_pack(|pack| pack.read(&hash))?;
            file.with_pack(|pack| pack.add(&data))?;
        }
    }
    Err(StateError::Damaged)
}

/// Archives the pending versions, and lists all versions of a file.
pub(super) async fn flush(holder: &Holder, file: &Arc<HistoryFile>) -> Result<VersionList> {
    let _writer = file.writer.lock().await;
    let _ = archive_pending(holder, file).await; // the list shows what is missing
    file.versions(aging_of(holder, file)).await
}

/// Returns whether `version` is safe in this node's history of a state.
pub(crate) async fn is_kept(holder: &Holder, id: StateId, version: &PastVersion) -> bool {
    let Some(file) = holder.store.histories.get(id) else { return false };
    let list = flush(holder, &file).await.unwrap_or_default();
    list.versions.iter().any(|kept| version_key(kept) == version_key(version))
}

/// Shrinks the largest files until all fit the budget. Returns whether that was necessary.
async fn shrink_to_budget(holder: &Holder) -> Result<bool> {
    let histories = &holder.store.histories;
    let budget = budget(holder).await?;
    if histories.len() <= budget {
        return Ok(false);
    }

    // A fifth of the budget is freed, so that the next version does not cause another rewrite.
    let files = histories.largest_first();
    let lens: Vec<_> = files.iter().map(|file| file.status().len).collect();
    let len_max = aging::fair_share(&lens, budget - budget / 5);
    for file in files.iter().take_while(|_| histories.len() > budget - budget / 5) {
        if let Ok(_writer) = file.writer.try_lock()
            && file.status().len > len_max
        {
            let aging = aging_of(holder, file);
            file.run(move |file| file.prune(&aging, len_max).and_then(|()| file.close())).await?;
        }
    }
    Ok(true)
}
