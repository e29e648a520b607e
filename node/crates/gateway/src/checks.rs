//! Checks the routes that are in doubt, so that the list of problems shows the present instead of past failures.
//!
//! A route is in doubt after a failure that may be its server's, while a server is not up, and while the route lacks tools.
//! A check only updates the states of the replicas and the route's [offer](crate::offers). A healthy route is never checked.

use crate::backends::Backends;
use crate::backends::check::CheckSession;
use crate::failures::{FailedAttempt, Failure, FailureReason, Failures, Step};
use crate::offers::Offers;
use crate::timers::{CHECK_PAUSE_MAX, CHECK_PAUSE_MIN, CHECK_TIMEOUT};
use futures_util::future::join_all;
use proto::id::RouteId;
use proto::wire::{Ms, Phase, ReplicaState};
use ringway_cluster::Cluster;
use ringway_config::Route;
use ringway_host::Host;
use ringway_host::stdio::probe::runs_only_once;
use ringway_http::headers::Headers;
use ringway_os::clock;
use ringway_runtime::{Backoff, periodic};
use ringway_upstream::Replica;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

pub struct RouteChecks {
    pub cluster: Arc<Cluster>,
    pub backends: Arc<Backends>,
    pub host: Arc<Host>,
    pub failures: Arc<Failures>,
    pub offers: Arc<Offers>,
}

/// What makes two failures the same. An HTTP status means the same at any step, but an error in a message does not.
#[derive(PartialEq, Eq)]
enum Symptom {
    Status(u16),
    Reason(String, Step),
}

impl Symptom {
    fn new(status: Option<u16>, reason: &str, step: Step) -> Self {
        status.map_or_else(|| Self::Reason(reason.to_owned(), step), Self::Status)
    }
}

/// Returns whether a session without a user gets the same server as users do, and leaves nothing behind.
fn allows_session(route: &Route) -> bool {
    let needs_user = route.account().is_some()
        || !route.caller_values.is_empty()
        || route.lacks_caller_value(&Headers::new())
        || route.command().is_some_and(|command| !command.request_keys.is_empty());
    let would_disturb = route.keeps_state() || (route.command().is_some() && runs_only_once(route));
    route.speaks_mcp() && !route.is_merged() && !route.covers_below && !needs_user && !would_disturb
}

/// A check displaces no user's server.
fn has_room(route: &Route, host: &Host) -> bool {
    route.command().is_none() || host.permits().has_free_room(route.id)
}

/// Returns whether checks would notice each repair of the route's servers.
pub fn can_check(route: &Route, host: &Host) -> bool {
    allows_session(route) && has_room(route, host)
}

impl RouteChecks {
    /// Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut running = HashMap::<RouteId, JoinHandle<()>>::new();
        loop {
            periodic::sleep(CHECK_PAUSE_MIN).await;
            self.failures.expire();
            running.retain(|_, task| !task.is_finished());
            for route in self.backends.served_routes().configured() {
                if !running.contains_key(&route.id) && !self.suspects(route, 0).is_empty() {
                    running
                        .insert(route.id, ringway_runtime::spawn(self.clone().check_until_drain(route.id)));
                }
            }
        }
    }

    async fn check_until_drain(self: Arc<Self>, id: RouteId) {
        let mut phase = self.cluster.watch_phase();
        // A drain waits for all processes, including a check's.
        tokio::select! {
            () = self.check_while_in_doubt(id) => {}
            _ = phase.wait_for(|phase| matches!(phase, Phase::Draining | Phase::Dead)) => {}
        }
    }

    async fn check_while_in_doubt(&self, id: RouteId) {
        let mut backoff = Backoff::new(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX);
        let mut symptoms = Vec::new();
        let mut checked_at = 0;
        while let Some(route) = self.backends.current_route(id) {
            // This task remembers which failures it has checked, and so lasts as long as they do.
            if self.suspects(&route, 0).is_empty() {
                return;
            }
            let suspects = self.suspects(&route, checked_at);
            if suspects.is_empty() {
                backoff = Backoff::new(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX);
                periodic::sleep(CHECK_PAUSE_MIN).await;
                continue;
            }

            checked_at = clock::now();
            let failures = self.failures.unresolved(id).into_iter();
            symptoms.extend(
                failures.map(|(_, failure)| Symptom::new(failure.status, &failure.reason, failure.step)),
            );
            let checks = suspects.iter().map(|replica| self.check(&route, replica, &symptoms));
            symptoms = join_all(checks).await.into_iter().flatten().collect();
            sleep(backoff.next_delay()).await;
        }
    }

    /// Returns the replicas to check, given the time of the route's last check.
    fn suspects(&self, route: &Route, checked_at: Ms) -> Vec<Arc<Replica>> {
        let is_serving = self.cluster.phase() == Phase::Active && self.host.probes.startup.is_cancelled();
        if route.is_merged() || !is_serving {
            return Vec::new();
        }
        let now = clock::now();
        let is_new_doubt = |(age_ms, failure): &(Ms, FailedAttempt)| {
            now.saturating_sub(*age_ms) >= checked_at && casts_doubt(failure, route)
        };
        let doubts_all = self.failures.unresolved(route.id).iter().any(is_new_doubt)
            || (allows_session(route) && self.offers.is_in_doubt(route));

        let mut replicas = self.backends.backend(route).replicas.all();
        replicas.retain(|replica| match self.backends.replica_status(route, replica).0 {
            ReplicaState::Failing | ReplicaState::Unreachable => true,
            ReplicaState::Up => doubts_all,
            ReplicaState::Retired => false,
        });
        replicas
    }

    /// Returns the replica's symptom, if users or earlier checks have had the same.
    async fn check(&self, route: &Arc<Route>, replica: &Arc<Replica>, known: &[Symptom]) -> Option<Symptom> {
        if !has_room(route, &self.host) {
            return None;
        }
        // A user's start waits for a probe's room, whereas a session could take the last place.
        if !allows_session(route) || self.host.probes.failure(route).is_some() {
            self.probe(route, replica).await;
            return None;
        }

        let began = SystemTime::now();
        let was_failing = replica.state(clock::now()) == ReplicaState::Failing;
        let time_max =
            CHECK_TIMEOUT + route.command().map_or(Duration::ZERO, |command| command.start_timeout);
        let tried = timeout(time_max, self.try_session(route, replica, was_failing)).await;
        let silence =
            || Failure::new(FailureReason::Unanswered, format!("It has not answered within {time_max:?}"));
        let Err((step, failure)) = tried.unwrap_or_else(|_| Err((Step::Enter, silence()))) else {
            replica.set_faulty(false);
            return None;
        };

        let (state, last_error) = self.backends.replica_status(route, replica);
        if state != ReplicaState::Up && last_error.is_some_and(|error| error.at >= began) {
            return None; // the opening has recorded a fault, and knows its cause best
        }
        let symptom = Symptom::new(failure.status.map(u16::from), failure.reason.word(), step);
        let is_known = known.contains(&symptom);
        if is_known && was_failing && state == ReplicaState::Failing && replica.remedy().is_some() {
            return Some(symptom); // the diagnosis still holds
        }
        let is_fault = is_servers_fault(&failure, route, is_known);
        if is_fault {
            let gist =
                failure.gist.as_ref().map(|gist| format!("; the server says \"{gist}\"")).unwrap_or_default();
            replica.diagnose(
                &format!("its check fails: {}{gist}", failure.cause),
                failure.remedy_for(Some(route)),
            );
        }
        replica.set_faulty(is_fault);
        is_fault.then_some(symptom)
    }

    async fn try_session(
        &self,
        route: &Arc<Route>,
        replica: &Arc<Replica>,
        was_failing: bool,
    ) -> Result<(), (Step, Failure)> {
        let session = CheckSession::open(&self.backends, route, replica)
            .await
            .map_err(|failure| (Step::Open, failure))?;
        replica.set_faulty(was_failing); // the opening has cleared this, but the list may be what fails

        let list = session.list_tools().await.map_err(|failure| (Step::List, failure))?;
        // A server may show a client without credentials fewer tools, so the check only follows up on a user's list.
        if self.offers.is_in_doubt(route) {
            let needs_tools = !list.is_empty() || !session.offers_more_than_tools().await;
            self.offers.record_check(route, list, needs_tools);
        }
        Ok(())
    }

    /// Checks what needs no session: that a server accepts connections and passes its health check, or that it starts.
    async fn probe(&self, route: &Route, replica: &Replica) {
        let Some(command) = route.command() else {
            replica.probe().await;
            return;
        };
        let probes = &self.host.probes;
        // A server that needs its saved files fails every probe.
        if probes.has_passed(route) || probes.failure(route).is_some() {
            probes.recheck(route).await;
        }
        if !command.depends_on_caller() && probes.has_passed(route) && probes.failure(route).is_none() {
            replica.record_open();
            replica.set_faulty(false);
        }
    }
}

/// Returns whether a user's failure suggests that the next user would fail to get a session or a list.
fn casts_doubt(failure: &FailedAttempt, route: &Route) -> bool {
    let Some(reason) = FailureReason::from_word(&failure.reason) else { return false };
    // One process's call says nothing about the next process.
    let is_about_new_sessions = matches!(failure.step, Step::Open | Step::List) || route.command().is_none();
    let has_answered = reason == FailureReason::ToolError;
    reason.blame().concerns_server() && is_about_new_sessions && !has_answered && !failure.is_from_stranger
}

/// Returns whether a failed check speaks for users too. A server may refuse only the check, which lacks a user's token
/// and capabilities, so an answer counts only if `is_known` from users.
fn is_servers_fault(failure: &Failure, route: &Route, is_known: bool) -> bool {
    let mut servers = route.upstreams.iter().filter_map(|upstream| upstream.server());
    let needs_users_token = matches!(failure.status.map(u16::from), Some(401 | 403))
        && servers.any(|server| server.settings.passes_authorization);
    let is_silent = matches!(
        failure.reason,
        FailureReason::Unanswered | FailureReason::UpstreamUnreachable | FailureReason::UpstreamBroke
    );
    is_silent || (is_known && failure.reason.blame().concerns_server() && !needs_users_token)
}
