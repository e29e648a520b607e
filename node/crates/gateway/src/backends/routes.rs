//! The configured routes and their replicas.

use super::choice::Backend;
use super::former::ListKnownReplicas;
use super::grants::Rights;
use super::listing::replica_labels;
use super::remote::RemoteLinks;
use super::sidecar_work::SidecarWork;
use super::upstream_session::{UpstreamSession, recorded_place};
use super::upstreams::{LateGateway, Upstreams};
use crate::failures::Failures;
use crate::kept_calls::KeptCalls;
use crate::timers::OPEN_WORK_POLL;
use arc_swap::ArcSwap;
use hyper::header::HeaderValue;
use proto::id::{RouteId, UpstreamPlace};
use proto::wire::Record;
use proto::wire::{ListReplicas, ListUpstreams, OfferReplicas};
use ringway_accounts::Accounts;
use ringway_cluster::queries::Nodes;
use ringway_cluster::{Cluster, Services};
use ringway_config::{Route, ServedRoutes};
use ringway_host::Host;
use ringway_http::cookies::Cookies;
use ringway_mcp::open_work::OpenWork;
use ringway_metrics::Metrics;
use ringway_resolver::OwnIp;
use ringway_traces::Traces;
use ringway_upstream::RetiredUpstream;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::sync::{Notify, Semaphore, watch};

/// Limit on concurrent DELETE requests for upstream sessions.
const CONCURRENT_DELETES_MAX: usize = 16;

#[derive(Debug)]
pub struct Backends {
    pub(super) cluster: Arc<Cluster>,
    pub(super) nodes: Nodes,
    pub(super) remote_links: RemoteLinks,
    pub(super) metrics: Arc<Metrics>,
    pub(super) traces: Traces,
    pub(super) upstreams: Arc<Upstreams>,
    kept_calls: Arc<KeptCalls>,
    pub(super) host: Arc<Host>,
    pub(super) accounts: Arc<Accounts>,
    own_ip: OwnIp,
    pub(super) delete_permits: Semaphore,
    /// The open tasks and request states that sessionless requests have created at sidecars.
    pub(super) sidecar_work: Arc<SidecarWork>,
    /// Replaced as a whole when the configuration changes.
    routes: ArcSwap<Routes>,
    retired: ArcSwap<BTreeSet<RetiredUpstream>>,
    /// Whether a peer may have a replica with users that this node has not heard of.
    pub(super) may_lack_replicas: AtomicBool,
    /// The Unix time at which the cluster has last forgotten sessions, as far as this node knows.
    pub(super) forgotten_at_ms: AtomicU64,
    /// Notifies its receivers whenever a grant may have narrowed.
    pub(super) rights: watch::Sender<Rights>,
    /// Wakes its waiters after a configuration has been applied.
    pub configured: Notify,
}

#[derive(Debug, Default)]
struct Routes {
    served: Arc<ServedRoutes>,
    /// Includes removed routes until they are [pruned](Backends::prune).
    backends: HashMap<RouteId, Arc<Backend>>,
}

/// The components that [`Backends`] is built from.
pub struct BackendsParts {
    pub nodes: Nodes,
    pub remote_links: RemoteLinks,
    pub metrics: Arc<Metrics>,
    pub traces: Traces,
    pub failures: Arc<Failures>,
    pub host: Arc<Host>,
    pub accounts: Arc<Accounts>,
    pub member_gateway: LateGateway,
    /// The address that this node advertises to its peers.
    pub own_ip: IpAddr,
}

impl Backends {
    pub fn new(parts: BackendsParts) -> Arc<Self> {
        let BackendsParts {
            nodes,
            remote_links,
            metrics,
            traces,
            failures,
            host,
            accounts,
            member_gateway,
            own_ip,
        } = parts;
        let kept_calls = Arc::new(KeptCalls::new(nodes.clone()));
        host.keep_results_in(kept_calls.clone());
        Arc::new(Self {
            cluster: nodes.cluster().clone(),
            nodes,
            remote_links,
            metrics,
            traces,
            upstreams: Upstreams::new(host.clone(), accounts.clone(), member_gateway, failures, &kept_calls),
            kept_calls,
            host,
            accounts,
            own_ip: OwnIp(own_ip),
            delete_permits: Semaphore::new(CONCURRENT_DELETES_MAX),
            sidecar_work: Arc::default(),
            routes: ArcSwap::default(),
            retired: ArcSwap::default(),
            may_lack_replicas: AtomicBool::new(false),
            forgotten_at_ms: AtomicU64::new(0),
            rights: watch::Sender::default(),
            configured: Notify::new(),
        })
    }

    pub fn kept_calls(&self) -> &Arc<KeptCalls> {
        &self.kept_calls
    }

    pub fn offer(self: &Arc<Self>, services: &mut Services) {
        self.kept_calls.offer(services);
        services.add::<ListUpstreams>(self);
        services.add::<ListReplicas>(self);
        services.add::<OfferReplicas>(self);
        services.add::<ListKnownReplicas>(self);
    }

    /// Applies a configuration. Must precede the first request to one of its routes.
    pub fn configure(&self, served: &Arc<ServedRoutes>) {
        // First, so that no work of the new routes is judged by the former ones.
        self.rights.send_modify(|rights| rights.routes = served.clone());
        let mut backends = self.routes.load().backends.clone();
        for (index, route) in served.iter().enumerate() {
            match backends.get(&route.id) {
                Some(_) if served.is_former(index) => {} // its sessions keep their upstreams
                Some(known) => known.replicas.configure(&route.upstreams),
                None => _ = backends.insert(route.id, self.new_backend(route)),
            }
        }
        let before = self.routes.swap(Arc::new(Routes { served: served.clone(), backends }));
        self.host.configure(served);
        for route in before.served.iter().filter(|route| served.by_id(route.id).is_none()) {
            self.remove_series(route);
        }
        self.configured.notify_waiters();
    }

    fn new_backend(&self, route: &Route) -> Arc<Backend> {
        let backend = Backend::new(route, Some(self.accounts.clone()), self.own_ip);
        backend.replicas.set_retired(self.retired.load_full());
        Arc::new(backend)
    }

    /// Replaces the cluster-wide set of retired upstreams. Replicas not in `retired` return to service.
    pub fn set_retired(&self, retired: BTreeSet<RetiredUpstream>) {
        let retired = Arc::new(retired);
        self.retired.store(retired.clone());
        for backend in self.all() {
            backend.replicas.set_retired(retired.clone());
        }
    }

    /// Removes the series that a route's requests have created. The periodic check of replicas misses a short-lived route.
    fn remove_series(&self, route: &Route) {
        for replica in self.backend(route).replicas.all() {
            let labels = replica_labels(route, &replica);
            self.metrics.upstream_seconds.remove(&labels);
            self.metrics.upstream_failures.remove(&labels);
        }
    }

    /// Drops the replicas of the routes that are no longer served.
    pub(crate) fn prune(&self) {
        self.routes.rcu(|routes| {
            let mut backends = routes.backends.clone();
            backends.retain(|id, _| routes.served.by_id(*id).is_some());
            Routes { served: routes.served.clone(), backends }
        });
    }

    pub fn served_routes(&self) -> Arc<ServedRoutes> {
        self.routes.load().served.clone()
    }

    pub(crate) fn backend(&self, route: &Route) -> Arc<Backend> {
        let backend = self.routes.load().backends.get(&route.id).cloned();
        // A request may outlive its route.
        backend.unwrap_or_else(|| self.new_backend(route))
    }

    pub fn all(&self) -> Vec<Arc<Backend>> {
        self.routes.load().backends.values().cloned().collect()
    }

    /// Lets children start without waiting for a probe, and starts the spares.
    pub fn finish_startup(&self) {
        self.host.probes.startup.cancel();
        self.host.configure(&self.served_routes());
    }

    /// Returns a route even if it was removed from the configuration, since sessions may still use it.
    pub fn route(&self, id: RouteId) -> Option<Arc<Route>> {
        self.routes.load().served.by_id(id).cloned()
    }

    /// Returns a route only if it is in the current configuration.
    pub fn current_route(&self, id: RouteId) -> Option<Arc<Route>> {
        self.routes.load().served.configured_by_id(id).cloned()
    }

    /// Counts the work that would be lost if this node's child processes and sidecars ended now.
    pub fn open_work(&self) -> OpenWork {
        [self.upstreams.open_work(), self.sidecar_work.open()].into_iter().sum()
    }

    /// Waits until [`Self::open_work`] is empty.
    pub async fn wait_for_open_work(&self) {
        while !self.open_work().is_empty() {
            tokio::time::sleep(OPEN_WORK_POLL).await;
        }
    }

    /// Returns the upstream session that `record` names, if this node has its replica.
    ///
    /// The handle does not own a bridged session, which the record's live session may be using.
    pub(crate) fn session_from_record(&self, route: &Route, record: &Record) -> Option<UpstreamSession> {
        let current_upstream = record.current_upstream.as_ref()?;
        let UpstreamPlace { address, cookies, node } =
            recorded_place(record, current_upstream).unwrap_or_default();
        let replica = match node.filter(|node| *node != self.cluster.me().tag) {
            Some(node) => self.find_remote(route, node, &current_upstream.url, address)?,
            None => self.backend(route).replicas.find(&current_upstream.url, address)?,
        };
        let session = HeaderValue::from_bytes(current_upstream.session.as_bytes()).ok()?;
        Some(UpstreamSession::new(replica, session, Cookies::from_lines(cookies), None))
    }

    pub fn route_path(&self, id: RouteId) -> Option<String> {
        self.route(id).map(|route| route.path.clone())
    }
}
