//! Finds the replica for a request to a plain HTTP route: the one that a cookie or a binding names, or else a new one.

use super::place::{NO_REPLICA, PlaceSearch, ReplicaClient, Returning};
use super::search::OwnerSearch;
use super::{RouteError, Router};
use crate::backends::choice::Backend;
use crate::routed_request::{Directive, RoutedRequest};
use crate::web::bindings::Lookup;
use crate::web::{Arrival, Visit};
use proto::wire::Refusal;
use ringway_config::AffinityKey;
use ringway_decisions::routing::Hop;
use ringway_http::response::Response;
use ringway_runtime::out_of_line;
use ringway_upstream::Replica;
use std::sync::Arc;

impl ReplicaClient for Visit<'_> {
    fn backend(&self) -> &Backend {
        &self.backend
    }

    fn send(
        &self,
        replica: &Arc<Replica>,
        arrival: Arrival,
    ) -> impl Future<Output = Result<Response, Refusal>> {
        Visit::send(self, replica, arrival)
    }
}

pub(super) struct ReplicaSearch<'a> {
    router: &'a Router,
    request: &'a RoutedRequest,
    hop: Hop,
    places: PlaceSearch<'a, Visit<'a>>,
}

impl<'a> ReplicaSearch<'a> {
    pub(super) async fn new(router: &'a Router, request: &'a RoutedRequest, hop: Hop) -> Self {
        let visit = Visit::begin(&router.web, request).await;
        Self { router, request, hop, places: PlaceSearch::new(router, request, hop, visit) }
    }

    pub(super) async fn run(mut self) -> Result<Response, RouteError> {
        let Self { router, request, hop, .. } = self;
        if let Some(Directive::ServeAt(tag)) = request.directive {
            return Ok(self.places.serve_for_peer(tag).await?.ok_or(NO_REPLICA)?);
        }

        let lookup = match self.serve_returning().await? {
            Returning::Served(response) => return Ok(response),
            Returning::NeedsReplica(lookup) => lookup,
        };
        // Each node may have other sidecars, so the ring chooses the node for a key.
        if hop == Hop::Entry && self.visit().key().is_some() && !self.hashes_here() {
            return out_of_line(|| OwnerSearch::new(router, request, hop, &[]).run(None)).await;
        }
        Ok(self.serve_new(lookup).await?)
    }

    /// Serves a request whose key the ring has given to this node.
    pub(super) async fn run_as_key_owner(mut self) -> Result<Response, Refusal> {
        let lookup = self.visit().look_up().await;
        self.serve_new(lookup).await
    }

    fn visit(&self) -> &Visit<'a> {
        &self.places.client
    }

    async fn serve_returning(&mut self) -> Result<Returning<Lookup>, Refusal> {
        let named = self.visit().cookie_place();
        let trusted = named.filter(|_| !self.visit().has_newer_id());
        if let Some(place) = trusted
            && let Some(response) = self.places.serve_at(place).await?
        {
            return Ok(Returning::Served(response));
        }

        let lookup = self.look_up().await?;
        let known = match lookup {
            Lookup::Bound(place) => Some(place),
            Lookup::Unbound | Lookup::Unknown => named,
        };
        if let Some(place) = known.filter(|place| trusted.is_none_or(|gone| !gone.is_same_server(*place)))
            && let Some(response) = self.places.serve_at(place).await?
        {
            return Ok(Returning::Served(response));
        }
        Ok(Returning::NeedsReplica(lookup))
    }

    /// Looks up the request's key. Waits while the binding is unknown, unless the request can do without it.
    async fn look_up(&mut self) -> Result<Lookup, Refusal> {
        loop {
            let lookup = self.visit().look_up().await;
            if lookup != Lookup::Unknown
                || self.visit().cookie_place().is_some()
                || self.hashes_without_quorum()
            {
                return Ok(lookup);
            }
            out_of_line(|| self.places.pause("no node that would know the session's replica has answered"))
                .await?;
        }
    }

    /// Returns whether this node serves its route without a quorum, by a key that clients usually choose themselves.
    fn hashes_without_quorum(&self) -> bool {
        self.places.serves_without_quorum() && !matches!(self.request.route.key, Some(AffinityKey::Cookie(_)))
    }

    /// Returns whether all nodes have the same replicas, so that each of them can choose a key's replica.
    fn hashes_here(&self) -> bool {
        self.visit().backend.replicas.current().iter().all(|replica| !replica.is_local)
    }

    async fn serve_new(&mut self, former: Lookup) -> Result<Response, Refusal> {
        let key = self.visit().key();
        let is_common = key.is_some() && self.hashes_here();
        let (place, response) = self.places.serve_new(key, is_common).await?.ok_or(NO_REPLICA)?;
        self.visit().bind_key(former, place).await;
        Ok(response)
    }
}
