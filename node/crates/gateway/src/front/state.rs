//! State shared by all client requests.

use super::call_limits::CallLimits;
use super::calls::{CallSinks, PendingCalls};
use super::http_sse::replies::ReplyTracker;
use super::last_edit::LastEdit;
use super::request::users::UserAddresses;
use super::request_queue::RequestQueue;
use crate::backends::LateGateway;
use crate::callers::authenticator::Authenticator;
use crate::callers::stream_credential::LatestAuth;
use crate::failures::Failures;
use crate::front::drain_signal::DrainSignal;
use crate::front::request::host::AllowedHosts;
use crate::front::response::kept::CallKeeper;
use crate::front::response::late_refusals::LateRefusals;
use crate::offers::Offers;
use crate::router::Router;
use arc_swap::ArcSwap;
use ringway_accounts::Accounts;
use ringway_cluster::Cluster;
use ringway_config::{Config, ServedRoutes};
use ringway_http::via::Via;
use ringway_log::AuditTrail;
use ringway_metrics::{Metrics, RequestCounters};
use ringway_traces::Traces;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

/// The client-facing state of a node. Immutable: a reload replaces it, and each request uses the one it started with.
#[derive(Clone, Debug)]
pub struct Front {
    pub(super) queue: Arc<RequestQueue>,
    pub(super) router: Arc<Router>,
    pub(super) accounts: Arc<Accounts>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) via: Arc<Via>,
    pub(super) routes: Arc<ServedRoutes>,
    /// Publishes the routes of later configurations to open streams.
    pub(super) latest_routes: watch::Sender<Arc<ServedRoutes>>,
    pub(super) auth: Arc<Authenticator>,
    pub(super) latest_auth: LatestAuth,
    pub(super) hosts: AllowedHosts,
    pub(super) allowed_origins: Vec<String>,
    pub(super) audit: Option<AuditTrail>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) failures: Arc<Failures>,
    pub(super) call_sinks: Arc<CallSinks>,
    pub(super) traces: Traces,
    pub(super) requests: Arc<RequestCounters>,
    pub(super) drain_signal: Arc<DrainSignal>,
    /// Tasks that outlive their request and that a drain waits for: upgraded connections, HTTP+SSE messages and kept
    /// calls.
    pub(super) background_tasks: TaskTracker,
    pub(super) keeper: Arc<CallKeeper>,
    /// Tracks the replies to HTTP+SSE clients' messages.
    pub(super) replies: Arc<ReplyTracker>,
    pub(super) call_limits: Arc<CallLimits>,
    pub(super) late_refusals: Arc<LateRefusals>,
    pub(super) member_gateway: LateGateway,
    pub(super) user_addresses: Arc<UserAddresses>,
    pub(super) offers: Arc<Offers>,
    last_edit: Arc<LastEdit>,
}

/// The components that a [`Front`] is built from.
pub struct FrontParts {
    pub router: Arc<Router>,
    pub accounts: Arc<Accounts>,
    pub cluster: Arc<Cluster>,
    pub routes: Arc<ServedRoutes>,
    pub auth: Arc<Authenticator>,
    pub latest_auth: LatestAuth,
    pub audit: Option<AuditTrail>,
    pub metrics: Arc<Metrics>,
    pub failures: Arc<Failures>,
    pub pending_calls: Arc<PendingCalls>,
    pub traces: Traces,
    pub drain_signal: Arc<DrainSignal>,
    pub background_tasks: TaskTracker,
    pub call_limits: Arc<CallLimits>,
    pub late_refusals: Arc<LateRefusals>,
    pub member_gateway: LateGateway,
}

impl Front {
    /// Creates the front of a node whose client port is bound to `listen`.
    pub fn new(config: &Config, listen: SocketAddr, parts: FrontParts) -> Self {
        Self {
            queue: Arc::default(),
            via: Arc::new(via(&parts.cluster)),
            requests: request_counters(&parts.metrics, &parts.routes),
            call_sinks: Arc::new(CallSinks {
                metrics: parts.metrics.clone(),
                failures: parts.failures.clone(),
                pending: parts.pending_calls,
            }),
            keeper: Arc::new(CallKeeper {
                calls: parts.router.kept_calls().clone(),
                cluster: parts.cluster.clone(),
                tasks: parts.background_tasks.clone(),
            }),
            latest_routes: watch::Sender::new(parts.routes.clone()),
            hosts: AllowedHosts::new(listen, config.allowed_hosts.clone()),
            allowed_origins: config.allowed_origins.clone(),
            router: parts.router,
            accounts: parts.accounts,
            cluster: parts.cluster,
            routes: parts.routes,
            auth: parts.auth,
            latest_auth: parts.latest_auth,
            audit: parts.audit,
            metrics: parts.metrics,
            failures: parts.failures,
            traces: parts.traces,
            drain_signal: parts.drain_signal,
            background_tasks: parts.background_tasks,
            replies: Arc::default(),
            call_limits: parts.call_limits,
            late_refusals: parts.late_refusals,
            member_gateway: parts.member_gateway,
            user_addresses: Arc::default(),
            offers: Arc::default(),
            last_edit: LastEdit::none(&config.outline),
        }
    }

    pub fn routes(&self) -> &Arc<ServedRoutes> {
        &self.routes
    }

    pub fn offers(&self) -> &Arc<Offers> {
        &self.offers
    }

    pub fn last_edit(&self) -> &LastEdit {
        &self.last_edit
    }

    pub fn audit(&self) -> Option<&AuditTrail> {
        self.audit.as_ref()
    }

    pub fn auth(&self) -> &Arc<Authenticator> {
        &self.auth
    }

    /// Replaces the `current` front with one for a new configuration, and notifies open streams.
    pub fn reload(
        current: &ArcSwap<Self>,
        config: &Config,
        routes: Arc<ServedRoutes>,
        auth: Arc<Authenticator>,
    ) {
        let before = current.load();
        let front = Arc::new(Self {
            hosts: before.hosts.with_names(config.allowed_hosts.clone()),
            allowed_origins: config.allowed_origins.clone(),
            last_edit: before.last_edit.after_reload(&config.outline),
            ..before.with_routes(routes.clone(), auth)
        });
        current.store(front.clone());
        // Notify clients only after the new `Front` is in place, so that they list their tools under the new rules.
        front.latest_auth.replace(routes.clone(), front.auth.clone());
        front.latest_routes.send_replace(routes);
    }

    pub fn with_routes(&self, routes: Arc<ServedRoutes>, auth: Arc<Authenticator>) -> Self {
        Self { requests: request_counters(&self.metrics, &routes), routes, auth, ..self.clone() }
    }
}

/// Counts a response in the gauge of open streams until dropped.
pub(crate) struct OpenStreamGuard(Arc<Metrics>);

impl OpenStreamGuard {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        metrics.streams.inc();
        Self(metrics)
    }
}

impl Drop for OpenStreamGuard {
    fn drop(&mut self) {
        self.0.streams.dec();
    }
}

/// Returns this cluster's entry for `Via`. Clusters with the development secret can't be told apart, so each of their
/// nodes gets a unique name.
fn via(cluster: &Cluster) -> Via {
    match cluster.seal_keys().pseudonym() {
        Some(pseudonym) => Via::new(pseudonym),
        None => Via::new(&format!("{:016x}", cluster.next_uid())),
    }
}

fn request_counters(metrics: &Arc<Metrics>, routes: &ServedRoutes) -> Arc<RequestCounters> {
    RequestCounters::new(metrics, routes.iter().map(|route| &*route.path)).into()
}
