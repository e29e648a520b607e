//! Finds the replica for a request to a plain HTTP route, and the node that reaches that replica.
//!
//! Such a request has no owner. Its entry node sends it to the replica itself, and uses a peer only for that peer's sidecar,
//! or for a replica that it does not reach.

use super::search::{OwnerSearch, mark_forwarded};
use super::{RouteError, Router};
use crate::backends::choice::take_next;
use crate::routed_request::{Directive, RoutedRequest};
use crate::timers::{ROUTING_PAUSE_MAX, ROUTING_PAUSE_MIN, ROUTING_TIME};
use crate::web::bindings::Lookup;
use crate::web::{Arrival, Reach, Visit};
use proto::id::{NodeRef, ReplicaPlace, UpstreamTag};
use proto::wire::{Phase, Reason, Refusal};
use ringway_config::AffinityKey;
use ringway_decisions::routing::Hop;
use ringway_http::response::Response;
use ringway_os::clock;
use ringway_peer::ForwardOutcome;
use ringway_runtime::awake::{self, Instant};
use ringway_runtime::{Backoff, out_of_line};
use ringway_upstream::Replica;
use std::sync::Arc;

const NO_REPLICA: Refusal = Refusal::not_run(Reason::UpstreamUnreachable);
const NO_ANSWER_FROM_NODES: Refusal = Refusal::not_run(Reason::OwnerUnreachable);

/// The response, or `None` if the request has not reached a replica and can be sent elsewhere.
type Attempt = Result<Option<Response>, Refusal>;

pub(super) struct ReplicaSearch<'a> {
    router: &'a Router,
    request: &'a RoutedRequest,
    hop: Hop,
    visit: Visit<'a>,
    /// Set lazily, since most requests never wait.
    deadline: Option<Instant>,
    backoff: Backoff,
}

impl<'a> ReplicaSearch<'a> {
    pub(super) async fn new(router: &'a Router, request: &'a RoutedRequest, hop: Hop) -> Self {
        let visit = Visit::begin(&router.web, request).await;
        let backoff = Backoff::new(ROUTING_PAUSE_MIN, ROUTING_PAUSE_MAX);
        Self { router, request, hop, visit, deadline: None, backoff }
    }

    pub(super) async fn run(mut self) -> Result<Response, RouteError> {
        let Self { router, request, hop, .. } = self;
        if let Some(Directive::ServeAt(tag)) = request.directive {
            let served = self.serve_for_peer(tag).await;
            return served.and_then(|response| response.ok_or(NO_REPLICA)).map_err(RouteError::Refused);
        }

        let lookup = match self.serve_returning().await.map_err(RouteError::Refused)? {
            Returning::Served(response) => return Ok(response),
            Returning::NeedsReplica(lookup) => lookup,
        };
        // Each node may have other sidecars, so the ring chooses the node for a key.
        if hop == Hop::Entry && self.visit.key().is_some() && !self.hashes_here() {
            return out_of_line(|| OwnerSearch::new(router, request, hop, &[]).run(None)).await;
        }
        self.serve_new(lookup).await.map_err(RouteError::Refused)
    }

    /// Serves a request whose key the ring has given to this node.
    pub(super) async fn run_as_key_owner(mut self) -> Result<Response, Refusal> {
        let lookup = self.visit.look_up().await;
        self.serve_new(lookup).await
    }

    async fn serve_for_peer(&self, tag: UpstreamTag) -> Attempt {
        match self.visit.backend.replicas.by_tag(tag) {
            Some(replica) if !replica.is_mute() => self.send_here(&replica, Arrival::Returning).await,
            Some(_) | None => Ok(None),
        }
    }

    // --- clients that have a replica ---

    async fn serve_returning(&mut self) -> Result<Returning, Refusal> {
        let named = self.visit.cookie_place();
        let trusted = named.filter(|_| !self.visit.has_newer_id());
        if let Some(place) = trusted
            && let Some(response) = self.serve_at(place).await?
        {
            return Ok(Returning::Served(response));
        }

        let lookup = self.look_up().await?;
        let known = match lookup {
            Lookup::Bound(place) => Some(place),
            Lookup::Unbound | Lookup::Unknown => named,
        };
        if let Some(place) = known.filter(|place| trusted.is_none_or(|gone| !gone.is_same_server(*place)))
            && let Some(response) = self.serve_at(place).await?
        {
            return Ok(Returning::Served(response));
        }
        Ok(Returning::NeedsReplica(lookup))
    }

    /// Looks up the request's key. Waits while the binding is unknown, unless the request can do without it.
    async fn look_up(&mut self) -> Result<Lookup, Refusal> {
        loop {
            let lookup = self.visit.look_up().await;
            if lookup != Lookup::Unknown
                || self.visit.cookie_place().is_some()
                || self.hashes_without_quorum()
            {
                return Ok(lookup);
            }
            out_of_line(|| self.pause("no node that would know the session's replica has answered")).await?;
        }
    }

    /// Returns whether this node serves its route without a quorum, by a key that clients usually choose themselves.
    fn hashes_without_quorum(&self) -> bool {
        let route = &self.request.route;
        self.router.cluster.lacks_quorum()
            && self.router.backends.is_external(route)
            && !matches!(route.key, Some(AffinityKey::Cookie(_)))
    }

    /// Sends the request to the replica at `place`, unless that replica is gone.
    async fn serve_at(&mut self, place: ReplicaPlace) -> Attempt {
        let Self { router, request, .. } = *self;
        let is_here = place.node.is_none_or(|node| node == router.cluster.me().tag);
        let own = self.visit.backend.replicas.at_place(place);
        let response = match own.as_ref().filter(|replica| is_here && replica.is_answering()) {
            Some(replica) => self.send_here(replica, Arrival::Returning).await?,
            None => {
                match router.web.last_survey(&request.route, place).or_else(|| self.sidecar_path(place)) {
                    Some(Reach::By(node, tag)) => out_of_line(|| self.send_by(node, tag)).await?,
                    Some(Reach::Gone | Reach::Unknown) | None => None,
                }
            }
        };
        if response.is_some() {
            return Ok(response);
        }
        out_of_line(|| self.serve_after_survey(place)).await
    }

    /// Returns the usual path to another node's sidecar.
    fn sidecar_path(&self, place: ReplicaPlace) -> Option<Reach> {
        let cluster = &self.router.cluster;
        let tag = place.node.filter(|node| *node != cluster.me().tag)?;
        let node = cluster.topology().view.by_tag(tag).filter(|info| info.phase != Phase::Dead)?.node;
        // The place may come from another route, which has the same server under another tag.
        let same = self.visit.backend.replicas.at_place(place);
        Some(Reach::By(node, same.map_or(place.replica, |replica| replica.tag())))
    }

    async fn serve_after_survey(&mut self, place: ReplicaPlace) -> Attempt {
        self.deadline();
        loop {
            match self.router.web.survey(&self.request.route, place).await {
                Reach::By(node, _) if self.hop != Hop::Entry && node != self.router.cluster.me() => {
                    return Err(NO_REPLICA); // only the entry node forwards
                }
                Reach::By(node, tag) => {
                    if let Some(response) = self.send_by(node, tag).await? {
                        return Ok(Some(response));
                    }
                }
                Reach::Gone => return Ok(None),
                Reach::Unknown => {}
            }
            self.pause("the session's replica is unreachable, but nodes that may reach it have not answered")
                .await?;
        }
    }

    // --- clients that need a replica ---

    /// Returns whether all nodes have the same replicas, so that each of them can choose a key's replica.
    fn hashes_here(&self) -> bool {
        self.visit.backend.replicas.current().iter().all(|replica| !replica.is_local)
    }

    async fn serve_new(&mut self, former: Lookup) -> Result<Response, Refusal> {
        let request = self.request;
        let mut order = match self.visit.key() {
            Some(key) => self.visit.backend.order_for_key(key),
            None => self.visit.backend.order_by_turn(clock::now),
        };

        let mut served = None;
        if self.hop == Hop::Entry && self.visit.key().is_some() && self.hashes_here() {
            served = self.serve_by_any_path(&order).await?;
        }
        if served.is_none() {
            served = self.serve_at_healthy(&mut order).await?;
        }
        if served.is_none() && self.hop == Hop::Entry && self.visit.key().is_none() {
            served = out_of_line(|| self.serve_at_remote(request.uid)).await?;
        }
        // The last resort are the replicas that have recently failed.
        for replica in order {
            if served.is_none() {
                served = self.send_new(&replica).await?;
            }
        }

        let (place, response) = served.ok_or(NO_REPLICA)?;
        self.visit.bind_key(former, place).await;
        Ok(response)
    }

    /// Sends the request to the first replica of `order` that any node reaches, so that all nodes agree on a key's replica.
    async fn serve_by_any_path(&mut self, order: &[Arc<Replica>]) -> NewAttempt {
        let Self { router, request, .. } = *self;
        for replica in order {
            if replica.is_answering() {
                if !replica.is_healthy() {
                    continue;
                }
                if let Some(served) = self.send_new(replica).await? {
                    return Ok(Some(served));
                }
            }

            // The key has no session to lose, so an earlier result will do.
            let place = router.web.place_of(replica);
            let reach = match router.web.last_survey(&request.route, place) {
                Some(reach) => reach,
                None => out_of_line(|| router.web.survey(&request.route, place)).await,
            };
            if let Reach::By(node, tag) = reach
                && let Some(response) = out_of_line(|| self.send_by(node, tag)).await?
            {
                return Ok(Some((place, response)));
            }
        }
        Ok(None)
    }

    /// Tries the replicas that take new clients, and removes those from `order`.
    async fn serve_at_healthy(&self, order: &mut Vec<Arc<Replica>>) -> NewAttempt {
        while let Some(replica) = take_next(order, clock::now) {
            if let Some(served) = self.send_new(&replica).await? {
                return Ok(Some(served));
            }
        }
        Ok(None)
    }

    /// Tries the replicas that peers offer.
    async fn serve_at_remote(&mut self, seed: u64) -> NewAttempt {
        let Self { router, request, .. } = *self;
        for replica in router.backends.remote_replicas(&request.route, seed).await {
            let topology = router.cluster.topology();
            let peer = replica.remote_node().and_then(|node| topology.view.by_tag(node));
            if let Some(peer) = peer
                && let Some(response) = self.send_by(peer.node, replica.tag()).await?
            {
                return Ok(Some((router.web.place_of(&replica), response)));
            }
        }
        Ok(None)
    }

    async fn send_new(&self, replica: &Arc<Replica>) -> NewAttempt {
        let response = self.send_here(replica, Arrival::New).await?;
        Ok(response.map(|response| (self.router.web.place_of(replica), response)))
    }

    // --- single attempts ---

    async fn send_here(&self, replica: &Arc<Replica>, arrival: Arrival) -> Attempt {
        match self.visit.send(replica, arrival).await {
            Err(NO_REPLICA) if !self.request.body.is_consumed() => Ok(None),
            sent => self.router.stamp_response(sent, self.hop, false).map(Some),
        }
    }

    /// Lets `node`, which may be this one, send the request to its replica `tag`.
    async fn send_by(&mut self, node: NodeRef, tag: UpstreamTag) -> Attempt {
        let Self { router, request, .. } = *self;
        if node == router.cluster.me() {
            return self.serve_for_peer(tag).await;
        }
        if self.hop != Hop::Entry {
            return Ok(None);
        }

        let refusal = match router.forward(node, request, Some(tag), self.deadline()).await {
            ForwardOutcome::Response { response, .. } => return Ok(Some(mark_forwarded(response, false))),
            ForwardOutcome::Refused(refusal) => refusal,
            ForwardOutcome::NotHere(_) | ForwardOutcome::Unsent => NO_REPLICA,
        };
        if refusal == NO_REPLICA && !request.body.is_consumed() { Ok(None) } else { Err(refusal) }
    }

    fn deadline(&mut self) -> Instant {
        let cluster = &self.router.cluster;
        *self.deadline.get_or_insert_with(|| Instant::now() + ROUTING_TIME.max(cluster.takeover_time_max()))
    }

    /// Waits for a change of the cluster or the next backoff. Fails once waiting is useless, and logs `why` it has waited.
    async fn pause(&mut self, why: &'static str) -> Result<(), Refusal> {
        let deadline = self.deadline();
        if Instant::now() >= deadline || self.router.cluster.is_stranded() {
            tracing::info!("{why}; the client keeps its replica, and may try again");
            return Err(NO_ANSWER_FROM_NODES);
        }
        let end = deadline.min(Instant::now() + self.backoff.next_delay());
        let _ = awake::timeout_at(end, self.router.cluster.changed()).await;
        Ok(())
    }
}

enum Returning {
    Served(Response),
    /// The client has no replica, or its replica is gone. Holds the binding of the client's key.
    NeedsReplica(Lookup),
}

/// Like [`Attempt`], with the place that has served a new client.
type NewAttempt = Result<Option<(ReplicaPlace, Response)>, Refusal>;
