//! Starts the node's admin endpoint.

use super::components::Components;
use super::tasks::Tasks;
use arc_swap::ArcSwap;
use ringway_admin::config_drift;
use ringway_admin::{Admin, AdminGuard, BearerToken, LISTENERS_MAX, RestartCheck};
use ringway_config::{AdminToken, Config};
use ringway_gateway::events::Events;
use ringway_gateway::front::{Front, Listener, PlainClients};
use ringway_lifecycle::drain::RunningListener;
use ringway_lifecycle::membership::command_check::CommandCheck;
use ringway_state::restoration::Restoration;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};

/// The running admin endpoint.
pub(super) struct AdminService {
    pub(super) listener: RunningListener,
    pub(super) handler: Arc<Admin>,
    /// Operators' requests to drain the node, each with its timeout.
    pub(super) drain_rx: mpsc::Receiver<Duration>,
}

/// What only the list of problems reads.
pub(super) struct StatusSources {
    pub(super) commands: Arc<CommandCheck>,
    pub(super) restart: Arc<RestartCheck>,
    pub(super) plain_clients: Option<Arc<PlainClients>>,
}

impl AdminService {
    /// Serves operators on `listener`, and starts the tasks whose results only operators see or change.
    pub(super) fn start(
        listener: Listener,
        guard: Arc<AdminGuard>,
        front: Arc<ArcSwap<Front>>,
        StatusSources { commands, restart, plain_clients }: StatusSources,
        components: &Components,
        tasks: &mut Tasks,
    ) -> Self {
        let Components { cluster, backends, metrics, .. } = components;
        let sampled = metrics.clone();
        tasks.spawn_essential(
            "the call sampler stopped",
            async move { sampled.tool_calls.recent.run().await },
        );

        let (comparison_tx, comparison) = watch::channel(Default::default());
        let backup = components.backup_fingerprint.clone();
        let comparing = config_drift::run(
            front.clone(),
            cluster.clone(),
            metrics.clone(),
            components.host.clone(),
            backup,
            comparison_tx,
        );
        tasks.spawn_essential("the configuration comparison stopped", comparing);

        let (drain_tx, drain_rx) = mpsc::channel(1);
        let admin = Admin {
            commands,
            web: components.web.clone(),
            restart,
            plain_clients,
            probes: Default::default(),
            places: components.places.clone(),
            list_cache: components.list_cache.clone(),
            comparison,
            front,
            restoration: Restoration::watch(&components.states),
            drain_signal: components.drain_signal.clone(),
            cluster: cluster.clone(),
            sessions: components.sessions.clone(),
            backends: backends.clone(),
            host: components.host.clone(),
            states: components.states.clone(),
            accounts: components.accounts.clone(),
            callers: components.callers.clone(),
            blocks: components.blocks.clone(),
            nodes: components.nodes.clone(),
            links: components.links.clone(),
            metrics: metrics.clone(),
            events: components.events.clone(),
            failures: components.failures.clone(),
            pending_calls: components.pending_calls.clone(),
            queries: components.queries.clone(),
            offsite: components.offsite.clone(),
            drain_tx,
            guard,
            retired: components.retired.clone(),
            listener_permits: Arc::new(Semaphore::new(LISTENERS_MAX)),
        };
        let handler = Arc::new(admin);
        Self { listener: serve_operators(listener, handler.clone()), handler, drain_rx }
    }
}

/// Builds the access policy of the admin endpoint.
pub(super) fn build_admin_guard(
    config: &Config,
    admin: SocketAddr,
    events: &Arc<Events>,
    tasks: &mut Tasks,
) -> anyhow::Result<Arc<AdminGuard>> {
    let token = match &config.admin_token {
        Some(AdminToken::Inline(token)) => BearerToken::with_fixed_token(token),
        Some(AdminToken::InFile(file)) => {
            let (token, watching) = BearerToken::watch(file, events.clone())?;
            tasks.spawn(watching);
            token
        }
        None => BearerToken::generate(&config.generated_token_file(), admin.port())?,
    };
    Ok(Arc::new(AdminGuard::new(token, admin)))
}

fn serve_operators(listener: Listener, admin: Arc<Admin>) -> RunningListener {
    let handler = move |from, _, request| {
        let admin = admin.clone();
        async move { admin.handle(from, request).await }
    };
    RunningListener::spawn(|stop| listener.run(handler, stop))
}
