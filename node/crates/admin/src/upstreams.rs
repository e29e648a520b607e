//! `GET /v1/upstreams`: the status of the upstream MCP servers.

use super::Admin;
use super::query::QueryError;
use ringway_gateway::cluster_queries::upstreams::UpstreamStatus;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Parses `scope=cluster|node`, and returns whether to query all nodes.
pub fn is_cluster_scope(query: &str) -> Result<bool, QueryError> {
    let mut is_cluster_scope = true;
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        is_cluster_scope = match (&*key, &*value) {
            ("scope", "cluster") => true,
            ("scope", "node") => false,
            _ => return Err(QueryError::Expected("scope=cluster or scope=node")),
        };
    }
    Ok(is_cluster_scope)
}

pub(super) async fn list_upstreams(admin: &Admin, is_cluster_scope: bool) -> Value {
    let (upstreams, unreachable) = if is_cluster_scope {
        admin.queries.query_upstreams().await
    } else {
        (admin.queries.own_upstreams(), BTreeSet::new())
    };
    let retired = admin.retired.snapshot().into_iter();
    json!({
        "upstreams": upstreams.iter().map(|upstream| upstream_json(admin, upstream)).collect::<Vec<_>>(),
        // Upstreams that operators have retired, even if no node currently has them.
        "retired": retired.map(|entry| json!({ "upstream": entry.url, "address": entry.address })).collect::<Vec<_>>(),
        "unreachable": unreachable,
    })
}

fn upstream_json(admin: &Admin, upstream: &UpstreamStatus) -> Value {
    let UpstreamStatus { all, nodes } = upstream;
    let routes = admin.backends.served_routes();
    let route = routes.iter().find(|route| route.path == *all.route);
    let incomplete_for = route.map(|route| admin.web.counts_incomplete_for(route)).unwrap_or_default();
    let nodes = nodes.iter().map(|(name, report)| {
        json!({
            "name": name,
            "state": report.state.as_str(),
            "sessions": report.sessions,
            "last_error": report.last_error,
        })
    });

    json!({
        "route": all.route,
        "protocol": route.map(|route| if route.speaks_mcp() { "mcp" } else { "http" }),
        "upstream": all.upstream,
        "address": all.address,
        "state": all.state.as_str(),
        "sessions": all.sessions,
        "sessions_incomplete_for_s": incomplete_for.as_millis().div_ceil(1_000),
        "last_error": all.last_error,
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_defaults_to_cluster() {
        for (query, expected) in [("", Ok(true)), ("scope=cluster", Ok(true)), ("scope=node", Ok(false))] {
            assert_eq!(is_cluster_scope(query), expected);
        }
        assert!(is_cluster_scope("scope=world").is_err() && is_cluster_scope("limit=1").is_err());
    }
}
