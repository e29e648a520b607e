//! Checks a new node's stdio commands. The node joins and serves meanwhile.
//!
//! While a command starts at a peer but not here, this node leaves the route's servers to its peers, and is unready so
//! that a rollout halts. A command that starts nowhere is no fault of this node.

use crate::timers::{COMMAND_POLL, COMMAND_RETRY_MAX, CONTACT_TIMEOUT};
use futures_util::future::join_all;
use proto::id::RouteId;
use proto::wire::{NodeInfo, Phase, ReplicaState};
use ringway_cluster::Cluster;
use ringway_config::Route;
use ringway_gateway::backends::Backends;
use ringway_gateway::cluster_queries::ClusterQueries;
use ringway_host::Host;
use ringway_runtime::{Backoff, MutexExt};
use ringway_text::escape_unprintable;
use std::sync::{Arc, Mutex};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

pub struct CommandCheck {
    cluster: Arc<Cluster>,
    backends: Arc<Backends>,
    host: Arc<Host>,
    queries: Arc<ClusterQueries>,
    /// Until when running nodes may still find this one.
    contact_deadline: Instant,
    /// The routes that keep this node unready.
    unproven: Mutex<Vec<RouteId>>,
}

impl CommandCheck {
    pub fn new(
        cluster: Arc<Cluster>,
        backends: Arc<Backends>,
        host: Arc<Host>,
        queries: Arc<ClusterQueries>,
        may_have_peers: bool,
    ) -> Self {
        let is_checked =
            |route: &&Arc<Route>| route.command().is_some() && !host.probes.startup.is_cancelled();
        let unproven =
            Vec::from_iter(backends.served_routes().iter().filter(is_checked).map(|route| route.id));
        for route in &unproven {
            host.placement().leave_to_peers(*route, true);
        }
        Self {
            cluster,
            backends,
            host,
            queries,
            contact_deadline: Instant::now() + CONTACT_TIMEOUT * may_have_peers.into(),
            unproven: unproven.into(),
        }
    }

    /// Never returns.
    pub async fn run(self: Arc<Self>) {
        let routes = self.unproven.locked().clone();
        let checks = join_all(routes.iter().map(|route| self.settle(*route)));
        let mut phase = self.cluster.watch_phase();
        // A draining node must start nothing after it has stopped its children.
        tokio::select! {
            _ = async { tokio::join!(checks, self.finish_startup()) } => {}
            _ = phase.wait_for(|phase| matches!(phase, Phase::Draining | Phase::Dead)) => {}
        }
        std::future::pending().await
    }

    /// Explains why the commands keep this node unready, if they do.
    pub fn explain(&self) -> Option<String> {
        let lines: String =
            self.unproven_routes().into_iter().map(|(_, why)| format!("starting: {why}\n")).collect();
        (!lines.is_empty()).then_some(lines)
    }

    /// Returns the path of each route whose command keeps this node unready, with the reason.
    pub fn unproven_routes(&self) -> Vec<(String, String)> {
        let routes =
            self.unproven.locked().clone().into_iter().filter_map(|id| self.backends.current_route(id));
        routes.map(|route| (route.path.clone(), self.describe(&route))).collect()
    }

    fn describe(&self, route: &Route) -> String {
        let program = route.command().map(|command| command.display_program()).unwrap_or_default();
        let packages = &self.host.children.packages;
        let problem = match self.host.probes.failure(route) {
            Some(cause) => format!("does not start: {}", escape_unprintable(&cause)),
            None if route.command().is_some_and(|command| packages.is_manager_running(command)) => {
                "is being installed".to_owned()
            }
            None => "has not started yet".to_owned(),
        };
        format!("the command of {} ({program}) {problem}", route.path)
    }

    async fn finish_startup(&self) {
        let (probes, routes) = (&self.host.probes, self.backends.served_routes());
        let _ = timeout_at(
            probes.startup_deadline,
            join_all(routes.iter().map(|route| probes.wait_checked(route))),
        )
        .await;
        let _ = self.cluster.watch_phase().wait_for(|phase| *phase == Phase::Active).await;
        self.backends.finish_startup();
    }

    /// Checks a route until its command starts here, or at no peer.
    async fn settle(&self, id: RouteId) {
        let probes = &self.host.probes;
        let mut backoff = Backoff::new(COMMAND_POLL, COMMAND_RETRY_MAX);
        while let Some(route) = self.backends.current_route(id) {
            let hangs_everywhere = async {
                sleep_until(probes.startup_deadline.max(Instant::now() + COMMAND_RETRY_MAX)).await;
                while self.starts_at_a_peer(&route).await {
                    sleep(COMMAND_RETRY_MAX).await;
                }
            };
            tokio::select! {
                () = self.check_in_turn(&route) => {}
                () = hangs_everywhere => break,
            }
            if !probes.is_checked(&route) {
                continue; // a reload has replaced the command
            }
            if probes.failure(&route).is_none() {
                break;
            }
            tracing::warn!("{}", self.describe(&route));
            if !self.starts_at_a_peer(&route).await {
                break;
            }
            sleep(backoff.next_delay()).await;
        }
        self.host.placement().leave_to_peers(id, false);
        self.unproven.locked().retain(|other| *other != id);
    }

    /// Launchers that run as written would damage their cache by downloading one package at the same time.
    async fn check_in_turn(&self, route: &Route) {
        let download =
            |route: &Route| Some(route.command().filter(|it| !it.installs)?.find_package().ok()??.identity());
        let (probes, routes, own) = (&self.host.probes, self.backends.served_routes(), download(route));
        let first = routes.iter().find(|other| own.is_some() && download(other) == own);
        if let Some(first) = first.filter(|first| first.id != route.id && !probes.is_checked(first)) {
            probes.check(first).await;
        }
        probes.check(route).await;
    }

    /// A silent peer counts as able.
    async fn starts_at_a_peer(&self, route: &Route) -> bool {
        let _ = self.cluster.watch_phase().wait_for(|phase| *phase == Phase::Active).await;
        let mut topology = self.cluster.watch_topology();
        let _ =
            timeout_at(self.contact_deadline, topology.wait_for(|topology| topology.view.nodes().len() > 1))
                .await;

        for peer in self.active_peers() {
            let starts = match self.host.starts_at(peer.node, route).await {
                Some(starts) => starts,
                None => self.has_started_at(&peer, route).await,
            };
            if starts {
                return true;
            }
        }
        false
    }

    /// Reads the outcome of a peer's latest start.
    async fn has_started_at(&self, peer: &NodeInfo, route: &Route) -> bool {
        let (upstreams, unreachable) = self.queries.query_upstreams().await;
        let mut reports =
            upstreams.iter().filter(|it| *it.all.route == route.path).flat_map(|upstream| &upstream.nodes);
        unreachable.contains(&peer.name)
            || reports.any(|(name, report)| *name == peer.name && report.state == ReplicaState::Up)
    }

    fn active_peers(&self) -> Vec<NodeInfo> {
        let topology = self.cluster.topology();
        topology.view.active().filter(|info| info.name != *self.cluster.name()).cloned().collect()
    }
}
