//! Disconnects idle and departing sessions from their servers, which are then stopped.

use super::live::LiveSession;
use super::state::is_settled;
use super::{SessionTable, TableEntries};
use crate::sessions::recovery_state::SleepCause;
use proto::id::{Nonce, RouteId};
use proto::protocol::OnLoss;
use ringway_host::Idleness;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl SessionTable {
    /// Disconnects the sessions that have been idle for `sleep_after`, like [`Self::detach`]. Their entry nodes
    /// reopen their streams.
    pub(in crate::sessions) async fn put_to_sleep(
        &self,
        sleep_after: impl Fn(&LiveSession) -> Option<Duration>,
    ) -> Vec<Arc<LiveSession>> {
        let mut asleep = Vec::new();
        self.visit_all(|entries, live| {
            if sleep_after(&live).is_some_and(|time| self.idle_for(&live) >= time)
                && can_sleep(entries, &live)
            {
                self.disconnect(entries, &live, SleepCause::Unneeded);
                asleep.push(live);
            }
        })
        .await;
        asleep
    }

    /// Takes the upstream session from a session that matches `filter`. Returns the session as it was.
    pub(in crate::sessions) fn drop_upstream(
        &self,
        nonce: Nonce,
        filter: impl Fn(&LiveSession) -> bool,
    ) -> Option<Arc<LiveSession>> {
        let mut entries = self.entries.locked();
        let live = entries.live.get(nonce).filter(|live| filter(live))?.clone();
        self.forget_upstream(&mut entries, live)
    }

    /// Like [`Self::drop_upstream`], for all sessions.
    pub(in crate::sessions) async fn drop_upstreams(
        &self,
        filter: impl Fn(&LiveSession) -> bool,
    ) -> Vec<Arc<LiveSession>> {
        let mut former = Vec::new();
        self.visit_all(|entries, live| {
            former.extend(filter(&live).then(|| self.forget_upstream(entries, live)).flatten())
        })
        .await;
        former
    }

    fn forget_upstream(
        &self,
        entries: &mut TableEntries,
        live: Arc<LiveSession>,
    ) -> Option<Arc<LiveSession>> {
        self.replace(entries, &live, self.detached(&live), |record| record.current_upstream = None)?;
        live.readers().end();
        Some(live)
    }

    /// Returns the idleness of the session that [`Self::evict_idlest`] would choose.
    pub(in crate::sessions) fn greatest_idleness(
        &self,
        route: RouteId,
        filter: impl Fn(&LiveSession) -> bool,
    ) -> Option<Idleness> {
        Some(idlest(&self.entries.locked(), Some(route), filter)?.idleness())
    }

    /// Disconnects the idlest session that matches `filter` and can wake again.
    /// Returns the session as it was, and as it is now.
    pub(in crate::sessions) fn evict_idlest(
        &self,
        route: Option<RouteId>,
        filter: impl Fn(&LiveSession) -> bool,
    ) -> Option<(Arc<LiveSession>, Arc<LiveSession>)> {
        let mut entries = self.entries.locked();
        let idlest = idlest(&entries, route, filter)?;
        self.disconnect(&mut entries, &idlest, SleepCause::Evicted).map(|asleep| (idlest, asleep))
    }

    fn disconnect(
        &self,
        entries: &mut TableEntries,
        live: &Arc<LiveSession>,
        cause: SleepCause,
    ) -> Option<Arc<LiveSession>> {
        let detached = self.detached(live);
        detached.confirm();
        detached.recovery().put_to_sleep(cause, &self.metrics.asleep);
        if let Some(stopped) = &live.upstream {
            detached.recovery().slept_on.get_or_init(|| stopped.replica().upstream.clone().into());
        }
        let replaced = self.replace(entries, live, detached, |record| record.current_upstream = None);
        live.readers().end();
        replaced
    }

    /// Returns the sessions without work whose state must be saved before a handover, and holds their new calls from
    /// now on.
    pub(in crate::sessions) fn mark_leaving(&self) -> Vec<Arc<LiveSession>> {
        let entries = self.entries.locked();
        let try_mark_leaving = |live: &&Arc<LiveSession>| {
            !live.has_work()
                && !is_settled(&entries.records, live)
                && !live.recovery().is_leaving.swap(true, Ordering::Relaxed)
        };
        entries.live.stdio_sessions().filter(try_mark_leaving).cloned().collect()
    }

    /// Disconnects a departing session from its server, unless it has work in progress.
    pub(in crate::sessions) fn disconnect_leaving(
        &self,
        live: &Arc<LiveSession>,
    ) -> Option<Arc<LiveSession>> {
        let mut entries = self.entries.locked();
        if live.has_work() {
            return None;
        }
        if live.upstream.is_none() {
            return Some(live.clone());
        }
        let detached = self.disconnect(&mut entries, live, SleepCause::Unneeded)?;
        detached.recovery().is_leaving.store(true, Ordering::Relaxed);
        Some(detached)
    }
}

fn idlest(
    entries: &TableEntries,
    route: Option<RouteId>,
    filter: impl Fn(&LiveSession) -> bool,
) -> Option<Arc<LiveSession>> {
    let may_sleep = |live: &&Arc<LiveSession>| {
        route.is_none_or(|route| route == live.route.load().id)
            && live.route.load().on_loss == OnLoss::Reinitialize
            && filter(live)
            && can_sleep(entries, live)
    };
    let awake = entries.live.stdio_sessions().filter(|live| live.upstream.is_some());
    awake.filter(may_sleep).max_by_key(|live| live.idleness()).cloned()
}

/// Returns whether a session has a server and no work. Also `false` if its `initialize` was too large to record, so that
/// no other server could take it over, or if it would miss the updates that other callers of a shared server cause.
fn can_sleep(entries: &TableEntries, live: &LiveSession) -> bool {
    let Some(record) = entries.records.record(live.nonce) else { return false };
    let would_miss_updates = !record.subscriptions.is_empty() && live.route().has_shared_state();
    live.upstream.is_some() && !live.has_work() && !record.initialize.is_empty() && !would_miss_updates
}
