//! Has idle servers put to sleep, without waiting for the locks that this takes.

use crate::Permits;
use crate::timers::RELIEF_TIMEOUT;
use ringway_runtime::MutexExt;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::sync::mpsc;

/// A handle to the task that calls [`Permits::relieve`].
pub(super) struct Relief {
    requests: mpsc::Sender<()>,
    /// When the last attempt began, if it found no server on its way out.
    failed_at: Arc<Mutex<Option<Instant>>>,
}

impl Relief {
    pub(super) fn spawn(permits: Arc<Permits>) -> Self {
        let (requests, mut pending) = mpsc::channel(1);
        let relief = Self { requests, failed_at: Arc::default() };
        let failed_at = relief.failed_at.clone();
        ringway_runtime::spawn(async move {
            while pending.recv().await.is_some() {
                let began = Instant::now();
                let is_coming = permits.relieve();
                *failed_at.locked() = (!is_coming).then_some(began);
            }
        });
        relief
    }

    pub(super) fn request(&self) {
        let _ = self.requests.try_send(()); // one pending request is enough
    }

    /// Returns whether idle servers may yet make room for servers that are paused since the given time.
    pub(super) fn is_expected(&self, paused_since: Option<Instant>) -> bool {
        paused_since
            .is_none_or(|since| *self.failed_at.locked() < Some(since) && since.elapsed() <= RELIEF_TIMEOUT)
    }
}
