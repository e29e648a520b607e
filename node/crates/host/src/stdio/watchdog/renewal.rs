//! Renews the servers whose sandboxes have [stale rules](super::rules), and reports those that must stay.
//!
//! A renewal is a stop for [`Need::Renewal`](crate::Need::Renewal). The next call starts a process with fresh rules.

use super::rules::{Entries, Rules};
use super::{REST_FACTOR, Watchdog, WatchedServer};
use crate::Permits;
use crate::stdio::ExplainedDenial;
use crate::stdio::guardian::SpawnRequest;
use crate::stdio::secrets::Secrets;
use crate::timers::WATCHDOG_INTERVAL;
use proto::id::RouteId;
use ringway_config::ChildCommand;
use ringway_runtime::MutexExt;
use ringway_text::join_list;
use serde_json::json;
use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// A sandboxed server's rules, and what is reported about them.
#[derive(derive_more::Debug)]
pub(super) struct WatchedRules {
    rules: Rules,
    #[debug(skip)]
    secrets: Secrets,
    /// The path that the server has lost, once a renewal has passed the server by.
    reported: Mutex<Option<String>>,
    was_refused: AtomicBool,
    /// Whether a reload has changed the route's paths in a way that this server needs.
    awaits_new_paths: AtomicBool,
}

pub(super) struct RenewalWatch {
    permits: Arc<Permits>,
    runtime: Handle,
    /// The names of the servers that were stale at the previous poll.
    were_stale: HashSet<String>,
}

impl RenewalWatch {
    pub(super) fn new(permits: Arc<Permits>) -> Self {
        Self { permits, runtime: Handle::current(), were_stale: HashSet::new() }
    }

    /// Returns the time until the next poll.
    pub(super) fn poll(&mut self, watchdog: &Watchdog) -> Duration {
        let (began, mut entries) = (Instant::now(), Entries::default());
        let were_stale = std::mem::take(&mut self.were_stale);
        for server in watchdog.servers() {
            let Some(watched) = server.rules.get() else { continue };
            let path = watched.rules.find_stale(&mut entries).filter(|_| !server.meter.is_stopping());
            let Some(path) = path else {
                *watched.reported.locked() = None;
                if watched.awaits_new_paths.load(Relaxed) && !server.meter.is_stopping() {
                    self.renew(&server);
                }
                continue;
            };

            let path = watched.secrets.mask_path(&path.to_string_lossy());
            if were_stale.contains(&server.name) {
                report(&server, watched, &path);
            }
            if self.renew(&server) {
                tracing::info!(
                    target: "ringway::child", route = server.route, session = server.name, path,
                    "stopping an idle stdio server, because its sandbox denies a path that was replaced or created"
                );
            }
            self.were_stale.insert(server.name.clone());
        }
        // A mount that has hung must not add a long rest.
        (began.elapsed() * REST_FACTOR).clamp(WATCHDOG_INTERVAL, WATCHDOG_INTERVAL * REST_FACTOR)
    }

    /// Returns whether the server's holder has stopped the server.
    fn renew(&self, server: &WatchedServer) -> bool {
        // The flag is set before the sample, and each response clears it. So no call can have left an unseen job.
        server.meter.set_renewable(true);
        let has_helpers = server.has_helpers(&server.sample());
        let _context = self.runtime.enter();
        let is_stopped = !has_helpers && self.permits.renew(RouteId::from_path(&server.route));
        server.meter.set_renewable(false);
        is_stopped
    }
}

impl WatchedServer {
    /// Records the rules with which the server has just started.
    pub(in crate::stdio) async fn watch_rules(&self, command: &ChildCommand, request: Arc<SpawnRequest>) {
        if request.launch.sandbox.is_none() || self.grant.is_none() {
            return;
        }
        let secrets = Secrets::new(command, &request.launch);
        if let Ok(rules) = tokio::task::spawn_blocking(move || Rules::of(&request)).await {
            let (was_refused, awaits_new_paths) = Default::default();
            let reported = Mutex::default();
            self.rules.get_or_init(|| WatchedRules {
                rules,
                secrets,
                reported,
                was_refused,
                awaits_new_paths,
            });
        }
    }

    pub(in crate::stdio) fn record_refusal(&self) {
        if let Some(watched) = self.rules.get() {
            watched.was_refused.store(true, Relaxed);
        }
    }
}

impl Watchdog {
    /// Has those callers' servers renewed that need a change of the route's paths. A new session would join such a server.
    pub(in crate::stdio) fn offer_paths(&self, route: &str, command: &ChildCommand) {
        if !command.is_sandboxed || !command.state.is_per_caller() {
            return;
        }
        let paths = &command.allowed_paths;
        for server in self.servers_of(route) {
            let confinement = server.grant.as_ref().and_then(|grant| grant.confinement.as_ref());
            let held = confinement.map(|confinement| &confinement.command.allowed_paths);
            if let Some((watched, held)) = server.rules.get().zip(held) {
                let is_needed = watched.was_refused.load(Relaxed) || held.is_traced != paths.is_traced;
                watched.awaits_new_paths.store(is_needed && held != paths, Relaxed);
            }
        }
    }

    /// Explains each path that the route's running servers have lost.
    pub(in crate::stdio) fn stale_paths(&self, route: &str) -> Vec<ExplainedDenial> {
        let mut pids = BTreeMap::<_, Vec<_>>::new();
        for server in self.servers_of(route) {
            if let Some(path) = server.rules.get().and_then(|watched| watched.reported.locked().clone()) {
                pids.entry(path).or_default().push(server.pid.to_string());
            }
        }
        pids.iter().map(|(path, pids)| explain(path, pids)).collect()
    }
}

fn report(server: &WatchedServer, watched: &WatchedRules, path: &str) {
    let former = watched.reported.locked().replace(path.to_owned());
    if former.as_deref() != Some(path) {
        let ExplainedDenial { cause, remedy } = explain(path, &[server.pid.to_string()]);
        tracing::warn!(target: "ringway::child", route = server.route, session = server.name, "{cause}; {remedy}");
    }
}

/// The cause names the pids, so that the problems of several nodes keep their own remedies.
fn explain(path: &str, pids: &[String]) -> ExplainedDenial {
    let cause = format!(
        "{} was replaced or created after a server's start, and the sandbox denies it to that server (pid {})",
        json!(path),
        join_list(pids)
    );
    let remedy = format!(
        "the node restarts such a server once it has no call, task or background job, unless the route has \
         on_loss = \"expire\" or rebalance = false; to restart it now and lose its unsaved work, run `kill -9 {}` \
         where the node runs",
        pids.join(" ")
    );
    ExplainedDenial { cause, remedy }
}
