//! Starts the node's service for clients.

use super::ClosedPorts;
use super::components::Components;
use super::tasks::Tasks;
use anyhow::Context;
use arc_swap::ArcSwap;
use ringway_config::Config;
use ringway_gateway::callers::account_changes::AccountChanges;
use ringway_gateway::checks::RouteChecks;
use ringway_gateway::front::client_port::ClientPort;
use ringway_gateway::front::response::late_refusals::LateRefusals;
use ringway_gateway::front::{ConnectionTable, Front, FrontParts, Listener, MemberGateway};
use ringway_gateway::member_lists::copies::ListCopies;
use ringway_gateway::member_lists::late::LateListCarrier;
use ringway_gateway::member_lists::prefetch;
use ringway_lifecycle::drain::RunningListener;
use ringway_lifecycle::recipes::Recipes;
use ringway_lifecycle::reload::{ConfigSource, Reloader};
use ringway_log::AuditTrail;
use std::sync::Arc;
use tokio_util::task::TaskTracker;

/// The running service for clients.
pub(super) struct ClientService {
    pub(super) front: Arc<ArcSwap<Front>>,
    pub(super) listener: RunningListener,
    pub(super) connections: Arc<ConnectionTable>,
    /// Tasks that outlive their requests.
    pub(super) background_tasks: TaskTracker,
    pub(super) audit: Option<AuditTrail>,
    pub(super) account_changes: Arc<AccountChanges>,
    pub(super) late_refusals: Arc<LateRefusals>,
    pub(super) late_lists: Arc<LateListCarrier>,
    pub(super) list_copies: Arc<ListCopies>,
}

impl ClientService {
    /// Serves clients on `listener`, and applies configuration changes from `source`.
    pub(super) fn start(
        config: &Config,
        source: ConfigSource,
        closed_ports: ClosedPorts,
        listener: Listener,
        components: &Components,
        tasks: &mut Tasks,
    ) -> anyhow::Result<Self> {
        let Components { cluster, nodes, list_cache, metrics, drain_signal, .. } = components;
        let audit = config.audit.as_ref().map(|to| {
            AuditTrail::start(to, metrics.audit_lines_dropped.clone()).with_context(|| format!("audit {to}"))
        });
        let audit = audit.transpose()?;

        let background_tasks = TaskTracker::new();
        let late_refusals = Arc::new(LateRefusals::new(nodes.clone()));
        let parts = FrontParts {
            late_refusals: late_refusals.clone(),
            call_limits: components.call_limits.clone(),
            accounts: components.accounts.clone(),
            router: components.router.clone(),
            cluster: cluster.clone(),
            routes: components.routes.clone(),
            auth: components.auth.clone(),
            latest_auth: components.latest_auth.clone(),
            audit: audit.clone(),
            metrics: metrics.clone(),
            failures: components.failures.clone(),
            pending_calls: components.pending_calls.clone(),
            traces: components.traces.clone(),
            drain_signal: drain_signal.clone(),
            background_tasks: background_tasks.clone(),
            member_gateway: components.member_gateway.clone(),
        };
        let front = Arc::new(ArcSwap::from_pointee(Front::new(config, listener.addr, parts)));
        let late_lists = connect_merged_routes(&front, components, tasks);
        let list_copies = Arc::new(ListCopies { nodes: nodes.clone(), list_cache: list_cache.clone() });
        tasks.spawn_essential("the known lists task stopped", list_copies.clone().run());
        let checks = RouteChecks {
            cluster: cluster.clone(),
            backends: components.backends.clone(),
            host: components.host.clone(),
            failures: components.failures.clone(),
            offers: front.load().offers().clone(),
        };
        tasks.spawn_essential("the checks of routes stopped", Arc::new(checks).run());
        let account_changes = connect_accounts(&front, components);

        let connections = listener.table();
        let reloader = Reloader {
            source,
            close_ports: Box::new(move |config| closed_ports.apply(config)),
            recipes: Recipes::new(components.host.clone()),
            fixed: config.fixed_settings(),
            refusal: None,
            has_settings: config.file_has_settings,
            nodes: nodes.clone(),
            own_ip: components.peers.own_address().ip(),
            front: front.clone(),
            cluster: cluster.clone(),
            sessions: components.sessions.clone(),
            connections: connections.clone(),
            proxy_senders: listener.proxy_senders.clone(),
            drain_signal: drain_signal.clone(),
            metrics: metrics.clone(),
            events: components.events.clone(),
        };
        tasks.spawn(reloader.run());

        let port = ClientPort {
            listener,
            backends: components.backends.clone(),
            cluster: cluster.clone(),
            links: components.links.clone(),
            drain_signal: drain_signal.clone(),
        };
        let listener = RunningListener::spawn(|stop| port.serve(front.clone(), stop));
        Ok(Self {
            front,
            listener,
            connections,
            background_tasks,
            audit,
            account_changes,
            late_lists,
            list_copies,
            late_refusals,
        })
    }
}

/// Connects merged routes to the front, which serves their requests to member routes.
fn connect_merged_routes(
    front: &Arc<ArcSwap<Front>>,
    components: &Components,
    tasks: &mut Tasks,
) -> Arc<LateListCarrier> {
    let Components { cluster, nodes, backends, host, sessions, queries, list_cache, .. } = components;
    let late_lists = Arc::new(LateListCarrier { nodes: nodes.clone(), list_cache: list_cache.clone() });
    let gateway = Arc::new(MemberGateway {
        sessions: components.sessions.clone(),
        front: front.clone(),
        queries: queries.clone(),
        probes: host.probes.clone(),
        list_cache: list_cache.clone(),
        late_lists: late_lists.clone(),
    });
    components.member_gateway.get_or_init(|| gateway.clone());

    let prefetching = prefetch::run(gateway.clone(), cluster.clone(), backends.clone(), host.probes.clone());
    tasks.spawn_essential("the prefetching of lists stopped", prefetching);
    tasks.spawn_essential("the member cleanup task stopped", sessions.delete_ended_members(gateway));
    late_lists
}

/// Lets a change of an account reach the sessions of all nodes.
fn connect_accounts(front: &Arc<ArcSwap<Front>>, components: &Components) -> Arc<AccountChanges> {
    let changes = Arc::new(AccountChanges {
        node_name: components.cluster.name().clone(),
        nodes: components.nodes.clone(),
        accounts: components.accounts.clone(),
        backends: components.backends.clone(),
        sessions: components.sessions.clone(),
        failures: components.failures.clone(),
        front: front.clone(),
    });
    components.accounts.set_node(Arc::<AccountChanges>::downgrade(&changes));
    changes
}
