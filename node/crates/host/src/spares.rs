//! Child processes started ahead of time, so that clients don't wait for a slow program. Each serves one session and is
//! replaced when taken.

use crate::timers::{SPARE_BACKOFF_MAX, SPARE_BACKOFF_MIN, SPARE_POLL};
use crate::{IdleServers, Idleness, LaunchSpec, Launcher, Need, Priority, Server, StartError};
use proto::id::{Principal, RouteId};
use ringway_config::ChildCommand;
use ringway_runtime::{Backoff, MutexExt};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// The spare child processes of all routes. Dropping a pool and its task stops the pool's children.
#[derive(Debug, Default)]
pub(crate) struct Spares(Mutex<HashMap<RouteId, (Arc<SparePool>, RefillTask)>>);

type RefillTask = AbortOnDropHandle<()>;

#[derive(Debug, Default)]
struct SparePool {
    command: Arc<ChildCommand>,
    ready: Mutex<Vec<Spare>>,
    taken: Notify,
}

#[derive(Debug)]
struct Spare {
    server: Server,
    caller: Arc<OnceLock<Principal>>,
}

impl Spares {
    /// Sets the routes and commands to keep spares for, and stops all other spares.
    pub(crate) fn configure(&self, launcher: &Arc<Launcher>, mut wanted: Vec<(String, Arc<ChildCommand>)>) {
        wanted.retain(|(_, command)| command.uses_spares());
        let mut pools = self.0.locked();
        let mut old_pools = std::mem::take(&mut *pools);
        for (route, command) in wanted {
            let id = RouteId::from_path(&route);
            let pool =
                old_pools.remove(&id).filter(|(pool, _)| pool.command == command).unwrap_or_else(|| {
                    let pool = Arc::new(SparePool { command, ..SparePool::default() });
                    let task = ringway_runtime::spawn(pool.clone().refill(route, launcher.clone()));
                    (pool, RefillTask::new(task))
                });
            pools.insert(id, pool);
        }
    }

    /// Takes an unused spare, if one is running.
    pub(crate) fn take(&self, LaunchSpec { route, command, caller, .. }: &LaunchSpec) -> Option<Server> {
        let pool = self.pool(RouteId::from_path(route)).filter(|pool| pool.command == *command)?;
        let taken =
            pool.ready.locked().extract_if(.., |_| true).find(|spare| !spare.server.channel.from.is_closed());
        pool.taken.notify_one();

        let spare = taken?;
        if let Some(caller) = *caller {
            spare.caller.get_or_init(|| caller);
        }
        Some(spare.server)
    }

    pub(crate) fn end_all(&self) {
        self.0.locked().clear();
    }

    fn pool(&self, route: RouteId) -> Option<Arc<SparePool>> {
        self.0.locked().get(&route).map(|(pool, _)| pool.clone())
    }
}

impl IdleServers for Spares {
    fn idlest(&self, route: RouteId, need: Need) -> Option<Idleness> {
        self.pool(route)?.ready.locked().iter().any(|spare| spare.yields_to(need)).then_some(Idleness::MAX)
    }

    fn stop_idlest(&self, route: RouteId, need: Need) {
        let Some(pool) = self.pool(route) else { return };
        let mut ready = pool.ready.locked();
        if let Some(position) = ready.iter().rposition(|spare| spare.yields_to(need)) {
            ready.remove(position);
        }
    }
}

impl Spare {
    fn yields_to(&self, need: Need) -> bool {
        match need {
            Need::Place | Need::Memory => true,
            Need::Balance => false,
            Need::Renewal => self.server.is_renewable.get(),
        }
    }
}

impl SparePool {
    /// Starts spares to replace those that were taken or have exited.
    async fn refill(self: Arc<Self>, route: String, launcher: Arc<Launcher>) {
        let launch = LaunchSpec::anonymous(&route, self.command.clone(), Priority::Spare);
        let mut backoff = Backoff::new(SPARE_BACKOFF_MIN, SPARE_BACKOFF_MAX);
        loop {
            let exited =
                self.ready.locked().extract_if(.., |spare| spare.server.channel.from.is_closed()).count();
            if exited > 0 {
                tokio::time::sleep(backoff.next_delay()).await;
            }

            let is_full = self.ready.locked().len() >= self.command.spare;
            if is_full || !launcher.permits.has_spare_room(RouteId::from_path(&route)) {
                if timeout(SPARE_POLL, self.taken.notified()).await.is_ok() {
                    backoff = Backoff::new(SPARE_BACKOFF_MIN, SPARE_BACKOFF_MAX); // a spare was used, so starts work
                }
                continue;
            }

            match launcher.start_session(&launch, None).await {
                Ok(started) => {
                    let spare = Spare { caller: started.caller.clone(), server: started.into() };
                    self.ready.locked().push(spare);
                }
                Err(StartError::NoRoom(_)) => {}
                Err(error) => {
                    tracing::warn!(route, %error, "a spare MCP server could not be started");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        }
    }
}
