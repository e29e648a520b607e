//! Remembers when replicas have ended, so that a new process at the same address is not taken for the former one.

use crate::events::now_ms;
use proto::id::{ReplicaPlace, RouteId};
use ringway_cluster::table::{Entry, Place, Request};
use ringway_cluster::version::Feature;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The latest end of a replica: an exit, a loss of contact with all nodes, or the deadline of its retirement.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Outage {
    pub(super) replica: u64,
    /// Unix time. It only numbers the replica's generations, and is never compared with another node's clock.
    pub(super) at_ms: u64,
    /// Once the bindings of the former generation have expired, nobody needs this entry.
    pub(super) lifetime_ms: u64,
}

/// Returns the key of a route's replica in the tables that all nodes hold.
pub(super) fn replica_key(route: RouteId, place: ReplicaPlace) -> u64 {
    let parts = [route.0.into(), place.replica.0, place.node.map_or(0, |node| node.0.into())];
    xxh3_64(parts.map(u64::to_le_bytes).as_flattened())
}

impl Entry for Outage {
    type Message = Request<Self>;
    const NAME: &'static str = "replica_outages";
    const SINCE: Feature = Feature::since(0, 9);
    const PLACE: Place = Place::Everywhere;
    const LEN_MAX: usize = 10_000;

    fn key(&self) -> u64 {
        self.replica
    }

    fn time(&self) -> u64 {
        self.at_ms
    }

    fn is_expired(&self) -> bool {
        now_ms().saturating_sub(self.at_ms) >= self.lifetime_ms
    }
}
