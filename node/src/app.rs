//! Builds, binds and runs a node until it [drains](ringway_lifecycle::drain).
//!
//! The only module that constructs and connects components: first the [`sockets`] and the shared [`components`], then
//! one service each for [`peers`], [`clients`] and [`operators`]. [`services`] lists what the features offer to peers.

mod clients;
mod closed_ports;
mod components;
mod operators;
mod peers;
mod services;
mod sockets;
mod tasks;

use anyhow::Context;
use clients::ClientService;
use closed_ports::ClosedPorts;
use components::{Components, Telemetry};
use operators::{AdminService, StatusSources, build_admin_guard};
use peers::{PeerService, broadcast_events};
use proto::id::{Incarnation, NodeRef, Tag};
use proto::wire::{NodeInfo, Phase};
use ringway_admin::{Admin, RestartCheck};
use ringway_auth::caller_names::CallerNames;
use ringway_config::Config;
use ringway_dns::ClientAddresses;
use ringway_gateway::failures::Failures;
use ringway_http::budget::BUDGET;
use ringway_lifecycle::crashes::CrashRecord;
use ringway_lifecycle::drain::{Drain, DrainCause};
use ringway_lifecycle::membership::command_check::CommandCheck;
use ringway_lifecycle::membership::joining::PreviousRun;
use ringway_lifecycle::membership::name_check::NameTaken;
use ringway_lifecycle::reload::{ConfigSource, publish_file_faults};
use ringway_lifecycle::replacement::{wait_for_successor_loss, wait_for_turn};
use ringway_log::AuditTrail;
use ringway_os::sys::open_files;
use ringway_os::{Condition, ConditionKind, Fault};
use ringway_peer::Greeting;
use ringway_state::Store;
use ringway_traces::SpanExport;
use sockets::Sockets;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tasks::Tasks;
use tokio::sync::mpsc;

/// A running node, with all addresses bound and all components started.
pub(crate) struct Node {
    ready_line: String,
    /// Drain requests from the admin endpoint, each with its timeout.
    drain_rx: mpsc::Receiver<Duration>,
    drain: Drain,
    crashes: CrashRecord,
    admin: Arc<Admin>,
    tasks: Tasks,
    audit: Option<AuditTrail>,
    span_export: Option<SpanExport>,
}

impl Node {
    /// Binds all addresses, then builds and starts all components. No connection is accepted before all are bound.
    pub(crate) async fn start(
        mut config: Config,
        source: ConfigSource,
        names: Arc<CallerNames>,
    ) -> anyhow::Result<Self> {
        open_files::raise();
        let store = open_store(&config)?;
        let has_secret = config.secrets.iter().any(|secret| *secret != proto::id::DEVELOPMENT_SECRET);
        let may_lack_state =
            has_secret && store.is_new() && config.routes.iter().any(|route| route.needs_state_dir());
        if config.secrets.is_empty() {
            // Use the store's own secret. The development secret is public, so anyone could forge session ids with it.
            config.secrets.push(store.fallback_secret()?);
            tracing::info!(
                "without a cluster secret no other node can join, and sessions without saved state end with this process"
            );
        }

        for warning in config.permission_warnings().iter().chain(&config.warnings) {
            tracing::warn!("{warning}");
        }
        BUDGET.set_limit(config.buffered_len_max);
        ringway_http::proxy::install(config.outgoing_proxy.clone());

        let repository = match &config.backup {
            Some(settings) => Some(ringway_lifecycle::offsite::open_repository(settings).await?),
            None => None,
        };

        let failures = Arc::new(Failures::default());
        let mut sockets = match Sockets::bind(&config, &failures).await {
            // A node without saved state has no store whose lock would have stopped this one.
            Err(error) if CrashRecord::is_held(&config, &store) => {
                return Err(error.context(name_taken(&config)));
            }
            bound => bound?,
        };
        let me = own_node_info(&config, &sockets, &store);
        let crashes = CrashRecord::begin(&config, &store);
        let ready_line = sockets.ready_line(&me.name);

        let mut tasks = Tasks::default();
        let telemetry = Telemetry::start(&config, &mut sockets, failures);
        let faults =
            publish_file_faults(Fault::subscribe(), telemetry.events.clone(), telemetry.metrics.clone());
        tasks.spawn_essential("the report of faulty files stopped", faults);
        let guard = build_admin_guard(&config, sockets.operators.addr, &telemetry.events, &mut tasks)?;
        let closed_ports = ClosedPorts::new(sockets.clients.addr, sockets.operators.addr);
        closed_ports.apply(&config)?;
        let components =
            Components::build(&config, &me, store, repository, sockets.endpoint, names, &telemetry)?;
        let cluster = &components.cluster;

        cluster.announce(&ClientAddresses(sockets.client_addresses.iter().map(SocketAddr::ip).collect()));
        let peers = PeerService::start(&config, &me, &components, &mut tasks).await?;
        tasks.spawn(broadcast_events(telemetry.outgoing_events, cluster.clone(), components.peers.clone()));
        components.start_maintenance(config.project.clone(), &mut tasks);
        let host = components.host.clone();
        tasks.spawn_essential(
            "the record of callers' memory stopped",
            host.clone().keep_caller_memory(config.cluster.to_string()),
        );
        tasks.spawn_essential("the carrying over of homes stopped", host.clone().carry_homes());
        tasks.spawn_essential("the package upkeep stopped", host.keep_packages(config.cluster.to_string()));
        if source.flags.trial.is_some() {
            components.backends.finish_startup(); // the command line reports its servers' failures itself
        }
        let commands = Arc::new(CommandCheck::new(
            cluster.clone(),
            components.backends.clone(),
            components.host.clone(),
            components.queries.clone(),
            has_secret,
        ));
        let past = PreviousRun { may_lack_state, downtime: crashes.downtime };
        peers.join_cluster(me, sockets.control, past, &commands, &components, &mut tasks);

        if let Some(name_server) = sockets.name_server {
            tasks.spawn(name_server.run(cluster.clone(), components.backends.clone()));
        }
        if let Some(cert_reloader) = sockets.cert_reloader {
            tasks.spawn(cert_reloader.run());
        }

        let restart = RestartCheck::new(&config, &source, sockets.peer_port, components.host.clone());
        let plain_clients = sockets.clients.plain_clients.clone();
        // `ringway drain` returns when the admin port closes. That must not precede the release of the other ports.
        sockets.operators.hold_port_until_exit().context("admin")?;
        let clients =
            ClientService::start(&config, source, closed_ports, sockets.clients, &components, &mut tasks)?;
        let admin = AdminService::start(
            sockets.operators,
            guard,
            clients.front.clone(),
            StatusSources { commands, restart, plain_clients },
            &components,
            &mut tasks,
        );

        let services = Arc::new(services::of_node(&components, &clients, &admin.handler));
        tasks.spawn_essential("the copying of tables stopped", services.clone().keep_copies());
        peers.accept_requests(services.clone(), &components, &mut tasks);

        let drain = Drain {
            has_secret,
            runner: peers.runner,
            gossip: peers.gossip,
            backends: components.backends,
            services,
            host: components.host,
            states: components.states,
            accounts: components.accounts,
            offsite: components.offsite,
            events: components.events,
            drain_signal: components.drain_signal,
            clients: clients.listener,
            connections: clients.connections,
            operators: admin.listener,
            background_tasks: clients.background_tasks,
            peer_requests: peers.requests,
            peer_streams: peers.streams,
        };

        Ok(Self {
            ready_line,
            drain_rx: admin.drain_rx,
            admin: admin.handler,
            drain,
            crashes,
            tasks,
            audit: clients.audit,
            span_export: telemetry.span_export,
        })
    }

    /// Returns the only line that the node prints to stdout.
    pub(crate) fn ready_line(&self) -> String {
        self.ready_line.clone()
    }

    /// Serves until `stop` completes, or an operator or a successor asks this process to leave. Then drains.
    pub(crate) async fn run(mut self, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
        tokio::pin!(stop);
        let runner = self.drain.runner.clone();
        let turn = wait_for_turn(&runner.cluster, &runner.endpoint, || self.admin.is_ready_with_lease());
        let cause = tokio::select! {
            () = &mut stop => DrainCause::Signal,
            Some(timeout) = self.drain_rx.recv() => DrainCause::Operator(timeout),
            () = turn, if runner.endpoint.is_behind_proxy() => DrainCause::Successor,
            result = self.tasks.join_next() => result.map(|()| DrainCause::Signal)?,
        };

        let (drained, ()) = tokio::join!(self.drain.run(cause, &mut stop), self.crashes.end());
        if let Some(audit) = self.audit {
            audit.flush();
        }
        if let Some(span_export) = self.span_export {
            span_export.flush().await;
        }
        drained?;

        // The platform would restart a process that exits, and that process would displace the successor.
        if cause == DrainCause::Successor {
            drop(self.tasks); // closes the tunnels, so that peers hear the successor
            self.admin.host.hubs.kill_shared_servers().await;
            tokio::select! {
                () = stop => {}
                () = wait_for_successor_loss(&runner.endpoint, &runner.peers) => {
                    anyhow::bail!("the new process of this node is gone: start this node again");
                }
            }
        }
        Ok(())
    }
}

fn open_store(config: &Config) -> anyhow::Result<Store> {
    let report = |cause: String, remedy: &str| {
        Condition::begin(ConditionKind::Other, "state_dir", cause, remedy).keep_until_exit();
    };
    if let Some(warning) = config.check_state_dir().map_err(anyhow::Error::msg)? {
        report(
            warning,
            "drain the node, move any saved states to a lasting directory that its user can write, name that in state_dir, and start the node",
        );
    }
    let root = &config.state_folders.parent;
    let is_needed = config.routes.iter().any(|route| route.needs_state_dir());
    let store = match Store::open(root, config.cluster.as_str(), &config.name) {
        Err(error) if !is_needed => {
            report(
                format!(
                    "can't use state_dir; continuing without it, since no route is configured to save state: {error}"
                ),
                "repair the directory or set another state_dir, and restart the node",
            );
            Store::in_memory(root, config.cluster.as_str(), &config.name)
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(name_taken(config).into()),
        opened => opened.context("state_dir")?,
    };
    if is_needed && !store.is_volatile {
        store.dir()?;
    }
    Ok(store)
}

fn name_taken(config: &Config) -> NameTaken {
    NameTaken(format!(
        "another node named {} runs with the state_dir {} (stop that node, or give this one its own name and addresses)",
        config.name,
        config.state_folders.parent.display()
    ))
}

/// Builds this node's identity. Its incarnation exceeds those of earlier starts unless the clock was set back and the
/// store is new, which [`name_check`](ringway_lifecycle::membership::name_check) detects on contact with other nodes.
fn own_node_info(config: &Config, sockets: &Sockets, store: &Store) -> NodeInfo {
    let tag = Tag::from_name(config.cluster.as_str(), &config.name);
    // The margin covers rebirths that the previous process has not stored.
    let floor = store.last_incarnation(tag).map_or(0, |last| last.0.saturating_add(100));
    let node = NodeRef { tag, inc: Incarnation(ringway_gateway::events::now_ms().max(floor)) };
    let name = config.name.clone();
    let advertise = sockets.advertise;
    sockets.endpoint.set_greeting(Greeting { name: name.clone(), node, advertise });
    NodeInfo {
        name,
        node,
        phase: Phase::Joining,
        listen: sockets.client_addresses[0],
        peer: advertise,
        admin: sockets.operators.addr,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        zone: config.zone.clone(),
        takeover_after: config.takeover_delay(advertise.ip()),
    }
}
