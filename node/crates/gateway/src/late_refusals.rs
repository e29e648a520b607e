//! Remembers the routes whose servers have sent a 401 or 403 after the client's stream had begun.
//!
//! Clients renew their credentials only for the real status. All nodes therefore begin the route's streams later from
//! then on, so that the client's next attempt gets that status.

use crate::timers::{LATE_REFUSAL_MEMORY, STREAM_DELAY_MAX};
use foldhash::HashMap;
use proto::id::RouteId;
use ringway_cluster::queries::{AllNodes, Responder};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use serde::{Deserialize, Serialize};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Debug)]
pub struct LateRefusals {
    nodes: AllNodes,
    /// When each route's latest one came, and how long it took.
    latest: Mutex<HashMap<RouteId, (Instant, Duration)>>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalNotice {
    LateRefusal { route: RouteId, took: Duration },
}

impl LateRefusals {
    pub fn new(nodes: AllNodes) -> Self {
        Self { nodes, latest: Mutex::default() }
    }

    pub(crate) async fn announce(&self, route: RouteId, took: Duration) {
        tracing::warn!(
            ?took,
            "the server refused a call after its stream had begun; the route's streams now begin later"
        );
        self.nodes.ask::<_, ()>(self, RefusalNotice::LateRefusal { route, took }, NODE_QUERY_TIMEOUT).await;
    }

    pub(crate) fn stream_delay(&self, route: RouteId) -> Option<Duration> {
        let (at, took) = *self.latest.locked().get(&route)?;
        (at.elapsed() < LATE_REFUSAL_MEMORY).then(|| took.saturating_mul(3).min(STREAM_DELAY_MAX))
    }
}

impl Responder for LateRefusals {
    type Query = RefusalNotice;

    fn respond(
        &self,
        RefusalNotice::LateRefusal { route, took }: RefusalNotice,
    ) -> BoxFuture<'_, Option<Vec<u8>>> {
        self.latest.locked().insert(route, (Instant::now(), took));
        boxed(async { serde_json::to_vec(&()).ok() })
    }
}
