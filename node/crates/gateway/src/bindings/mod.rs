//! Keeps an id that a web server has issued, or a client's address, at its replica.
//!
//! Hashing would send such an id to another replica than its issuer. The node that passes the id on therefore first stores a
//! [`Binding`] with the id's *holders*: the first nodes at its place on the ring. Any node asks them, and then reaches the
//! replica itself. A key without a binding is hashed.

mod copies;
mod table;

pub use table::Binding;

use crate::backends::Backends;
use crate::events::now_ms;
use crate::features;
use crate::routed_request::key::{affinity_position, issued_position};
use crate::routed_request::{Affinity, RoutedRequest};
use crate::timers::{BINDING_CACHE_TIME, ISSUED_ID_LIFETIME, OPTIONAL_QUERY_TIMEOUT};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::header::AUTHORIZATION;
use lru::LruCache;
use proto::id::{NodeRef, UpstreamTag};
use proto::wire::Phase;
use ringway_cluster::queries::Responder;
use ringway_cluster::{Cluster, Topology};
use ringway_config::{AffinityKey, Route, ServerAddress};
use ringway_decisions::ring::Position;
use ringway_http::headers::Headers;
use ringway_peer::Peers;
use ringway_runtime::{BoxFuture, MutexExt, awake, boxed};
use ringway_upstream::Replica;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use table::{BindingTable, KEYS_MAX};
use tokio::task::JoinHandle;
use tokio::time::Instant;

const HOLDERS: usize = 3;
/// A search also asks the next nodes, which were the holders if others have just joined.
const SEARCHED: usize = 2 * HOLDERS;

#[derive(Debug)]
pub struct Bindings {
    cluster: Arc<Cluster>,
    peers: Arc<Peers>,
    backends: Arc<Backends>,
    table: Mutex<BindingTable>,
    /// The results of recent searches, by position.
    cache: Mutex<LruCache<u64, (Instant, Vec<Binding>)>>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BindingQuery {
    StoreBindings(Vec<Binding>),
    FindBindings(u64),
}

/// Where a bound key is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundReplica {
    pub tag: UpstreamTag,
    /// The only node that reaches the replica, if there is such a node.
    pub node: Option<NodeRef>,
}

/// Peers' answers, `None` for each that gave none. The queries continue when this is dropped.
type PendingAnswers = FuturesUnordered<JoinHandle<Option<Vec<Binding>>>>;

impl Bindings {
    pub fn new(cluster: Arc<Cluster>, peers: Arc<Peers>, backends: Arc<Backends>) -> Self {
        Self {
            cluster,
            peers,
            backends,
            table: Mutex::new(BindingTable::new()),
            cache: Mutex::new(LruCache::unbounded()),
        }
    }

    /// Returns whether a route's keys can have bindings.
    #[inline]
    pub fn applies_to(route: &Route) -> bool {
        !route.speaks_mcp()
            && match &route.key {
                Some(AffinityKey::Cookie(_) | AffinityKey::Address) => true,
                Some(AffinityKey::Header(name)) => name != AUTHORIZATION || route.auth.is_none(),
                Some(AffinityKey::Principal | AffinityKey::Query(_)) | None => false,
            }
    }

    /// Returns whether a route's responses may issue a key, since an application's login may have a route of its own.
    pub(crate) fn observes(&self, route: &Route) -> bool {
        !route.speaks_mcp() && self.backends.served_routes().iter().any(|route| Self::applies_to(route))
    }

    /// Returns the tag under which a route has a replica, or another one at the same address.
    fn tag_in(&self, route: &Route, replica: UpstreamTag, server: u64) -> Option<UpstreamTag> {
        let replicas = &self.backends.backend(route).replicas;
        let at_server = || replicas.all().into_iter().find(|other| server_of(other) == server);
        Some(replicas.by_tag(replica).or_else(at_server)?.tag())
    }

    /// Returns the replica of a key. Another route's binding counts too, since one application may have several routes.
    pub async fn find(&self, route: &Route, position: Position) -> Option<BoundReplica> {
        // An address gets its binding with its first request, of which only the holders hear.
        let is_final = |found: &Vec<Binding>| !found.is_empty() || route.key != Some(AffinityKey::Address);
        let bindings = match self.cached(position).filter(is_final) {
            Some(bindings) => bindings,
            None => self.search(position).await,
        };
        let usable = bindings.iter().filter_map(|binding| {
            let tag = UpstreamTag(binding.replica);
            let found = self.tag_in(route, tag, binding.server);
            Some((binding, found.or((binding.route == route.id).then_some(tag))?))
        });
        let (binding, tag) = usable.max_by_key(|(binding, _)| binding.route == route.id)?;
        let node = match binding.node {
            Some(tag) => {
                Some(self.cluster.topology().view.by_tag(tag).filter(|info| info.phase != Phase::Dead)?.node)
            }
            None => None,
        };
        Some(BoundReplica { tag, node })
    }

    /// Binds the keys that a response establishes.
    pub(crate) async fn observe(
        &self,
        request: &RoutedRequest,
        bound: Option<BoundReplica>,
        replica: &Replica,
        response: &Headers,
    ) {
        let route = &request.route;
        if let (Some(AffinityKey::Address), &Affinity::Key(position)) = (&route.key, &request.affinity)
            && bound.is_none_or(|bound| bound.tag != replica.tag())
        {
            self.bind(route, position, replica, route.idle_timeout.saturating_add(BINDING_CACHE_TIME)).await;
        }

        let mut issued = Vec::new();
        for keyed in self.backends.served_routes().iter().filter(|route| Self::applies_to(route)) {
            // A server that echoes a key has not issued it.
            if let Some(position) = issued_position(keyed, response)
                && !issued.contains(&position)
                && Some(position)
                    != affinity_position(keyed, &request.target, &request.headers, request.caller)
                && self.tag_in(keyed, replica.tag(), server_of(replica)).is_some()
            {
                issued.push(position);
            }
        }
        for position in issued {
            self.bind(route, position, replica, ISSUED_ID_LIFETIME).await;
        }
    }

    /// Waits until a second node has the binding.
    async fn bind(&self, route: &Route, position: Position, replica: &Replica, lifetime: Duration) {
        let binding = Binding {
            position: position.0,
            route: route.id,
            replica: replica.tag().0,
            server: server_of(replica),
            node: (!self.backends.has_common_address(replica)).then(|| self.cluster.me().tag),
            created_ms: now_ms(),
            used_ms: None,
            lifetime_ms: lifetime.as_millis().try_into().unwrap_or(u64::MAX),
        };
        self.store(&[binding]);
        let mut answers = self
            .ask(holders(&self.cluster.topology(), position), &BindingQuery::StoreBindings(vec![binding]));
        while let Some(answer) = answers.next().await {
            if matches!(answer, Ok(Some(_))) {
                return;
            }
        }
    }

    fn cached(&self, position: Position) -> Option<Vec<Binding>> {
        let cache = self.cache.locked();
        let (found_at, bindings) = cache.peek(&position.0)?;
        (found_at.elapsed() < BINDING_CACHE_TIME).then(|| bindings.clone())
    }

    /// Returns the first bindings that any node has. All asked nodes renew theirs.
    async fn search(&self, position: Position) -> Vec<Binding> {
        let topology = self.cluster.topology();
        let draining =
            topology.view.nodes().iter().filter(|info| info.phase == Phase::Draining).map(|info| info.node);
        let nodes = topology.ring.successors(position).take(SEARCHED).chain(draining);
        let mut answers = self.ask(nodes, &BindingQuery::FindBindings(position.0));

        // Only a holder hears of a binding's replacement, so any other node's own copy is the last resort.
        let own = self.table.locked().renew(position.0, now_ms());
        let is_holder = holders(&topology, position).any(|node| node == self.cluster.me());
        let mut found = if is_holder { own.clone() } else { Vec::new() };
        let mut missing = answers.len();
        while found.is_empty() {
            // Two nodes have each binding, so a client's own key need not wait long for one silent node.
            let answer = if missing == 1 {
                awake::timeout(OPTIONAL_QUERY_TIMEOUT, answers.next()).await.ok().flatten()
            } else {
                answers.next().await
            };
            let Some(answer) = answer else { break };
            if let Ok(Some(bindings)) = answer {
                missing -= 1;
                found = bindings;
            }
        }
        if found.is_empty() {
            found = own;
        }

        if !found.is_empty() || (missing == 0 && self.cluster.phase() != Phase::Joining) {
            let mut cache = self.cache.locked();
            cache.put(position.0, (Instant::now(), found.clone()));
            while cache.len() > KEYS_MAX
                || cache.peek_lru().is_some_and(|(_, (at, _))| at.elapsed() >= BINDING_CACHE_TIME)
            {
                cache.pop_lru();
            }
        }
        found
    }

    fn store(&self, bindings: &[Binding]) {
        for binding in bindings {
            self.table.locked().insert(*binding, now_ms());
            self.cache.locked().pop(&binding.position);
        }
    }

    /// Skips this node, and nodes that know no bindings.
    fn ask(&self, nodes: impl Iterator<Item = NodeRef>, query: &BindingQuery) -> PendingAnswers {
        let json = serde_json::to_string(query).expect("a query is plain data");
        let topology = self.cluster.topology();
        let answers = PendingAnswers::new();
        for info in nodes.filter_map(|node| topology.view.get(node)) {
            if info.node.tag == self.cluster.me().tag || !features::BINDINGS.is_on(info) {
                continue;
            }
            let (cluster, peers, json) = (self.cluster.clone(), self.peers.clone(), json.clone());
            let (node, address) = (info.node, info.peer);
            answers.push(ringway_runtime::spawn(async move {
                if cluster.is_unavailable(node) {
                    return None;
                }
                let answer = tokio::select! {
                    answer = peers.query_json(node, address, json, cluster.takeover_time_max()) => answer?,
                    () = wait_until_unavailable(&cluster, node) => return None,
                };
                serde_json::from_slice(&answer).ok()
            }));
        }
        answers
    }
}

/// The cluster judges a silent node only on demand.
async fn wait_until_unavailable(cluster: &Cluster, node: NodeRef) {
    while !cluster.is_unavailable(node) {
        tokio::time::sleep(OPTIONAL_QUERY_TIMEOUT).await;
        cluster.request_probe(node);
    }
}

fn holders(topology: &Topology, position: Position) -> impl Iterator<Item = NodeRef> {
    topology.ring.successors(position).take(HOLDERS)
}

impl Responder for Bindings {
    type Query = BindingQuery;

    fn respond(&self, query: BindingQuery) -> BoxFuture<'_, Option<Vec<u8>>> {
        let found = match query {
            BindingQuery::StoreBindings(bindings) => {
                self.store(&bindings);
                Vec::new()
            }
            BindingQuery::FindBindings(position) => self.table.locked().renew(position, now_ms()),
        };
        boxed(async move { serde_json::to_vec(&found).ok() })
    }
}

fn server_of(replica: &Replica) -> u64 {
    let address = match (replica.address, replica.upstream.server().map(|server| server.url.server())) {
        (Some(resolved), _) => resolved.to_string(),
        (None, Some(ServerAddress::Tcp { address, .. })) => address.to_string(),
        (None, Some(ServerAddress::Unix(path))) => path.display().to_string(),
        (None, None) => return replica.tag().0,
    };
    UpstreamTag::from_name(&address).0
}
