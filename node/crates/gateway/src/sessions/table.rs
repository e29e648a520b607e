//! The sessions that this node owns, and the records that it holds as a standby: the record store plus each
//! session's runtime state.

mod drain;
pub(crate) mod in_use;
pub(super) mod list;
pub(crate) mod live;
mod live_sessions;
pub(super) mod members;
mod sleep;
mod state;
mod takeover;
mod usage;

use super::table::live::{LiveSession, SessionGuard, now_ms};
use crate::backends::upstream_session::{UpstreamSession, invalidate_address};
use crate::timers::{BATCH_PAUSE, IDLE_AFTER};
use ringway_runtime::MutexExt;

use bytes::Bytes;
use live_sessions::{CheckKey, LiveSessions};
use proto::id::{NodeRef, Nonce, RouteId};
use proto::wire::{GoneReason, MemoryLoss, Record, RecordUpdate, SessionOrigin, StateRef};
use ringway_config::{Route, ServedRoutes};
use ringway_decisions::lease::LeaseRules;
use ringway_decisions::records::{RecordStore, SessionHolding};
use ringway_log::SESSION;
use ringway_metrics::Metrics;
use ringway_os::clock;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

/// Delay in ms after which the unconfirmed copies of a new session are resent.
const RESEND_AFTER_MS: u64 = 250;
/// Sessions or copies checked per lock acquisition. Each takes under a microsecond, or longer if it ends.
const BATCH_LEN: usize = 512;

/// The sessions that a draining node still has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemainingSessions {
    /// Sessions that have work in progress, or whose state is being saved.
    pub busy: usize,
    /// All sessions, including handovers that are not confirmed yet.
    pub all: usize,
}

/// What the copies of an ended owner's records are worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sessions) enum Copies {
    Current,
    /// The owner may have been cut off, and have served its own clients until its lease ended.
    MayBeStale,
}

/// The progress of taking over sessions after verdicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sessions) enum TakeoverStep {
    More,
    /// All sessions of this node have been taken over, with their count.
    TakenOver(NodeRef, usize),
    Done,
}

/// What happens to a session at its idle timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    End,
    /// The session may be in use at another node. Its next request rebuilds it from its id.
    Forget,
    Keep,
}

#[derive(Debug)]
pub(super) struct SessionTable {
    entries: Mutex<TableEntries>,
    /// Notified when there are records to send.
    changed: Notify,
    pub(super) drain: drain::DrainState,
    metrics: Arc<Metrics>,
}

#[derive(Debug)]
struct TableEntries {
    records: RecordStore,
    live: LiveSessions,
    /// Number of sessions taken over from each dead node, until it is reported.
    taken_over: HashMap<NodeRef, usize>,
    /// The ended owners whose [`Copies`] may be stale, until their sessions are taken over.
    silent_owners: BTreeSet<NodeRef>,
    /// The time and result of the last count of busy sessions.
    busy: (u64, usize),
    /// Sessions whose new calls wait for their handover.
    awaited: BTreeSet<Nonce>,
    /// The first recipient and the idle time of each session that was unused at its handover.
    handed_over_idle: HashMap<Nonce, (NodeRef, u64)>,
    /// The states of ended sessions, until the saver collects them.
    ended_states: Vec<(StateRef, GoneReason)>,
    ended_members: Option<mpsc::UnboundedSender<members::EndedMembers>>,
}

impl SessionTable {
    /// Creates a table that keeps `count` equal to its number of live sessions.
    pub(super) fn new(me: NodeRef, count: &Arc<AtomicU32>, metrics: &Arc<Metrics>) -> Self {
        let entries = Mutex::new(TableEntries {
            records: RecordStore::new(me, LeaseRules::ALL),
            live: LiveSessions::with_counter(count.clone()),
            taken_over: HashMap::new(),
            silent_owners: BTreeSet::new(),
            busy: (0, 0),
            awaited: BTreeSet::new(),
            handed_over_idle: HashMap::new(),
            ended_states: Vec::new(),
            ended_members: None,
        });
        Self { entries, changed: Notify::new(), drain: drain::DrainState::new(), metrics: metrics.clone() }
    }

    pub(super) fn holding(&self, nonce: Nonce) -> SessionHolding {
        self.entries.locked().holding(nonce)
    }

    /// Returns the numbers of active and of idle sessions.
    pub(super) fn session_counts(&self) -> (usize, usize) {
        let entries = self.entries.locked();
        let idle = entries.live.idle();
        (entries.live.len() - idle, idle)
    }

    /// Retains the routes that have no session here. Retains none unless the table reflects the verdicts with `digest`.
    pub(super) fn retain_unused_routes(&self, routes: &mut Vec<RouteId>, digest: u64) {
        let TableEntries { records, live, .. } = &*self.entries.locked();
        routes.retain(|route| {
            records.digest() == digest
                && !live.has_route(*route)
                && records.unclaimed().all(|record| record.birth.route != *route)
        });
    }

    pub(super) fn record(&self, nonce: Nonce) -> Option<Arc<Record>> {
        self.entries.locked().records.record(nonce)
    }

    /// Adds a session that was opened on this node, and marks it as in use.
    pub(super) fn insert(
        &self,
        record: Record,
        route: Arc<Route>,
        upstream: UpstreamSession,
    ) -> SessionGuard {
        let mut entries = self.entries.locked();
        let recovery = upstream.is_bridged().then(Box::default);
        let Record { nonce, renewals, .. } = record;
        let path_below = record.birth.path_below().map(Arc::new);
        let live = Arc::new(LiveSession::new(
            nonce,
            renewals,
            SessionOrigin::Born,
            route,
            path_below,
            Some(upstream),
            recovery,
        ));
        live.confirm();
        live.begin_unused();
        // The caller sends the first copies to the standbys. Unconfirmed copies are resent after this delay.
        entries.records.insert_owned(record, clock::now() + RESEND_AFTER_MS);
        entries.live.insert(live.clone());
        SessionGuard::new(live, false)
    }

    /// Adds a recovered session, unless it is already present or this node is no longer the incarnation `owner`.
    pub(super) fn insert_if_unknown(
        &self,
        owner: NodeRef,
        record: Record,
        route: Arc<Route>,
        upstream: Option<UpstreamSession>,
    ) {
        let mut entries = self.entries.locked();
        // Also covers a session that this node inherited before it had the route.
        if entries.records.me() == owner && entries.holding(record.nonce) == SessionHolding::Unknown {
            let origin = if record.epoch == 1 { SessionOrigin::Born } else { SessionOrigin::Revived };
            let live = self.new_inherited_session(&record, origin, route, upstream);
            entries.records.insert_owned(record, clock::now());
            entries.live.insert(live);
        }
    }

    pub(super) fn acquire(&self, nonce: Nonce, is_stream: bool) -> Option<SessionGuard> {
        // Counted under the lock, which handovers also hold.
        let mut entries = self.entries.locked();
        let live = entries.live.mark_active(nonce, now_ms)?;
        Some(SessionGuard::new(live, is_stream))
    }

    /// Switches a session to a new upstream session. Requests in flight at the old one end. The client must be told of
    /// `loss` if it has used the old one.
    pub(super) fn replace_upstream(
        &self,
        live: &LiveSession,
        upstream: UpstreamSession,
        list_changes: Option<Bytes>,
        loss: Option<MemoryLoss>,
        change: impl FnOnce(&mut Record),
    ) -> Option<Arc<LiveSession>> {
        let renewed = self.successor(live, Some(upstream), live.renewals + 1, list_changes);
        renewed.begin_unused();
        self.replace(&mut self.entries.locked(), live, renewed.clone(), |record| {
            renewed.write_upstream_to(record);
            record.renewals += 1;
            change(record);
            usage::carry_over(live, &renewed, loss, record);
        })
    }

    /// Switches a session to another address of the same upstream session.
    pub(super) fn move_to(&self, live: &LiveSession, upstream: UpstreamSession) -> Option<Arc<LiveSession>> {
        let moved = self.successor(live, Some(upstream), live.renewals, None);
        let change = |record: &mut Record| moved.write_upstream_to(record);
        self.replace(&mut self.entries.locked(), live, moved.clone(), change)
    }

    /// Visits all sessions, in batches so that requests get the lock in between. A rescheduled session may be visited
    /// again.
    async fn visit_all(&self, mut visit: impl FnMut(&mut TableEntries, Arc<LiveSession>)) {
        let mut after = None;
        loop {
            {
                let mut entries = self.entries.locked();
                for _ in 0..BATCH_LEN {
                    let Some((cursor, live)) = entries.live.next_due(after, u64::MAX) else { return };
                    after = Some(cursor);
                    visit(&mut entries, live);
                }
            }
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }

    /// Applies a new configuration's route settings to the sessions.
    pub(super) async fn reroute(&self, served: &ServedRoutes) {
        self.visit_all(|entries, live| {
            let before = live.route();
            if let Some(route) = served.by_id(before.id).filter(|route| !Arc::ptr_eq(route, &before)) {
                live.route.store(route.clone());
                self.reschedule(entries, &live, now_ms()); // the new idle timeout may be shorter
            }
        })
        .await;
    }

    /// Detaches the sessions that have no calls and match `filter`. Their records still name the upstream sessions.
    pub(super) async fn detach(&self, filter: impl Fn(&LiveSession) -> bool) {
        self.visit_all(|entries, live| {
            if live.calls.load(Ordering::Acquire) == 0 && filter(&live) {
                let detached = self.detached(&live);
                self.replace(entries, &live, detached, |record| {
                    // Invalidate an abandoned address in the record, since the session's next owner may not know that
                    // it was abandoned.
                    if live.replica().is_some_and(|replica| replica.is_abandoned()) {
                        invalidate_address(record);
                    }
                });
                live.readers().end();
            }
        })
        .await;
    }

    /// Builds a copy of a session without an upstream session. Its idle time continues, unless it has an open stream.
    fn detached(&self, live: &LiveSession) -> Arc<LiveSession> {
        let detached = self.successor(live, None, live.renewals, None);
        if self.is_idle(live, Duration::ZERO) {
            detached.last_used_ms.store(live.last_used_ms.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        detached
    }

    /// Builds a copy of a session with another upstream session, for [`Self::replace`].
    fn successor(
        &self,
        live: &LiveSession,
        upstream: Option<UpstreamSession>,
        renewals: u32,
        list_changes: Option<Bytes>,
    ) -> Arc<LiveSession> {
        let recovery = if renewals == live.renewals {
            live.recovery().relocated()
        } else {
            live.recovery().successor(list_changes)
        };

        let LiveSession { nonce, origin, .. } = *live;
        let recovery = Some(Box::new(recovery));
        let mut renewed = LiveSession::new(
            nonce,
            renewals,
            origin,
            live.route(),
            live.path_below.clone(),
            upstream,
            recovery,
        );
        renewed.protocol = live.protocol.clone();
        renewed.called_s = live.called_s.load(Ordering::Relaxed).into();
        renewed.outbox = live.outbox.clone();
        renewed.client_permit = live.client_permit.clone();
        renewed.may_be_proxied = live.may_be_proxied.load(Ordering::Relaxed).into();
        renewed.record_credentials(&live.client_headers());
        Arc::new(renewed)
    }

    fn replace(
        &self,
        entries: &mut TableEntries,
        live: &LiveSession,
        renewed: Arc<LiveSession>,
        change: impl FnOnce(&mut Record),
    ) -> Option<Arc<LiveSession>> {
        // The session may have been handed over, ended or recovered meanwhile.
        if !entries.is_current(live) {
            return None;
        }
        if renewed.renewals == live.renewals {
            renewed.is_unused.store(live.is_unused.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        entries.live.insert(renewed.clone());
        live.release_counts();
        if live.is_asleep() {
            live.readers().end(); // they were waiting for a server, which now exists
        } else if let Some(readers) = live.readers.get() {
            readers.end_silence();
        }
        entries.records.update(live.nonce, change, clock::now());
        self.changed.notify_one();
        Some(renewed)
    }

    pub(super) fn change(&self, nonce: Nonce, change: impl FnOnce(&mut Record)) {
        self.entries.locked().records.update(nonce, change, clock::now());
        self.changed.notify_one();
    }

    /// Changes a session's record, unless `live` has been replaced and the change is stale.
    pub(super) fn change_if_current(&self, live: &LiveSession, change: impl FnOnce(&mut Record)) {
        let mut entries = self.entries.locked();
        if entries.is_current(live) {
            entries.records.update(live.nonce, change, clock::now());
            self.changed.notify_one();
        }
    }

    /// Waits until there are records to send.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Ends a session and counts it in the metrics. Returns it if it was live on this node.
    pub(super) fn end(&self, nonce: Nonce, why: GoneReason) -> Option<Arc<LiveSession>> {
        let ended = self.entries.locked().end(nonce, why)?;
        self.metrics.count_session_end(why.word());
        tracing::debug!(target: SESSION, why = why.word(), "session ended");
        Some(ended)
    }

    /// Drops a session without ending it.
    pub(super) fn release(&self, nonce: Nonce) {
        self.entries.locked().release(nonce);
    }

    /// Releases the sessions that are idle, or for which `keep` is false.
    pub(super) async fn retain_used(&self, mut keep: impl FnMut(&Record) -> bool) {
        self.visit_all(|entries, live| {
            let record = entries.records.record(live.nonce);
            if self.is_idle(&live, live.route.load().idle_timeout)
                || !record.is_some_and(|record| keep(&record))
            {
                entries.release(live.nonce);
            }
        })
        .await;
    }

    /// Ends a session whose client never received its id.
    pub(super) fn discard(&self, nonce: Nonce) {
        self.entries.locked().end(nonce, GoneReason::LostOwner);
    }

    /// Returns whether `live` is still the session's current entry.
    pub(super) fn is_current(&self, live: &LiveSession) -> bool {
        self.entries.locked().is_current(live)
    }

    /// Handles one batch of sessions that exceed their idle timeout, starting after the cursor `after`. Returns the sessions
    /// that have ended, and the cursor if there may be more.
    pub(super) fn expire(
        &self,
        mut after: Option<CheckKey>,
        expiry: impl Fn(&LiveSession) -> Expiry,
    ) -> (Vec<Arc<LiveSession>>, Option<CheckKey>) {
        let mut entries = self.entries.locked();
        let now_ms = now_ms();
        let mut expired = Vec::new();
        for _ in 0..BATCH_LEN {
            let Some((cursor, live)) = entries.live.next_due(after, now_ms) else { return (expired, None) };
            after = Some(cursor);
            if self.drain.may_proxy_calls_of(&live) {
                live.last_used_ms.store(now_ms, Ordering::Relaxed);
            } else if self.is_idle(&live, live.route.load().idle_timeout) {
                match expiry(&live) {
                    Expiry::End => expired.extend(entries.end(live.nonce, GoneReason::Expired)),
                    Expiry::Forget => {
                        entries.release(live.nonce);
                        self.metrics.count_session_end(GoneReason::Expired.word());
                    }
                    Expiry::Keep => {}
                }
                continue;
            } else if self.is_idle(&live, IDLE_AFTER) {
                live.may_be_proxied.store(false, Ordering::Relaxed); // later drains don't concern this session
            }
            self.reschedule(&mut entries, &live, now_ms);
        }
        (expired, after)
    }

    /// Schedules the next idle check of a session that has not expired.
    fn reschedule(&self, entries: &mut TableEntries, live: &LiveSession, now_ms: u64) {
        let is_busy = !self.is_idle(live, Duration::ZERO);
        let last_used_ms = if is_busy { now_ms } else { live.last_used_ms.load(Ordering::Relaxed) };
        entries.live.reschedule(live, self.is_idle(live, IDLE_AFTER), last_used_ms);
    }

    /// Drops one batch of expired standby copies. Returns whether there may be more.
    pub(super) fn expire_copies(&self) -> bool {
        self.entries.locked().records.expire_copies(clock::now(), BATCH_LEN)
    }

    /// Stores an item from an owner. Returns the session if it was live on this node and the item ended it.
    pub(super) fn store_item(
        &self,
        from: NodeRef,
        to: NodeRef,
        item: &RecordUpdate,
    ) -> Option<Arc<LiveSession>> {
        let mut entries = self.entries.locked();
        let now = clock::now();
        entries.records.store_item(from, to, item, now);
        if entries.records.is_due(now) {
            self.changed.notify_one(); // this node has something newer to send back
        }
        match item {
            RecordUpdate::Ended { nonce, .. } => entries.forget(*nonce),
            RecordUpdate::Live(_) | RecordUpdate::Elsewhere { .. } => None,
        }
    }

    /// Runs `f` on the record store, with the current time.
    pub(super) fn records<T>(&self, f: impl FnOnce(&mut RecordStore, u64) -> T) -> T {
        f(&mut self.entries.locked().records, clock::now())
    }

    pub(super) fn find_record(&self, nonce: Nonce) -> Option<RecordUpdate> {
        let entries = self.entries.locked();
        let own = entries.records.record(nonce).map(RecordUpdate::Live);
        own.or_else(|| entries.records.best_known_record(nonce))
    }

    fn is_idle(&self, live: &LiveSession, after: Duration) -> bool {
        let busy = live.calls.load(Ordering::Acquire) + live.streams.load(Ordering::Acquire) > 0;
        // An HTTP+SSE client's stream may have begun before its upstream session.
        let is_read = live.outbox.get().is_some_and(|outbox| outbox.has_reader());
        !busy && !is_read && self.idle_for(live) >= after
    }

    fn idle_for(&self, live: &LiveSession) -> Duration {
        let last_used = Duration::from_millis(live.last_used_ms.load(Ordering::Relaxed));
        Duration::from_millis(now_ms()).saturating_sub(last_used)
    }
}

impl TableEntries {
    fn is_current(&self, live: &LiveSession) -> bool {
        self.live.get(live.nonce).is_some_and(|current| std::ptr::eq(&raw const **current, live))
    }

    fn holding(&self, nonce: Nonce) -> SessionHolding {
        match self.records.holding(nonce) {
            _ if self.live.get(nonce).is_some() => SessionHolding::Live,
            // This node owns the session but lacks its route.
            SessionHolding::Live => SessionHolding::Unknown,
            holding @ (SessionHolding::Given(_) | SessionHolding::Ended(_) | SessionHolding::Unknown) => {
                holding
            }
        }
    }

    fn end(&mut self, nonce: Nonce, why: GoneReason) -> Option<Arc<LiveSession>> {
        self.ended_states.extend(self.records.record(nonce).and_then(|record| Some((record.state()?, why))));
        self.end_members(nonce, why);
        self.records.end(nonce, why, clock::now());
        self.forget(nonce)
    }

    fn release(&mut self, nonce: Nonce) {
        self.records.release(nonce);
        self.forget(nonce);
    }

    fn forget(&mut self, nonce: Nonce) -> Option<Arc<LiveSession>> {
        let live = self.live.remove(nonce)?;
        live.close();
        Some(live)
    }
}

#[cfg(test)]
mod tests;
