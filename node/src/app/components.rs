//! Builds the components that clients, other nodes and operators share.

use super::sockets::Sockets;
use super::tasks::Tasks;
use anyhow::Context;
use proto::id::SealKeys;
use proto::wire::NodeInfo;
use ringway_accounts::Accounts;
use ringway_admin::config_drift::{self, Fingerprints};
use ringway_admin::warn_of_orphans;
use ringway_auth::caller_names::CallerNames;
use ringway_backup::Repository;
use ringway_bridge::translator::translate_channel;
use ringway_cluster::queries::Nodes;
use ringway_cluster::{Cluster, Links};
use ringway_config::{Config, HiddenResources, ProjectDir, ServedRoutes};
use ringway_gateway::GatewayParts;
use ringway_gateway::backends::{Backends, BackendsParts, LateGateway, RemoteLinks};
use ringway_gateway::callers::authenticator::{AuthContext, Authenticator};
use ringway_gateway::callers::blocks::{self, Blocks};
use ringway_gateway::callers::directory::CallerDirectory;
use ringway_gateway::callers::stream_credential::LatestAuth;
use ringway_gateway::cluster_queries::ClusterQueries;
use ringway_gateway::events::{Events, OutgoingEvent, upstream_watch};
use ringway_gateway::failures::Failures;
use ringway_gateway::front::PendingCalls;
use ringway_gateway::front::call_limits::CallLimits;
use ringway_gateway::front::drain_signal::DrainSignal;
use ringway_gateway::router::Router;
use ringway_gateway::sessions::Sessions;
use ringway_gateway::timers::SWEEP_EVERY;
use ringway_gateway::web::Web;
use ringway_host::Host;
use ringway_lifecycle::membership::retired_upstreams::RetiredUpstreams;
use ringway_lifecycle::offsite;
use ringway_merge::ListCache;
use ringway_metrics::Metrics;
use ringway_offsite::Offsite;
use ringway_peer::{PeerEndpoint, Peers};
use ringway_runtime::periodic;
use ringway_state::cluster_network::{AllowsLag, StateNetwork};
use ringway_state::maintenance::Maintenance;
use ringway_state::{StateLimits, States, Store};
use ringway_traces::{SpanExport, Traces};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Where a node reports what it does.
pub(super) struct Telemetry {
    pub(super) metrics: Arc<Metrics>,
    pub(super) traces: Traces,
    pub(super) failures: Arc<Failures>,
    pub(super) events: Arc<Events>,
    /// The events to send to the other nodes.
    pub(super) outgoing_events: mpsc::Receiver<OutgoingEvent>,
    pub(super) span_export: Option<SpanExport>,
}

impl Telemetry {
    /// Creates the metrics and the event bus, and starts exporting spans if a collector is configured.
    pub(super) fn start(config: &Config, sockets: &mut Sockets, failures: Arc<Failures>) -> Self {
        let (queue, span_export) =
            ringway_traces::span_export(config.otlp.clone(), config.name.as_str()).unzip();
        let mut metrics = Metrics::for_node(
            &config.name,
            sockets.endpoint.traffic(),
            sockets.endpoint.relayed_peers(),
            ringway_log::dropped_lines(),
        );
        if config.backup.as_ref().is_some_and(|backup| !backup.is_read_only) {
            metrics.add_backup_metrics();
        }

        let traces = match queue {
            Some(queue) => {
                queue.register(&mut metrics);
                Traces::new(queue, config.otlp_sample)
            }
            None => Traces::default(),
        };

        sockets.clients.accepted = metrics.connections("clients");
        sockets.clients.overloaded = metrics.overloaded.clone();
        sockets.operators.accepted = metrics.connections("operators");

        let metrics = Arc::new(metrics);
        let (events, outgoing_events) = Events::new(config.name.clone(), metrics.clone());
        Self { metrics, traces, failures, events: Arc::new(events), outgoing_events, span_export }
    }
}

/// The shared components. Each part of the node gets only the handles that it needs.
pub(super) struct Components {
    pub(super) metrics: Arc<Metrics>,
    pub(super) traces: Traces,
    pub(super) failures: Arc<Failures>,
    pub(super) pending_calls: Arc<PendingCalls>,
    pub(super) events: Arc<Events>,
    pub(super) routes: Arc<ServedRoutes>,
    pub(super) auth: Arc<Authenticator>,
    pub(super) latest_auth: LatestAuth,
    pub(super) cluster: Arc<Cluster>,
    pub(super) endpoint: Arc<PeerEndpoint>,
    pub(super) peers: Arc<Peers>,
    pub(super) links: Links,
    pub(super) nodes: Nodes,
    pub(super) call_limits: Arc<CallLimits>,
    pub(super) callers: Arc<CallerDirectory>,
    pub(super) blocks: Arc<Blocks>,
    pub(super) states: Arc<States>,
    pub(super) accounts: Arc<Accounts>,
    pub(super) host: Arc<Host>,
    pub(super) member_gateway: LateGateway,
    pub(super) backends: Arc<Backends>,
    pub(super) retired: Arc<RetiredUpstreams>,
    pub(super) sessions: Arc<Sessions>,
    pub(super) web: Arc<Web>,
    pub(super) router: Arc<Router>,
    pub(super) queries: Arc<ClusterQueries>,
    pub(super) list_cache: Arc<ListCache>,
    pub(super) places: HiddenResources,
    pub(super) offsite: Option<Arc<Offsite>>,
    pub(super) backup_fingerprint: Fingerprints,
    pub(super) drain_signal: Arc<DrainSignal>,
}

impl Components {
    pub(super) fn build(
        config: &Config,
        me: &NodeInfo,
        store: Store,
        repository: Option<Arc<Repository>>,
        endpoint: Arc<PeerEndpoint>,
        names: Arc<CallerNames>,
        telemetry: &Telemetry,
    ) -> anyhow::Result<Self> {
        let Telemetry { metrics, traces, failures, events, .. } = telemetry;
        let routes = Arc::new(ServedRoutes::default().updated(&config.routes));
        let seal = SealKeys::new(&config.secrets, config.cluster.as_str());
        let cluster = Arc::new(Cluster::new(me, seal).isolated(config.isolated));
        let peers = Peers::new(endpoint.clone());
        let links = Links::new(cluster.clone(), peers.clone());
        let nodes = Nodes::new(cluster.clone(), Arc::new(links.clone()));

        let state_dir = (!store.is_volatile).then(|| config.state_folders.parent.clone());
        let blocks = Blocks::load(nodes.clone(), state_dir.is_some().then(|| blocks::file_of(config)))?;
        let context = AuthContext {
            names: names.clone(),
            blocked: blocks.subscribe(),
            blocks_caught_up: blocks.caught_up.clone(),
            seal_keys: cluster.seal.clone(),
            state_dir,
        };
        let auth = Arc::new(Authenticator::new(context).updated(&routes, config.trusted_proxies.clone())?);
        let latest_auth = LatestAuth::new(routes.clone(), auth.clone());

        let network = StateNetwork {
            cluster: cluster.clone(),
            links: links.clone(),
            zone: me.zone.clone(),
            address: me.peer,
            seeds: config.seeds.iter().cloned().collect(),
        };
        let limits = StateLimits::from(&config.state_folders);
        cluster.announce(&AllowsLag(!limits.allows_one_copy));
        let callers = Arc::new(CallerDirectory { names, nodes: nodes.clone(), auth: latest_auth.clone() });
        let states = States::new(store, limits, Arc::new(network), Some(callers.clone()), metrics)
            .context("state_dir")?;

        let accounts = Accounts::new(states.clone(), cluster.seal.clone());
        let host = Host::new(nodes.clone(), states.clone(), accounts.clone(), translate_channel);
        let member_gateway = LateGateway::default();
        let backends = Backends::new(BackendsParts {
            nodes: nodes.clone(),
            remote_links: RemoteLinks::new(cluster.clone(), peers.clone()),
            metrics: metrics.clone(),
            traces: traces.clone(),
            failures: failures.clone(),
            host: host.clone(),
            accounts: accounts.clone(),
            member_gateway: member_gateway.clone(),
            own_ip: peers.own_address().ip(),
        });
        backends.configure(&routes);
        let offsite = match config.backup.as_ref().zip(repository) {
            Some((settings, repository)) => {
                Some(offsite::start(settings, repository, &cluster, &states, metrics)?)
            }
            None => None,
        };

        let parts = GatewayParts {
            nodes: nodes.clone(),
            peers: peers.clone(),
            metrics: metrics.clone(),
            backends: backends.clone(),
            host: host.clone(),
            states: states.clone(),
            accounts: accounts.clone(),
            failures: failures.clone(),
        };
        let sessions = Arc::new(Sessions::new(parts.clone(), &config.new_sessions, latest_auth.clone()));
        let web = Arc::new(Web::new(nodes.clone(), backends.clone()));
        let router = Router::new(parts, sessions.clone(), web.clone(), traces.clone());
        let queries = Arc::new(ClusterQueries {
            cluster: cluster.clone(),
            directory: sessions.directory.clone(),
            backends: backends.clone(),
            metrics: metrics.clone(),
            events: events.clone(),
            nodes: nodes.clone(),
            host: host.clone(),
            web: web.clone(),
        });

        let drain_signal = Arc::new(DrainSignal::default());
        drain_signal.set_timeout(config.drain_timeout);
        Ok(Self {
            metrics: metrics.clone(),
            traces: traces.clone(),
            failures: failures.clone(),
            pending_calls: Arc::default(),
            events: events.clone(),
            routes,
            auth,
            latest_auth,
            cluster,
            endpoint,
            peers,
            links,
            call_limits: Arc::new(CallLimits::new(nodes.clone())),
            nodes,
            callers,
            blocks,
            states,
            accounts,
            host,
            member_gateway,
            backends,
            retired: Arc::default(),
            sessions,
            router: Arc::new(router),
            queries,
            list_cache: Arc::default(),
            places: config.private.clone(),
            offsite,
            backup_fingerprint: config_drift::of_backup(config.backup.as_ref()),
            drain_signal,
            web,
        })
    }

    /// Starts the periodic work on sessions, saved states and replicas.
    pub(super) fn start_maintenance(&self, project: ProjectDir, tasks: &mut Tasks) {
        let Self { sessions, backends, host, states, accounts, events, metrics, .. } = self;
        tasks.spawn(sessions.replicator.clone().send_copies());
        let placement = host.placement().clone();
        tasks.spawn_essential("the balancer stopped", placement.run());
        tasks.spawn_essential("the record saver stopped", sessions.saver.clone().run());
        tasks.spawn_essential("the state maintenance task stopped", Maintenance::run(states.clone()));
        tasks.spawn_essential("the sealing of accounts stopped", accounts.clone().follow_secrets());
        tasks.spawn_essential("the check of accounts stopped", accounts.clone().run_rechecks());
        tasks.spawn_essential("the revocation of grants stopped", accounts.clone().run_revocations());
        let grants = backends.clone().enforce_grants(self.latest_auth.clone());
        tasks.spawn_essential("the check of grants stopped", grants);
        tasks.spawn_essential("the list of blocked users stopped", self.blocks.clone().run());
        tasks.spawn_essential("the stand-in task stopped", sessions.stand_in.clone().run());
        tasks.spawn_essential("the watching of replicas stopped", self.web.callers.clone().run());
        tasks.spawn(warn_of_orphans(backends.clone(), states.clone(), project));
        tasks.spawn(sweep(sessions.clone(), backends.clone()));
        tasks.spawn(upstream_watch::watch(backends.clone(), events.clone(), metrics.clone()));
    }
}

async fn sweep(sessions: Arc<Sessions>, backends: Arc<Backends>) -> anyhow::Result<()> {
    loop {
        sessions.sweeper.sweep().await;
        backends.kept_calls().sweep();
        backends.close_expired_connections();
        periodic::sleep(SWEEP_EVERY).await;
    }
}
