//! Updates the table when owners change. A death may affect 100,000 sessions, so this is done in batches, and
//! immediately for a session that a request names.

use super::live::{LiveSession, now_ms};
use super::{Copies, SessionTable, TableEntries};
use crate::backends::upstream_session::UpstreamSession;
use crate::sessions::recovery_state::{RecoveryState, SleepCause};
use crate::sessions::table::TakeoverStep;
use proto::id::{NodeRef, Nonce};
use proto::protocol::OnLoss;
use proto::wire::{Record, SessionOrigin};
use ringway_config::Route;
use ringway_decisions::records::SessionHolding;
use ringway_decisions::succession::Succession;
use ringway_os::clock;
use ringway_runtime::MutexExt;
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Sessions per batch. Each takes a few microseconds, with the table locked.
const TAKEOVER_BATCH: usize = 256;

/// Finds the route and the upstream session with which this node can serve a record's session.
type Resolve<'a> = &'a dyn Fn(&Record) -> Option<(Arc<Route>, Option<UpstreamSession>)>;

impl SessionTable {
    /// Sets this node's heirs. New standbys get their copies at once.
    pub(in crate::sessions) fn set_heirs(&self, heirs: Vec<NodeRef>, in_zone: Option<Vec<NodeRef>>) {
        let is_due = self.records(|records, now| {
            records.set_heirs(heirs);
            records.set_heirs_in_zone(in_zone);
            records.is_due(now)
        });
        if is_due {
            self.changed.notify_one();
        }
    }

    /// Returns whether this node has a requested session, first taking it over if a known verdict assigns it here.
    pub(in crate::sessions) fn claim_holding(&self, nonce: Nonce, resolve: Resolve<'_>) -> SessionHolding {
        let mut entries = self.entries.locked();
        if entries.records.has_backlog()
            && let Some((from, record)) = entries.records.claim(nonce, clock::now())
        {
            self.take_over(&mut entries, from, &record, resolve);
            self.changed.notify_one();
        }
        entries.holding(nonce)
    }

    /// Records that a node has ended. [`Self::catch_up`] then takes over the inherited sessions.
    pub(in crate::sessions) fn inherit(&self, ended: NodeRef, copies: Copies, succession: &Succession) {
        let mut entries = self.entries.locked();
        if copies == Copies::MayBeStale {
            entries.silent_owners.insert(ended);
        }
        entries.records.inherit(ended, succession);
    }

    /// Takes over one batch of the sessions that verdicts assign to this node.
    pub(in crate::sessions) fn catch_up(&self, resolve: Resolve<'_>) -> TakeoverStep {
        let mut entries = self.entries.locked();
        if !entries.records.has_backlog() {
            entries.silent_owners.clear();
            return TakeoverStep::Done;
        }
        self.changed.notify_one();

        let Some(inherited) = entries.records.catch_up(TAKEOVER_BATCH, clock::now()) else {
            return TakeoverStep::More;
        };
        for record in &inherited.records {
            self.take_over(&mut entries, inherited.from, record, resolve);
        }
        if !inherited.is_last {
            return TakeoverStep::More;
        }
        TakeoverStep::TakenOver(inherited.from, entries.taken_over.remove(&inherited.from).unwrap_or(0))
    }

    /// Takes a session over from its copy. The idle time restarts, since only the former owner knew of the last use.
    fn take_over(&self, entries: &mut TableEntries, from: NodeRef, record: &Record, resolve: Resolve<'_>) {
        let mut record = Cow::Borrowed(record);
        if entries.silent_owners.contains(&from) {
            record.to_mut().assume_used();
            entries.records.update(record.nonce, Record::assume_used, clock::now());
        }
        if self.insert_inherited(entries, &record, SessionOrigin::Inherited, None, resolve) {
            *entries.taken_over.entry(from).or_default() += 1;
        }
    }

    /// Accepts a session that its owner hands over to this node.
    pub(in crate::sessions) fn accept_handover(
        &self,
        to: NodeRef,
        record: &Arc<Record>,
        idle_ms: Option<u64>,
        resolve: Resolve<'_>,
    ) -> bool {
        if resolve(record).is_none() {
            return false; // this node has no such route
        }
        let mut entries = self.entries.locked();
        let accepted = entries.records.accept_handover(to, record, clock::now());
        accepted.is_some_and(|record| {
            self.insert_inherited(&mut entries, &record, SessionOrigin::Given, idle_ms, resolve)
        })
    }

    fn insert_inherited(
        &self,
        entries: &mut TableEntries,
        record: &Record,
        origin: SessionOrigin,
        idle_ms: Option<u64>,
        resolve: Resolve<'_>,
    ) -> bool {
        let Some((route, upstream)) = resolve(record) else { return false };
        let live = self.new_inherited_session(record, origin, route, upstream);
        // If this node already serves the session, the sender may not know of its last use.
        match idle_ms.filter(|_| entries.live.get(record.nonce).is_none()) {
            Some(idle_ms) => live.last_used_ms.store(now_ms().saturating_sub(idle_ms), Ordering::Relaxed),
            None => live.may_be_proxied.store(origin == SessionOrigin::Given, Ordering::Relaxed),
        }
        if record.is_unused() {
            entries.records.update(record.nonce, Record::set_unused, clock::now());
        }
        let former = entries.live.insert(live);
        if let Some(former) = &former {
            former.close();
        }
        former.is_none()
    }

    /// Builds a session from its record. A stdio session that can get a new server arrives asleep.
    pub(super) fn new_inherited_session(
        &self,
        record: &Record,
        origin: SessionOrigin,
        route: Arc<Route>,
        mut upstream: Option<UpstreamSession>,
    ) -> Arc<LiveSession> {
        let recovery = Box::<RecoveryState>::default();
        recovery.called_at.store(0, Ordering::Relaxed);
        recovery.set_loss(record.unreported_loss().filter(|_| route.command().is_none()));
        let needs_process = !record.initialize.is_empty()
            && route.command().is_some()
            && upstream.as_ref().is_none_or(UpstreamSession::is_bridged);
        if needs_process && record.current_upstream.is_none() && route.sleep_after().is_some() {
            recovery.put_to_sleep(SleepCause::Unneeded, &self.metrics.asleep);
        } else if needs_process && route.on_loss == OnLoss::Reinitialize {
            recovery.put_to_sleep(SleepCause::Inherited, &self.metrics.asleep);
            upstream = None;
        }
        let path_below = record.birth.path_below().map(Arc::new);
        let mut live = LiveSession::new(
            record.nonce,
            record.renewals,
            origin,
            route,
            path_below,
            upstream,
            Some(recovery),
        );
        live.is_unused = record.is_unused().into();
        Arc::new(live)
    }

    /// Continues as a new incarnation, keeping the sessions that it inherits. Returns the lost sessions, on which
    /// [`LiveSession::close`] must still be called.
    pub(in crate::sessions) fn reincarnate(
        &self,
        me: NodeRef,
        is_own_heir: bool,
        succession: &Succession,
    ) -> Vec<Arc<LiveSession>> {
        let mut entries = self.entries.locked();
        let lost = entries.records.reincarnate(me, is_own_heir, succession);
        if is_own_heir {
            lost.into_iter().filter_map(|nonce| entries.live.remove(nonce)).collect()
        } else {
            entries.live.take_all()
        }
    }
}
