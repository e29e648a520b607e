//! Ends the servers of sessions that are to be given away, so that all that they keep goes with the session.

use super::progress::Saved;
use super::saver::StateSaver;
use crate::sessions::table::live::Live;
use crate::upstream::Folder;
use proto::id::Nonce;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::sleep;

/// A folder changes no more once no process has it, but file systems tell that some milliseconds later.
const AGAIN: Duration = Duration::from_millis(25);
const ATTEMPTS_MAX: usize = 40;

impl StateSaver {
    /// Begins with those that have no call in progress. From now on their new calls wait for the next owner.
    pub(in crate::sessions) fn end_leaving(self: &Arc<Self>) {
        for live in self.table.begin_to_leave() {
            tokio::spawn(self.clone().leave(live));
        }
    }

    async fn leave(self: Arc<Self>, live: Arc<Live>) {
        let Ok(_room) = self.leaving.acquire().await else { return };
        let renewal = live.renewal();
        if renewal.saving.get().is_some_and(|saving| !saving.is_saved()) {
            self.save_server_state(&live).await;
        }
        let Some(alone) = self.table.leave_server(&live) else {
            return renewal.leaves.store(false, Ordering::Relaxed); // a call was quicker
        };
        if let Some(ending) = live.ending() {
            self.backends.end(ending).await;
        }
        drop(live);
        if let Some(folder) = alone.renewal().folder.get() {
            self.finish_copy(alone.nonce, folder).await;
        }
        alone.renewal().is_settled.store(true, Ordering::Relaxed);
    }

    /// Copies a folder as the last process has left it.
    async fn finish_copy(&self, nonce: Nonce, folder: &Arc<Folder>) {
        folder.unused().await;
        for _ in 0..ATTEMPTS_MAX {
            if self.copy_folder(nonce, folder).await != Saved::Not {
                return;
            }
            sleep(AGAIN).await;
        }
        tracing::warn!(
            "the folder of a session's server changes although that has ended: its last copy is older"
        );
    }

    /// Copies what the servers of sessions that now sleep have left.
    pub(in crate::sessions) fn finish_copies(self: &Arc<Self>, asleep: &[Arc<Live>]) {
        for live in asleep {
            let Some(folder) = live.renewal().folder.get().cloned() else { continue };
            let (saver, nonce) = (self.clone(), live.nonce);
            tokio::spawn(async move {
                let Ok(_room) = saver.leaving.acquire().await else { return };
                saver.finish_copy(nonce, &folder).await;
            });
        }
    }
}
