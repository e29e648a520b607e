//! One request to a plain HTTP route: what it says about its replica, and its exchange with a replica of this node.

use super::Web;
use super::bindings::{Bindings, Lookup};
use super::replica_cookie::{KeyDigest, Presented, ReplicaCookies};
use crate::backends::choice::Backend;
use crate::routed_request::RoutedRequest;
use crate::routed_request::key::issued_position;
use crate::timers::{BINDING_CACHE_TIME, ISSUED_ID_LIFETIME};
use proto::id::{ReplicaCookie, ReplicaPlace};
use proto::wire::{Ms, Reason, Refusal};
use ringway_config::AffinityKey;
use ringway_decisions::ring::Position;
use ringway_http::body::with_guard;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_os::clock;
use ringway_upstream::Replica;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) struct Visit<'a> {
    web: &'a Web,
    request: &'a RoutedRequest,
    pub(crate) backend: Arc<Backend>,
    cookies: ReplicaCookies,
    /// The cookie that the request follows.
    cookie: Option<Presented>,
}

/// Why a request goes to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// A cookie or a binding names the replica.
    Returning,
    /// The client had no replica. It does not count as a user yet, since it may be a crawler.
    New,
}

impl<'a> Visit<'a> {
    pub(crate) async fn begin(web: &'a Web, request: &'a RoutedRequest) -> Self {
        let route = &request.route;
        let backend = web.backends.backend(route);
        backend.replicas.wait_resolved().await;

        let keys = web.cluster.seal_keys();
        let cookies = ReplicaCookies::read(&request.headers, route.id, &keys);
        let mut cookie = None;
        if route.sets_replica_cookie {
            cookie = cookies.choose(|place| backend.replicas.at_place(place).is_some());
        }
        // A browser keeps a replaced cookie, which must not count as a use of its secret.
        if let Some(followed) = &cookie {
            keys.count_id_opened_with_secret(followed.secret);
        }
        Self { web, request, backend, cookies, cookie }
    }

    pub(crate) fn key(&self) -> Option<Position> {
        self.request.affinity.key()
    }

    pub(crate) fn cookie_place(&self) -> Option<ReplicaPlace> {
        self.cookie.as_ref().map(|cookie| cookie.content.place)
    }

    /// Returns whether the application's id is another than the one with which Ringway's cookie was set. Another replica may
    /// have issued that id, to a parallel request or at another route.
    pub(crate) fn has_newer_id(&self) -> bool {
        self.named_cookie()
            .is_some_and(|id| self.cookie.as_ref().is_none_or(|cookie| cookie.key != Some(id.into())))
    }

    pub(crate) async fn look_up(&self) -> Lookup {
        match self.key().filter(|_| Bindings::applies_to(&self.request.route)) {
            Some(key) => self.web.bindings.find(&self.request.route, key).await,
            None => Lookup::Unbound,
        }
    }

    /// Keeps the request's key at the replica that was chosen for it. `former` is the key's earlier binding.
    pub(crate) async fn bind_key(&self, former: Lookup, place: ReplicaPlace) {
        let route = &self.request.route;
        let lifetime = match (&route.key, former) {
            (Some(AffinityKey::Address), Lookup::Bound(_) | Lookup::Unbound) => {
                route.idle_timeout.saturating_add(BINDING_CACHE_TIME)
            }
            // Some applications begin a new session under the old id.
            (Some(AffinityKey::Cookie(_)), Lookup::Bound(_)) => ISSUED_ID_LIFETIME,
            // An id in a header keeps its issuer, which may return with the id's data.
            (Some(_) | None, Lookup::Bound(_) | Lookup::Unbound | Lookup::Unknown) => return,
        };
        if let Some(key) = self.key() {
            self.web.bindings.bind(route, key, place, lifetime).await;
        }
    }

    /// Sends the request to one of this node's replicas.
    pub(crate) async fn send(&self, replica: &Arc<Replica>, arrival: Arrival) -> Result<Response, Refusal> {
        let Self { web, request, .. } = *self;
        let mut headers = request.headers.clone_to_extend();
        self.cookies.remove_from(&mut headers);
        if arrival == Arrival::Returning {
            self.count_at(replica);
        }

        let open = replica.visitors.begin_response();
        let sent = web.backends.send(request, replica, headers).await;
        if let Err(Refusal::Undelivered { reason: Reason::UpstreamUnreachable, may_have_run: false }) = sent {
            replica.record_unreachable(clock::now());
        }
        let (mut head, mut body) = sent?.into_parts();
        replica.record_response();

        let place = web.place_of(replica);
        web.bindings.observe(request, place, &head.headers).await;
        if request.route.sets_replica_cookie {
            self.update_cookie(&mut head.headers, place);
        }
        if body.as_full().is_none() {
            body = with_guard(body, open);
        }
        Ok(Response::from_parts(head, body))
    }

    fn named_cookie(&self) -> Option<Position> {
        self.key().filter(|_| self.cookie_name().is_some())
    }

    /// Returns the name of the application's cookie, if the route names one.
    fn cookie_name(&self) -> Option<&str> {
        let Some(AffinityKey::Cookie(name)) = &self.request.route.key else { return None };
        Some(name)
    }

    /// Returns the number that identifies a client with a session.
    fn visitor(&self) -> Option<u64> {
        self.cookie.as_ref().map(|cookie| cookie.content.visitor).or(self.key().map(|key| key.0))
    }

    fn count_at(&self, replica: &Replica) {
        let Some(visitor) = self.visitor() else { return };
        let route = &self.request.route;
        let idle_ms_max = Ms::try_from(route.idle_timeout.as_millis()).unwrap_or(Ms::MAX);
        let is_first = replica.visitors.record(visitor, clock::coarse_now(), idle_ms_max);

        // A browser drops Ringway's cookie when it closes, and may keep the application's. That id's binding then counts, so
        // it must not expire for lack of lookups.
        if let Some(id) = self.named_cookie().filter(|_| is_first && self.cookie.is_some()) {
            let (bindings, route) = (self.web.bindings.clone(), route.clone());
            ringway_runtime::spawn(async move { bindings.find(&route, id).await });
        }
    }

    fn update_cookie(&self, response: &mut Headers, place: ReplicaPlace) {
        let mut key = None;
        if self.cookie_name().is_some() {
            let id = issued_position(&self.request.route, response).or(self.key());
            key = id.map(KeyDigest::from).or(self.cookie.as_ref().and_then(|cookie| cookie.key));
        }
        let new_visitor = || xxh3_64(&self.request.uid.to_le_bytes());
        let visitor =
            self.cookie.as_ref().map(|cookie| cookie.content.visitor).or(self.named_cookie().map(|id| id.0));
        let content = ReplicaCookie { visitor: visitor.unwrap_or_else(new_visitor), place };
        let keys = self.web.cluster.seal_keys();
        self.cookies.update(response, self.cookie_place(), (content, key), self.cookie_name(), &keys);
    }
}
