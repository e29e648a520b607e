//! Keeps an id that a web server has issued, or a client's address, at its replica.
//!
//! Hashing would send such an id to another replica than its issuer. The node that passes the id on therefore first stores a
//! [`Binding`] with the id's *holders*: the first nodes at its place on the ring. Any node asks them, and then reaches the
//! replica itself. A key without a binding is hashed.

mod copies;
mod outbox;
mod table;

pub use table::Binding;

use super::peer_queries::{PeerQueries, sees_cluster};
use crate::backends::Backends;
use crate::events::now_ms;
use crate::features;
use crate::routed_request::RoutedRequest;
use crate::routed_request::key::{affinity_position, issued_position};
use crate::timers::{BINDING_CACHE_TIME, ISSUED_ID_LIFETIME, OPTIONAL_QUERY_TIMEOUT};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::header::AUTHORIZATION;
use lru::LruCache;
use outbox::Outbox;
use proto::id::{NodeRef, ReplicaPlace};
use proto::wire::Phase;
use ringway_cluster::queries::Responder;
use ringway_cluster::{Cluster, Topology};
use ringway_config::{AffinityKey, Route};
use ringway_decisions::ring::Position;
use ringway_http::headers::Headers;
use ringway_runtime::{BoxFuture, MutexExt, awake, boxed};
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
    backends: Arc<Backends>,
    queries: PeerQueries,
    outbox: Arc<Outbox>,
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

/// What the cluster knows about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    Bound(ReplicaPlace),
    Unbound,
    /// The nodes that would have a binding have not answered.
    Unknown,
}

/// Peers' answers, `None` for each that gave none. The queries continue when this is dropped.
type PendingAnswers = FuturesUnordered<JoinHandle<Option<Vec<Binding>>>>;

impl Bindings {
    pub(super) fn new(queries: PeerQueries, backends: Arc<Backends>) -> Self {
        Self {
            cluster: queries.cluster.clone(),
            backends,
            outbox: Arc::new(Outbox::new(queries.clone())),
            queries,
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

    /// Looks up a key. Another route's binding counts too, since one application may have several routes.
    pub async fn find(&self, route: &Route, position: Position) -> Lookup {
        // An address gets its binding with its first request, of which only the holders hear.
        let is_final = |found: &Vec<Binding>| !found.is_empty() || route.key != Some(AffinityKey::Address);
        let bindings = match self.cached(position).filter(is_final) {
            Some(bindings) => Some(bindings),
            None => self.search(position).await,
        };
        let Some(bindings) = bindings else { return Lookup::Unknown };

        let own = bindings.iter().find(|binding| binding.route == route.id);
        let usable = own.or_else(|| bindings.iter().find(|binding| self.has_server(route, binding.place())));
        usable.map_or(Lookup::Unbound, |binding| Lookup::Bound(binding.place()))
    }

    /// Binds the keys that a response from `place` issues. An application's login may have a route of its own, so the
    /// keys of all routes count.
    pub(super) async fn observe(&self, request: &RoutedRequest, place: ReplicaPlace, response: &Headers) {
        let mut issued = Vec::new();
        for keyed in self.backends.served_routes().iter().filter(|route| Self::applies_to(route)) {
            // A server that echoes a key has not issued it.
            if let Some(position) = issued_position(keyed, response)
                && !issued.contains(&position)
                && Some(position)
                    != affinity_position(keyed, &request.target, &request.headers, request.caller)
                && self.has_server(keyed, place)
            {
                issued.push(position);
            }
        }
        for position in issued {
            self.bind(&request.route, position, place, ISSUED_ID_LIFETIME).await;
        }
    }

    /// Waits until a second node has the binding.
    pub(super) async fn bind(
        &self,
        route: &Route,
        position: Position,
        place: ReplicaPlace,
        lifetime: Duration,
    ) {
        let binding = Binding {
            position: position.0,
            route: route.id,
            replica: place.replica.0,
            server: place.server.0,
            node: place.node,
            created_ms: now_ms(),
            used_ms: None,
            lifetime_ms: lifetime.as_millis().try_into().unwrap_or(u64::MAX),
        };
        self.store(&[binding]);
        let topology = self.cluster.topology();
        let peers = holders(&topology, position).filter(|node| self.is_able_peer(&topology, *node));
        self.outbox.send(binding, peers).await;
    }

    fn has_server(&self, route: &Route, place: ReplicaPlace) -> bool {
        self.backends.backend(route).replicas.at_place(place).is_some()
    }

    fn cached(&self, position: Position) -> Option<Vec<Binding>> {
        let cache = self.cache.locked();
        let (found_at, bindings) = cache.peek(&position.0)?;
        (found_at.elapsed() < BINDING_CACHE_TIME).then(|| bindings.clone())
    }

    /// Returns the first bindings that any node has, or `None` if too few nodes answer. All asked nodes renew theirs.
    async fn search(&self, position: Position) -> Option<Vec<Binding>> {
        let topology = self.cluster.topology();
        let is_informed = sees_cluster(&self.cluster);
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
        if found.is_empty() && (missing > 1 || !is_informed) {
            return None;
        }

        if !found.is_empty() || missing == 0 {
            self.remember(position, &found);
        }
        Some(found)
    }

    fn remember(&self, position: Position, found: &[Binding]) {
        let mut cache = self.cache.locked();
        cache.put(position.0, (Instant::now(), found.to_vec()));
        while cache.len() > KEYS_MAX
            || cache.peek_lru().is_some_and(|(_, (at, _))| at.elapsed() >= BINDING_CACHE_TIME)
        {
            cache.pop_lru();
        }
    }

    fn store(&self, bindings: &[Binding]) {
        let now = now_ms();
        for binding in bindings {
            self.table.locked().insert(*binding, now);
            self.cache.locked().pop(&binding.position);
        }
    }

    fn ask(&self, nodes: impl Iterator<Item = NodeRef>, query: &BindingQuery) -> PendingAnswers {
        let topology = self.cluster.topology();
        let peers = nodes.filter(|node| self.is_able_peer(&topology, *node));
        peers.map(|node| ringway_runtime::spawn(self.queries.ask(node, query))).collect()
    }

    /// Returns whether `node` is another node, and knows bindings.
    fn is_able_peer(&self, topology: &Topology, node: NodeRef) -> bool {
        node.tag != self.cluster.me().tag
            && topology.view.get(node).is_some_and(|info| features::BINDINGS.is_on(info))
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
