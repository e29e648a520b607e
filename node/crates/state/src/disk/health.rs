//! Detects a disk that hangs or refuses all writes.

use super::device::{Access, Disk};
use crate::error::{Result, StateError};
use crate::timers::HANG_TIMEOUT;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::oneshot;

#[derive(Debug, Default)]
pub(super) struct DiskHealth {
    /// Whether an operation has failed since the last probe.
    is_suspect: AtomicBool,
    has_failed_probe: AtomicBool,
}

impl DiskHealth {
    pub(super) fn is_down(&self, disk: &dyn Disk) -> bool {
        self.has_failed_probe.load(Relaxed) || is_hanging(disk)
    }

    pub(super) async fn run<T: Send + 'static>(
        &self,
        disk: &dyn Disk,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if self.has_failed_probe.load(Relaxed) {
            return Err(StateError::DiskDown);
        }
        let result = run_unless_hanging(disk, work).await;
        if result.as_ref().is_err_and(is_disk_fault) {
            self.is_suspect.store(true, Relaxed);
        }
        result
    }

    /// After an error, writes a file in `dir` to learn whether the whole disk has failed, or has recovered.
    pub(super) async fn probe(&self, disk: &Arc<dyn Disk>, dir: &Path) {
        if !self.is_suspect.swap(false, Relaxed) && !self.has_failed_probe.load(Relaxed) {
            return;
        }
        let target = disk.clone();
        let path = dir.join("probe.tmp");
        let write = move || {
            let mut file = target.open(&path, Access::Create)?;
            let written = file.write(0, b"probe").and_then(|()| file.sync());
            Ok(written.and(target.remove(&path))?)
        };

        let fault = run_unless_hanging(&**disk, write).await.err().filter(is_disk_fault);
        let had_failed = self.has_failed_probe.swap(fault.is_some(), Relaxed);
        if let Some(error) = fault.filter(|_| !had_failed) {
            tracing::error!(dir = %dir.display(), %error, "can't write to state_dir");
        }
    }
}

fn is_hanging(disk: &dyn Disk) -> bool {
    disk.stalled_for() > HANG_TIMEOUT
}

/// Returns whether an error suggests a failing disk. A lack of space, memory or file descriptors does not.
fn is_disk_fault(error: &StateError) -> bool {
    let StateError::Io(cause) = error else { return false };
    !error.is_disk_full() && !matches!(cause.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
}

async fn run_unless_hanging<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    if is_hanging(disk) {
        return Err(StateError::DiskDown);
    }

    let (done, mut result) = oneshot::channel();
    disk.spawn(Box::new(move || drop(done.send(work()))));
    while !is_hanging(disk) {
        if let Ok(result) = tokio::time::timeout(HANG_TIMEOUT / 10, &mut result).await {
            return result.map_err(io::Error::other)?;
        }
    }
    Err(StateError::DiskDown)
}
