//! Wakes sleeping sessions whose clients only listen, with the room and CPU that calls leave.

use super::SessionRecovery;
use super::search::Prober;
use crate::routed_request::RoutedRequest;
use crate::sessions::recovery_state::SleepCause;
use crate::sessions::table::live::LiveSession;
use crate::timers::{ROOM_POLL, WAKE_PAUSE_MAX};
use ringway_decisions::link::Observation;
use ringway_http::headers::Headers;
use ringway_runtime::{Backoff, MutexExt, cores};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

/// Concurrent wakes of a route for each core: as many as the permits allow on a busy CPU.
const WAKES_PER_CORE: usize = 2;

impl SessionRecovery {
    /// Tries to start a sleeping session's server until the handle is dropped, unless the session sleeps by choice.
    pub(in crate::sessions) fn wake_for_listener(
        self: &Arc<Self>,
        live: &Arc<LiveSession>,
        request: &RoutedRequest,
    ) -> Option<AbortOnDropHandle<()>> {
        let cause = live.recovery().sleep_cause().filter(|cause| *cause != SleepCause::Unneeded)?;
        if cause == SleepCause::Evicted && live.recovery().is_unattended.load(Ordering::Relaxed) {
            return None;
        }
        let prober =
            Prober { is_for_listener: true, ..Prober::new(&self.deps.backends, live.route(), request) };
        Some(AbortOnDropHandle::new(ringway_runtime::spawn(self.clone().wake(live.clone(), cause, prober))))
    }

    /// Starts the server of a session that was put to sleep for balance, so that its next call does not wait. A server
    /// that takes values from its client's headers starts with the next request instead.
    pub(in crate::sessions) fn wake_after_move(self: &Arc<Self>, live: Arc<LiveSession>, headers: Headers) {
        let (recovery, route) = (self.clone(), live.route());
        if route.command().is_some_and(|command| command.depends_on_caller()) {
            return;
        }
        let prober =
            Prober { is_for_listener: true, ..Prober::with_headers(&self.deps.backends, route, headers) };
        ringway_runtime::spawn(async move {
            Box::pin(recovery.repair(&live, &prober, Observation::Asleep, false)).await;
        });
    }

    async fn wake(self: Arc<Self>, live: Arc<LiveSession>, cause: SleepCause, mut prober: Prober) {
        let new_queue = || Arc::new(Semaphore::new(cores::count() * WAKES_PER_CORE));
        let queue = self.waking.locked().entry(prober.route.id).or_insert_with(new_queue).clone();
        let mut backoff = Backoff::new(ROOM_POLL, WAKE_PAUSE_MAX);
        for round in 1u64.. {
            let turn = queue.acquire().await;
            if !self.deps.table.is_current(&live) || live.recovery().is_leaving.load(Ordering::Relaxed) {
                return;
            }

            prober.route = live.route();
            // A hub that already runs needs no room, which only an attempt shows.
            let has_hub = prober.route.command().is_some_and(|command| command.state.outlives_sessions());
            let may_start = (has_hub && round.is_power_of_two())
                || self.deps.host.placement().has_spare_room(prober.route.id);
            // An evicted session must not take back the place that it has left to a new session.
            let pause =
                if may_start && (cause != SleepCause::Evicted || self.admission.has_room(&prober.route)) {
                    Box::pin(self.repair(&live, &prober, Observation::Asleep, false)).await;
                    backoff.next_delay()
                } else {
                    ROOM_POLL
                };
            drop(turn);
            sleep(pause).await;
        }
    }
}
