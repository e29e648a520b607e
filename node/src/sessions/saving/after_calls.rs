//! Saves the state of a session's server after its calls.

use super::progress::{Saved, Saving};
use super::saver::StateSaver;
use super::server_state;
use crate::sessions::table::live::Live;
use crate::shared::Backoff;
use proto::core::routing::OnLoss;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// A server may go on writing for a moment after it has answered.
const QUIET: Duration = Duration::from_millis(50);
/// Saving takes a tenth of the time at most: a folder may be long, and change with each call.
const PAUSE_FACTOR: u32 = 9;
/// Between two saves of a session with one call after the other.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Between attempts, while the server writes to its folder.
const AGAIN_MIN: Duration = Duration::from_millis(200);
const AGAIN_MAX: Duration = Duration::from_secs(30);

impl StateSaver {
    /// Saves the state of a session's server after each of its calls, for as long as the session has this server.
    pub(in crate::sessions) fn save_after_calls(self: &Arc<Self>, live: &Arc<Live>) {
        let Some(place) = live.place.as_ref() else { return };
        if place.folder().is_none() && server_state::way(place).is_none() {
            return;
        }
        let mut calls = live.renewal().saving.get_or_init(Saving::default).ended.subscribe();
        let (saver, live) = (Arc::downgrade(self), Arc::downgrade(live));
        tokio::spawn(async move {
            let mut backoff = Backoff::new(AGAIN_MIN, AGAIN_MAX);
            while calls.changed().await.is_ok() {
                sleep(QUIET).await;
                let (Some(saver), Some(live)) = (saver.upgrade(), live.upgrade()) else { return };
                let asked_for = saver.save_asked(&live).await;
                let copied_in = saver.save_files(&live).await;
                drop((saver, live));
                if let Some(time) = copied_in {
                    backoff = Backoff::new(AGAIN_MIN, AGAIN_MAX);
                    sleep(((asked_for + time) * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
                } else {
                    calls.mark_changed();
                    sleep(backoff.next_pause()).await;
                }
            }
        });
    }

    /// Saves what the server itself gives out, and says how long it took for that.
    async fn save_asked(&self, live: &Live) -> Duration {
        let Some(saving) = live.renewal().saving.get() else { return Duration::ZERO };
        // During a call many servers answer nothing else. Its end is told, too.
        if saving.is_saved() || live.calls() > 0 {
            return Duration::ZERO;
        }
        let ended = *saving.ended.borrow();
        let began = Instant::now();
        let saved = self.save_server_state(live).await;
        let time = began.elapsed();
        if saved != Saved::Not {
            saving.saved.store(ended, Ordering::Relaxed);
            saving.is_refused.store(false, Ordering::Relaxed);
        }
        self.note_saved(live, saved).await;
        if live.place.as_ref().is_some_and(|place| server_state::way(place).is_some()) {
            sleep(QUIET).await; // it may have written a file for that
        }
        time
    }

    /// Copies the server's folder, and says how long that took. `None` if it is to be tried again.
    async fn save_files(&self, live: &Live) -> Option<Duration> {
        // Where sessions end with their owner, nobody could go on with a copy.
        let is_kept = live.route().on_loss == OnLoss::Reinitialize;
        let Some(folder) = live.renewal().folder.get().filter(|_| is_kept) else {
            return Some(Duration::ZERO);
        };
        let began = Instant::now();
        let saved = self.copy_folder(live.nonce, folder).await;
        let time = began.elapsed();
        self.note_saved(live, saved).await;
        (saved != Saved::Not).then_some(time)
    }

    async fn note_saved(&self, live: &Live, saved: Saved) {
        if saved == Saved::Now {
            self.replicator.copied_to_all(live.nonce).await;
            self.count_state("saved");
        }
    }
}
