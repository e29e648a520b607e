//! Learns which of a replica's tools only read. A caller may list them at one node and call them at another.

use super::outages::replica_key;
use crate::events::now_ms;
use crate::routed_request::RoutedRequest;
use proto::id::ReplicaPlace;
use ringway_cluster::table::{Entry, Place, Request, Table};
use ringway_cluster::version::Feature;
use ringway_mcp::ToolEffect;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Keeps an entry small enough to be copied.
const TOOLS_MAX: usize = 4_096;

/// The tools that one endpoint of a replica has listed with `readOnlyHint`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ReadOnlyTools {
    endpoint: u64,
    listed_ms: u64,
    /// Hashes of the names.
    tools: Arc<BTreeSet<u64>>,
}

impl Entry for ReadOnlyTools {
    type Message = Request<Self>;
    const NAME: &'static str = "read_only_tools";
    const SINCE: Feature = Feature::since(0, 9);
    const PLACE: Place = Place::Everywhere;
    const LEN_MAX: usize = 1_024;

    fn key(&self) -> u64 {
        self.endpoint
    }

    fn time(&self) -> u64 {
        self.listed_ms
    }
}

pub(super) fn endpoint_key(request: &RoutedRequest, place: ReplicaPlace) -> u64 {
    let route = &request.route;
    xxh3_64_with_seed(route.mcp_path(&request.target).as_bytes(), replica_key(route.id, place))
}

pub(super) fn contains(table: &Table<ReadOnlyTools>, endpoint: u64, tool: &str) -> bool {
    table.get(endpoint).iter().any(|known| known.tools.contains(&xxh3_64(tool.as_bytes())))
}

/// Records one page of a list.
pub(super) fn record(table: &Table<ReadOnlyTools>, endpoint: u64, listed: &BTreeMap<String, ToolEffect>) {
    table.update(endpoint, |known| {
        let before = known.map(|known| known.tools.clone()).unwrap_or_default();
        let mut tools = (*before).clone();
        for (name, effect) in listed {
            let tool = xxh3_64(name.as_bytes());
            if *effect != ToolEffect::ReadOnly {
                tools.remove(&tool);
            } else if tools.len() < TOOLS_MAX {
                tools.insert(tool);
            }
        }
        let listed_ms = now_ms().max(known.map_or(0, |known| known.listed_ms + 1));
        (tools != *before).then(|| ReadOnlyTools { endpoint, listed_ms, tools: tools.into() })
    });
}
