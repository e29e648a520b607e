//! Gathers evidence that a call has failed because the state's disk was full.
//!
//! The disk may have room again by the time of the save. An error's text is no evidence: it may concern another host.

use super::state::Gate;
use ringway_mcp::{Json, value_at};
use ringway_state::DiskSpace;
use ringway_state::run_blocking;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often free space is measured while calls run.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Less free space may run out between two samples. On a small disk, the limit is a hundredth of its size.
const LOW_SPACE: u64 = 16 * 1024 * 1024;
/// Several blocks, so that the probe does not fit into an inode.
const PROBE_LEN: usize = 16 * 1024;

pub(super) type MeasureSpace = fn(&Path) -> Option<DiskSpace>;

pub(super) struct SpaceMonitor<'a> {
    pub(super) gate: &'a Gate,
    pub(super) folder: Option<Arc<Path>>,
    pub(super) measure: MeasureSpace,
}

impl SpaceMonitor<'_> {
    /// Marks the calls that run while space is low.
    pub(super) async fn run(&self) {
        while self.folder.is_some() {
            self.gate.wait_until(|state| state.is_space_low || !state.running.is_empty()).await;
            self.sample().await;
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Returns whether a held call has failed while the disk lacked space.
    pub(super) async fn explains_failed_call(&self) -> bool {
        if !holds_failed_call(self.gate) {
            return false;
        }
        self.sample().await;
        self.gate.read(|state| {
            state.held.iter().any(|(call, response)| call.saw_low_space && is_failure(response))
        }) || self.refuses_writes().await
    }

    async fn sample(&self) {
        let Some(folder) = self.folder.clone() else { return };
        let measure = self.measure;
        let space = run_blocking(move || Ok(measure(&folder))).await.ok().flatten();
        let is_low = space.is_some_and(|space| space.free < LOW_SPACE.min(space.total / 100));
        self.gate.update(|state| {
            state.is_space_low = is_low;
            for call in state.running.values_mut().chain(state.held.iter_mut().map(|(call, _)| call)) {
                call.saw_low_space |= is_low;
            }
        });
    }

    /// Tries a write beside the folder. Free space shows neither an exhausted quota nor a lack of inodes.
    async fn refuses_writes(&self) -> bool {
        let Some(path) = self.folder.as_ref().map(|folder| folder.with_extension("probe")) else {
            return false;
        };
        let written = run_blocking(move || {
            let mut file = File::create(&path)?;
            fs::remove_file(&path)?;
            file.write_all(&[1; PROBE_LEN])?;
            Ok(file.sync_data()?)
        });
        written.await.is_err_and(|error| error.is_disk_full())
    }
}

pub(super) fn holds_failed_call(gate: &Gate) -> bool {
    gate.read(|state| state.held.iter().any(|(_, response)| is_failure(response)))
}

/// Returns whether a response is a JSON-RPC error or a tool's error.
pub(super) fn is_failure(response: &[u8]) -> bool {
    let json = Json::valid(response);
    value_at(json, &["error"]).is_some_and(|error| error != "null")
        || value_at(json, &["result", "isError"]) == Some("true")
}
