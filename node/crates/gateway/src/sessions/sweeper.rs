//! Periodic work on all sessions: expiry, sleep, and detaching from replicas that they have to leave.

use super::absences::Absences;
use super::deps::SessionDeps;
use super::recovery::{SessionRecovery, should_migrate};
use super::table::Expiry;
use super::table::live::LiveSession;
use crate::timers::BATCH_PAUSE;
use proto::id::RouteId;
use proto::wire::{GoneReason, Ms, NodeInfo, Phase};
use ringway_host::{IdleServers, Idleness, Need};
use ringway_log::SESSION;
use ringway_upstream::{Replica, Replicas};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Visits the sessions in batches, so that requests get the table's lock in between.
#[derive(Debug)]
pub struct Sweeper {
    pub(super) deps: SessionDeps,
    pub(super) recovery: Arc<SessionRecovery>,
    pub(super) absences: Arc<Absences>,
}

impl Sweeper {
    pub async fn sweep(&self) {
        self.detach_leaving().await;
        self.follow_accounts().await;
        self.put_to_sleep().await;
        self.expire_idle().await;
        self.deps.backends.update_former_replicas().await;
    }

    /// Ends sessions that exceed their route's idle timeout: locally at once, and upstream in the background.
    async fn expire_idle(&self) {
        let SessionDeps { cluster, metrics, table, backends, .. } = &self.deps;
        let is_draining = |info: &NodeInfo| info.phase == Phase::Draining && info.node != cluster.me();
        table.drain.set_peer_draining(cluster.topology().view.nodes().iter().any(is_draining));
        let mut cursor = None;
        loop {
            let absent_until = self.absences.update(&self.deps);
            let (expired, next) = table.expire(cursor, |live| self.expiry(live, absent_until));
            let has_more_copies = cluster.is_leased() && table.expire_copies();
            for _ in &expired {
                metrics.count_session_end(GoneReason::Expired.word());
            }
            backends.spawn_deletes(expired.iter().filter_map(|live| live.delete_request()));
            if next.is_none() && !has_more_copies {
                break;
            }
            cursor = next.or(cursor);
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }

    /// Ends a session only if this node would know of any use since the last one that it saw.
    fn expiry(&self, live: &LiveSession, absent_until: Ms) -> Expiry {
        let may_have_stand_in =
            live.last_used_ms.load(Ordering::Relaxed) <= absent_until && self.deps.is_external(live);
        if may_have_stand_in || self.deps.cluster.is_isolated() {
            Expiry::Forget
        } else if self.deps.has_authority() {
            Expiry::End
        } else {
            Expiry::Keep // another node may own and serve the session
        }
    }

    /// Detaches sessions without calls from replicas that have vanished, or keep no users. The client's next request supplies the
    /// credentials to find or reinitialize the session.
    async fn detach_leaving(&self) {
        let SessionDeps { table, backends, .. } = &self.deps;
        let needs_evacuation = |replica: &Arc<Replica>| {
            replica.sessions() > 0 && (!replica.keeps_users() || replica.is_abandoned())
        };
        let has_leaving =
            |replicas: &Replicas| replicas.all().iter().chain(&replicas.remote()).any(needs_evacuation);
        if !backends.all().iter().any(|backend| has_leaving(&backend.replicas)) {
            return;
        }
        let should_detach = |live: &LiveSession| {
            live.replica().is_some_and(|replica| replica.is_abandoned()) || should_migrate(backends, live)
        };
        table.detach(should_detach).await;
    }

    pub async fn follow_accounts(&self) {
        super::accounts::follow_all(&self.deps).await;
    }

    /// Stops the servers of idle sessions on routes with `sleep_after`.
    async fn put_to_sleep(&self) {
        if self.deps.backends.served_routes().iter().all(|route| route.sleep_after().is_none()) {
            return;
        }
        let sleep_after = |live: &LiveSession| {
            live.route().sleep_after().filter(|_| self.is_saved(live) && !live.has_stand_in())
        };

        let asleep = self.deps.table.put_to_sleep(sleep_after).await;
        if !asleep.is_empty() {
            tracing::debug!(target: SESSION, sessions = asleep.len(), "stopping the servers of idle sessions");
        }
        self.deps.backends.spawn_deletes(asleep.iter().filter_map(|live| live.delete_request()));
    }

    /// Applies their routes' new settings to existing sessions.
    pub async fn reroute(&self) {
        self.deps.table.reroute(&self.deps.backends.served_routes()).await;
    }

    /// Puts the idlest session of one route or of all to sleep. Returns `false` if none can sleep without a loss.
    pub(super) fn make_room_for_session(&self, route: Option<RouteId>) -> bool {
        let Some((evicted, _)) =
            self.deps.table.evict_idlest(route, |live| self.may_evict(live, Need::Place))
        else {
            return false;
        };
        if holds_process(&evicted) {
            self.deps.host.permits().expect_exit(evicted.route().id);
        }
        self.deps.backends.spawn_deletes(evicted.delete_request());
        true
    }

    fn is_saved(&self, live: &LiveSession) -> bool {
        let state = live.upstream.as_ref().and_then(|upstream| upstream.state());
        state.is_none_or(|state| !self.deps.states.holder().is_unsaved(state.id))
    }

    fn may_evict(&self, live: &LiveSession, need: Need) -> bool {
        let server = live.server_facts();
        live.route()
            .command()
            .is_some_and(|command| need.allows(command, server, live.recovery().time_since_call()))
            && self.is_saved(live)
    }
}

/// Returns whether a session's server ends with the session's link to it, and frees room at this node.
fn holds_process(live: &LiveSession) -> bool {
    live.upstream.as_ref().is_some_and(|upstream| !upstream.has_stub())
}

impl IdleServers for Sweeper {
    fn idlest(&self, route: RouteId, need: Need) -> Option<Idleness> {
        self.deps.table.greatest_idleness(route, |live| holds_process(live) && self.may_evict(live, need))
    }

    fn stop_idlest(&self, route: RouteId, need: Need) {
        let may_stop = |live: &LiveSession| holds_process(live) && self.may_evict(live, need);
        let Some((evicted, asleep)) = self.deps.table.evict_idlest(Some(route), may_stop) else { return };
        self.deps.backends.spawn_deletes(evicted.delete_request());
        if need == Need::Balance {
            self.recovery.wake_after_move(asleep, evicted.client_headers());
        }
    }
}
