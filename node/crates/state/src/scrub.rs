//! Verifies the stored chunks in the background, and replaces damaged ones with those of other nodes.

use super::copy::LocalCopy;
use super::disk::chunks::VersionLookup;
use super::error::{Result, StateError};
use super::states::States;
use super::transfer::{self, CHUNKS_PER_BATCH};
use crate::timers::{SCRUB_DELAY, SCRUB_INTERVAL, SCRUB_PAUSE};
use proto::wire::ChunkHash;
use std::sync::Arc;
use tokio::time::{Instant, sleep, sleep_until};

/// Verifies every copy once a day. Never returns.
pub(super) async fn run(states: &States) {
    let mut next_pass = Instant::now() + SCRUB_DELAY;
    loop {
        sleep_until(next_pass).await;
        next_pass = Instant::now() + SCRUB_INTERVAL;
        for copy in states.holder().copies() {
            if let Err(error) = scrub(states, &copy).await {
                if !states.store().is_down() {
                    tracing::error!(state = %copy.id, %error, "can't verify or repair a copy of a state");
                }
                next_pass = next_pass.min(Instant::now() + SCRUB_INTERVAL / 24);
            }
        }
    }
}

async fn scrub(states: &States, copy: &Arc<LocalCopy>) -> Result<()> {
    let stored_root = || Some(copy.status().stored).filter(|stored| stored.has_data)?.head?.root;
    let Some(root) = stored_root() else { return Ok(()) };
    // No repair is needed if a later version has replaced this version meanwhile.
    if is_intact(copy, root).await? || stored_root() != Some(root) {
        return Ok(());
    }

    match repair(states, copy, root).await {
        Ok(()) => {
            states.holder().count_outcome("repaired");
            tracing::warn!(state = %copy.id, "repaired a damaged copy of a state; check this node's disk");
            Ok(())
        }
        Err(_) if stored_root() != Some(root) => Ok(()),
        Err(error) => {
            states.holder().count_outcome("damaged");
            Err(error)
        }
    }
}

async fn repair(states: &States, copy: &Arc<LocalCopy>, root: ChunkHash) -> Result<()> {
    // Repair twice: damaged file chunks can be found only after a damaged manifest has been repaired.
    for _ in 0..2 {
        states.client.fetch(copy, root).await?;
        copy.run(|copy| copy.with_pack(|pack| pack.commit(pack.stored().clone()))).await?;
        if is_intact(copy, root).await? {
            return Ok(());
        }
    }
    Err(StateError::Damaged)
}

/// Reads all chunks of a version. The pack forgets the damaged ones.
async fn is_intact(copy: &Arc<LocalCopy>, root: ChunkHash) -> Result<bool> {
    let VersionLookup::Complete(version) = transfer::look_up(copy, root).await? else { return Ok(false) };
    let mut is_intact = true;
    for batch in version.chunks.chunks(CHUNKS_PER_BATCH).map(<[_]>::to_vec) {
        is_intact &= copy
            .run(move |copy| Ok(transfer::read_chunks(copy, &batch)?.iter().all(|chunk| !chunk.is_empty())))
            .await?;
        sleep(SCRUB_PAUSE).await;
    }
    sleep(SCRUB_PAUSE).await;
    Ok(is_intact)
}
