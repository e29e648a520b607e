//! Delays a folder scan until no file is half written.
//!
//! Many servers truncate a file and then rewrite it. A save between the two steps would lose the content, so a file
//! that has shrunk is suspect.

use super::Sharing;
use super::space::SpaceMonitor;
use crate::actor::Actor;
use crate::machine::Machine;
use crate::timers::{REWRITE_POLL, REWRITE_TIME, SHORT_CALL};
use ringway_state::{PendingSave, Result};
use std::io;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, timeout, timeout_at};

pub(super) enum ScanOutcome {
    Consistent,
    /// A running call may be rewriting a file, but results can't wait any longer.
    MayBeTorn,
    /// A file may be half written, and no result needs the save.
    Skipped,
}

/// Pauses the gate and scans the folder. Also returns how many held results the scan covers. `is_optional` means that
/// no result depends on this save.
pub(super) async fn scan(
    actor: &Actor,
    space: &SpaceMonitor<'_>,
    save: &mut PendingSave<'_>,
    sharing: &Sharing,
    is_optional: bool,
) -> Result<(ScanOutcome, usize)> {
    actor.update(|machine| machine.gate.is_paused = true);
    if let Some(youngest) = actor.read(|machine| machine.calls.writing().map(|call| call.since).max()) {
        let is_settled =
            |machine: &Machine| machine.calls.writing().all(|call| call.since.elapsed() >= SHORT_CALL);
        let _ = timeout_at(youngest + SHORT_CALL, actor.wait_until(is_settled)).await;
    }

    let first_scan = Instant::now();
    loop {
        let held_count = actor.read(|machine| machine.calls.held().count());
        let is_writing = || sharing.any(|machine| machine.calls.is_writing());
        let was_busy = is_writing();
        save.scan(sharing.processes(), was_busy).await?;
        if !save.has_shrunk() {
            return Ok((ScanOutcome::Consistent, held_count));
        }

        // A write on a full disk may have truncated the file, even if the disk has space again now.
        if space.explains_failed_call().await {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }

        // Only this server's gate is paused, so another server may have begun a call meanwhile.
        let is_busy = was_busy || is_writing();
        let is_rewriting = is_rewriting_outside_calls(actor, save);
        let has_crashed = actor.read(|machine| machine.life.has_crashed());
        if is_optional && held_count == 0 && (is_busy || (has_crashed && is_rewriting)) {
            return Ok((ScanOutcome::Skipped, held_count));
        }

        let wait_max = if actor.read(|machine| machine.life.has_ended) {
            Duration::ZERO
        } else if is_busy || is_rewriting {
            REWRITE_TIME
        } else if held_count == 0 {
            SHORT_CALL // a deleted file may be created again
        } else {
            Duration::ZERO
        };
        if first_scan.elapsed() >= wait_max {
            return Ok((if is_busy { ScanOutcome::MayBeTorn } else { ScanOutcome::Consistent }, held_count));
        }
        let _ = timeout(REWRITE_POLL, actor.wait_until(|machine| machine.calls.held().count() > held_count))
            .await;
    }
}

/// Returns whether a file was truncated recently, but before any held call started.
fn is_rewriting_outside_calls(actor: &Actor, save: &PendingSave<'_>) -> bool {
    let first_call = actor.read(|machine| machine.calls.held().map(|call| call.started).min());
    let now = SystemTime::now();
    save.truncations().into_iter().any(|truncated_at| {
        now < truncated_at + REWRITE_TIME && first_call.is_none_or(|call| truncated_at <= call)
    })
}
