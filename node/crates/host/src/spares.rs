//! Child processes started ahead of time, so that clients don't wait for a slow program. Each serves one session and is
//! replaced when taken.

use crate::{IdleServers, LaunchSpec, Launcher, Priority, Server, StartError};
use proto::id::RouteId;
use ringway_config::ChildCommand;
use ringway_runtime::{Backoff, MutexExt};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// How often spares are checked, since an idle server may exit.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff after a spare fails to start or exits unused.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The spare child processes of all routes.
#[derive(Debug, Default)]
pub(crate) struct Spares(Mutex<Vec<Arc<SparePool>>>);

#[derive(Debug)]
struct SparePool {
    route: String,
    command: Arc<ChildCommand>,
    ready: Mutex<Vec<Server>>,
    taken: Notify,
    cancelled: CancellationToken,
}

impl Spares {
    /// Sets the routes and commands to keep spares for, and stops all other spares.
    pub(crate) fn configure(
        &self,
        launcher: &Arc<Launcher>,
        wanted: impl Iterator<Item = (String, Arc<ChildCommand>)>,
    ) {
        let mut pools = self.0.locked();
        let mut old_pools = std::mem::take(&mut *pools);
        for (route, command) in
            wanted.filter(|(_, command)| command.spare > 0 && !command.state.outlives_sessions())
        {
            let known = old_pools.iter().position(|pool| pool.route == route && pool.command == command);
            let pool = known.map(|index| old_pools.swap_remove(index)).unwrap_or_else(|| {
                let ready = Mutex::default();
                let taken = Notify::new();
                let cancelled = CancellationToken::new();
                let pool = Arc::new(SparePool { route, command, ready, taken, cancelled });
                ringway_runtime::spawn(pool.clone().replenish(launcher.clone()));
                pool
            });
            pools.push(pool);
        }

        for pool in old_pools {
            pool.end();
        }
    }

    /// Takes an unused spare, if one is running.
    pub(crate) fn take(&self, route: &str, command: &Arc<ChildCommand>) -> Option<Server> {
        let pools = self.0.locked();
        let pool = pools.iter().find(|pool| pool.route == route && pool.command == *command)?;
        let taken = pool.ready.locked().extract_if(.., |_| true).find(|pipe| !pipe.channel.from.is_closed());
        pool.taken.notify_one();
        taken
    }

    pub(crate) fn end_all(&self) {
        for pool in self.0.locked().drain(..) {
            pool.end();
        }
    }
}

impl IdleServers for Spares {
    fn idlest(&self, route: RouteId) -> Option<Duration> {
        let pools = self.0.locked();
        pools
            .iter()
            .any(|pool| pool.route_id() == route && !pool.ready.locked().is_empty())
            .then_some(Duration::MAX)
    }

    fn stop_idlest(&self, route: RouteId) {
        if let Some(pool) = self.0.locked().iter().find(|pool| pool.route_id() == route) {
            pool.ready.locked().pop();
        }
    }
}

impl SparePool {
    fn route_id(&self) -> RouteId {
        RouteId::from_path(&self.route)
    }

    fn end(&self) {
        self.cancelled.cancel();
        self.ready.locked().clear(); // dropping a pipe stops its child
    }

    /// Starts spares to replace those that were taken or have exited.
    async fn replenish(self: Arc<Self>, launcher: Arc<Launcher>) {
        let refilling = async {
            let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
            loop {
                let has_exited_spare = {
                    let mut ready = self.ready.locked();
                    let count = ready.len();
                    ready.retain(|pipe| !pipe.channel.from.is_closed());
                    ready.len() < count
                };
                if has_exited_spare {
                    tokio::time::sleep(backoff.next_delay()).await;
                }

                if self.ready.locked().len() >= self.command.spare
                    || !launcher.permits.has_spare_room(self.route_id())
                {
                    if timeout(POLL_INTERVAL, self.taken.notified()).await.is_ok() {
                        backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX); // a spare was used, so starts work
                    }
                    continue;
                }

                let launch = LaunchSpec {
                    route: self.route.clone(),
                    command: self.command.clone(),
                    env: Default::default(),
                    caller: None,
                    priority: Priority::Spare,
                };

                match launcher.start_new(&launch).await {
                    Ok(pipe) => self.ready.locked().push(pipe),
                    Err(StartError::NoRoom(_)) => {}
                    Err(error) => {
                        tracing::warn!(route = self.route, %error, "a spare MCP server could not be started");
                        tokio::time::sleep(backoff.next_delay()).await;
                    }
                }
            }
        };

        tokio::select! {
            () = refilling => {}
            () = self.cancelled.cancelled() => self.end(), // a spare may have just been started
        }
    }
}
