//! Repairs sessions whose upstream fails. [`ringway_decisions::link`] decides; this module observes and acts.

mod listeners;
pub(super) mod observe;
mod replay;
mod run;
mod search;

use super::admission::Admission;
use super::deps::SessionDeps;
use super::saving::StateSaver;
use super::shared_repair::RepairResult;
use super::table::live::LiveSession;
use crate::backends::Backends;
use crate::timers::ROUTING_TIME;
use proto::id::RouteId;
use proto::protocol::OnLoss;
use ringway_config::{Route, Upstream};
use ringway_decisions::link::{Observation, RepairOutcome};
use ringway_log::request_context::with_current;
use ringway_runtime::MutexExt;
use run::RepairRun;
pub(super) use search::Prober;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Limit on concurrent reinitializations, so that the sessions of a lost server do not overwhelm the other servers.
const OPENING_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct SessionRecovery {
    deps: SessionDeps,
    saver: Arc<StateSaver>,
    admission: Arc<Admission>,
    opening: Semaphore,
    /// The queue of each route's [`listeners`].
    waking: Mutex<HashMap<RouteId, Arc<Semaphore>>>,
}

impl SessionRecovery {
    pub(super) fn new(deps: SessionDeps, admission: Arc<Admission>, saver: Arc<StateSaver>) -> Arc<Self> {
        let opening = Semaphore::new(OPENING_MAX);
        Arc::new(Self { deps, saver, admission, opening, waking: Mutex::default() })
    }

    pub(super) fn retain_routes(&self, keep: impl Fn(RouteId) -> bool) {
        self.waking.locked().retain(|route, _| keep(*route));
    }

    /// Starts a repair with the credentials of `prober`, or joins the running one.
    pub(super) async fn repair(
        self: &Arc<Self>,
        live: &Arc<LiveSession>,
        prober: &Prober,
        cause: Observation,
        is_last: bool,
    ) -> RepairResult {
        let table = &self.deps.table;
        let prepare = || {
            let record = table.record(live.nonce).filter(|_| table.is_current(live))?;
            Some(move || {
                let run = RepairRun::new(self.clone(), live.clone(), record, prober.clone());
                ringway_runtime::spawn(with_current(run.repair(cause, is_last)))
            })
        };
        let repairing = live.recovery().repairs.start_or_join(prober.is_for_listener, prepare);
        timeout(repair_wait_timeout(&live.route()), repairing).await.unwrap_or_else(|_| {
            // The server may be busy, or ignore pings. The request proceeds anyway while the repair continues.
            let outcome = if cause == Observation::GatewayError {
                RepairOutcome::Intact
            } else {
                RepairOutcome::Unavailable
            };
            live.recovery().link.locked().on_repair(outcome);
            RepairResult::unreachable(outcome)
        })
    }
}

/// Returns how long a request waits for a repair. A child process or a merger gets as long to start as in a new session.
fn repair_wait_timeout(route: &Route) -> Duration {
    if route.upstreams.iter().any(Upstream::is_local) {
        replay::open_timeout(route).saturating_add(ROUTING_TIME)
    } else {
        ROUTING_TIME
    }
}

/// Returns whether a session may not stay at its replica, and another one could take the session.
pub(super) fn should_migrate(backends: &Backends, live: &LiveSession) -> bool {
    let Some(replica) = live.replica().filter(|replica| !replica.keeps_users()) else { return false };
    let route = live.route();
    // Only a deadline is worth the end of a session, or of its connection to an HTTP+SSE server.
    let is_willing = route.on_loss == OnLoss::Reinitialize && !replica.upstream.is_bridged();
    let may_move = is_willing || replica.passed_deadline_ms().is_some();
    if !may_move || (live.is_bridged() && live.has_open_work()) {
        return false;
    }

    replica.remote_node().is_some() || backends.backend(&route).must_leave(replica)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::test_util::route;
    use ringway_config::{ChildCommand, Protocol};

    #[test]
    fn request_waits_for_a_childs_start_timeout() {
        let remote = route(Protocol::Mcp, None);
        assert_eq!(repair_wait_timeout(&remote), ROUTING_TIME);
        let start_timeout = Duration::from_secs(90);
        let child = Upstream::Stdio(Arc::new(ChildCommand { start_timeout, ..ChildCommand::default() }));
        assert!(repair_wait_timeout(&Route { upstreams: vec![child], ..remote }) > start_timeout);
    }
}
