//! Lists this node's replicas for operators.

use super::routes::Backends;
use super::sidecar_work::is_sidecar;
use futures_util::future::join_all;
use proto::id::{ReplicaPlace, RouteId};
use proto::wire::{
    LISTED_LEN_MAX, ListUpstreams, ReplicaError, ReplicaKey, ReplicaReport, ReplicaState, StderrLine,
    UpstreamsListed,
};
use ringway_cluster::Cluster;
use ringway_cluster::queries::Responder;
use ringway_config::Route;
use ringway_metrics::UpstreamLabels;
use ringway_os::clock;
use ringway_text::is_unprintable;
use ringway_upstream::{LastError, Replica};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Backends {
    /// Returns the replicas of all routes, sorted, with duplicates merged. Duplicates arise if the configuration names
    /// a server twice, or if its entry changed while it still has sessions.
    pub fn replicas(&self) -> Vec<ReplicaReport> {
        let mut all = BTreeMap::<ReplicaKey, ReplicaReport>::new();
        for route in self.served_routes().iter() {
            for replica in self.backend(route).replicas.all() {
                let report = self.report(route, &replica);
                all.entry(report.key()).and_modify(|same| same.merge(&report)).or_insert(report);
            }
        }
        all.into_values().collect()
    }

    pub(super) fn report(&self, route: &Route, replica: &Replica) -> ReplicaReport {
        let (state, error) = self.upstreams.status(route, replica);
        ReplicaReport {
            route: route.path.as_str().into(),
            upstream: replica.upstream.display_name(),
            address: replica.address,
            state,
            sessions: u32::try_from(replica.users()).unwrap_or(u32::MAX),
            last_error: error.map(sanitize_error),
        }
    }

    pub(crate) fn replica_status(
        &self,
        route: &Route,
        replica: &Replica,
    ) -> (ReplicaState, Option<LastError>) {
        self.upstreams.status(route, replica)
    }

    pub fn replica_name(&self, route: &Route, place: ReplicaPlace) -> Option<String> {
        Some(self.backend(route).replicas.at_place(place)?.to_string())
    }

    /// Returns the names of the replicas that only this node reaches. Other hosts have their own under the same names.
    pub fn sidecar_names(&self, cluster: &Cluster) -> BTreeSet<Arc<str>> {
        let routes = self.served_routes();
        let replicas = routes.iter().flat_map(|route| self.backend(route).replicas.all());
        let sidecars = replicas.filter(|it| it.remote_node().is_none() && is_sidecar(it, cluster));
        sidecars.map(|replica| replica.name().clone()).collect()
    }

    /// Connects to the HTTP replicas that count as up, so that an unused one is not shown as up after it has stopped.
    pub async fn probe_replicas(&self) {
        let routes = self.served_routes();
        let mut replicas = Vec::from_iter(routes.iter().flat_map(|route| self.backend(route).replicas.all()));
        replicas.retain(|it| it.remote_node().is_none() && it.state(clock::now()) == ReplicaState::Up);
        join_all(replicas.iter().map(|replica| replica.probe())).await;
    }

    /// Returns the last stderr lines of a route's children, oldest first.
    pub fn recent_stderr(&self, route: RouteId) -> Vec<StderrLine> {
        let health = self.route(route).and_then(|route| self.host.health(&route));
        health.map(|health| health.recent_stderr()).unwrap_or_default()
    }

    /// Returns as many replicas as fit into one response.
    pub fn list_upstreams(&self, ListUpstreams { skip }: ListUpstreams) -> UpstreamsListed {
        let mut replicas = self.replicas();
        replicas.drain(..replicas.len().min(usize::try_from(skip).unwrap_or(usize::MAX)));
        let mut len = 0;
        let fit = replicas.iter().take_while(|replica| {
            let is_first = len == 0;
            len += replica.wire_len();
            is_first || len <= LISTED_LEN_MAX
        });
        let fit = fit.count();
        let more = fit < replicas.len();
        replicas.truncate(fit);
        UpstreamsListed { replicas, more }
    }
}

pub(super) fn replica_labels(route: &Route, replica: &Replica) -> UpstreamLabels {
    let address = replica.address.map(|address| address.to_string()).unwrap_or_default();
    UpstreamLabels {
        route: route.path.clone(),
        upstream: replica.upstream.display_name().to_string(),
        address,
    }
}

fn sanitize_error(LastError { at, message: what }: LastError) -> ReplicaError {
    let age = at.elapsed().unwrap_or_default().as_secs();
    // Control characters could inject escape sequences into an operator's terminal.
    let what = what
        .chars()
        .filter(|c| !c.is_control() && !is_unprintable(*c))
        .take(LastError::LEN_MAX)
        .collect::<String>();
    ReplicaError { what: what.into(), age_s: u32::try_from(age).unwrap_or(u32::MAX) }
}

impl Responder<ListUpstreams> for Backends {
    async fn respond(&self, query: ListUpstreams) -> Option<UpstreamsListed> {
        Some(self.list_upstreams(query))
    }
}
