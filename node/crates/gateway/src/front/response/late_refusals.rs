//! Remembers the routes whose servers have sent a 401 or 403 after the client's stream had begun.
//!
//! Clients renew their credentials only for the real status. All nodes therefore begin the route's streams later from
//! then on, so that the client's next attempt gets that status.

use crate::timers::{LATE_REFUSAL_MEMORY, STREAM_DELAY_MAX};
use foldhash::HashMap;
use proto::id::RouteId;
use ringway_cluster::queries::{Nodes, Query, Responder, Wait};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Debug)]
pub struct LateRefusals {
    nodes: Nodes,
    /// When each route's latest one came, and how long it took.
    latest: Mutex<HashMap<RouteId, (Instant, Duration)>>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct LateRefusal {
    route: RouteId,
    took: Duration,
}

impl Query for LateRefusal {
    type Answer = ();
    const NAME: &'static str = "late_refusal";
}

impl LateRefusals {
    pub fn new(nodes: Nodes) -> Self {
        Self { nodes, latest: Mutex::default() }
    }

    pub(crate) async fn announce(&self, route: RouteId, took: Duration) {
        tracing::warn!(
            ?took,
            "the server refused a call after its stream had begun; the route's streams now begin later"
        );
        // A silent node learns from its own first late refusal.
        let _ = self.nodes.ask_all(self, LateRefusal { route, took }, Wait::AtMost(NODE_QUERY_TIMEOUT)).await;
    }

    pub(crate) fn stream_delay(&self, route: RouteId) -> Option<Duration> {
        let (at, took) = *self.latest.locked().get(&route)?;
        (at.elapsed() < LATE_REFUSAL_MEMORY).then(|| took.saturating_mul(3).min(STREAM_DELAY_MAX))
    }
}

impl Responder<LateRefusal> for LateRefusals {
    async fn respond(&self, LateRefusal { route, took }: LateRefusal) -> Option<()> {
        self.latest.locked().insert(route, (Instant::now(), took));
        Some(())
    }
}
