//! Keeps an id that a web server has issued, or a client's address, at its replica.
//!
//! Hashing would send such an id to another replica than its issuer. The node that passes the id on therefore first stores a
//! [`Binding`] with the id's *holders*: the first nodes at its place on the ring. Any node asks them, and then reaches the
//! replica itself. A key without a binding is hashed.

mod entry;

pub use entry::{Binding, BindingQuery};

use crate::backends::Backends;
use crate::routed_request::RoutedRequest;
use crate::routed_request::key::{affinity_position, issued_position};
use crate::timers::{BINDING_CACHE_TIME, ISSUED_ID_LIFETIME};
use hyper::header::AUTHORIZATION;
use lru::LruCache;
use proto::id::ReplicaPlace;
use ringway_cluster::queries::Nodes;
use ringway_cluster::table::{self, Entry, Table};
use ringway_config::{AffinityKey, Route};
use ringway_decisions::ring::Position;
use ringway_http::headers::Headers;
use ringway_runtime::MutexExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

#[derive(Debug)]
pub struct Bindings {
    backends: Arc<Backends>,
    pub(super) table: Arc<Table<Binding>>,
    /// The recent searches, by position.
    cache: Mutex<LruCache<u64, Search>>,
}

#[derive(Debug)]
struct Search {
    ended_at: Instant,
    /// The [`Bindings::own_version`] at its start. A binding that arrives later outdates the result.
    own_version: Option<u64>,
    found: Vec<Binding>,
}

/// What the cluster knows about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup<T = ReplicaPlace> {
    Bound(T),
    Unbound,
    /// The nodes that would have a binding have not answered.
    Unknown,
}

impl Bindings {
    pub(super) fn new(nodes: Nodes, backends: Arc<Backends>) -> Self {
        Self { backends, table: Table::new(nodes), cache: Mutex::new(LruCache::unbounded()) }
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
        self.table.put(Binding::new(route, position, place, lifetime)).first().await;
    }

    fn has_server(&self, route: &Route, place: ReplicaPlace) -> bool {
        self.backends.backend(route).replicas.at_place(place).is_some()
    }

    fn cached(&self, position: Position) -> Option<Vec<Binding>> {
        let own_version = self.own_version(position);
        let cache = self.cache.locked();
        let search = cache.peek(&position.0)?;
        (search.is_recent() && search.own_version == own_version).then(|| search.found.clone())
    }

    /// Returns `None` if too few nodes answer.
    async fn search(&self, position: Position) -> Option<Vec<Binding>> {
        let own_version = self.own_version(position);
        let found = match self.table.find(position.0).await {
            table::Lookup::Found(found) => found,
            table::Lookup::Absent => Vec::new(),
            table::Lookup::Unconfirmed => return Some(Vec::new()), // the next request asks again
            table::Lookup::Unknown => return None,
        };

        let mut cache = self.cache.locked();
        cache.put(position.0, Search { ended_at: Instant::now(), own_version, found: found.clone() });
        while cache.len() > Binding::LEN_MAX
            || cache.peek_lru().is_some_and(|(_, oldest)| !oldest.is_recent())
        {
            cache.pop_lru();
        }
        Some(found)
    }

    /// Returns a number that changes whenever this node stores a new binding of a key.
    fn own_version(&self, position: Position) -> Option<u64> {
        self.table.get(position.0).iter().map(|binding| binding.created_ms).reduce(u64::wrapping_add)
    }
}

impl Search {
    fn is_recent(&self) -> bool {
        self.ended_at.elapsed() < BINDING_CACHE_TIME
    }
}
