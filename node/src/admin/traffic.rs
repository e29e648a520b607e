//! `GET /v1/traffic`: each node's load and how many requests it forwarded to each other node.

use super::Admin;
use serde_json::{Value, json};

pub(super) async fn traffic_json(admin: &Admin) -> Value {
    let (nodes, unreachable) = admin.queries.query_traffic().await;
    let nodes = nodes.into_iter().map(|(name, counted)| {
        let forwards = counted.forwards.iter().map(|to| {
            json!({
                "to": to.to,
                "answered": to.answered,
                "refused": to.refused,
                "not_here": to.not_here,
                "unsent": to.unsent,
            })
        });
        json!({
            "name": name,
            "phase": counted.phase,
            "leased": counted.is_leased,
            "sessions": { "live": counted.live, "idle": counted.idle },
            "streams": counted.streams,
            "children": counted.children,
            "requests": counted.requests,
            "forwards": forwards.collect::<Vec<_>>(),
        })
    });
    json!({
        "view": admin.cluster.topology().view.fingerprint().to_string(),
        "nodes": nodes.collect::<Vec<_>>(),
        "unreachable": unreachable,
    })
}
