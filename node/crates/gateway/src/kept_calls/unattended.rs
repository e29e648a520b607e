//! Counts the buffers that a call holds outside its log while it runs without a reader.

use super::log::{Abandonment, ResponseLog};
use super::store::Purpose;
use super::{CallKey, KeptCalls, User};
use ringway_cluster::STREAM_WINDOW;
use ringway_runtime::MutexExt;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// The memory of a call's task, request and connection to its server.
pub(super) const CALL_SIZE: usize = 32 * 1024;

/// Memory that is counted until this is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    calls: Arc<KeptCalls>,
    user: User,
    size: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.calls.store.locked().resize(self.user, self.size, 0);
    }
}

pub(super) struct UnattendedCall {
    pub(super) calls: Arc<KeptCalls>,
    pub(super) key: CallKey,
    pub(super) user: User,
    pub(super) log: Arc<ResponseLog>,
    pub(super) is_at_entry: bool,
}

impl UnattendedCall {
    /// Completes when no reader is expected any more. The memory is reserved once, since a reader at another node comes
    /// and goes with each part.
    pub(super) async fn wait_until_abandoned(
        self,
        reservation: &OnceLock<Reservation>,
        expires_at: Option<Instant>,
    ) -> Abandonment {
        if reservation.get().is_none() {
            let Some(left_at) = self.log.wait_until_unattended().await else { return Abandonment::Released };
            match self.find_room(left_at).await {
                Ok(reserved) => _ = reservation.set(reserved),
                Err(why) => return why,
            }
        }
        self.log.wait_until_abandoned(expires_at).await
    }

    async fn find_room(&self, left_at: Instant) -> Result<Reservation, Abandonment> {
        // An entry node may have forwarded the call, and can't keep the hop from filling its window.
        if self.is_at_entry {
            if let Some(reserved) = self.reserve(CALL_SIZE + STREAM_WINDOW as usize, Purpose::Hop) {
                return Ok(reserved);
            }
            if self.calls.is_kept_elsewhere(self.key).await && self.log.clear_if_unattended(left_at) {
                return Err(Abandonment::Delegated);
            }
        }
        self.reserve(CALL_SIZE, Purpose::Survival).ok_or_else(|| {
            tracing::warn!("too many calls have lost their client; this one is not kept");
            Abandonment::Unattended
        })
    }

    fn reserve(&self, size: usize, purpose: Purpose) -> Option<Reservation> {
        let mut store = self.calls.store.locked();
        if store.room(self.user, purpose) < size {
            return None;
        }
        store.resize(self.user, 0, size);
        Some(Reservation { calls: self.calls.clone(), user: self.user, size })
    }
}
