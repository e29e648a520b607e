//! Stores a session's record with its state, so that the session survives a restart of all nodes.

use crate::backends::Backends;
use crate::sessions::deps::SessionDeps;
use crate::sessions::table::SessionTable;
use crate::sessions::table::live::LiveSession;
use crate::timers::{STATE_CLOSE_WAIT, STATE_END_RETRY_MAX, STATE_END_WAIT, STATE_SYNC_EVERY};
use proto::id::Nonce;
use proto::wire::{GoneReason, Reason, Record, Refusal, StateContent, StateLabel, StateRef};
use ringway_host::Host;
use ringway_runtime::periodic;
use ringway_state::{Manifest, OpenMode, StateError, States, Volume, handover};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const CONCURRENT_MAX: usize = 32;
/// Limit on attempts to clean up an ended session's state, which span about an hour. After that, the state stays until
/// its retention expires.
const END_ATTEMPTS: usize = 120;

#[derive(Debug)]
pub struct StateSaver {
    table: Arc<SessionTable>,
    backends: Arc<Backends>,
    host: Arc<Host>,
    states: Arc<States>,
    permits: Semaphore,
}

impl StateSaver {
    pub(in crate::sessions) fn new(deps: &SessionDeps) -> Arc<Self> {
        Arc::new(Self {
            table: deps.table.clone(),
            backends: deps.backends.clone(),
            host: deps.host.clone(),
            states: deps.states.clone(),
            permits: Semaphore::new(CONCURRENT_MAX),
        })
    }

    /// Binds a new state to the session. The state is not saved before that.
    pub(in crate::sessions) async fn bind(
        &self,
        record: &Record,
        state: Option<&StateRef>,
    ) -> Result<(), Refusal> {
        let Some(state) = state else { return Ok(()) };
        let stored = Box::pin(self.store_record(record, state, |label| OpenMode::New(label))).await;
        check_record_stored(state, stored)
    }

    /// Like [`Self::bind`], for a session's later server, whose state other nodes may hold.
    pub(in crate::sessions) async fn rebind(&self, record: &Record, state: &StateRef) -> Result<(), Refusal> {
        match Box::pin(self.store_record(record, state, |label| OpenMode::OrCreate(label))).await {
            // The server runs at another node, from a state that already contains the record.
            Err(StateError::DiskDown) if record.state().is_some_and(|bound| bound.id == state.id) => Ok(()),
            stored => check_record_stored(state, stored),
        }
    }

    /// Returns whether `state` holds only the session's record, and this node has recently stored it. [`Self::sync`] stores
    /// later changes of the record.
    pub(in crate::sessions) fn has_stored(&self, record: &Record, state: &StateRef) -> bool {
        let is_bound = record.state().is_some_and(|bound| bound.id == state.id);
        let route = self.backends.route_path(record.birth.route);
        let head = self.states.holder().fresh_head(state.id);
        is_bound
            && state.content == StateContent::RecordOnly
            && head.is_some_and(|head| head.label.content == state.content && Some(head.label.route) == route)
    }

    async fn store_record(
        &self,
        record: &Record,
        state: &StateRef,
        open_mode: fn(&StateLabel) -> OpenMode<'_>,
    ) -> Result<(), StateError> {
        let route = self.backends.route_path(record.birth.route).unwrap_or_default();
        ringway_host::store_record(&self.states, route, record, state, open_mode).await
    }

    /// Returns the state from which the session's next server continues.
    pub(in crate::sessions) async fn state_of(
        &self,
        live: &LiveSession,
    ) -> Result<Option<StateRef>, Refusal> {
        let record = self.table.record(live.nonce).ok_or_else(|| state_unavailable(&StateError::Fenced))?;
        match record.state() {
            // The former owner may have died before its standbys learnt of the state.
            None if live.is_unconfirmed() && (live.route().keeps_state() || record.birth.exports_state()) => {
                Ok(self.find(live.nonce, true).await?.and_then(|stored| stored.state()))
            }
            state => Ok(state),
        }
    }

    /// Loads the record of a session that no node has in memory. If `is_expected`, waits for absent nodes.
    pub(in crate::sessions) async fn find(
        &self,
        nonce: Nonce,
        is_expected: bool,
    ) -> Result<Option<Record>, Refusal> {
        let finding = async {
            let found = self.states.find(nonce).await;
            let id = if is_expected { found? } else { found.unwrap_or_default() };
            let volume = self.states.open(id.ok_or(StateError::NotFound)?.0, OpenMode::Existing).await?;
            volume.draft().await.manifest().await
        };
        match Box::pin(finding).await {
            Ok(manifest) => Ok(manifest.record.as_deref().and_then(Record::from_stored)),
            Err(StateError::NotFound) => Ok(None),
            Err(error) => Err(state_unavailable(&error)),
        }
    }

    /// Syncs the stored records periodically. Never returns.
    pub async fn run(self: Arc<Self>) {
        loop {
            periodic::sleep(STATE_SYNC_EVERY).await;
            self.sync().await;
        }
    }

    /// Brings the stored records up to date.
    async fn sync(self: &Arc<Self>) {
        self.finish_ended().await;
        if !self.backends.served_routes().iter().any(|route| route.command().is_some()) {
            return self.states.holder().set_in_use(Default::default());
        }

        let records = self.table.records_with_state().await;
        self.states
            .holder()
            .set_in_use(records.iter().filter_map(|record| Some(record.state()?.id)).collect());
        let is_due = |record: &Arc<Record>| {
            record.state().is_some_and(|state| state.settings != record.settings_digest())
        };
        let due = records.into_iter().filter(is_due);
        let mut syncing: JoinSet<_> =
            due.map(|record| self.clone().sync_session_record(record.nonce)).collect();
        while syncing.join_next().await.is_some() {}
    }

    async fn sync_session_record(self: Arc<Self>, nonce: Nonce) -> Result<(), StateError> {
        let _permit = self.permits.acquire().await;
        let record = self.table.record(nonce).ok_or(StateError::Fenced)?;
        let settings = record.settings_digest();
        if let Some(state) = record.state().filter(|state| state.settings != settings) {
            match self.store_record(&record, &state, |_| OpenMode::Existing).await {
                Ok(()) | Err(StateError::NotFound) => {}
                Err(error) => return Err(error),
            }
            self.table.change(nonce, |record| {
                if let Some(state) = record.state() {
                    record.set_state(&StateRef { settings, ..state });
                }
            });
        }
        Ok(())
    }

    /// Deletes the state of a session that has ended. After a failure, [`Self::finish_ended`] keeps trying.
    pub(in crate::sessions) async fn delete(&self, state: &StateRef) -> Result<(), Refusal> {
        self.close(state, GoneReason::Deleted).await.map_err(|error| {
            tracing::warn!(state = %state.id, %error, "can't confirm that an ended session's saved state was deleted");
            Refusal::maybe_run(Reason::StateUnavailable(error.to_failure()))
        })
    }

    async fn close(&self, state: &StateRef, why: GoneReason) -> Result<(), StateError> {
        if why == GoneReason::Deleted {
            return Box::pin(ringway_host::delete_session(&self.states, state.id)).await;
        }
        match self.states.open(state.id, OpenMode::Existing).await {
            Err(StateError::NotFound) => Ok(()),
            volume => start_retention(&*volume?).await,
        }
    }

    /// Deletes the state of sessions that their clients ended, and starts the retention period of other ended ones.
    pub(in crate::sessions) async fn finish_ended(self: &Arc<Self>) {
        let ended = self.table.take_ended_states().into_iter();
        let mut ending: JoinSet<_> = ended.map(|(state, why)| self.clone().finish(state, why)).collect();
        let _ = timeout(STATE_END_WAIT, async { while ending.join_next().await.is_some() {} }).await;
        ending.detach_all();
    }

    async fn finish(self: Arc<Self>, state: StateRef, why: GoneReason) {
        let mut backoff = ringway_runtime::Backoff::new(STATE_SYNC_EVERY, STATE_END_RETRY_MAX);
        for _ in 0..END_ATTEMPTS {
            let permit = self.permits.acquire().await;
            let Err(error) = self.close(&state, why).await else { return };
            drop(permit);
            tracing::info!(state = %state.id, %error, "can't record the end of a session in its state");
            sleep(backoff.next_delay()).await;
        }
    }

    /// Stops the servers of a draining node's idle sessions, so that the sessions can be handed over.
    pub(in crate::sessions) fn stop_idle_servers(self: &Arc<Self>) {
        for live in self.table.mark_leaving() {
            ringway_runtime::spawn(self.clone().prepare_handover(live));
        }
    }

    async fn prepare_handover(self: Arc<Self>, live: Arc<LiveSession>) {
        let Some(detached) = self.table.disconnect_leaving(&live) else {
            return live.recovery().is_leaving.store(false, Ordering::Relaxed); // a call arrived first
        };
        if let Some(to_delete) = live.delete_request() {
            self.backends.delete_session(to_delete).await;
        }
        if let Some(state) = self.table.record(live.nonce).and_then(|record| record.state()) {
            let _ = timeout(STATE_CLOSE_WAIT, self.states.wait_closed(state.id)).await;
        }
        let _ = self.sync_session_record(live.nonce).await;
        detached.recovery().is_settled.store(true, Ordering::Relaxed);
    }

    /// Saves all remaining state, as the last step of a drain.
    pub async fn drain(self: &Arc<Self>) {
        self.sync().await;
        self.host.hubs.wait_drained().await;
        handover::finish(&self.states).await;
    }
}

/// Removes an ended session's record from its state. A state without data is deleted at once.
async fn start_retention(volume: &Volume) -> Result<(), StateError> {
    let _turn = volume.lock_exclusive().await;
    let mut draft = volume.draft().await;
    if draft.head.changes == 0 || draft.head.label.content == StateContent::RecordOnly {
        return draft.delete().await;
    }
    draft.touch();
    let manifest = Manifest { record: None, ..draft.manifest().await? };
    draft.save(manifest).await
}

fn check_record_stored(state: &StateRef, stored: Result<(), StateError>) -> Result<(), Refusal> {
    match stored {
        // Ignore a failed disk here: the caller's state is at another node, and this record matters only if all nodes
        // restart.
        Err(StateError::DiskDown) if state.content == StateContent::RecordOnly => Ok(()),
        stored => stored.map_err(|error| state_unavailable(&error)),
    }
}

fn state_unavailable(error: &StateError) -> Refusal {
    tracing::warn!(%error, "the state of a session is unavailable");
    error.to_refusal()
}
