//! Sends a request without an owner to a certain replica or to a new one, through whichever node reaches that replica.
//!
//! The entry node sends the request itself, and uses a peer only for that peer's sidecar, or for a replica that it does not
//! reach.

use super::Router;
use super::search::mark_forwarded;
use crate::backends::choice::{Backend, take_next};
use crate::routed_request::RoutedRequest;
use crate::timers::{ROUTING_PAUSE_MAX, ROUTING_PAUSE_MIN, ROUTING_TIME};
use crate::web::{Arrival, Reach};
use proto::id::{NodeRef, ReplicaPlace, UpstreamTag};
use proto::wire::{Phase, Reason, Refusal};
use ringway_decisions::ring::Position;
use ringway_decisions::routing::Hop;
use ringway_http::response::Response;
use ringway_os::clock;
use ringway_peer::ForwardOutcome;
use ringway_runtime::awake::{self, Instant};
use ringway_runtime::{Backoff, out_of_line};
use ringway_upstream::Replica;
use std::sync::Arc;

pub(super) const NO_REPLICA: Refusal = Refusal::not_run(Reason::UpstreamUnreachable);
const NO_ANSWER_FROM_NODES: Refusal = Refusal::not_run(Reason::OwnerUnreachable);

/// The response, or `None` if the request has not reached a replica and can be sent elsewhere.
type Attempt = Result<Option<Response>, Refusal>;
/// Like [`Attempt`], with the place that has served a new client.
type NewAttempt = Result<Option<(ReplicaPlace, Response)>, Refusal>;

/// The part of an exchange with a replica that depends on the route's protocol.
pub(super) trait ReplicaClient {
    fn backend(&self) -> &Backend;

    async fn send(&self, replica: &Arc<Replica>, arrival: Arrival) -> Result<Response, Refusal>;
}

/// Whether a client's own replica has served its request.
pub(super) enum Returning<L> {
    Served(Response),
    /// The client has no replica, or has lost it. Holds the lookup of the client's binding.
    NeedsReplica(L),
}

pub(super) struct PlaceSearch<'a, C> {
    router: &'a Router,
    request: &'a RoutedRequest,
    hop: Hop,
    pub(super) client: C,
    /// Set lazily, since most requests never wait.
    deadline: Option<Instant>,
    backoff: Backoff,
}

impl<'a, C: ReplicaClient> PlaceSearch<'a, C> {
    pub(super) fn new(router: &'a Router, request: &'a RoutedRequest, hop: Hop, client: C) -> Self {
        let backoff = Backoff::new(ROUTING_PAUSE_MIN, ROUTING_PAUSE_MAX);
        Self { router, request, hop, client, deadline: None, backoff }
    }

    pub(super) async fn serve_for_peer(&self, tag: UpstreamTag) -> Attempt {
        let backend = self.client.backend();
        match backend.replicas.by_tag(tag) {
            Some(replica) if !replica.is_mute() && !backend.must_leave(&replica) => {
                self.send_here(&replica, Arrival::Returning).await
            }
            Some(_) | None => Ok(None),
        }
    }

    /// Returns whether this node serves the route although it can't ask a quorum for bindings.
    pub(super) fn serves_without_quorum(&self) -> bool {
        self.router.cluster.lacks_quorum() && self.router.backends.is_external(&self.request.route)
    }

    // --- clients that have a replica ---

    /// Sends the request to the replica at `place`, unless that replica is gone or its deadline has passed.
    pub(super) async fn serve_at(&mut self, place: ReplicaPlace) -> Attempt {
        let Self { router, request, .. } = *self;
        let is_here = place.node.is_none_or(|node| node == router.cluster.me().tag);
        let own = self.client.backend().replicas.at_place(place);
        if own.as_ref().is_some_and(|replica| self.client.backend().must_leave(replica)) {
            return Ok(None);
        }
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
        let same = self.client.backend().replicas.at_place(place);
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

    /// Sends the request to the first replica that takes it, in the order of `key` or else in turn. `is_common` is whether all
    /// nodes have the same replicas.
    pub(super) async fn serve_new(&mut self, key: Option<Position>, is_common: bool) -> NewAttempt {
        let mut order = match key {
            Some(key) => self.client.backend().order_for_key(key),
            None => self.client.backend().order_by_turn(clock::now),
        };

        let mut served = None;
        if self.hop == Hop::Entry && key.is_some() && is_common {
            served = self.serve_by_any_path(&order).await?;
        }
        if served.is_none() {
            served = self.serve_at_healthy(&mut order).await?;
        }
        if served.is_none() && self.hop == Hop::Entry && key.is_none() {
            served = out_of_line(|| self.serve_at_remote(self.request.uid)).await?;
        }
        // The last resort are the replicas that have recently failed.
        for replica in order {
            if served.is_none() {
                served = self.send_new(&replica).await?;
            }
        }
        Ok(served)
    }

    /// Sends the request to the first replica of `order` that any node reaches, so that all nodes agree on a key's replica.
    async fn serve_by_any_path(&mut self, order: &[Arc<Replica>]) -> NewAttempt {
        let Self { router, request, .. } = *self;
        for replica in order {
            if replica.is_answering() {
                if !replica.takes_new_work(clock::now) && !replica.try_claim_trial(clock::now()) {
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

    pub(super) async fn send_new(&self, replica: &Arc<Replica>) -> NewAttempt {
        let response = self.send_here(replica, Arrival::New).await?;
        Ok(response.map(|response| (self.router.web.place_of(replica), response)))
    }

    // --- single attempts ---

    async fn send_here(&self, replica: &Arc<Replica>, arrival: Arrival) -> Attempt {
        match self.client.send(replica, arrival).await {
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
    pub(super) async fn pause(&mut self, why: &'static str) -> Result<(), Refusal> {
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
