//! `GET /v1/traffic`: each node's load and how many requests it forwarded to each other node.

use super::Admin;
use serde_json::{Value, json};

pub(super) async fn traffic_json(admin: &Admin) -> Value {
    let (nodes, unreachable) = admin.queries.query_traffic().await;
    let nodes = nodes.into_iter().map(|(name, load)| {
        json!({
            "name": name,
            "phase": load.phase,
            "leased": load.is_leased,
            "sessions": { "live": load.live, "idle": load.idle },
            "streams": load.streams,
            "children": load.children,
            "requests": load.requests,
            "forwards": load.forwards,
        })
    });

    json!({
        "view": admin.cluster.topology().view.fingerprint().to_string(),
        "nodes": nodes.collect::<Vec<_>>(),
        "unreachable": unreachable,
    })
}
