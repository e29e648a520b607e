//! Reloads the configuration on SIGHUP and when its file changes. An invalid file changes nothing. Requests, sessions
//! and connections continue: removed routes and upstreams still serve their existing sessions. A changed
//! command waits for its [proof](super::recipes).

use super::recipes::{Plan, Recipes};
use super::removed_routes::wait_for_unused;
use crate::timers::RELOAD_RETRY;
use arc_swap::ArcSwap;
use ringway_auth::NODE_KEY_FILE_CHECKS;
use ringway_cluster::queries::Nodes;
use ringway_cluster::{Cluster, seconds_since_epoch};
use ringway_config::{
    self as config, Config, ConfigErrors, FixedSetting, Flags, Location, ServedRoutes, StateDirError,
};
use ringway_gateway::callers::authenticator::Authenticator;
use ringway_gateway::events::{Event, Events};
use ringway_gateway::front::drain_signal::DrainSignal;
use ringway_gateway::front::{ConnectionTable, Front, ProxySenders};
use ringway_gateway::sessions::Sessions;
use ringway_http::budget::BUDGET;
use ringway_metrics::Metrics;
use ringway_os::Fault;
use ringway_os::FaultReports;
use ringway_os::file_watch::WatchedFiles;
use ringway_state::renames;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::signal::unix::Signal;

pub const SUBJECT: &str = "configuration";
/// Length limit in characters of the errors in an event, since broadcast events may have at most 2 KiB. The log has all
/// errors of a configuration.
const WHY_LEN_MAX: usize = 500;

/// Where the node's configuration comes from.
#[derive(Debug)]
pub struct ConfigSource {
    /// The configuration file, watched since startup.
    pub file: Option<WatchedFiles>,
    pub flags: Flags,
    /// The stream of SIGHUPs.
    pub hangups: Signal,
}

type ConfigHook = Box<dyn Fn(&Config) -> anyhow::Result<()> + Send + Sync>;

/// Applies configuration changes to a running node.
pub struct Reloader {
    pub source: ConfigSource,
    /// Closes the node's ports, and those of a configuration's local servers, to sandboxed servers.
    pub close_ports: ConfigHook,
    pub recipes: Recipes,
    /// The startup values of the settings that need a restart.
    pub fixed: Vec<FixedSetting>,
    /// Whether the file in use sets anything.
    pub has_settings: bool,
    /// Why the file is not in use.
    pub refusal: Option<Fault>,
    pub nodes: Nodes,
    /// The address that other nodes dial.
    pub own_ip: IpAddr,
    pub front: Arc<ArcSwap<Front>>,
    pub cluster: Arc<Cluster>,
    pub drain_signal: Arc<DrainSignal>,
    pub metrics: Arc<Metrics>,
    pub sessions: Arc<Sessions>,
    pub connections: Arc<ConnectionTable>,
    pub proxy_senders: Arc<ProxySenders>,
    pub events: Arc<Events>,
}

impl Reloader {
    /// Watches the configuration and keeps the issuers' keys up to date, for as long as the node runs.
    pub async fn run(mut self) -> anyhow::Result<()> {
        self.metrics.config_loaded.set(seconds_since_epoch().into());
        let mut key_refresh = Box::pin(self.front.load().auth().clone().refresh());
        // The rejected text and its errors, to be retried.
        let mut refused: Option<(Vec<u8>, ConfigErrors)> = None;
        // The configuration of the latest reload.
        let mut latest: Option<Config> = None;
        loop {
            let served = self.front.load().routes().clone();
            let (text, previous_errors) = tokio::select! {
                ended = &mut key_refresh => return ended,
                Some(()) = self.source.hangups.recv() => match self.read_now().await {
                    Some(text) => (text, None),
                    None => continue,
                },
                text = wait_for_change(&mut self.source.file) => (text, None),
                Some((text, previous_errors)) = next_retry(&mut refused) => (text, Some(previous_errors)),
                plan = self.recipes.next(), if latest.is_some() => {
                    if let Some(config) = &latest
                        && let Err(errors) = self.switch(config, plan).await
                    {
                        self.report_rejected(&errors);
                    }
                    key_refresh = Box::pin(self.front.load().auth().clone().refresh());
                    continue;
                }
                remaining = wait_for_unused(served, &self.nodes, &self.sessions) => {
                    self.discard_routes(Arc::new(remaining))?;
                    key_refresh = Box::pin(self.front.load().auth().clone().refresh());
                    continue;
                }
            };

            match self.apply(&text).await {
                Ok(config) => {
                    (latest, refused, self.refusal) = (Some(config), None, None);
                    key_refresh = Box::pin(self.front.load().auth().clone().refresh());
                }
                Err(errors) => {
                    if previous_errors.as_ref() != Some(&errors) {
                        self.report_rejected(&errors);
                    }
                    refused = Some((text, errors));
                }
            }
        }
    }

    /// Reads the file after a SIGHUP.
    async fn read_now(&mut self) -> Option<Vec<u8>> {
        self.recipes.forget_rejections();
        let Some(file) = &mut self.source.file else {
            tracing::info!("SIGHUP changes nothing: this node was started without a configuration file");
            return None;
        };
        match file.read_now().await {
            Ok(contents) => Some(contents.concat()),
            Err(error) => {
                let _ = Fault::report(SUBJECT, error); // the watch finds out whether the fault lasts
                None
            }
        }
    }

    /// Applies a configuration if it is valid.
    async fn apply(&mut self, text: &[u8]) -> Result<Config, ConfigErrors> {
        let (path, text, flags) = (self.path(), text.to_vec(), self.source.flags.clone());
        let load = move || {
            let config = config::load_file(Some((&path, &text)), flags, NODE_KEY_FILE_CHECKS)?;
            renames::check(&config).map_err(|error| config_error(&error))?;
            // A disk that has failed must not keep an operator from changing the file.
            if let Err(error @ StateDirError::Temporary { .. }) = config.check_state_dir() {
                return Err(config_error(&error));
            }
            Ok(config)
        };
        let config = read_files(load).await?;
        // Reject an empty file, such as one left by a failed `command > file`. Applying it would remove every route, or
        // the `auth` of a route that flags define.
        if self.has_settings && !config.file_has_settings {
            return Err(config_error(&"the file is empty; to serve no routes, write route = []"));
        }
        let plan = self.recipes.plan(self.front.load().routes(), &config.routes);
        let (routes, auth) = self.prepare(&config, &plan).await?;
        (self.close_ports)(&config).map_err(|error| config_error(&format!("{error:#}")))?;
        ringway_log::change_logging(&config.log, config.log_format).map_err(|error| config_error(&error))?;
        self.connections.set_limits(config.limits);
        self.proxy_senders.configure(&config);
        self.cluster.set_takeover_after(config.takeover_delay(self.own_ip));
        self.drain_signal.set_timeout(config.drain_timeout);
        BUDGET.set_limit(config.buffered_len_max);
        self.has_settings = config.file_has_settings;

        for warning in &config.warnings {
            tracing::warn!("{warning}");
        }
        self.warn_needs_restart(&config.fixed_settings());
        self.serve(&config, plan, routes, auth).await;
        Ok(config)
    }

    /// Applies the outcome of a proof.
    async fn switch(&mut self, config: &Config, plan: Plan) -> Result<(), ConfigErrors> {
        let (routes, auth) = self.prepare(config, &plan).await?;
        self.serve(config, plan, routes, auth).await;
        Ok(())
    }

    async fn prepare(
        &self,
        config: &Config,
        plan: &Plan,
    ) -> Result<(Arc<ServedRoutes>, Authenticator), ConfigErrors> {
        let (before, proxies) = (self.front.load_full(), config.trusted_proxies.clone());
        let routes = Arc::new(before.routes().updated(&plan.apply_to(&config.routes)));
        read_files(move || {
            let auth = before
                .auth()
                .updated(&routes, proxies)
                .map_err(|error| config_error(&format!("auth: {error:#}")))?;
            Ok((routes, auth))
        })
        .await
    }

    async fn serve(&mut self, config: &Config, plan: Plan, routes: Arc<ServedRoutes>, auth: Authenticator) {
        let is_complete = self.recipes.adopt(plan);
        self.sessions.configure(&routes, &config.new_sessions);
        Front::reload(&self.front, config, routes, auth.into());
        self.sessions.sweeper.reroute().await;
        if is_complete {
            self.metrics.config_loaded.set(seconds_since_epoch().into());
            self.events.emit(Event::Reloaded { what: SUBJECT });
        }
    }

    /// Discards the former routes that `remaining` lacks.
    fn discard_routes(&self, remaining: Arc<ServedRoutes>) -> anyhow::Result<()> {
        let front = self.front.load();
        let auth = Arc::new(front.auth().restricted_to(&remaining)?);
        self.front.store(Arc::new(front.with_routes(remaining.clone(), auth)));
        self.sessions.discard_routes(&remaining);
        Ok(())
    }

    fn warn_needs_restart(&self, current: &[FixedSetting]) {
        for ((setting, in_use), (_, in_file)) in self.fixed.iter().zip(current) {
            if in_use != in_file {
                tracing::warn!(in_use, in_file, "restart this node to apply: {setting}");
            }
        }
    }

    fn report_rejected(&mut self, errors: &ConfigErrors) {
        let file = self.path();
        for config_error in &errors.0 {
            let line = config_error.location.and_then(Location::line);
            tracing::error!(file = %file.display(), line, "{}", config_error.message);
        }
        self.refusal = Some(Fault::report(
            SUBJECT,
            format!("{}: keeping the previous version: {errors}", file.display()),
        ));
    }

    fn path(&self) -> PathBuf {
        let file = self.source.file.as_ref();
        file.and_then(|file| file.paths().next()).map(Into::into).unwrap_or_default()
    }
}

/// Turns the faults of all reloaded files into events, and counts them. Never returns.
pub async fn publish_file_faults(mut faults: FaultReports, events: Arc<Events>, metrics: Arc<Metrics>) {
    while let Some((what, why)) = faults.recv().await {
        let why = why.replace('\n', "; ");
        let mut shown: String = why.chars().take(WHY_LEN_MAX).collect();
        if shown.len() < why.len() {
            shown.push_str(" ...");
        }
        metrics.config_refused.inc();
        events.emit(Event::ReloadFailed { what, why: shown });
    }
}

/// Runs work that blocks, because it reads the files that the configuration names.
async fn read_files<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ConfigErrors> + Send + 'static,
) -> Result<T, ConfigErrors> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panicked| Err(config_error(&panicked)))
}

/// Wraps an error that has no location.
fn config_error(error: &dyn fmt::Display) -> ConfigErrors {
    let mut errors = ConfigErrors::default();
    errors.add(None, error.to_string());
    errors
}

async fn wait_for_change(file: &mut Option<WatchedFiles>) -> Vec<u8> {
    match file {
        Some(file) => file.changed(SUBJECT).await.concat(),
        None => std::future::pending().await,
    }
}

/// Returns the rejected text after the retry interval, or `None` at once.
async fn next_retry(refused: &mut Option<(Vec<u8>, ConfigErrors)>) -> Option<(Vec<u8>, ConfigErrors)> {
    refused.as_ref()?;
    tokio::time::sleep(RELOAD_RETRY).await;
    refused.take()
}
