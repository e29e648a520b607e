//! Gathers evidence that a call has failed because the state's disk was full.
//!
//! The disk may have room again by the time of the save. An error's text is no evidence: it may concern another host.

use crate::actor::Actor;
use crate::timers::SPACE_POLL;
use ringway_state::{DiskSpace, run_blocking};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use tokio::time::sleep;

/// Less free space may run out between two samples. On a small disk, the limit is a hundredth of its size.
const LOW_SPACE: u64 = 16 * 1024 * 1024;
/// Several blocks, so that the probe does not fit into an inode.
const PROBE_LEN: usize = 16 * 1024;

pub(crate) type MeasureSpace = fn(&Path) -> Option<DiskSpace>;

pub(super) struct SpaceMonitor<'a> {
    pub(super) actor: &'a Actor,
    pub(super) folder: Option<Arc<Path>>,
    pub(super) measure: MeasureSpace,
}

impl SpaceMonitor<'_> {
    /// Marks the calls that run while space is low.
    pub(super) async fn run(&self) {
        while self.folder.is_some() {
            self.actor.wait_until(|machine| machine.gate.is_space_low || machine.calls.is_writing()).await;
            self.sample().await;
            sleep(SPACE_POLL).await;
        }
    }

    /// Returns whether a held call has failed while the disk lacked space.
    pub(super) async fn explains_failed_call(&self) -> bool {
        if !holds_failed_call(self.actor) {
            return false;
        }
        self.sample().await;
        self.actor.read(|machine| machine.calls.held_failures().any(|call| call.saw_low_space))
            || self.refuses_writes().await
    }

    async fn sample(&self) {
        let Some(folder) = self.folder.clone() else { return };
        let measure = self.measure;
        let space = run_blocking(move || Ok(measure(&folder))).await.ok().flatten();
        let is_low = space.is_some_and(|space| space.free < LOW_SPACE.min(space.total / 100));
        self.actor.update(|machine| {
            machine.gate.is_space_low = is_low;
            for call in machine.calls.iter_mut() {
                call.saw_low_space |= is_low;
            }
        });
    }

    /// Tries a write beside the folder. Free space shows neither an exhausted quota nor a lack of inodes.
    async fn refuses_writes(&self) -> bool {
        let Some(folder) = &self.folder else { return false };
        let path = folder.with_extension("probe");
        let written = run_blocking(move || {
            let mut file = File::create(&path)?;
            fs::remove_file(&path)?;
            file.write_all(&[1; PROBE_LEN])?;
            Ok(file.sync_data()?)
        });
        written.await.is_err_and(|error| error.is_disk_full())
    }
}

pub(super) fn holds_failed_call(actor: &Actor) -> bool {
    actor.read(|machine| machine.calls.held_failures().next().is_some())
}
