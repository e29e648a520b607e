//! Lets a node without a working replica use those of its peers.
//!
//! Only the server's side of a session moves. The owner stays, because it follows from the verdicts alone, and ending the
//! owner's incarnation would cost the sessions of all its other routes. A remote replica is an ordinary [`Replica`], so
//! repairs, bridges and translators treat it like any other.

mod link;

pub use link::RemoteLinks;

use super::routes::Backends;
use crate::timers::REPLICA_CHECK_INTERVAL;
use proto::id::Tag;
use proto::wire::{OfferReplicas, OfferedReplica, Reason, Refusal, ReplicaState, ReplicasOffered};
use ringway_bridge::translator::ReplicaSource;
use ringway_cluster::queries::{Responder, Wait};
use ringway_cluster::random_u64;
use ringway_cluster::timers::{NODE_QUERY_TIMEOUT, OPTIONAL_QUERY_TIMEOUT};
use ringway_config::Route;
use ringway_decisions::link::Observation;
use ringway_http::response::Response;
use ringway_os::clock;
use ringway_runtime::{BoxFuture, awake, boxed};
use ringway_upstream::{RemoteRequest, Replica};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Limit on the remote replicas that one attempt tries. A peer stops offering a replica that has failed, so later
/// attempts reach the others.
const TRIED_MAX: usize = 3;
/// Limit on the replicas in one offer, which must fit a frame.
const OFFERED_MAX: usize = 32;

/// The replicas of a route that peers have last offered, and when. All failing requests share one query.
#[derive(Debug, Default)]
pub(super) struct Offers(Mutex<Option<(Instant, Vec<Arc<Replica>>)>>);

impl Backends {
    /// Returns the remote replicas to try after this node's own have failed. Equal seeds give the same order.
    pub(crate) async fn remote_replicas(&self, route: &Route, seed: u64) -> Vec<Arc<Replica>> {
        let own = self.backend(route).replicas.current();
        // Another path to the same server helps only if this node's path is down.
        let is_redundant =
            |remote: &Replica| own.iter().any(|own| self.is_same_server(own, remote) && !is_path_down(own));
        self.choose_offered(route, seed, |remote| !is_redundant(remote)).await
    }

    /// Returns the paths through other nodes to the server of `replica`, if its own path is down or about to end.
    pub(crate) async fn detours(&self, route: &Route, replica: &Arc<Replica>) -> Vec<Arc<Replica>> {
        let needs_detour = replica.remote_node().is_some() || is_path_down(replica);
        if !needs_detour || !self.has_common_address(replica) {
            return Vec::new();
        }
        let is_detour = |remote: &Replica| {
            self.is_same_server(replica, remote) && remote.remote_node() != replica.remote_node()
        };
        let offered = self.choose_offered(route, random_u64(), is_detour).await;
        // No peer offers a replica that is out of service.
        let may_be_unoffered =
            replica.remote_node().is_some() || replica.state(clock::now()) == ReplicaState::Retired;
        if !offered.is_empty() || !may_be_unoffered || replica.is_abandoned() {
            return offered;
        }
        self.paths_through_peers(route, &replica.upstream.name(), replica.address, replica.remote_node())
    }

    pub(crate) fn is_same_server(&self, one: &Replica, other: &Replica) -> bool {
        one.tag() == other.tag() && self.has_common_address(one)
    }

    /// Returns whether a replica's address means the same server at every node.
    pub(crate) fn has_common_address(&self, replica: &Replica) -> bool {
        !replica.is_local || self.cluster.is_one_host()
    }

    pub(super) fn find_remote(
        &self,
        route: &Route,
        node: Tag,
        url: &str,
        address: Option<SocketAddr>,
    ) -> Option<Arc<Replica>> {
        self.backend(route).replicas.find_remote(self.remote_links.to_route(node, route.id), url, address)
    }

    async fn choose_offered(
        &self,
        route: &Route,
        seed: u64,
        is_wanted: impl Fn(&Replica) -> bool,
    ) -> Vec<Arc<Replica>> {
        if route.upstreams.iter().all(|upstream| upstream.server().is_none()) {
            return Vec::new();
        }
        let backend = self.backend(route);
        let mut offers = backend.offers.0.lock().await;
        let mut replicas = match &*offers {
            Some((at, replicas)) if at.elapsed() < REPLICA_CHECK_INTERVAL => replicas.clone(),
            Some(_) | None => {
                let replicas = self.request_offers(route).await;
                *offers = Some((Instant::now(), replicas.clone()));
                replicas
            }
        };

        replicas.retain(|replica| !replica.is_retired() && is_wanted(replica));
        let now = clock::now();
        replicas.sort_by_cached_key(|replica| {
            (replica.is_excluded(now), xxh3_64_with_seed(replica.name().as_bytes(), seed))
        });
        replicas.truncate(TRIED_MAX);
        replicas
    }

    async fn request_offers(&self, route: &Route) -> Vec<Arc<Replica>> {
        let active = Vec::from_iter(self.cluster.topology().view.active().map(|info| info.node));
        let mut replies =
            self.nodes.ask_each(active, OfferReplicas { route: route.id }, Wait::AtMost(NODE_QUERY_TIMEOUT));

        let mut replicas = Vec::new();
        loop {
            // A slow peer's answer is optional only once another peer has offered a replica.
            let next = if replicas.is_empty() {
                replies.next().await
            } else {
                awake::timeout(OPTIONAL_QUERY_TIMEOUT, replies.next()).await.ok().flatten()
            };
            let Some((node, reply)) = next else { return replicas };
            let Ok(offered) = reply else { continue };
            for OfferedReplica { url, address } in offered.replicas {
                replicas.extend(self.find_remote(route, node.tag, &url, address));
            }
        }
    }

    /// Passes another node's request to one of this node's own replicas.
    pub(crate) async fn send_for_peer(
        &self,
        route: &Route,
        request: RemoteRequest<'_>,
    ) -> Result<Response, Refusal> {
        const UNREACHABLE: Refusal = Refusal::not_run(Reason::UpstreamUnreachable);
        let RemoteRequest { replica, method, target, headers, body } = request;
        let replica = self.backend(route).replicas.by_tag(replica).ok_or(UNREACHABLE)?;
        let sent = replica.http().ok_or(UNREACHABLE)?.send_mcp(target, method, headers, body).await;
        match sent {
            Ok(_) => replica.record_response(),
            Err(UNREACHABLE) => replica.record_unreachable(clock::now()),
            Err(_) => {}
        }
        sent
    }
}

impl Responder<OfferReplicas> for Backends {
    async fn respond(&self, OfferReplicas { route }: OfferReplicas) -> Option<ReplicasOffered> {
        let mut own = self.route(route).map(|route| self.backend(&route).rotated_from(0)).unwrap_or_default();
        own.retain(|replica| replica.http().is_some() && !replica.is_excluded(clock::now()));
        let offer = |replica: &Arc<Replica>| OfferedReplica {
            url: replica.upstream.name(),
            address: replica.address,
        };
        Some(ReplicasOffered { replicas: own.iter().take(OFFERED_MAX).map(offer).collect() })
    }
}

/// Returns whether connections to a replica have failed for longer than a restart takes.
fn is_path_down(replica: &Replica) -> bool {
    replica.is_down(clock::now())
        || (!replica.is_reachable() && replica.classify_failure() == Observation::Down)
}

/// The replicas of one translated session.
pub(super) struct TranslatorReplicas {
    pub(super) backends: Arc<Backends>,
    pub(super) route: Arc<Route>,
    pub(super) turn: usize,
}

impl ReplicaSource for TranslatorReplicas {
    fn own(&self) -> Vec<Arc<Replica>> {
        self.backends.backend(&self.route).rotated_from(self.turn)
    }

    fn remote(&self) -> BoxFuture<'_, Vec<Arc<Replica>>> {
        boxed(self.backends.remote_replicas(&self.route, self.turn as u64))
    }
}
