//! Keeps each MCP caller without a session at one replica, and knows whether the caller's work is still there.
//!
//! A caller has a [`Binding`], like a web client's address. The binding also names the *generation* of the replica that has
//! the caller's work. Each [outage](outages) begins a new generation, so a binding with an earlier one has lost its work.
//! A caller moves only after an outage, of which all nodes hear. A node can therefore use the binding that it knows
//! without asking, and renews it in the background.

mod crowding;
mod outages;
mod read_only;
mod renewals;
mod watch;

use super::bindings::{Binding, Lookup};
use super::survey::Surveys;
use crate::backends::Backends;
use crate::events::now_ms;
use crate::routed_request::RoutedRequest;
use crate::routed_request::key::caller_id;
use crate::timers::BINDING_CACHE_TIME;
use crowding::Crowding;
use lru::LruCache;
use outages::{Outage, replica_key};
use proto::id::{Principal, ReplicaPlace, RouteId, UpstreamTag};
use proto::wire::RequestKind;
use read_only::ReadOnlyTools;
use renewals::TokenGrant;
use ringway_cluster::queries::Nodes;
use ringway_cluster::table::{self, Entry, Table};
use ringway_cluster::timers::OPTIONAL_QUERY_TIMEOUT;
use ringway_cluster::{Cluster, Services};
use ringway_config::Route;
use ringway_decisions::ring::Position;
use ringway_mcp::ToolEffects;
use ringway_runtime::{MutexExt, awake, out_of_line};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// What tells a caller from the others. Credentials and keys are secret, and so are not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallerId {
    Principal(Principal),
    /// A credential that only the server checks.
    Credential,
    Address(IpAddr),
    /// The value that the route's `affinity` names.
    Key,
}

/// What a caller has at its replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Work {
    /// The caller has run no tool, or only read-only ones.
    #[default]
    None,
    Kept,
    /// A former replica had the caller's work, and the caller has not been told yet.
    Lost,
}

/// The part of a binding that only callers have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CallerUse {
    pub(crate) id: CallerId,
    pub(crate) work: Work,
    pub(crate) generation: u64,
}

/// A caller, as operators see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundCaller {
    /// The same at all nodes.
    pub key: u64,
    pub id: CallerId,
    /// The time since the caller's last call at this node, or else since the renewal of its binding.
    pub idle_time: Duration,
}

/// A caller's key in the table. Each route has its own, so that calls to one route don't renew the bindings of others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallerKey(u64);

impl CallerKey {
    pub(crate) fn new(route: &Route, position: Position) -> Self {
        Self(xxh3_64_with_seed(&position.0.to_le_bytes(), route.id.0.into()))
    }
}

#[derive(Debug)]
pub struct BoundCallers {
    cluster: Arc<Cluster>,
    backends: Arc<Backends>,
    surveys: Arc<Surveys>,
    table: Arc<Table<Binding>>,
    outages: Arc<Table<Outage>>,
    read_only: Arc<Table<ReadOnlyTools>>,
    grants: Arc<Table<TokenGrant>>,
    known: Mutex<LruCache<u64, KnownBinding>>,
    watches: Mutex<HashMap<(RouteId, ReplicaPlace), AbortOnDropHandle<()>>>,
    crowding: Mutex<HashMap<RouteId, Crowding>>,
}

#[derive(Debug)]
struct KnownBinding {
    binding: Binding,
    renew_at: Instant,
    /// The holders keep the binding at least until then.
    valid_until: Instant,
    /// When this node last served the caller, not counting subscriptions and lists of tools.
    called_at: Instant,
}

impl BoundCallers {
    pub(super) fn new(
        nodes: Nodes,
        backends: Arc<Backends>,
        surveys: Arc<Surveys>,
        table: Arc<Table<Binding>>,
    ) -> Self {
        Self {
            cluster: nodes.cluster().clone(),
            backends,
            surveys,
            table,
            outages: Table::new(nodes.clone()),
            read_only: Table::new(nodes.clone()),
            grants: Table::new(nodes),
            known: Mutex::new(LruCache::unbounded()),
            watches: Mutex::default(),
            crowding: Mutex::default(),
        }
    }

    pub(super) fn offer(&self, services: &mut Services) {
        services.add_table(&self.outages);
        services.add_table(&self.read_only);
        services.add_table(&self.grants);
    }

    /// Returns the callers that are in use as far as this node knows, by their routes and replicas. Scans the whole table.
    ///
    /// A subscription renews its caller's binding for days, so each node reports the calls that it has served. A node that
    /// stops forgets those, so all bindings count for `idle_timeout` after a change of the nodes.
    pub fn by_replica(&self) -> HashMap<(RouteId, UpstreamTag), Vec<BoundCaller>> {
        let routes = self.backends.served_routes();
        let stable_for = self.cluster.topology().changed_at.elapsed();
        let now = now_ms();
        let mut in_use = HashMap::new();
        for binding in self.table.all() {
            if routes.by_id(binding.route).is_some_and(|route| stable_for < route.idle_timeout) {
                in_use.insert(
                    binding.key(),
                    (binding, Duration::from_millis(now.saturating_sub(binding.time()))),
                );
            }
        }
        for (key, known) in self.known.locked().iter() {
            let idle_time = known.called_at.elapsed();
            if routes.by_id(known.binding.route).is_some_and(|route| idle_time < route.idle_timeout) {
                in_use.insert(*key, (known.binding, idle_time));
            }
        }

        let mut all = HashMap::<_, Vec<_>>::new();
        for (key, (binding, idle_time)) in in_use {
            let Some((route, caller)) = routes.by_id(binding.route).zip(binding.caller) else { continue };
            if !self.is_outdated(route, &binding) {
                let listed = BoundCaller { key, id: caller.id, idle_time };
                all.entry((route.id, binding.place().replica)).or_default().push(listed);
            }
        }
        all
    }

    // --- bindings ---

    /// Returns a caller's binding. Waits for other nodes only if this node has not served the caller lately.
    pub(crate) async fn find(
        self: &Arc<Self>,
        route: &Arc<Route>,
        key: CallerKey,
        kind: RequestKind,
    ) -> Lookup<Binding> {
        let now = Instant::now();
        let mut is_due = false;
        if let Some(known) = self.known.locked().get_mut(&key.0) {
            if !matches!(kind, RequestKind::Listens | RequestKind::ListsTools) {
                known.called_at = now;
            }
            is_due = (known.renew_at..known.valid_until).contains(&now);
            if is_due {
                known.renew_at = now + renewal_interval(route);
            }
        }
        if is_due {
            let (callers, route) = (self.clone(), route.clone());
            ringway_runtime::spawn(async move { callers.search(&route, key).await });
        }
        match self.known(key, now) {
            Some(binding) => Lookup::Bound(binding),
            None => out_of_line(|| self.search(route, key)).await,
        }
    }

    /// Asks the holders for a caller's binding, which also renews it.
    pub(crate) async fn search(&self, route: &Route, key: CallerKey) -> Lookup<Binding> {
        let found = self.table.find(key.0).await;
        if let table::Lookup::Found(bindings) = &found
            && let Some(binding) = bindings.first()
        {
            self.remember(route, *binding);
        }
        match (self.known(key, Instant::now()), found) {
            (Some(binding), _) => Lookup::Bound(binding),
            (None, table::Lookup::Unknown) => Lookup::Unknown,
            (None, table::Lookup::Found(_) | table::Lookup::Absent | table::Lookup::Unconfirmed) => {
                Lookup::Unbound
            }
        }
    }

    /// Records that the replica at `place` has accepted a request. `former` is the binding with which the request began.
    pub(crate) async fn bind(
        self: &Arc<Self>,
        route: &Arc<Route>,
        key: CallerKey,
        former: Option<Binding>,
        place: ReplicaPlace,
        caller: CallerUse,
    ) {
        let latest = self.known(key, Instant::now());
        // A parallel request may have recorded work or a refusal, which a request that only reads must not undo.
        if caller.work != Work::Kept
            && latest.is_some_and(|latest| former.is_none_or(|former| latest.is_newer_than(&former)))
        {
            return;
        }

        let binding = Binding::new(route, Position(key.0), place, lifetime(route));
        let confirmations = self.put(route, binding.with_caller(caller, latest.or(former)));
        if caller.work == Work::Kept {
            self.watch(route, place);
        }
        confirmations.first().await;
    }

    /// Records that a caller has been told of its loss, unless the refusal of a parallel call has done so.
    pub(crate) async fn record_told(&self, route: &Route, key: CallerKey) {
        let Lookup::Bound(binding) = self.search(route, key).await else { return };
        let Some(caller) = binding.caller.filter(|_| self.has_lost_work(route, &binding)) else { return };
        let told = binding.with_caller(CallerUse { work: Work::None, ..caller }, Some(binding));
        // The client may repeat its call at any node.
        let _ = awake::timeout(OPTIONAL_QUERY_TIMEOUT, self.put(route, told).all()).await;
    }

    fn put(&self, route: &Route, binding: Binding) -> table::Confirmations {
        self.remember(route, binding);
        self.table.put(binding)
    }

    fn known(&self, key: CallerKey, now: Instant) -> Option<Binding> {
        let known = self.known.locked().peek(&key.0).filter(|known| now < known.valid_until)?.binding;
        // A holder hears of each change.
        Some(self.table.get(key.0).pop().filter(|own| own.is_newer_than(&known)).unwrap_or(known))
    }

    fn remember(&self, route: &Route, found: Binding) {
        let now = Instant::now();
        let mut known = self.known.locked();
        let newer =
            known.peek(&found.key()).map(|known| known.binding).filter(|known| known.is_newer_than(&found));
        let binding = newer.unwrap_or(found);
        let (renew_at, valid_until) = (now + renewal_interval(route), now + route.idle_timeout);
        let called_at = known.peek(&found.key()).map_or(now, |known| known.called_at);
        known.put(binding.key(), KnownBinding { binding, renew_at, valid_until, called_at });
        while known.len() > Binding::LEN_MAX
            || known.peek_lru().is_some_and(|(_, oldest)| oldest.valid_until <= now)
        {
            known.pop_lru();
        }
    }

    // --- losses ---

    /// Returns whether the caller's replica has had an outage since the binding was made.
    pub(crate) fn is_outdated(&self, route: &Route, binding: &Binding) -> bool {
        self.generation(route, binding.place()) > binding.generation()
    }

    pub(crate) fn has_lost_work(&self, route: &Route, binding: &Binding) -> bool {
        match binding.work() {
            Work::None => false,
            Work::Kept => self.is_outdated(route, binding),
            Work::Lost => true,
        }
    }

    /// Ends a `generation` of the replica at `place`, unless it has ended already.
    pub(crate) fn record_outage(&self, route: &Route, place: ReplicaPlace, generation: u64) {
        let replica = replica_key(route.id, place);
        // A binding's last renewal may follow the outage.
        let lifetime_ms = (2 * lifetime(route)).as_millis().try_into().unwrap_or(u64::MAX);
        self.outages.update(replica, |known| {
            let is_current = known.is_none_or(|known| known.at_ms <= generation);
            is_current.then(|| Outage { replica, at_ms: now_ms().max(generation + 1), lifetime_ms })
        });
    }

    pub(crate) fn generation(&self, route: &Route, place: ReplicaPlace) -> u64 {
        let outage = self.outages.get(replica_key(route.id, place)).first().map(|outage| outage.at_ms);
        // Only its own node watches a sidecar, and the two often restart together. An incarnation is a Unix time too.
        let started = place.node.and_then(|tag| Some(self.cluster.topology().view.by_tag(tag)?.node.inc.0));
        outage.max(started).unwrap_or(0)
    }

    // --- tools ---

    pub(crate) fn is_read_only(&self, request: &RoutedRequest, place: ReplicaPlace, tool: &str) -> bool {
        request.route.trust_annotations
            && read_only::contains(&self.read_only, read_only::endpoint_key(request, place), tool)
    }

    /// Returns the function that takes the tools which a response to `request` lists.
    pub(crate) fn tool_recorder(
        &self,
        request: &RoutedRequest,
        place: ReplicaPlace,
    ) -> impl FnOnce(ToolEffects) + use<> {
        let (table, endpoint) = (self.read_only.clone(), read_only::endpoint_key(request, place));
        move |listed| read_only::record(&table, endpoint, &listed)
    }

    /// Counts a call to a route with several replicas.
    pub(crate) fn count_call(&self, request: &RoutedRequest, key: CallerKey) {
        let route = &request.route;
        self.crowding.locked().entry(route.id).or_default().record(route, key.0, || caller_id(request));
    }
}

fn renewal_interval(route: &Route) -> Duration {
    BINDING_CACHE_TIME.min(route.idle_timeout / 4)
}

/// Returns how long a binding outlasts its renewal, which may precede the caller's last call.
fn lifetime(route: &Route) -> Duration {
    route.idle_timeout.saturating_add(renewal_interval(route))
}
