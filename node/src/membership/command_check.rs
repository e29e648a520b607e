//! Keeps a new node in the phase `Joining` while it can't start a stdio server that its peers serve.
//!
//! A joining node is not on the ring, so peers of any version give it no sessions, keys or states.

use crate::backends::Backends;
use crate::cluster::Cluster;
use crate::cluster_queries::ClusterQueries;
use crate::cluster_queries::upstreams::UpstreamStatus;
use crate::newer_version::Feature;
use crate::timers::{COMMAND_POLL, COMMAND_RETRY_MAX, CONTACT_TIMEOUT};
use proto::id::RouteId;
use proto::wire::{NodeInfo, Phase, ReplicaState};
use ringway_config::Route;
use ringway_gossip::Gossip;
use ringway_runtime::{Backoff, MutexExt};
use ringway_text::escape_unprintable;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

pub(crate) struct CommandCheck {
    pub(super) cluster: Arc<Cluster>,
    pub(super) gossip: Arc<Gossip>,
    backends: Arc<Backends>,
    queries: Arc<ClusterQueries>,
    began: Instant,
    /// False for a node without a cluster secret.
    may_have_peers: bool,
    /// The routes that keep this node from joining.
    blocking: Mutex<Vec<Arc<Route>>>,
    checked: Notify,
}

impl CommandCheck {
    pub(crate) fn new(gossip: &Arc<Gossip>, queries: &Arc<ClusterQueries>, may_have_peers: bool) -> Self {
        Self {
            cluster: queries.cluster.clone(),
            gossip: gossip.clone(),
            backends: queries.backends.clone(),
            queries: queries.clone(),
            began: Instant::now(),
            may_have_peers,
            blocking: Mutex::default(),
            checked: Notify::new(),
        }
    }

    /// Checks the commands one by one, and retries the failed ones until the node has joined. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let probes = self.backends.probes();
        let mut phase = self.cluster.watch_phase();
        let mut backoff = Backoff::new(COMMAND_POLL, COMMAND_RETRY_MAX);
        while !probes.startup.is_cancelled() {
            for route in self.unproven_routes() {
                if !probes.is_checked(&route)
                    || self.blocking.locked().iter().any(|other| other.id == route.id)
                {
                    let (this, checked) = (self.clone(), route.clone());
                    tokio::select! {
                        _ = ringway_runtime::spawn(async move { this.check(&checked).await }) => {}
                        () = self.wait_until_irrelevant(&route) => {}
                    }
                }
            }
            tokio::select! {
                // A draining node must not start spares after it has stopped its children.
                _ = phase.wait_for(|phase| *phase == Phase::Active) => self.backends.finish_startup(),
                () = sleep(backoff.next_delay()) => {}
            }
        }
        self.recheck_for_newcomers().await;
    }

    /// Waits until only other routes keep this node from joining. A command that hangs everywhere must not delay them.
    async fn wait_until_irrelevant(&self, route: &Route) {
        let is_relevant = |blocking: &[Arc<Route>]| {
            blocking.is_empty() || blocking.iter().any(|other| other.id == route.id)
        };
        loop {
            sleep(COMMAND_POLL).await;
            if !is_relevant(&self.blocking.locked()) {
                return;
            }
        }
    }

    /// Waits until this node can start every command that its peers serve.
    pub(super) async fn wait_until_able(&self) {
        let mut topology = self.cluster.watch_topology();
        loop {
            let mut routes = self.unproven_routes();
            let knows_cluster = self.nodes_in(&[Phase::Active, Phase::Draining]).next().is_some();
            let may_be_found =
                self.may_have_peers && !knows_cluster && self.began.elapsed() < CONTACT_TIMEOUT;
            if !routes.is_empty() && !may_be_found {
                self.retain_served(&mut routes).await;
            }
            self.blocking.locked().clone_from(&routes);
            if routes.is_empty() {
                return;
            }
            tokio::select! {
                _ = topology.changed() => {}
                () = self.checked.notified() => {}
                () = sleep(COMMAND_POLL) => {}
            }
        }
    }

    /// Explains why the commands keep this node unready, if they do.
    pub(crate) fn explain(&self) -> Option<String> {
        let mut routes = self.blocking.locked().clone();
        if self.cluster.phase() == Phase::Active && Instant::now() < self.backends.probes().startup_deadline {
            routes = self.unproven_routes();
            routes.retain(|route| !self.backends.probes().is_checked(route));
        }
        let lines: String =
            routes.iter().map(|route| format!("starting: {}\n", self.describe(route))).collect();
        (!lines.is_empty()).then_some(lines)
    }

    fn describe(&self, route: &Route) -> String {
        let program = route.command().map(|command| command.display_program()).unwrap_or_default();
        let problem = match self.backends.probes().failure(route) {
            Some(cause) => format!("does not start: {}", escape_unprintable(&cause)),
            None => "has not started yet".to_owned(),
        };
        format!("the command of {} ({program}) {problem}", route.path)
    }

    async fn check(&self, route: &Route) {
        if matches!(self.cluster.phase(), Phase::Draining | Phase::Dead) {
            return;
        }
        self.backends.probes().check(route).await;
        if self.backends.probes().failure(route).is_some() {
            tracing::warn!("{}", self.describe(route));
        }
        self.checked.notify_one();
    }

    /// Returns the routes whose command a new node has not checked yet, or can't start.
    fn unproven_routes(&self) -> Vec<Arc<Route>> {
        let probes = self.backends.probes();
        if probes.startup.is_cancelled() {
            return Vec::new();
        }
        let mut routes = self.backends.served_routes().configured().to_vec();
        routes.retain(|route| !probes.is_checked(route) || probes.failure(route).is_some());
        routes
    }

    async fn retain_served(&self, routes: &mut Vec<Arc<Route>>) {
        let (upstreams, unreachable) = self.queries.query_upstreams().await;
        // A parked peer serves nothing, and may be waiting for this node.
        let live = self.gossip.reachability().await;
        let is_parked = |peer: &NodeInfo| live.iter().any(|reach| reach.node == peer.node && reach.is_parked);
        let peers: Vec<_> = self.nodes_in(&[Phase::Active]).filter(|peer| !is_parked(peer)).collect();
        if peers.iter().all(|peer| !unreachable.contains(&peer.name)) {
            routes.retain(|route| is_served(route, &peers, &upstreams));
        }
    }

    /// Checks a command again when a joining node can't start it. The command may have broken everywhere since this
    /// node last started it, or may run only once. The joining node must wait for neither.
    async fn recheck_for_newcomers(&self) {
        let mut topology = self.cluster.watch_topology();
        let mut rechecked = BTreeSet::new();
        loop {
            sleep(COMMAND_POLL).await;
            let newcomers: Vec<_> = self.nodes_in(&[Phase::Joining]).collect();
            if newcomers.is_empty() {
                rechecked.clear();
                let _ = topology.changed().await;
                continue;
            }

            for newcomer in newcomers {
                for report in self.queries.upstreams_at(&newcomer).await {
                    let Some(route) = self.backends.current_route(RouteId::from_path(&report.route)) else {
                        continue;
                    };
                    // Keep running servers even if no more can start, as when a registry is down. A single server
                    // without state may itself be the reason, by holding a port or a lock.
                    let is_in_use =
                        self.backends.probes().running(&route) > usize::from(!route.keeps_state());
                    if report.state == ReplicaState::Failing
                        && !(is_in_use && self.backends.probes().has_passed(&route))
                        && rechecked.insert((newcomer.node, route.id))
                    {
                        self.check(&route).await;
                    }
                }
            }
        }
    }

    fn nodes_in(&self, phases: &[Phase]) -> impl Iterator<Item = NodeInfo> {
        let nodes = self.cluster.topology().view.nodes().to_vec();
        nodes.into_iter().filter(|info| phases.contains(&info.phase))
    }
}

/// Returns whether a peer can start the route's server, or the peers still run several.
fn is_served(route: &Route, peers: &[NodeInfo], upstreams: &[UpstreamStatus]) -> bool {
    let of_route = upstreams.iter().filter(|upstream| *upstream.all.route == route.path);
    let reports: Vec<_> = of_route
        .flat_map(|upstream| &upstream.nodes)
        .filter_map(|(name, report)| Some((peers.iter().find(|peer| peer.name == *name)?, report)))
        .collect();

    let can_start = reports.iter().any(|(peer, report)| {
        report.state == ReplicaState::Up && (Feature::CommandCheck.is_on(peer) || report.sessions > 0)
    });
    let sessions: u32 = reports.iter().map(|(_, report)| report.sessions).sum();
    let has_server_per_session = !route.has_caller_state() && !route.has_shared_state();
    can_start || (has_server_per_session && sessions > 1)
}
